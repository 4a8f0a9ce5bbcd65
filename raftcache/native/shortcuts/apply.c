#include "apply.h"

#include "../storage/table_type.h"
#include "rules.h"

/* Values of ``eviction.EvictionScope``. */
enum { SCOPE_ALL = 1, SCOPE_VOLATILE, SCOPE_NOTHING, SCOPE_CACHE };

void close_context(ApplyContext *ctx)
{
    PyBuffer_Release(&ctx->changes);
}

bool open_context(ApplyContext *ctx, PyObject *cache)
{
    if (!PyArg_ParseTuple(cache, "O!Lw*iO!O!O!O!", &TableType, &ctx->table, &ctx->clock_origin_ms, &ctx->changes,
                          &ctx->scope, &PyTuple_Type, &ctx->prefixes, &PyTuple_Type, &ctx->names, &PyDict_Type,
                          &ctx->refresh_leases, &MeterType, &ctx->meter))
        return false;
    size_t buckets = (size_t)ctx->changes.len / sizeof(uint64_t);
    if (buckets == 0 || (buckets & (buckets - 1)))
        PyErr_SetString(PyExc_ValueError, "the size of changes must be a power of two");
    else if (PyTuple_GET_SIZE(ctx->prefixes) != 256 || PyTuple_GET_SIZE(ctx->names) != 256)
        PyErr_SetString(PyExc_ValueError, "protected keys must be indexed by their first byte");
    else
        return true;
    close_context(ctx);
    return false;
}

/* Return whether ``name`` starts with (or, if ``exact``, equals) a string in a ``protection.ByFirstByte``. */
static inline bool matches_any(PyObject *index, Span name, bool exact)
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
            return true;
    }
    return false;
}

bool is_pinned(const ApplyContext *ctx, Span key, int64_t deadline, bool is_queue)
{
    if (ctx->scope == SCOPE_CACHE && is_queue && deadline == 0)
        return true;
    if (ctx->scope == SCOPE_NOTHING || (ctx->scope == SCOPE_VOLATILE && deadline == 0))
        return true;
    if (database_of(key.data, key.length)) {
        key.data += DATABASE_PREFIX;
        key.length -= DATABASE_PREFIX;
    }
    return matches_any(ctx->prefixes, key, false) || matches_any(ctx->names, key, true);
}

bool has_capacity(Table *table, const Span *keys, size_t count, int64_t cost)
{
    if (fits_beside_pinned(table, cost))
        return true;
    int64_t old_cost = 0, old_pinned = 0;
    for (size_t i = 0; i < count; i++) {
        const Entry *old = find_entry(table, keys[i]);
        if (old == NULL)
            continue;
        old_cost += cost_of(table, old);
        old_pinned += old->pinned ? cost_of(table, old) : 0;
    }
    return cost <= old_cost || fits_beside_pinned(table, cost - old_pinned);
}

void record_change(const Table *table, const ApplyContext *ctx, Span key)
{
    *last_change(table, &ctx->changes, key) = table->version;
}

/* Store ``content`` in place of ``entry``, whose value it borrows and which may be freed first. */
static StoreOutcome store_same_value(Table *table, Span key, Entry *entry, Content content, bool pinned)
{
    uint8_t copy[INLINE_BYTES];
    if (!entry->is_object && !entry->is_collection)
        content.value.data = memcpy(copy, content.value.data, content.value.length);
    else if ((content.object = value_of(entry)) == NULL)
        return STORE_FAILED;
    StoreOutcome stored = store_content(table, key, &content, pinned, false);
    Py_XDECREF(content.object);
    return stored;
}

/* Store the ``content`` that ``record`` writes over ``entry``. */
static StoreOutcome store_write(Table *table, const ApplyContext *ctx, const Record *record, Span key, Entry *entry,
                                Content *content)
{
    bool pinned = is_pinned(ctx, key, content->deadline,
                            false); /* a queue has a TTL here (``needs_collection_value``) */
    if (record->code == EXPIRE)
        return store_same_value(table, key, entry, *content, pinned);
    if (record->code == SET && record->op != NULL && !record->idempotent && content->value.length > knobs.inline_bytes
        && (content->object = PyObject_GetAttrString(record->op, "value")) == NULL)
        return STORE_FAILED;
    StoreOutcome stored = store_content(table, key, content, pinned, false);
    Py_XDECREF(content->object);
    return stored;
}

