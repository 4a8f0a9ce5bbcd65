/* Execution of the natively supported commands of a batch against a table. ``cache.engine.apply`` and
 * ``cache.engine.state_machine`` define the behavior. */

#pragma once

#include "../batches/command_batch.h"
#include "../storage/table_type.h"

/* Values of ``eviction.EvictionScope``. */
enum { SCOPE_ALL = 1, SCOPE_VOLATILE, SCOPE_NOTHING, SCOPE_CACHE };

/* The records of a ``SessionTable`` and its limits (``SessionTable.native``). */
typedef struct {
    Table *table;
    long long ttl_ms, max_count, max_bytes, ahead_us;
} Sessions;

/* ``Cache.native``, followed by the state of one call. */
typedef struct {
    Table *table;
    long long epoch_ms;
    /* ``Cache.changes``, and the version from which it is complete. */
    Py_buffer changes;
    unsigned long long changes_known_from;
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

static void close_context(ApplyContext *ctx)
{
    PyBuffer_Release(&ctx->changes);
}

/* Borrow the items of ``cache``, a ``Cache.native``, until ``close_context``. Returns false on a Python error. */
static int open_context(ApplyContext *ctx, PyObject *cache)
{
    if (!PyArg_ParseTuple(cache, "O!Lw*KiO!O!O!O!", &TableType, &ctx->table, &ctx->epoch_ms, &ctx->changes,
                          &ctx->changes_known_from, &ctx->scope, &PyTuple_Type, &ctx->prefixes, &PyTuple_Type,
                          &ctx->names, &PyDict_Type, &ctx->refresh_leases, &MeterType, &ctx->meter))
        return 0;
    size_t buckets = (size_t)ctx->changes.len / sizeof(uint64_t);
    if (buckets == 0 || (buckets & (buckets - 1)))
        PyErr_SetString(PyExc_ValueError, "the size of changes must be a power of two");
    else if (PyTuple_GET_SIZE(ctx->prefixes) != 256 || PyTuple_GET_SIZE(ctx->names) != 256)
        PyErr_SetString(PyExc_ValueError, "protected keys must be indexed by their first byte");
    else
        return 1;
    close_context(ctx);
    return 0;
}

/* -- applying log entries */

/* Append the result of a command. Returns false if out of memory. */
static int add_result(const ApplyContext *ctx, int status, uint64_t version, int64_t ttl_ms, int64_t number)
{
    OpResult *res = ctx->results == NULL ? NULL : append_top_level(ctx->results, status);
    if (res != NULL)
        res->version = version, res->ttl_ms = ttl_ms, res->number = number;
    return res != NULL || ctx->results == NULL;
}

static inline int add_status(const ApplyContext *ctx, int status)
{
    return add_result(ctx, status, 0, -1, 0);
}

/* Return whether ``name`` starts with (or, if ``exact``, equals) a string in a ``protection.ByFirstByte``. */
static inline int matches_any(PyObject *index, Span name, int exact)
{
    PyObject *strings = PyTuple_GET_ITEM(index, name.length ? name.data[0] : 0);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(strings); i++) {
        PyObject *string = PyTuple_GET_ITEM(strings, i);
        const uint8_t *data = (const uint8_t *)PyBytes_AS_STRING(string);
        size_t length = (size_t)PyBytes_GET_SIZE(string);
        if (exact ? length != name.length : length > name.length)
            continue;
        /* The last byte rejects most strings without a function call. */
        if (length == 0 || (data[length - 1] == name.data[length - 1] && memcmp(name.data, data, length) == 0))
            return 1;
    }
    return 0;
}

/* Like ``Cache.is_pinned``, but ignores the value type. */
static int is_pinned(const ApplyContext *ctx, Span key, int64_t deadline)
{
    if (ctx->scope == SCOPE_NOTHING || (ctx->scope == SCOPE_VOLATILE && deadline == 0))
        return 1;
    if (database_of(key.data, key.length))
        key.data += DATABASE_PREFIX, key.length -= DATABASE_PREFIX;
    return matches_any(ctx->prefixes, key, 0) || matches_any(ctx->names, key, 1);
}

/* Like ``Cache.has_capacity``, for one entry of ``cost`` bytes. */
static int has_capacity(Table *table, const ApplyContext *ctx, Span key, int64_t cost)
{
    int64_t pinned_bytes = cost_of_queue(table, PINNED);
    if (!table->budget || pinned_bytes + cost <= table->budget)
        return 1;
    Entry *old = find_entry(table, key);
    int64_t old_cost = old == NULL ? 0 : cost_of(table, old);
    if (old != NULL && old->pinned)
        pinned_bytes -= old_cost;
    return cost <= old_cost || pinned_bytes + cost <= table->budget;
}

