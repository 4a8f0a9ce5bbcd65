#include "alloc.h"

Py_ssize_t live_blocks;

PyObject *untracked(PyObject *module, PyObject *items)
{
    if (PyTuple_CheckExact(items))
        PyObject_GC_UnTrack(items);
    return Py_NewRef(items);
}

PyObject *count_blocks(PyObject *module, PyObject *unused)
{
    return PyLong_FromSsize_t(live_blocks);
}
