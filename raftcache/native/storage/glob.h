/* Glob-style patterns. ``cache.keyspace.glob`` is the specification and describes the algorithm. Patterns are
 * interpreted on every call, so a stored pattern needs no memory beyond its own bytes. */

#pragma once

#include "../base/common.h"

/* ``glob_matches(pattern, text)``: return whether ``pattern`` matches all of ``text``. */
PyObject *glob_matches(PyObject *module, PyObject *const *args, Py_ssize_t count);
