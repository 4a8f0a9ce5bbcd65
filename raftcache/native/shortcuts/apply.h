/* Execution of the natively supported commands of a batch against a table. ``cache.engine.apply``,
 * ``compat.redis.evaluation.execute`` and ``cache.engine.state_machine`` define the behavior. */

#pragma once

#include "../batches/command_batch.h"
#include "../batches/locks.h"
#include "../storage/packed.h"

/* Must match ``state_machine.py``. */
#define EVICTIONS_PER_OPERATION 16

/* Values of ``eviction.EvictionScope``. */
enum { SCOPE_ALL = 1, SCOPE_VOLATILE, SCOPE_NOTHING, SCOPE_CACHE };

/* The records of a ``SessionTable`` and its limits (``SessionTable.native``). */
typedef struct {
    Table *table;
    long long ttl_ms, max_count, max_bytes, ahead_us;
} Sessions;

typedef struct {
    /* Output for the results, or NULL if they are not needed. */
    Results *results;
    int64_t epoch_ms;
    /* Version of the last change per key hash bucket (``Cache.record_change``). */
    uint64_t *changes, change_mask;
    /* An ``eviction.EvictionScope``. */
    int scope;
    /* Key prefixes and exact names that are protected from eviction (``ProtectedKeys``). */
    PyObject *prefixes, *names;
    /* ``RefreshLeases.table``: a dict whose keys are the hashes of the keys that have a refresh lease. */
    PyObject *refresh_leases;
    /* ``Cache.meter``, and the work limit per log entry. */
    Meter *meter;
    unsigned long long max_work;
    Sessions plain, dated;
} ApplyContext;

