/* The two phases of a cross-group transaction in one group. ``cache.engine.participant`` defines the behavior. */

#pragma once

#include "../base/common.h"

/* Evaluate a slice and reserve its versions. Returns the results, the changes and their cost in bytes.
 * Returns None and changes nothing if the slice fails or requires Python. */
PyObject *prepare_slice(PyObject *module, PyObject *args);

/* See ``Cache.commit``. */
PyObject *commit_entries(PyObject *module, PyObject *args);
