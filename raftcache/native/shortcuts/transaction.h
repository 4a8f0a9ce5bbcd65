/* Atomic multi-key operations. ``cache.engine.transaction`` defines the behavior.
 *
 * A transaction buffers its writes and reads everything else from the table. ``apply_changes`` then applies the writes. */

#pragma once

#include "apply.h"
#include "rules.h"

/* An ordered list of keys with a hash index. */
typedef struct {
    Span *keys;
    uint32_t count;
    /* Open-addressing hash table of 1-based positions in ``keys``. */
    uint16_t *slots;
    size_t mask;
} KeyList;

typedef struct {
    Content content;
    /* ``replaced`` means that a later change to the same key supersedes this one. */
    bool removed, replaced;
    /* Whether the value is a collection with ``CollectionType.queue``. */
    bool queue;
    /* Decimal text of a counter value. */
    char number[COUNTER_BYTES];
    /* Reference to a value that would otherwise be freed with its old entry, or NULL. */
    PyObject *value_ref;
} Change;

typedef struct {
    Table *table;
    const ApplyContext *ctx;
    /* ``changed`` has one item per change, in order. Earlier changes to the same key are marked ``replaced``. */
    KeyList changed, read;
    Change *changes;
    /* Space for one key per change. */
    Span *scratch;
    uint64_t version;
    /* Total cost of the new entries in bytes. */
    int64_t cost;
    /* Total size of the values read. */
    uint64_t reply_bytes;
} Transaction;

/* Return whether the cost of a transaction's new entries may go from ``before`` to ``after`` bytes. */
static inline bool transaction_fits(const Table *table, int64_t before, int64_t after)
{
    return after <= before || fits_budget(table, after);
}

/* Like ``has_capacity``, for the buffered writes of a transaction. */
bool has_capacity_for_all(const Transaction *transaction);

/* Advance the version counter and record the reads. Returns false on a Python error or if out of memory. */
bool reserve(Transaction *transaction);

/* Apply the deletions, then the writes, which never evict each other. Returns false on any error. */
bool apply_changes(Transaction *transaction);

/* A transaction with ``max_reply_bytes`` falls back to Python if its reply is larger than this. Must match
 * ``reply_limit.SMALL_REPLY_BYTES``. */
#define SMALL_REPLY_BYTES ((uint64_t)64 * 1024)

/* Return whether Python must enforce ``max_reply_bytes``, which is 0 for no limit. */
static inline bool is_large_reply(uint64_t reply_bytes, uint64_t max_reply_bytes)
{
    return max_reply_bytes && reply_bytes > Py_MIN(max_reply_bytes, SMALL_REPLY_BYTES);
}

static inline bool aborts_transaction(Status status, bool independent)
{
    return independent ? status == TOO_LARGE : is_failure(status);
}

/* Buffer the writes of an ``Atomic``, and return its status, or -1 if out of memory. ``LIMIT_EXCEEDED`` appends no
 * results, and means that Python must enforce ``max_reply_bytes``. */
int evaluate_atomic(Transaction *transaction, Results *results, const CommandBatch *batch, const Record *op,
                    uint64_t *version);

/* Allocate all arrays in one block, freed through ``transaction->changes``. Returns false if out of memory. */
bool allocate_transaction(Transaction *transaction, size_t count);

/* Apply an ``Atomic`` or ``SetMany``. */
Outcome apply_multi_key(Table *table, const CommandBatch *batch, const Record *op, const ApplyContext *ctx);
