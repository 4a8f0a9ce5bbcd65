/* Application of one basic operation to a table. ``Machine._execute`` defines the behavior. */

#pragma once

#include "../storage/meter.h"
#include "../storage/table.h"
#include "../batches/command_batch.h"

/* The records of a ``SessionTable`` and its limits (``SessionTable.native``). */
typedef struct {
    Table *table;
    /* ``Horizons.spans``. */
    PyObject *spans;
    long long ttl_ms, max_count, max_bytes, ahead_us;
} Sessions;

/* ``Cache.native``, followed by the state of one call. */
typedef struct {
    Table *table;
    long long clock_origin_ms;
    /* Version of the last change per key hash bucket (``Cache.record_change``). */
    Py_buffer changes;
    /* An ``eviction.EvictionScope``. */
    int scope;
    /* Key prefixes and exact names that are protected from eviction (``ProtectedKeys``). */
    PyObject *prefixes, *names;
    /* ``RefreshLeases.table``: a dict whose keys are the hashes of the keys that have a refresh lease. */
    PyObject *refresh_leases;
    Meter *meter;
    /* Output for the results, or NULL if they are not needed. */
    Results *results;
    Sessions plain, dated;
} ApplyContext;

void close_context(ApplyContext *ctx);

/* Borrow the items of ``cache``, a ``Cache.native``, until ``close_context``. Returns false on a Python error. */
bool open_context(ApplyContext *ctx, PyObject *cache);

/* Append the result of a command. Returns false if out of memory. */
static inline bool add_status(const ApplyContext *ctx, Status status)
{
    return ctx->results == NULL || append_top_level(ctx->results, status) != NULL;
}

/* Append a rule's result to ``array``, which is part of ``results``. Returns NULL if out of memory. */
static inline OpResult *add_result(Results *results, OpResultArray *array, const OpResult *result, const Content *old)
{
    OpResult *res = append_result(array, result->status);
    if (res == NULL)
        return NULL;
    *res = *result;
    return !res->has_value || attach_value(results, res, old->value, old->object) ? res : NULL;
}

/* Like ``Cache.is_pinned``. ``is_queue`` is the ``CollectionType.queue`` of the value. */
bool is_pinned(const ApplyContext *ctx, Span key, int64_t deadline, bool is_queue);

/* Return whether ``cost`` more bytes fit once everything evictable is evicted. */
static inline bool fits_beside_pinned(const Table *table, int64_t cost)
{
    return fits_budget(table, cost_of_queue(table, PINNED) + cost);
}

/* Like ``Cache.has_capacity``, for new entries of ``cost`` bytes in total that replace the distinct ``keys``. */
bool has_capacity(Table *table, const Span *keys, size_t count, int64_t cost);

/* Return the item of ``Cache.changes`` for ``key``. */
static inline uint64_t *last_change(const Table *table, const Py_buffer *changes, Span key)
{
    uint64_t *buckets = changes->buf;
    return &buckets[hash_key(table, key) & ((size_t)changes->len / sizeof *buckets - 1)];
}

/* Like ``Cache.record_change``, for the table's current version. */
void record_change(const Table *table, const ApplyContext *ctx, Span key);

/* Apply a basic operation. Returns false on a Python error or if out of memory. */
bool apply_command(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx);

/* Return whether ``key`` has a refresh lease in ``leases`` (``RefreshLeases.table``). Also returns true on an error. */
bool may_have_refresh_lease(const Table *table, PyObject *leases, Span key);

/* Return whether the state of a command's keys requires Python. */
bool needs_python(const ApplyContext *ctx, const CommandBatch *batch, const Record *record);
