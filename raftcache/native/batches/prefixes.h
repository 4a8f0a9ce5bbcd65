/* The C implementation of ``cache.command_batch.find_prefixed_writes``. */

#pragma once

#include "../base/common.h"

PyObject *find_prefixed_writes(PyObject *module, PyObject *args);
