/* Evaluation of common operations on an ``Overlay``. ``compat.redis.evaluation.overlay`` defines the behavior, and owns the state.
 *
 * A ``Step`` buffers the changes of one operation, or of all operations of an ``Atomic``. They are applied to the
 * overlay only if every operation succeeds. Otherwise, Python evaluates the operations again, and the only trace of the
 * attempt is that their keys are in the overlay's read set. */

#pragma once

#include "../base/fields.h"
#include "../batches/command_batch.h"

/* ``set_overlay_types(overlay, pending, entry, denyoom, operations)``: register the classes ``Overlay``, ``_Pending``
 * and ``Entry``, the names of the commands that need memory, and the operation types in the order of ``op_layouts``. */
PyObject *set_overlay_types(PyObject *module, PyObject *args);

/* Return the class of the operations with ``code``, which must be in ``op_layouts``. */
PyObject *operation_type(Opcode code);

/* ``evaluate(overlay, op)``: like ``Overlay.evaluate``. Returns None if the operation requires Python. */
PyObject *evaluate_on_overlay(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* ``change_of(key, stored, pending, base, time_ms)``: build the ``ops.Change`` that logs a key's uncommitted state,
 * like ``Overlay._change_of``. Only the overlay of a single group may use this. Returns None to fall back to Python:
 * for a deletion, a string that is partly overwritten or refers to a stored value, and a large collection. */
PyObject *change_of(PyObject *module, PyObject *const *args, Py_ssize_t count);
