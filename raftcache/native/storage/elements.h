/* Python bindings of ``Elements``. ``_core.pyi`` specifies its methods. */

#pragma once

#include "journal.h"

typedef struct {
    PyObject_HEAD
    Tree tree;
    bool changed;
    /* ``Elements.origin``, or NULL if changes are not recorded. */
    PyObject *origin;
    Journal journal;
} Elements;

/* Like ``splice_tree``, and record the splice if the container is tracked. Returns false on a Python error. */
bool splice_elements(Elements *self, size_t start, size_t stop, const Element *new);

/* The methods of ``Elements`` that other files call. */
PyObject *elements_copy(Elements *self, PyObject *unused);
PyObject *elements_tracked(Elements *self, PyObject *origin);
PyObject *elements_splices(Elements *self, PyObject *origin);
PyObject *elements_patch(Elements *self, PyObject *const *args, Py_ssize_t count);

extern PyTypeObject ElementsType;
