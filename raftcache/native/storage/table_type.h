/* Python bindings of ``Table``. ``_core.pyi`` specifies its methods. */

#pragma once

#include "../base/common.h"

/* ``free_dropped(limit)``: free some entries of dropped trees and tables. */
PyObject *free_dropped(PyObject *module, PyObject *argument);

/* ``hash_of(key, seed)``: return the SipHash-1-3 of a key. */
PyObject *hash_of(PyObject *module, PyObject *args);

extern PyTypeObject TableType;
