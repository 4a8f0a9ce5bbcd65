#include "prefixes.h"

#include "command_batch.h"

/* Return whether ``text`` starts with one of ``prefixes``, a tuple of bytes, or contains one if ``anywhere`` is set. */
static bool matches_prefix(Span text, PyObject *prefixes, bool anywhere)
{
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++) {
        const char *prefix = PyBytes_AS_STRING(PyTuple_GET_ITEM(prefixes, i));
        size_t length = (size_t)PyBytes_GET_SIZE(PyTuple_GET_ITEM(prefixes, i));
        if (length <= text.length
            && (anywhere ? memmem(text.data, text.length, prefix, length) != NULL
                         : memcmp(text.data, prefix, length) == 0))
            return true;
    }
    return false;
}

/* Return whether an operation may write a key with one of ``prefixes``, or only Python can determine its keys. */
static bool may_write_prefix(PyObject *prefixes, const CommandBatch *batch, const Record *record)
{
    if (reads_keys(record->code))
        return false;
    if (record->bytes == 0)
        return true;
    if (is_basic(record->code))
        return matches_prefix(span_in(batch, record->key_offset, record->key_bytes), prefixes, false);
    /* The encoding of these operations contains each key unchanged. */
    if (is_multi_key(record->code))
        return matches_prefix(span_in(batch, record->offset, record->bytes), prefixes, true);
    return true;
}

PyObject *find_prefixed_writes(PyObject *module, PyObject *args)
{
    CommandBatch *batch;
    PyObject *prefixes;
    if (!PyArg_ParseTuple(args, "O!O!", &CommandBatchType, &batch, &PyTuple_Type, &prefixes))
        return NULL;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++)
        if (!PyBytes_Check(PyTuple_GET_ITEM(prefixes, i)))
            return PyErr_Format(PyExc_TypeError, "prefixes must be bytes");
    PyObject *indexes = PyList_New(0);
    for (uint32_t i = 0; indexes != NULL && i < batch->count; i++)
        if (may_write_prefix(prefixes, batch, &batch->records[i]) && !append(indexes, PyLong_FromUnsignedLong(i)))
            Py_CLEAR(indexes);
    return indexes;
}
