/* ``Idempotent`` single-key writes. ``cache.engine.sessions`` defines the behavior and the record format. */

#pragma once

#include "apply.h"

/* Must match ``sessions.py``. */
#define SMALL_RECORD_BYTES 256
#define MAX_SESSION_DROPS 1024

/* The header of an idempotency session's record, which is followed by the encoded result. */
typedef struct {
    int64_t seq;
    Hash128 fingerprint;
} RecordHead;

/* Like ``sessions.fingerprint``. The operation is encoded again, because its encoding in the log may not be the
 * shortest one. Returns false if out of memory. */
static int fingerprint(const CommandBatch *batch, const Record *record, Buffer *scratch, Hash128 *hash)
{
    Operation op = operation_of(batch, record);
    if (!pack_single(scratch, &op, NULL))
        return 0;
    *hash = murmur_hash128((const uint8_t *)scratch->bytes, scratch->used);
    scratch->used = 0;
    return 1;
}

/* Store a session's record as the most recently used. Returns false on a Python error. */
static int store_session(const Sessions *sessions, Span name, Span record, int64_t now_ms)
{
    return store_content(sessions->table, name, &(Content){.value = record, .version = (uint64_t)now_ms}, 0, 1) >= 0;
}

static int is_over_limit(const Sessions *sessions)
{
    int64_t count = (int64_t)sessions->table->index.count;
    return count > sessions->max_count || (count > 1 && sessions->table->used > sessions->max_bytes);
}

/* Append the stored result of a retry, and extend the session. Returns the same as ``apply_idempotent``. */
static int replay(const ApplyContext *ctx, Span name, Span record, int64_t now_ms)
{
    uint8_t copy[SMALL_RECORD_BYTES]; /* storing the record overwrites or frees the original */
    if (record.length > sizeof copy)
        return -1;
    memcpy(copy, record.data, record.length);
    Input result = {copy + sizeof(RecordHead), copy + record.length};
    if (ctx->results != NULL && !unpack_result(ctx->results, &ctx->results->all, &result))
        return PyErr_Occurred() ? 0 : -1;
    return store_session(&ctx->sessions, name, (Span){copy, record.length}, now_ms);
}

/* Apply a new write, then do ``Sessions.remember``. Returns false on a Python error or if out of memory. */
static int apply_and_remember(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx,
                              Span name, const RecordHead *head, Buffer *scratch)
{
    /* Followers need the result too. A single-key write appends exactly one, without a value. */
    OpResult item;
    Results own = {.all = {.items = &item, .capacity = 1}};
    ApplyContext inner = *ctx;
    if (inner.results == NULL)
        inner.results = &own;
    if (!apply_command(table, batch, record, &inner))
        return 0;
    const OpResult *res = &inner.results->all.items[inner.results->all.count - 1];
    if (res->status == OUT_OF_MEMORY)
        return 1; /* a retry may succeed */
    const Sessions *sessions = &ctx->sessions;
    if (!put_bytes(scratch, head, sizeof *head) || !pack_result(scratch, inner.results, res)
        || !store_session(sessions, name, span_of(scratch), table->time_ms))
        return 0;
    for (int drops = 0; drops < MAX_SESSION_DROPS && is_over_limit(sessions); drops++)
        remove_entry(sessions->table, queue_oldest(&sessions->table->queues[0]));
    return 1;
}

/* Returns 1 on success, 0 on a Python error or if out of memory, and -1 to fall back to Python. */
static int apply_idempotent(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx)
{
    Span encoded = span_in(batch, record->offset, record->bytes), name = {NULL, 0};
    RecordHead head = {0}, last = {.seq = -1};
    if (ctx->sessions.ttl_ms == 0
        || !unpack_session(&(Input){encoded.data, encoded.data + encoded.length}, &name, &head.seq))
        return -1;
    Entry *entry = find_entry(ctx->sessions.table, name);
    if (entry != NULL && (int64_t)entry->version + ctx->sessions.ttl_ms > table->time_ms) {
        if (entry->value_bytes < sizeof last)
            return -1;
        memcpy(&last, bytes_of(entry).data, sizeof last);
    }
    if (head.seq < last.seq)
        return add_status(ctx, STALE_SEQUENCE);
    Buffer scratch = {0};
    int outcome = fingerprint(batch, record, &scratch, &head.fingerprint);
    if (outcome && head.seq > last.seq)
        outcome = apply_and_remember(table, batch, record, ctx, name, &head, &scratch);
    else if (outcome && memcmp(&head, &last, sizeof head) != 0)
        outcome = add_status(ctx, SESSION_MISMATCH);
    else if (outcome)
        outcome = replay(ctx, name, bytes_of(entry), table->time_ms);
    free_buffer(&scratch);
    return outcome;
}
