/* Arguments, results and errors of the functions that Python calls. */

#pragma once

#include "buffer.h"

#define FAST(function) (PyCFunction)(void (*)(void)) function, METH_FASTCALL

/* Raise ``MemoryError``, and return false. */
static inline bool out_of_memory(void)
{
    PyErr_NoMemory();
    return false;
}

/* Return NULL with a Python error set, after a step that failed on a Python error or because memory is exhausted. */
static inline PyObject *raise_failure(void)
{
    return PyErr_Occurred() ? NULL : PyErr_NoMemory();
}

static PyObject *as_bytes(Span span)
{
    return PyBytes_FromStringAndSize((const char *)span.data, (Py_ssize_t)span.length);
}

/* Free a buffer and return its bytes. If filling it was not ``ok``, returns NULL with a Python error set. */
static PyObject *finish_bytes(Buffer *buffer, bool ok)
{
    PyObject *bytes = ok ? PyBytes_FromStringAndSize(buffer->bytes, (Py_ssize_t)buffer->used) : NULL;
    free_buffer(buffer);
    return bytes != NULL ? bytes : raise_failure();
}

/* Append an object to a list, stealing the reference. Returns false on a Python error. */
static bool append(PyObject *list, PyObject *object)
{
    bool ok = object != NULL && PyList_Append(list, object) == 0;
    Py_XDECREF(object);
    return ok;
}

/* Return whether a function received the expected number of arguments, and set TypeError if not. */
static bool check_arg_count(Py_ssize_t expected, Py_ssize_t count)
{
    if (count != expected)
        PyErr_Format(PyExc_TypeError, "expected %zd arguments", expected);
    return count == expected;
}

static bool check_arg_range(Py_ssize_t min, Py_ssize_t max, Py_ssize_t count)
{
    if (count < min || count > max)
        PyErr_Format(PyExc_TypeError, "expected %zd to %zd arguments", min, max);
    return count >= min && count <= max;
}

/* Get the contents of a bytes object. Returns false on a Python error. */
static bool as_key(PyObject *object, Span *key)
{
    if (!PyBytes_Check(object)) {
        PyErr_SetString(PyExc_TypeError, "expected bytes");
        return false;
    }
    *key = (Span){(const uint8_t *)PyBytes_AS_STRING(object), (size_t)PyBytes_GET_SIZE(object)};
    return true;
}

/* Convert a Python integer. Returns false unless it is in [0, INT64_MAX]. */
static inline bool as_natural(PyObject *object, int64_t *number)
{
    int overflow = 0;
    *number = PyLong_Check(object) ? PyLong_AsLongLongAndOverflow(object, &overflow) : -1;
    return *number >= 0 && !overflow;
}

/* Store the offsets of ``count`` slots of a Python class in ``offsets``. Returns false on a Python error. */
static bool find_offsets(PyObject *type, const char *const *names, int count, Py_ssize_t *offsets)
{
    for (int i = 0; i < count; i++) {
        PyObject *member = PyObject_GetAttrString(type, names[i]);
        bool ok = member != NULL && Py_TYPE(member) == &PyMemberDescr_Type;
        if (ok)
            offsets[i] = ((PyMemberDescrObject *)member)->d_member->offset;
        Py_XDECREF(member);
        if (!ok)
            return PyErr_Format(PyExc_TypeError, "the attribute %s must be a slot", names[i]) != NULL;
    }
    return true;
}

/* Return a borrowed reference to the slot of ``object`` at ``offset``. An empty slot yields None. */
static inline PyObject *field_at(PyObject *object, Py_ssize_t offset)
{
    PyObject *value = *(PyObject **)((char *)object + offset);
    return value == NULL ? Py_None : value;
}
