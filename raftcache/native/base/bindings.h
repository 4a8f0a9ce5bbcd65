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

/* Return a copy as a bytes object, or NULL on a Python error. */
PyObject *as_bytes(Span span);

/* Free a buffer and return its bytes. If filling it was not ``ok``, returns NULL with a Python error set. */
PyObject *finish_bytes(Buffer *buffer, bool ok);

/* Append an object to a list, stealing the reference. Returns false on a Python error. */
bool append(PyObject *list, PyObject *object);

/* Return whether a function received the expected number of arguments, and set TypeError if not. */
bool check_arg_count(Py_ssize_t expected, Py_ssize_t count);

/* Like ``check_arg_count``, for ``min`` to ``max`` arguments. */
bool check_arg_range(Py_ssize_t min, Py_ssize_t max, Py_ssize_t count);

/* Get the contents of a bytes object. Returns false on a Python error. */
bool as_key(PyObject *object, Span *key);

/* Convert a Python integer. Returns false unless it is in [0, INT64_MAX]. */
static inline bool as_natural(PyObject *object, int64_t *number)
{
    int overflow = 0;
    *number = PyLong_Check(object) ? PyLong_AsLongLongAndOverflow(object, &overflow) : -1;
    return *number >= 0 && !overflow;
}