/* Store an entry and append a result with ``number``. The capacity is checked only if the entry ``may_grow``. */
static int store_entry(Table *table, const ApplyContext *ctx, Span key, Content *content, int may_grow, int64_t number)
{
    if (!entry_fits(table, key, content->value.length))
        return add_status(ctx, TOO_LARGE);
    if (may_grow && !has_capacity(table, ctx, key, cost_for(table, key, content->value.length)))
        return add_status(ctx, OUT_OF_MEMORY);
    content->version = ++table->version;
    int64_t ttl_ms = content->deadline ? content->deadline - table->time_ms : -1;
    int stored = store_content(table, key, content, is_pinned(ctx, key, content->deadline), 0);
    if (stored < 0 || !add_result(ctx, stored == STORED_NEW ? CREATED : OK, content->version, ttl_ms, number))
        return 0;
    if (content->token && ctx->results != NULL)
        ctx->results->all.items[ctx->results->all.count - 1].token = content->token;
    return 1;
}

/* Return the item of ``Cache.changes`` for ``key``. */
static inline uint64_t *last_change(const ApplyContext *ctx, Span key)
{
    uint64_t *buckets = ctx->changes.buf;
    return &buckets[murmur_hash(key.data, key.length) & ((size_t)ctx->changes.len / sizeof *buckets - 1)];
}

static void record_change(const Table *table, const ApplyContext *ctx, Span key)
{
    *last_change(ctx, key) = table->version;
}

/* Append the result of a ``Get`` that found ``entry`` at ``now_ms`` to ``array``. Returns false if out of memory. */
static int add_entry(Results *results, OpResultArray *array, Entry *entry, int64_t now_ms, int64_t epoch_ms)
{
    OpResult *res = append_result(array, OK);
    if (res == NULL)
        return 0;
    res->version = entry->version, res->token = token_of(entry), res->flags = entry->flags;
    if (entry->deadline != 0) {
        res->ttl_ms = entry->deadline - now_ms;
        res->number = entry->has_date ? date_of(entry) : entry->deadline + epoch_ms;
    }
    return attach_value(results, res, bytes_of(entry), entry->is_object ? object_of(entry) : NULL);
}

/* Report a read to the eviction policy. Returns false on a Python error or if out of memory. */
static int record_read(Table *table, Entry *entry)
{
    if (!tracks_accesses(table->policy))
        return 1;
    int tracked = track_entry(table, entry);
    return tracked == 0 || (tracked > 0 && touch_entry(table, entry));
}

static int apply_get(Table *table, const ApplyContext *ctx, Entry *entry)
{
    if (entry == NULL) {
        table->misses++;
        return add_status(ctx, NOT_FOUND);
    }
    table->hits++;
    return (ctx->results == NULL || add_entry(ctx->results, &ctx->results->all, entry, table->time_ms, ctx->epoch_ms))
        && record_read(table, entry);
}

/* Set or clear the expiration time of an entry. */
static int apply_expire(Table *table, const ApplyContext *ctx, Span key, Entry *entry, int64_t deadline)
{
    uint8_t copy[INLINE_BYTES];
    Content content = {.value = {copy, entry->value_bytes}, .flags = entry->flags, .deadline = deadline};
    content.token = token_of(entry) ? token_of(entry) : entry->version;
    if (entry->is_object || entry->is_collection) {
        if ((content.object = value_of(entry)) == NULL)
            return 0;
        content.is_collection = entry->is_collection;
        content.value.data = entry->is_collection ? NULL : (const uint8_t *)PyBytes_AS_STRING(content.object);
    } else /* copy, since the old entry may be freed before the new one is stored */
        memcpy(copy, value_storage(entry), entry->value_bytes);
    int ok = store_entry(table, ctx, key, &content, 0, 0);
    Py_XDECREF(content.object);
    return ok;
}

static int apply_incr(Table *table, const ApplyContext *ctx, Span key, Entry *entry, const Record *record)
{
    char text[24];
    int64_t number = 0;
    if (entry != NULL && !parse_int64(bytes_of(entry), &number))
        return add_status(ctx, NOT_AN_INTEGER);
    if (__builtin_add_overflow(number, record->number, &number))
        return add_status(ctx, OVERFLOWS);
    Content content = {.value = {(uint8_t *)text, (size_t)sprintf(text, "%lld", (long long)number)}};
    if (entry != NULL)
        content.deadline = entry->deadline, content.date = date_of(entry), content.flags = entry->flags;
    else if (record->initial_ttl_ms)
        content.deadline = table->time_ms + record->initial_ttl_ms;
    return store_entry(table, ctx, key, &content, 1, number);
}

