/* Partial updates of a value, in time proportional to the bytes written. */

#pragma once

#include "table.h"

/* Implements ``Table.edit``. */
PyObject *table_edit(Table *table, PyObject *const *args, Py_ssize_t count);
