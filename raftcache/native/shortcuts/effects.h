/* Validation of the logged effects of Redis commands and scripts (``Effects``), and construction of their new entries.
 * ``cache.engine.effects`` defines the behavior. */

#pragma once

#include "../base/common.h"

/* Larger effects fall back to Python, which can be suspended. */
#define MAX_EFFECTS_SPLICE_BYTES (1024 * 1024)

/* ``set_change_type(type)``: register the Python class ``ops.Change``. */
PyObject *set_change_type(PyObject *module, PyObject *type);

/* Validate the keys of an ``Effects`` that was evaluated at the table's current time and version, and build its new
 * entries without modifying the table.
 *
 * Returns the entries in the format of ``commit_entries``, and the total size of the logged collection changes in bytes.
 * Returns None if validation fails or the effects require Python. */
PyObject *build_entries(PyObject *module, PyObject *args);
