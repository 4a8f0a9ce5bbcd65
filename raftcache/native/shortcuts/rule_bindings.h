/* The rules of ``rules.h`` for Python's operations and entries. ``_core.pyi`` specifies the functions. */

#pragma once

#include "rules.h"

/* Return a new ``table.Entry``, stealing ``value``. Returns NULL on a Python error, which includes a NULL ``value``. */
PyObject *new_python_entry(PyObject *value, const Content *content);

PyObject *set_rule_types(PyObject *module, PyObject *args);

PyObject *apply_rule_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

PyObject *read_entry_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

PyObject *deadline_of_function(PyObject *module, PyObject *args);
