#include "participant.h"

#include "../base/msgpack.h"
#include "../storage/objects.h"
#include "transaction.h"

/* Maximum length of a ``Prepare`` that C evaluates. Positions in a ``KeyList`` have 16 bits. */
#define MAX_PREPARED_PARTS 8192

/* Decode ``batch->data`` into ``batch->parts``. Returns false if an operation is unsupported. */
static bool unpack_parts(CommandBatch *batch)
{
    const uint8_t *begin = batch_data(batch);
    Input input = {begin, begin + batch->data.used};
    uint64_t count;
    if (batch->data.used >= UINT32_MAX || !unpack_array(&input, &count) || count == 0 || count > MAX_PREPARED_PARTS)
        return false;
    for (; count > 0; count--) {
        Record *part = add_to_records(&batch->parts, &batch->part_count, &batch->part_capacity);
        if (part == NULL)
            return out_of_memory();
        if (!unpack_part(&input, part, begin))
            return false;
    }
    return true;
}

/* Return the field ``name`` of ``op`` if it equals ``content``, and otherwise a copy of ``content``. */
static PyObject *shared_bytes(PyObject *op, PyObject *name, Span content)
{
    PyObject *field = op == NULL ? NULL : PyObject_GetAttr(op, name);
    if (field != NULL && PyBytes_CheckExact(field)) {
        Span own = {(const uint8_t *)PyBytes_AS_STRING(field), (size_t)PyBytes_GET_SIZE(field)};
        if (same_spans(own, content))
            return field;
    }
    Py_XDECREF(field);
    return PyErr_Occurred() ? NULL : as_bytes(content);
}

/* Convert a transaction's buffered write to a Python entry of the class ``entry_type``, or to None for a deletion.
 * ``set`` is the ``Set`` that made it, or NULL. */
static PyObject *change_as_entry(const Change *change, PyTypeObject *entry_type, PyObject *set, PyObject *value_name)
{
    const Content *content = &change->content;
    if (change->removed)
        Py_RETURN_NONE;
    PyObject *items[] = {
        content->object != NULL ? Py_NewRef(content->object) : shared_bytes(set, value_name, content->value),
        PyLong_FromUnsignedLongLong(content->version),
        PyLong_FromLongLong(content->deadline),
        PyLong_FromUnsignedLong(content->flags),
        PyLong_FromLongLong(content->date),
        PyLong_FromUnsignedLongLong(content->token),
    };
    PyObject *fields = PyErr_Occurred() ? NULL
                                        : PyTuple_Pack(6, items[0], items[1], items[2], items[3], items[4], items[5]);
    PyObject *args = fields == NULL ? NULL : PyTuple_Pack(1, fields);
    PyObject *entry = args == NULL ? NULL : PyTuple_Type.tp_new(entry_type, args, NULL);
    if (entry != NULL)
        PyObject_GC_UnTrack(entry); /* bytes and integers cannot form a reference cycle */
    for (size_t i = 0; i < 6; i++)
        Py_XDECREF(items[i]);
    Py_XDECREF(fields);
    Py_XDECREF(args);
    return entry;
}

/* Return the changes of a transaction as a tuple, like ``Transaction.new_entries``. They share the keys and values of
 * ``ops``, the tuple that ``batch`` encodes, because a large transaction keeps both until it commits. */
static PyObject *new_entries(const Transaction *transaction, PyTypeObject *entry_type, const CommandBatch *batch,
                             PyObject *ops)
{
    static PyObject *key_name, *value_name;
    if (key_name == NULL && (key_name = PyUnicode_InternFromString("key")) == NULL)
        return NULL;
    if (value_name == NULL && (value_name = PyUnicode_InternFromString("value")) == NULL)
        return NULL;
    PyObject *pairs = PyList_New(0);
    uint32_t part = 0;
    for (uint32_t i = 0; pairs != NULL && i < transaction->changed.count; i++) {
        if (transaction->changes[i].replaced)
            continue;
        /* The changes are in the order of the operations, and their keys point into ``batch``. */
        Span span = transaction->changed.keys[i];
        while (part + 1 < batch->part_count && operation_of(batch, &batch->parts[part]).key.data != span.data)
            part++;
        PyObject *op = PyTuple_GET_ITEM(ops, part);
        PyObject *set = batch->parts[part].code == SET ? op : NULL;
        PyObject *key = shared_bytes(op, key_name, span);
        PyObject *entry = key == NULL ? NULL : change_as_entry(&transaction->changes[i], entry_type, set, value_name);
        if (entry == NULL || !append(pairs, PyTuple_Pack(2, key, entry)))
            Py_CLEAR(pairs);
        Py_XDECREF(key);
        Py_XDECREF(entry);
    }
    PyObject *changes = pairs == NULL ? NULL : PyList_AsTuple(pairs);
    Py_XDECREF(pairs);
    return changes;
}

