/* The rules of ``rules.h`` for Python's operations and entries. ``_core.pyi`` specifies the functions. */

#pragma once

#include "rules.h"

/* The Python objects that a handler returns (``apply.Evaluated``). Each is a reference or NULL. */
typedef struct {
    PyObject *result, *effect;
} Decision;

/* Return the pair of ``decision``, whose references are stolen. Returns NULL if one is missing after a Python error. */
PyObject *as_evaluated(Decision decision);

/* Return the code of an operation that has a rule, or ``OTHER``. */
Opcode rule_code(PyObject *op);

/* Return the class of the operations with a ``rule_code``. */
PyObject *rule_type(Opcode code);

/* Return the member of ``apply.Effect`` as a borrowed reference. */
PyObject *effect_object(Effect effect);

/* Fill ``op``, which borrows from ``object``. Returns false on a Python error. */
bool read_operation(PyObject *object, Operation *op);

/* Fill ``content``, which borrows from a ``table.Entry``. Returns false on a Python error. */
bool view_entry(PyObject *entry, Content *content);

/* Apply the rule of ``op``, which was read from ``object``. Returns false on a Python error. */
bool decide_rule(const RuleContext *ctx, PyObject *object, const Operation *op, const Content *old, Decision *out);

/* Return a new ``table.Entry``, stealing ``value``. Returns NULL on a Python error, which includes a NULL ``value``. */
PyObject *new_python_entry(PyObject *value, const Content *content);

PyObject *set_rule_types(PyObject *module, PyObject *args);

PyObject *apply_rule_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

PyObject *read_entry_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

PyObject *deadline_of_function(PyObject *module, PyObject *args);
