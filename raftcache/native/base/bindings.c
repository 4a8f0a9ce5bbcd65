#include "bindings.h"

PyObject *as_bytes(Span span)
{
    return PyBytes_FromStringAndSize((const char *)span.data, (Py_ssize_t)span.length);
}

PyObject *finish_bytes(Buffer *buffer, bool ok)
{
    PyObject *bytes = ok ? PyBytes_FromStringAndSize(buffer->bytes, (Py_ssize_t)buffer->used) : NULL;
    free_buffer(buffer);
    return bytes != NULL ? bytes : raise_failure();
}

bool append(PyObject *list, PyObject *object)
{
    bool ok = object != NULL && PyList_Append(list, object) == 0;
    Py_XDECREF(object);
    return ok;
}

bool check_arg_count(Py_ssize_t expected, Py_ssize_t count)
{
    if (count != expected)
        PyErr_Format(PyExc_TypeError, "expected %zd arguments", expected);
    return count == expected;
}

bool check_arg_range(Py_ssize_t min, Py_ssize_t max, Py_ssize_t count)
{
    if (count < min || count > max)
        PyErr_Format(PyExc_TypeError, "expected %zd to %zd arguments", min, max);
    return count >= min && count <= max;
}

bool as_key(PyObject *object, Span *key)
{
    if (!PyBytes_Check(object)) {
        PyErr_SetString(PyExc_TypeError, "expected bytes");
        return false;
    }
    *key = (Span){(const uint8_t *)PyBytes_AS_STRING(object), (size_t)PyBytes_GET_SIZE(object)};
    return true;
}
