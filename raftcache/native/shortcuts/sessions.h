/* ``Idempotent`` single-key writes. ``cache.engine.sessions`` defines the behavior and the record format. */

#pragma once

#include "apply.h"

/* Must match ``sessions.py``. */
#define SMALL_RECORD_BYTES 256
#define MAX_SESSION_DROPS 1024
#define MAX_DATE_MS (1LL << 52)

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

/* A write's session: its table, its name, and its expiration time after this use. */
typedef struct {
    const Sessions *sessions;
    Span name;
    int64_t until_ms;
} SessionUse;

/* Store a session's record as the most recently used. Returns false on a Python error. */
static int store_session(const SessionUse *use, Span record)
{
    Content content = {.value = record, .version = (uint64_t)use->until_ms};
    return store_content(use->sessions->table, use->name, &content, 0, 1) >= 0;
}

/* Return true only if ``SessionTable.rejection`` returns None. */
static int admits(const Sessions *sessions, int64_t seq, int has_record, int64_t unix_ms)
{
    const Table *records = sessions->table;
    if (sessions->ahead_us == 0)
        return has_record
            || ((int64_t)records->index.count < sessions->max_count && records->used < sessions->max_bytes);
    return unix_ms <= MAX_DATE_MS && seq <= 1000 * unix_ms + sessions->ahead_us
        && (has_record || (uint64_t)seq > records->version);
}

/* Like ``SessionTable.drop_some`` for dated records that exceed a limit. */
static void drop_dated(const Sessions *sessions)
{
    Table *records = sessions->table;
    for (int drops = 0; drops < MAX_SESSION_DROPS; drops++) {
        if ((int64_t)records->index.count <= sessions->max_count && records->used <= sessions->max_bytes)
            break;
        Entry *oldest = queue_oldest(&records->queues[0]);
        uint64_t date = 0;
        if (oldest->value_bytes >= sizeof date)
            memcpy(&date, bytes_of(oldest).data, sizeof date);
        if (date > records->version)
            records->version = date;
        remove_entry(records, oldest);
    }
}

/* Append the stored result of a retry, and extend the session. Returns the same as ``apply_idempotent``. */
static int replay(const ApplyContext *ctx, const SessionUse *use, Span record)
{
    uint8_t copy[SMALL_RECORD_BYTES]; /* storing the record overwrites or frees the original */
    if (record.length > sizeof copy || record.length == sizeof(RecordHead))
        return -1;
    memcpy(copy, record.data, record.length);
    Input result = {copy + sizeof(RecordHead), copy + record.length};
    if (ctx->results != NULL && !unpack_result(ctx->results, &ctx->results->all, &result))
        return PyErr_Occurred() ? 0 : -1;
    return store_session(use, (Span){copy, record.length});
}

/* Apply a new write, then do ``Sessions.remember``. Returns false on a Python error or if out of memory. */
static int apply_and_remember(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx,
                              const SessionUse *use, const RecordHead *head, Buffer *scratch)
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
    if (!put_bytes(scratch, head, sizeof *head) || !pack_result(scratch, inner.results, res)
        || !store_session(use, span_of(scratch)))
        return 0;
    if (use->sessions == &ctx->dated)
        drop_dated(use->sessions);
    return 1;
}

/* Returns 1 on success, 0 on a Python error or if out of memory, and -1 to fall back to Python. */
static int apply_idempotent(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx)
{
    Span encoded = span_in(batch, record->offset, record->bytes), name = {NULL, 0};
    RecordHead head = {0}, last = {.seq = -1};
    if (!unpack_session(&(Input){encoded.data, encoded.data + encoded.length}, &name, &head.seq))
        return -1;
    const Sessions *sessions = &ctx->plain;
    if (name.length >= CLIENT_PREFIX_BYTES && name.data[0] == 0) {
        if (memcmp(name.data, CLIENT_PREFIX, CLIENT_PREFIX_BYTES) != 0)
            return -1;
        sessions = &ctx->dated;
    }
    SessionUse use = {sessions, name, table->time_ms + sessions->ttl_ms};
    Entry *entry = find_entry(sessions->table, name);
    if (entry != NULL) {
        if (entry->value_bytes < sizeof last)
            return -1;
        memcpy(&last, bytes_of(entry).data, sizeof last);
        if ((int64_t)entry->version > use.until_ms)
            use.until_ms = (int64_t)entry->version;
    }
    if (head.seq < last.seq)
        return add_status(ctx, STALE_SEQUENCE);
    if (head.seq > last.seq && !admits(sessions, head.seq, entry != NULL, table->time_ms + ctx->epoch_ms))
        return -1;
    Buffer scratch = {0};
    int outcome = fingerprint(batch, record, &scratch, &head.fingerprint);
    if (outcome && head.seq > last.seq)
        outcome = apply_and_remember(table, batch, record, ctx, &use, &head, &scratch);
    else if (outcome && memcmp(&head, &last, sizeof head) != 0)
        outcome = add_status(ctx, SESSION_MISMATCH);
    else if (outcome)
        outcome = replay(ctx, &use, bytes_of(entry));
    free_buffer(&scratch);
    return outcome;
}
