/* The keys, the pending changes and the counters of an overlay. ``_core.pyi`` specifies the type.
 *
 * Its Python subclass (``compat.redis.evaluation.overlay``) locates keys, decides what happens when memory is short,
 * rolls back, and converts the changes to effects. */

#pragma once

#include "../base/fields.h"
#include "../batches/command_batch.h"

PyObject *set_overlay_types(PyObject *module, PyObject *args);

/* Return the class of the operations with ``code``, which is basic or a call. */
PyObject *operation_type(Opcode code);

/* Return ``overlay.evaluate(op)``, without calling Python if possible. Returns NULL on a Python error. */
PyObject *evaluate_on_overlay(PyObject *overlay, PyObject *op);

PyObject *change_collection_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

extern PyTypeObject OverlayType;
