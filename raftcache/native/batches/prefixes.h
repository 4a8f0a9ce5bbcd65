/* The C implementation of ``cache.command_batch.find_prefixed_writes``. */

#pragma once

#include "../base/common.h"

/* ``find_prefixed_writes(commands, prefixes)``: return the indexes of the operations that may write a matching key. */
PyObject *find_prefixed_writes(PyObject *module, PyObject *args);