PyObject *prepare_slice(PyObject *module, PyObject *args)
{
    PyObject *cache, *ops, *vote = NULL;
    PyTypeObject *entry_type;
    int independent;
    unsigned long long max_reply_bytes;
    ApplyContext ctx = {0};
    if (!PyArg_ParseTuple(args, "OO!pKO!", &cache, &PyTuple_Type, &ops, &independent, &max_reply_bytes, &PyType_Type,
                          &entry_type))
        return NULL;
    if (!PyType_IsSubtype(entry_type, &PyTuple_Type))
        return PyErr_Format(PyExc_TypeError, "entry_type must be a subclass of tuple");
    if (!open_context(&ctx, cache))
        return NULL;
    Table *table = ctx.table;
    Transaction transaction = {.table = table, .ctx = &ctx, .version = table->version};
    CommandBatch *batch = new_batch();
    ctx.results = new_results();
    if (batch == NULL || ctx.results == NULL || !pack_py_object(&batch->data, ops))
        goto end;
    bool supported = unpack_parts(batch);
    int status = ABORTED;
    uint64_t version = 0;
    Record op = {.code = ATOMIC,
                 .part_count = batch->part_count,
                 .independent = independent,
                 .max_reply_bytes = max_reply_bytes};
    if (supported && !needs_python(&ctx, batch, &op))
        status = allocate_transaction(&transaction, op.part_count)
            ? evaluate_atomic(&transaction, ctx.results, batch, &op, &version)
            : -1;
    if (status < 0 || PyErr_Occurred())
        goto end;
    if (status != OK || !has_capacity_for_all(&transaction))
        vote = Py_NewRef(Py_None);
    else if (reserve(&transaction))
        vote = Py_BuildValue("NNL", parts_as_tuple(ctx.results, &(OpResult){.part_count = op.part_count}),
                             new_entries(&transaction, entry_type, batch, ops), (long long)transaction.cost);
end:
    for (uint32_t i = 0; i < transaction.changed.count; i++)
        Py_XDECREF(transaction.changes[i].value_ref);
    raw_free(transaction.changes);
    Py_XDECREF(ctx.results);
    Py_XDECREF(batch);
    close_context(&ctx);
    return vote != NULL ? vote : raise_failure();
}

/* Add a (key, entry) pair to ``transaction``. An entry that has expired since the vote becomes a deletion. Returns
 * false for an unsupported collection, and on a Python error. */
static bool stage_prepared(Transaction *transaction, PyObject *pair)
{
    Change *change = &transaction->changes[transaction->changed.count];
    if (!PyTuple_Check(pair) || PyTuple_GET_SIZE(pair) != 2
        || !as_key(PyTuple_GET_ITEM(pair, 0), &transaction->changed.keys[transaction->changed.count++]))
        return false;
    PyObject *entry = PyTuple_GET_ITEM(pair, 1);
    if (entry != Py_None) {
        if (!PyTuple_Check(entry) || PyTuple_GET_SIZE(entry) != 6
            || PyBytes_GET_SIZE(PyTuple_GET_ITEM(pair, 0)) > UINT16_MAX)
            return false;
        PyObject *value = PyTuple_GET_ITEM(entry, 0);
        const CollectionType *kind = PyBytes_Check(value) ? NULL : kind_of(value);
        if ((!PyBytes_Check(value) && kind == NULL) || !as_content(entry, &change->content))
            return false;
        change->queue = kind != NULL && kind->queue;
    }
    change->removed = entry == Py_None || is_due(change->content.deadline, transaction->table->time_ms);
    return true;
}

PyObject *commit_entries(PyObject *module, PyObject *args)
{
    PyObject *cache, *changes;
    ApplyContext ctx = {0};
    if (!PyArg_ParseTuple(args, "OO!", &cache, &PyTuple_Type, &changes) || !open_context(&ctx, cache))
        return NULL;
    Transaction transaction = {.table = ctx.table, .ctx = &ctx};
    bool ok = allocate_transaction(&transaction, (size_t)PyTuple_GET_SIZE(changes));
    if (!ok)
        PyErr_NoMemory();
    for (Py_ssize_t i = 0; ok && i < PyTuple_GET_SIZE(changes); i++)
        ok = stage_prepared(&transaction, PyTuple_GET_ITEM(changes, i));
    if (ok && !apply_changes(&transaction) && !PyErr_Occurred())
        PyErr_NoMemory();
    raw_free(transaction.changes);
    close_context(&ctx);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(ok);
}
