/* Python bindings of ``Table``. ``cache/keyspace/table.py`` specifies its methods and is the pure-Python fallback. */

#pragma once

#include "../base/common.h"

/* See ``btree.free_dropped``. */
PyObject *free_dropped(PyObject *module, PyObject *argument);

/* ``hash_of(key, seed)``: return the SipHash-1-3 of a key. */
PyObject *hash_of(PyObject *module, PyObject *args);

extern PyTypeObject TableType;