/* Like ``apply.condition_holds``. */
static inline int condition_holds(const Record *record, int exists, uint64_t version)
{
    if (!exists)
        return record->condition == ALWAYS || record->condition == IF_ABSENT || record->condition == IF_NOT_VERSION;
    if (record->condition == IF_NOT_VERSION)
        return version != record->version;
    return record->condition != IF_ABSENT && (record->condition != IF_VERSION || version == record->version);
}

/* Apply a single-key command. Returns false on a Python error or if out of memory. */
static int apply_command(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx)
{
    Span key = span_in(batch, record->key_offset, record->key_bytes);
    /* An unconditional SET needs no lookup here, because ``store_content`` finds the old entry. */
    int unconditional = record->code == SET && !record->condition;
    Entry *entry = unconditional ? NULL : find_live(table, key);
    if (!unconditional && !condition_holds(record, entry != NULL, entry == NULL ? 0 : entry->version))
        return add_result(ctx, PRECONDITION_FAILED, entry == NULL ? 0 : entry->version, -1, 0);
    int64_t ttl_ms = record->code == SET || record->code == EXPIRE ? record->number : 0;
    int64_t deadline = ttl_ms ? table->time_ms + ttl_ms : 0;
    switch (record->code) {
    case GET:
        return apply_get(table, ctx, entry);
    case SET: {
        Content content = {
            .value = span_in(batch, record->value_offset, record->value_bytes),
            .deadline = deadline,
            .flags = record->flags,
        };
        if (record->op != NULL && !record->idempotent && content.value.length > knobs.inline_bytes
            && (content.object = PyObject_GetAttrString(record->op, "value")) == NULL)
            return 0;
        int ok = store_entry(table, ctx, key, &content, 1, 0);
        Py_XDECREF(content.object);
        return ok;
    }
    case INCR:
        return apply_incr(table, ctx, key, entry, record);
    case EXPIRE:
        return entry == NULL ? add_status(ctx, NOT_FOUND) : apply_expire(table, ctx, key, entry, deadline);
    default:
        if (entry == NULL)
            return add_status(ctx, NOT_FOUND);
        table->version++;
        remove_entry(table, entry);
        record_change(table, ctx, key);
        return add_status(ctx, OK);
    }
}

/* Return whether a string command must fall back to Python because its key holds a collection.
 *
 * C can overwrite or delete a collection. C can also set a collection's TTL, provided that the
 * command is outside a transaction (``standalone``). */
static int needs_collection_value(Table *table, const CommandBatch *batch, const Record *record, int standalone)
{
    if (is_multi_key(record->code)) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (needs_collection_value(table, batch, &batch->parts[record->parts_start + i], 0))
                return 1;
        return 0;
    }
    if (record->code == SET || record->code == DELETE)
        return 0;
    Entry *entry = find_live(table, span_in(batch, record->key_offset, record->key_bytes));
    return entry != NULL && entry->is_collection
        && !(standalone && record->code == EXPIRE && record->number && is_packed(entry));
}

/* Return whether ``key`` has a refresh lease in ``leases`` (``RefreshLeases.table``). Also returns true on an error. */
static int may_have_refresh_lease(PyObject *leases, Span key)
{
    if (PyDict_GET_SIZE(leases) == 0)
        return 0;
    PyObject *hash = PyLong_FromUnsignedLongLong(murmur_hash(key.data, key.length));
    int found = hash == NULL ? -1 : PyDict_Contains(leases, hash);
    Py_XDECREF(hash);
    if (found < 0)
        PyErr_Clear();
    return found != 0;
}

/* Return whether a command writes a key that may have a refresh lease, which only Python can end. */
static int may_end_refresh_lease(const ApplyContext *ctx, const CommandBatch *batch, const Record *record)
{
    if (is_multi_key(record->code)) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (may_end_refresh_lease(ctx, batch, &batch->parts[record->parts_start + i]))
                return 1;
        return 0;
    }
    return !reads_keys(record->code) && record->code != EXPIRE
        && may_have_refresh_lease(ctx->refresh_leases, span_in(batch, record->key_offset, record->key_bytes));
}