bool apply_command(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx)
{
    Operation op = operation_of(batch, record);
    Span key = op.key;
    /* An unconditional SET needs no lookup here, because ``store_content`` finds the old entry. */
    bool unconditional = is_blind_write(&op);
    Entry *entry = unconditional ? NULL : find_live(table, key);
    Content view;
    const Content *old = view_content(entry, &view);
    Evaluated out;
    Effect effect = apply_rule(&(RuleContext){table->time_ms, ctx->clock_origin_ms, table->version + 1, 0}, &op, old,
                               &out);
    if (op.code == GET) {
        table->hits += entry != NULL;
        table->misses += entry == NULL;
    }
    if (effect == EFFECT_STORE) {
        if (!entry_fits(table, key, out.entry.value.length))
            return add_status(ctx, TOO_LARGE);
        if (needs_memory(op.code) && !has_capacity(table, &key, 1, cost_for(table, key, out.entry.value.length)))
            return add_status(ctx, OUT_OF_MEMORY);
        table->version++;
        StoreOutcome stored = store_write(table, ctx, record, key, entry, &out.entry);
        if (stored == STORE_FAILED)
            return false;
        if (unconditional && stored != STORED_NEW)
            out.result.status = OK;
    } else if (effect == EFFECT_REMOVE) {
        table->version++;
        remove_entry(table, entry);
        record_change(table, ctx, key);
    } else if (effect == EFFECT_READ && entry != NULL && !record_read(table, entry))
        return false;
    return ctx->results == NULL || add_result(ctx->results, &ctx->results->all, &out.result, old) != NULL;
}

/* Return whether a command must fall back to Python because its key holds a collection.
 *
 * C can overwrite or delete a collection, but not describe it. C can also set a collection's TTL, provided that the
 * command is outside a transaction (``standalone``). */
static bool needs_collection_value(Table *table, const CommandBatch *batch, const Record *record, bool standalone)
{
    if (is_multi_key(record->code)) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (needs_collection_value(table, batch, &batch->parts[record->parts_start + i], false))
                return true;
        return false;
    }
    if (record->code != GET && record->code != EXPIRE)
        return false;
    Entry *entry = find_live(table, span_in(batch, record->key_offset, record->key_bytes));
    return entry != NULL && entry->is_collection
        && !(standalone && record->code == EXPIRE && record->number && is_packed(entry));
}

bool may_have_refresh_lease(const Table *table, PyObject *leases, Span key)
{
    if (PyDict_GET_SIZE(leases) == 0)
        return false;
    PyObject *hash = PyLong_FromUnsignedLongLong(hash_key(table, key));
    int found = hash == NULL ? -1 : PyDict_Contains(leases, hash);
    Py_XDECREF(hash);
    if (found < 0)
        PyErr_Clear();
    return found != 0;
}

/* Return whether a command writes a key that may have a refresh lease, which only Python can end. */
static bool may_end_refresh_lease(const ApplyContext *ctx, const CommandBatch *batch, const Record *record)
{
    if (is_multi_key(record->code)) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (may_end_refresh_lease(ctx, batch, &batch->parts[record->parts_start + i]))
                return true;
        return false;
    }
    return !reads_keys(record->code) && (record->code != EXPIRE || record->at_ms != 0)
        && may_have_refresh_lease(ctx->table, ctx->refresh_leases,
                                  span_in(batch, record->key_offset, record->key_bytes));
}

bool needs_python(const ApplyContext *ctx, const CommandBatch *batch, const Record *record)
{
    return (PyDict_GET_SIZE(ctx->refresh_leases) && may_end_refresh_lease(ctx, batch, record))
        || (ctx->table->collections && needs_collection_value(ctx->table, batch, record, true));
}
