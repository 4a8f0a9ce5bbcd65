#include "machine.h"

#include "../storage/objects.h"
#include "../storage/table_type.h"
#include "../batches/locks.h"
#include "sessions.h"
#include "transaction.h"

/* Must match ``state_machine.py``. */
#define EVICTIONS_PER_OPERATION 16

/* An ``O&`` converter for ``SessionTable.native``. */
static int as_sessions(PyObject *native, void *out)
{
    Sessions *sessions = out;
    return PyArg_ParseTuple(native, "O!O!LLLL", &TableType, &sessions->table, &PyDict_Type, &sessions->spans,
                            &sessions->ttl_ms, &sessions->max_count, &sessions->max_bytes, &sessions->ahead_us);
}

/* Return whether C can apply an operation now, given the keys that are locked and the work done so far. */
static inline bool can_apply(const ApplyContext *ctx, const CommandBatch *batch, const Record *record, PyObject *locks,
                             uint64_t max_work)
{
    if (record->code == OTHER || record->code == READ_UNCHANGED || record->code == QUERY || record->bytes == 0)
        return false;
    bool is_light = !is_multi_key(record->code) && !record->idempotent;
    if (!is_light && work_of(ctx->meter) >= max_work)
        return false;
    if (PyDict_GET_SIZE(locks) > 0 && may_be_locked(locks, batch, record))
        return false;
    return !needs_python(ctx, batch, record);
}

static inline Outcome apply_record(const ApplyContext *ctx, const CommandBatch *batch, const Record *record)
{
    if (record->idempotent)
        return apply_idempotent(ctx->table, batch, record, ctx);
    if (is_basic(record->code))
        return done_or_error(apply_command(ctx->table, batch, record, ctx));
    return apply_multi_key(ctx->table, batch, record, ctx);
}

/* Prefetch for those of the next records, up to ``stop``, whose ``code`` is ``GET`` or ``SET``. */
static void prefetch_keys(Table *table, const CommandBatch *batch, uint8_t code, Py_ssize_t index, Py_ssize_t stop)
{
    Span keys[MAX_LOADED_ENTRIES];
    size_t count = 0;
    for (stop = Py_MIN(stop, index + MAX_LOADED_ENTRIES); index < stop; index++) {
        const Record *record = &batch->records[index];
        if (record->code == code && record->bytes != 0)
            keys[count++] = span_in(batch, record->key_offset, record->key_bytes);
    }
    sorted_prefetch(&table->sorted, keys, count, code == SET);
}

PyObject *apply_commands(PyObject *module, PyObject *args)
{
    PyObject *cache, *results, *locks;
    const CommandBatch *batch;
    Py_ssize_t index, stop;
    unsigned long long max_work;
    ApplyContext ctx = {0};
    if (!PyArg_ParseTuple(args, "OO!nnOK(O&O&)O!", &cache, &CommandBatchType, &batch, &index, &stop, &results,
                          &max_work, as_sessions, &ctx.plain, as_sessions, &ctx.dated, &PyDict_Type, &locks))
        return NULL;
    if (index < 0 || stop > (Py_ssize_t)batch->count || (results != Py_None && Py_TYPE(results) != &ResultsType))
        return PyErr_Format(PyExc_ValueError, "invalid command range or results object");
    if (!open_context(&ctx, cache))
        return NULL;
    ctx.results = results == Py_None ? NULL : (Results *)results;

    Table *table = ctx.table;
    Outcome outcome = OUTCOME_DONE;
    for (; index < stop; index++) {
        const Record *record = &batch->records[index];
        if (!can_apply(&ctx, batch, record, locks, max_work))
            break;
        if (index % MAX_LOADED_ENTRIES == 0)
            prefetch_keys(table, batch, SET, index, stop);
        outcome = apply_record(&ctx, batch, record);
        if (outcome == OUTCOME_DONE && !fits_budget(table, table->used))
            outcome = done_or_error(evict(table, table->budget, EVICTIONS_PER_OPERATION, 0));
        if (outcome != OUTCOME_DONE)
            break;
    }
    close_context(&ctx);
    if (outcome == OUTCOME_ERROR)
        return raise_failure();
    return PyLong_FromSsize_t(index);
}

/* -- reads of the current state */

/* Return whether further reads of collections must go to Python, which limits their work and reply size. */
static inline bool exceeds_copy_limit(const Results *results)
{
    return results != NULL && results->size > 32 << 20;
}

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
static bool changed_since(const Table *table, uint64_t version, Span key, const Entry *entry, const Py_buffer *changes,
                          uint64_t known_from)
{
    return version < known_from || (entry != NULL && entry->version > version)
        || *last_change(table, changes, key) > version;
}

