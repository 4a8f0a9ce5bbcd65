/* Execution of the commands that Lua scripts call, with the parser and the reply encoder of the fast path.
 * ``compat.redis.scripting.executor`` defines the behavior, and runs the commands that C does not support. */

#pragma once

#include "../base/common.h"

/* See ``call_command`` in ``_core.pyi``. */
PyObject *call_command(PyObject *module, PyObject *const *argv, Py_ssize_t argc);
