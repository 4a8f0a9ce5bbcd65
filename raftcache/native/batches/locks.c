#include "locks.h"

/* Return whether ``locks`` contains ``name``, whose reference is stolen. Also returns true on an error. */
static bool has_lock(PyObject *locks, PyObject *name)
{
    int found = name == NULL ? -1 : PyDict_Contains(locks, name);
    Py_XDECREF(name);
    if (found < 0)
        PyErr_Clear();
    return found != 0;
}

static inline bool is_key_locked(PyObject *locks, const CommandBatch *batch, const Record *record)
{
    return has_lock(locks, as_bytes(span_in(batch, record->key_offset, record->key_bytes)));
}

bool may_be_locked(PyObject *locks, const CommandBatch *batch, const Record *record)
{
    if (record->bytes == 0)
        return PySet_Contains(light_types, (PyObject *)Py_TYPE(record->op)) != 1
            || has_lock(locks, PyObject_GetAttrString(record->op, "key"));
    if (is_multi_key(record->code)) {
        for (uint32_t i = 0; i < record->part_count; i++)
            if (is_key_locked(locks, batch, &batch->parts[record->parts_start + i]))
                return true;
        return record->part_count == 0 || record->watched_offset;
    }
    if (record->idempotent) {
        const uint8_t *start = batch_data(batch) + record->offset;
        Span name;
        int64_t seq;
        if (!unpack_session(&(Input){start, start + record->bytes}, &name, &seq)
            || has_lock(locks, PyUnicode_DecodeLatin1((const char *)name.data, (Py_ssize_t)name.length, NULL)))
            return true;
    }
    return (!is_basic(record->code) && record->code != READ_UNCHANGED && !is_call(record->code))
        || is_key_locked(locks, batch, record);
}

PyObject *find_locked(PyObject *module, PyObject *args)
{
    CommandBatch *batch;
    PyObject *locks;
    if (!PyArg_ParseTuple(args, "O!O!", &CommandBatchType, &batch, &PyDict_Type, &locks))
        return NULL;
    PyObject *indexes = PyList_New(0);
    for (uint32_t i = 0; indexes != NULL && i < batch->count; i++)
        if (may_be_locked(locks, batch, &batch->records[i]) && !append(indexes, PyLong_FromUnsignedLong(i)))
            Py_CLEAR(indexes);
    return indexes;
}