/* Return whether further reads of collections must go to Python, which limits their work and reply size. */
static inline int exceeds_copy_limit(const Results *results)
{
    return results != NULL && results->size > 32 << 20;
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

static void record_change(const Table *table, const ApplyContext *ctx, Span key)
{
    ctx->changes[murmur_hash(key.data, key.length) & ctx->change_mask] = table->version;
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
    if (table->policy >= RANDOM)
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

/* -- read-only collection commands (see ``execute.query``) */

/* Initialize ``call`` for ``entry``, which may be NULL. ``view`` must outlive it. Returns false to fall back. */
static int begin_call(Call *call, const CommandBatch *batch, const Record *record, Entry *entry, PartsView *view)
{
    int type = CALLS[record->call].type;
    const CollectionType *kind = &collection_types[type];
    Span encoded_args = span_in(batch, record->value_offset, record->value_bytes);
    unpack_args(&(Input){encoded_args.data, encoded_args.data + encoded_args.length}, call);
    call->cost = (Cost){call->count / ARGUMENTS_PER_STEP, 0};
    call->resp2 = record->resp2, call->reply = call->scratch = (Buffer){0};
    if (kind->type == NULL || (entry != NULL && !has_packed(entry, kind)))
        return 0;
    view_parts(call, kind, entry, view);
    return is_supported_value(call, type)
        && (CALLS[record->call].is_short == NULL || CALLS[record->call].is_short(call));
}

/* Append the reply to ``results`` if ``ok``, and free the buffers of ``call``. */
static int end_call(Call *call, int ok, Results *results, uint64_t version)
{
    if (ok && results != NULL) {
        OpResult *res = append_top_level(results, OK);
        if ((ok = res != NULL && attach_value(results, res, span_of(&call->reply), NULL)))
            res->version = version;
    }
    free_buffer(&call->reply);
    free_buffer(&call->scratch);
    return ok;
}

/* Return whether a string command must fall back to Python because its key holds a collection.
 *
 * C can overwrite or delete a collection. C can also set a collection's TTL, provided that the
 * command is outside a transaction (``standalone``). */
static int needs_collection_value(Table *table, const CommandBatch *batch, const Record *record, int standalone)
{
    if (record->code > EXPIRE) {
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
    if (record->code == ATOMIC || record->code == SET_MANY) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (may_end_refresh_lease(ctx, batch, &batch->parts[record->parts_start + i]))
                return 1;
        return 0;
    }
    return !reads_keys(record->code) && record->code != EXPIRE
        && may_have_refresh_lease(ctx->refresh_leases, span_in(batch, record->key_offset, record->key_bytes));
}

/* Defined in ``shortcuts/transaction.h``. */
static int apply_multi_key(Table *table, const CommandBatch *batch, const Record *op, const ApplyContext *ctx);

/* Defined in ``shortcuts/sessions.h``. */
static int apply_idempotent(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx);

/* ``Table.run``: see ``Cache.run``. */
static PyObject *table_run(Table *table, PyObject *args)
{
    PyObject *commands, *results, *changes, *locks;
    Py_ssize_t index, stop;
    ApplyContext ctx = {0};
    Sessions *plain = &ctx.plain, *dated = &ctx.dated;
    if (!PyArg_ParseTuple(args, "O!nnOLOiO!O!O!O!K((O!LLLL)(O!LLLL))O!", &CommandBatchType, &commands, &index, &stop,
                          &results, &ctx.epoch_ms, &changes, &ctx.scope, &PyTuple_Type, &ctx.prefixes, &PyTuple_Type,
                          &ctx.names, &PyDict_Type, &ctx.refresh_leases, &MeterType, &ctx.meter, &ctx.max_work,
                          Py_TYPE(table), &plain->table, &plain->ttl_ms, &plain->max_count, &plain->max_bytes,
                          &plain->ahead_us, Py_TYPE(table), &dated->table, &dated->ttl_ms, &dated->max_count,
                          &dated->max_bytes, &dated->ahead_us, &PyDict_Type, &locks))
        return NULL;
    if (PyTuple_GET_SIZE(ctx.prefixes) != 256 || PyTuple_GET_SIZE(ctx.names) != 256)
        return PyErr_Format(PyExc_ValueError, "protected keys must be indexed by their first byte");
    const CommandBatch *batch = (CommandBatch *)commands;
    if (index < 0 || stop > (Py_ssize_t)batch->count || (results != Py_None && Py_TYPE(results) != &ResultsType))
        return PyErr_Format(PyExc_ValueError, "invalid command range or results object");
    ctx.results = results == Py_None ? NULL : (Results *)results;
    Py_buffer view;
    if (PyObject_GetBuffer(changes, &view, PyBUF_WRITABLE) < 0)
        return NULL;
    size_t cells = (size_t)view.len / sizeof *ctx.changes;
    ctx.change_mask = cells - 1;
    int ok = cells > 0 && (cells & ctx.change_mask) == 0;
    if (!ok)
        PyErr_SetString(PyExc_ValueError, "the size of changes must be a power of two");
    ctx.changes = view.buf;
    for (; ok && index < stop; index++) {
        const Record *record = &batch->records[index];
        if (record->code == OTHER || record->code == READ_UNCHANGED || record->code == QUERY || record->bytes == 0
            || ((record->code > EXPIRE || record->idempotent) && work_of(ctx.meter) >= ctx.max_work)
            || (PyDict_GET_SIZE(locks) && may_be_locked(locks, batch, record))
            || (PyDict_GET_SIZE(ctx.refresh_leases) && may_end_refresh_lease(&ctx, batch, record))
            || (table->collections && needs_collection_value(table, batch, record, 1)))
            break;
        int outcome = record->idempotent ? apply_idempotent(table, batch, record, &ctx)
            : record->code <= EXPIRE     ? apply_command(table, batch, record, &ctx)
                                         : apply_multi_key(table, batch, record, &ctx);
        if (outcome < 0)
            break;
        ok = outcome
            && (table->used <= table->budget || !table->budget
                || evict(table, table->budget, EVICTIONS_PER_OPERATION, 0));
    }
    PyBuffer_Release(&view);
    if (!ok)
        return PyErr_Occurred() ? NULL : PyErr_NoMemory();
    return PyLong_FromSsize_t(index);
}

/* -- reads of the current state */

/* Return the key of a read, valid for the lifetime of the batch. ``data`` is NULL on a Python error. */
static Span key_of_read(const CommandBatch *batch, const Record *record)
{
    Span key = {NULL, 0};
    if (record->bytes)
        return span_in(batch, record->key_offset, record->key_bytes);
    PyObject *name = PyObject_GetAttrString(record->op, "key");
    if (name != NULL)
        as_key(name, &key);
    Py_XDECREF(name); /* the operation holds a reference */
    return key;
}

/* Like ``Cache.changed_since``. ``entry`` is the key's entry, even if it has expired, or NULL. */
static int changed_since(uint64_t version, Span key, const Entry *entry, const Py_buffer *changes, uint64_t known_from)
{
    const uint64_t *cells = changes->buf;
    size_t mask = (size_t)changes->len / sizeof *cells - 1;
    return version < known_from || (entry != NULL && entry->version > version)
        || cells[murmur_hash(key.data, key.length) & mask] > version;
}

/* Append the result of a ``ReadUnchanged``, whose part the caller must append. Returns false if out of memory. */
static int add_unchanged(const Table *table, Results *results, int changed)
{
    OpResult *res = append_top_level(results, changed ? PRECONDITION_FAILED : OK);
    if (res == NULL)
        return 0;
    res->version = table->version;
    res->has_parts = 1, res->parts_start = results->parts.count, res->part_count = 1;
    return 1;
}

/* Append the key to ``accessed`` if it needs a touch, up to ``limit`` keys. Returns false on a Python error. */
static inline int record_access(Entry *entry, long generation, Py_ssize_t limit, PyObject *accessed)
{
    return !generation || PyList_GET_SIZE(accessed) >= limit || !mark_accessed(entry, generation)
        || append(accessed, key_as_bytes(entry));
}

/* ``Table.read``: serve reads for ``Machine.query`` until one requires Python. Returns that index, and whether a
 * key's expiration is not committed yet. Up to ``limit`` touches are appended to ``accessed``, or none if
 * ``generation`` is 0. */
static PyObject *table_read(Table *table, PyObject *args)
{
    PyObject *commands, *results_object, *accessed;
    Py_ssize_t index, limit;
    long long now_ms, epoch_ms;
    unsigned long long known_from;
    long generation;
    Py_buffer changes;
    if (!PyArg_ParseTuple(args, "O!nO!LLy*KlnO!", &CommandBatchType, &commands, &index, &ResultsType, &results_object,
                          &now_ms, &epoch_ms, &changes, &known_from, &generation, &limit, &PyList_Type, &accessed))
        return NULL;
    const CommandBatch *batch = (CommandBatch *)commands;
    Results *results = (Results *)results_object;
    int any_expired = 0, ok = index >= 0 && changes.len >= (Py_ssize_t)sizeof(uint64_t);
    if (!ok)
        PyErr_SetString(PyExc_ValueError, "start must not be negative and changes must not be empty");
    if (now_ms < table->time_ms)
        now_ms = table->time_ms;
    for (; ok && index < (Py_ssize_t)batch->count && reads_keys(batch->records[index].code); index++) {
        const Record *record = &batch->records[index];
        Span key = key_of_read(batch, record);
        if (!(ok = key.data != NULL))
            break;
        Entry *entry = find_entry(table, key);
        if (record->code == QUERY) {
            Call call;
            PartsView view;
            if ((entry != NULL && entry->deadline != 0 && entry->deadline <= now_ms) || exceeds_copy_limit(results)
                || !begin_call(&call, batch, record, entry, &view))
                break;
            table->hits += entry != NULL, table->misses += entry == NULL;
            ok = end_call(&call, CALLS[record->call].execute(&call), results, entry == NULL ? 0 : entry->version)
                && (entry == NULL || record_access(entry, generation, limit, accessed));
            continue;
        }
        if (entry != NULL && entry->is_collection)
            break;
        OpResultArray *target = &results->all;
        if (record->code == READ_UNCHANGED) {
            int changed = record->version > table->version
                || changed_since(record->version, key, entry, &changes, known_from);
            if (!(ok = add_unchanged(table, results, changed)))
                break;
            target = &results->parts;
        }
        if (entry != NULL && has_expired(table, entry))
            entry = NULL;
        int expired = entry != NULL && entry->deadline != 0 && entry->deadline <= now_ms;
        if (entry == NULL || expired) {
            OpResult *res = append_result(target, NOT_FOUND);
            ok = res != NULL;
            if (ok && !expired)
                res->number = (int64_t)removed_version(table, key);
            any_expired |= expired, table->misses++;
            continue;
        }
        table->hits++;
        ok = add_entry(results, target, entry, now_ms, epoch_ms) && record_access(entry, generation, limit, accessed);
    }
    PyBuffer_Release(&changes);
    if (!ok)
        return PyErr_Occurred() ? NULL : PyErr_NoMemory();
    return Py_BuildValue("nO", index, any_expired ? Py_True : Py_False);
}