/* Append the result of a ``Get`` that found ``entry`` at ``now_ms`` to ``array``. Returns false if out of memory. */
static bool add_entry(Results *results, OpResultArray *array, Entry *entry, int64_t now_ms, int64_t clock_origin_ms)
{
    Content view;
    OpResult *res = append_result(array, OK);
    if (res == NULL)
        return false;
    read_entry(view_content(entry, &view), now_ms, clock_origin_ms, res);
    return attach_value(results, res, view.value, view.object);
}

/* Append the result of a ``ReadUnchanged``, whose part the caller must append. Returns false if out of memory. */
static bool add_unchanged(const Table *table, Results *results, bool changed)
{
    OpResult *res = append_top_level(results, changed ? PRECONDITION_FAILED : OK);
    if (res == NULL)
        return false;
    res->version = table->version;
    res->has_parts = true;
    res->parts_start = results->parts.count;
    res->part_count = 1;
    return true;
}

/* Append the key to ``accessed`` if it needs a touch, up to ``limit`` keys. Returns false on a Python error. */
static inline bool record_access(Entry *entry, long generation, Py_ssize_t limit, PyObject *accessed)
{
    return !generation || PyList_GET_SIZE(accessed) >= limit || !mark_accessed(entry, generation)
        || append(accessed, key_as_bytes(entry));
}

PyObject *serve_reads(PyObject *module, PyObject *args)
{
    Table *table;
    const CommandBatch *batch;
    Results *results;
    PyObject *accessed;
    Py_ssize_t index, limit;
    long long now_ms, clock_origin_ms;
    unsigned long long known_from;
    long generation;
    Py_buffer changes;
    if (!PyArg_ParseTuple(args, "O!O!nO!LLy*KlnO!", &TableType, &table, &CommandBatchType, &batch, &index, &ResultsType,
                          &results, &now_ms, &clock_origin_ms, &changes, &known_from, &generation, &limit, &PyList_Type,
                          &accessed))
        return NULL;
    bool any_expired = false;
    bool ok = index >= 0 && changes.len >= (Py_ssize_t)sizeof(uint64_t);
    if (!ok)
        PyErr_SetString(PyExc_ValueError, "start must not be negative and changes must not be empty");
    if (now_ms < table->time_ms)
        now_ms = table->time_ms;
    for (; ok && index < (Py_ssize_t)batch->count && reads_keys(batch->records[index].code); index++) {
        const Record *record = &batch->records[index];
        Span key = key_of_read(batch, record);
        if (!(ok = key.data != NULL))
            break;
        if (index % MAX_LOADED_ENTRIES == 0)
            prefetch_keys(table, batch, GET, index, batch->count);
        Entry *entry = find_entry(table, key);
        if (record->code == QUERY) {
            if ((entry != NULL && is_due(entry->deadline, now_ms)) || exceeds_copy_limit(results))
                break;
            Outcome served = query_shortcut.serve(batch, record, entry, results);
            if (served == OUTCOME_FALLBACK)
                break;
            table->hits += entry != NULL;
            table->misses += entry == NULL;
            ok = served == OUTCOME_DONE && (entry == NULL || record_access(entry, generation, limit, accessed));
            continue;
        }
        if (entry != NULL && entry->is_collection)
            break;
        OpResultArray *target = &results->all;
        if (record->code == READ_UNCHANGED) {
            bool changed = record->version > table->version
                || changed_since(table, record->version, key, entry, &changes, known_from);
            if (!(ok = add_unchanged(table, results, changed)))
                break;
            target = &results->parts;
        }
        if (entry != NULL && has_expired(table, entry))
            entry = NULL;
        bool expired = entry != NULL && is_due(entry->deadline, now_ms);
        if (entry == NULL || expired) {
            OpResult *res = append_result(target, NOT_FOUND);
            ok = res != NULL;
            if (ok && !expired)
                res->number = (int64_t)removed_version(table, key);
            any_expired |= expired;
            table->misses++;
            continue;
        }
        table->hits++;
        ok = add_entry(results, target, entry, now_ms, clock_origin_ms)
            && (record->no_touch || record_access(entry, generation, limit, accessed));
    }
    PyBuffer_Release(&changes);
    if (!ok)
        return raise_failure();
    return Py_BuildValue("nO", index, any_expired ? Py_True : Py_False);
}
