/* Access to the attributes of Python objects, by interned name. */

#pragma once

#include "common.h"

// clang-format off
#define FIELD_NAMES(X) \
    X(_can_refer) X(_fetch) X(_rebuild) X(_rejection) \
    X(args) X(at_ms) X(before) X(bound) X(budget) X(by) X(condition) X(cost) \
    X(edits) X(encoding) X(entry) X(entry_bytes) X(evaluate) X(flags) X(get) X(is_access) X(keep_ttl) X(keeps_lease) \
    X(key) X(kind) X(match) X(name) X(number) X(parts) X(pinned_bytes) X(resp2) X(source) X(splices) X(status) X(step) \
    X(token) X(ttl_ms) X(unclassified_bytes) X(undo) X(value) X(version) X(versions)
// clang-format on

#define DECLARE_NAME(name) PyObject *name;
typedef struct {
    FIELD_NAMES(DECLARE_NAME)
} Names;
#undef DECLARE_NAME

extern Names names;

/* Fill ``names``. Returns false on a Python error. */
bool intern_names(void);

/* Return a borrowed reference to an attribute that ``object`` stores, which excludes properties. Returns None with a
 * Python error set if there is no such attribute. */
static inline PyObject *stored_field(PyObject *object, PyObject *name)
{
    PyObject *value = PyErr_Occurred() ? NULL : PyObject_GetAttr(object, name);
    if (value == NULL)
        return Py_None;
    assert(Py_REFCNT(value) > 1);
    Py_DECREF(value);
    return value;
}

#define FIELD_OF(object, name) stored_field(object, names.name)

/* Call ``type``, stealing the arguments. Returns NULL on a Python error, which includes a NULL argument. */
PyObject *construct(PyObject *type, PyObject **args, size_t count);
