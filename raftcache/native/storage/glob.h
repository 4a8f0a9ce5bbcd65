/* Linear-time matching of Redis glob-style patterns, equivalent to Redis's ``stringmatchlen``.
 *
 * Each segment between two stars is searched for once, starting where the previous segment ended, so there is no
 * backtracking. A segment with wildcards is matched with the shift-and algorithm (Baeza-Yates and Gonnet, "A new
 * approach to text searching", 1992). Patterns are interpreted on every call, so a stored pattern needs no memory
 * beyond its own bytes. */

#pragma once

#include "../base/common.h"

/* ``glob_matches(pattern, text)``: return whether ``pattern`` matches all of ``text``. */
PyObject *glob_matches(PyObject *module, PyObject *const *args, Py_ssize_t count);
