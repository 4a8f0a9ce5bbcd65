/* The values that the commands of ``engine/commands.h`` work on: objects of ``cache.types.collection.Collection``, whose slots are
   ``Elements``. Python never changes one that is stored. C does, if nobody else has it. */

#pragma once

#include "commands.h"
#include "../types/elements.h"

typedef struct {
    PyTypeObject *type;
    /* ``NULL``: Python has not declared it. */
    int queue;
    size_t slots;
    Py_ssize_t offsets[MOST_SLOTS];
} CollectionType;

static CollectionType collection_types[TYPE_NUMBERS];

#define ELEMENT_BYTES 8
/* As in ``collection.py``. */

static inline PyObject **slot_in(PyObject *collection, const CollectionType *kind, size_t at)
{
    return (PyObject **)((char *)collection + kind->offsets[at]);
}

/* ``declare_collection(type, number, queue, slots)``: ``slots`` are the type's descriptors, in their order. */
static PyObject *declare_collection(PyObject *module, PyObject *args)
{
    CollectionType kind = {0};
    PyObject *slots;
    int number;
    if (!PyArg_ParseTuple(args, "O!ipO!", &PyType_Type, &kind.type, &number, &kind.queue, &PyList_Type, &slots))
        return NULL;
    if (number < HASH_TYPE || number >= TYPE_NUMBERS)
        Py_RETURN_NONE;
    for (; kind.slots < (size_t)PyList_GET_SIZE(slots); kind.slots++) {
        PyObject *slot = PyList_GET_ITEM(slots, (Py_ssize_t)kind.slots);
        if (kind.slots == MOST_SLOTS || !Py_IS_TYPE(slot, &PyMemberDescr_Type))
            return PyErr_Format(PyExc_ValueError, "a collection has at most %d slots", MOST_SLOTS);
        kind.offsets[kind.slots] = ((PyMemberDescrObject *)slot)->d_member->offset;
    }
    Py_INCREF(kind.type);
    collection_types[number] = kind;
    Py_RETURN_NONE;
}

/* Let a call work on the parts of a collection. False: it is of another type, or its parts are Python's. */
static int take_parts(Call *call, const CollectionType *kind, PyObject *collection)
{
    if (Py_TYPE(collection) != kind->type)
        return 0;
    for (size_t at = 0; at < kind->slots; at++) {
        PyObject *part = *slot_in(collection, kind, at);
        if (part == NULL || !Py_IS_TYPE(part, &ElementsType))
            return 0;
        call->parts[at] = &((Elements *)part)->tree;
    }
    return 1;
}

/* Whether it is sure that no member of a collection expires. */
static int members_stay(PyObject *collection)
{
    const CollectionType *hash = &collection_types[HASH_TYPE];
    Call call;
    return Py_TYPE(collection) != hash->type
        || (take_parts(&call, hash, collection) && is_usual_value(&call, HASH_TYPE));
}

/* Whether there is only one reference to a collection, and to each of its parts. */
static int is_unshared(const CollectionType *kind, PyObject *collection)
{
    int unshared = Py_REFCNT(collection) == 1;
    for (size_t at = 0; unshared && at < kind->slots; at++)
        unshared = Py_REFCNT(*slot_in(collection, kind, at)) == 1;
    return unshared;
}

/* A new collection with copies of a call's parts, on which the call works from now on. ``NULL``: a Python error. */
static PyObject *copy_for(Call *call, const CollectionType *kind)
{
    PyObject *collection = kind->type->tp_alloc(kind->type, 0);
    for (size_t at = 0; collection != NULL && at < kind->slots; at++) {
        Elements *part = (Elements *)ElementsType.tp_alloc(&ElementsType, 0);
        if (part == NULL) {
            Py_DECREF(collection);
            return NULL;
        }
        part->tree = share_tree(call->parts[at]);
        call->parts[at] = &part->tree, *slot_in(collection, kind, at) = (PyObject *)part;
    }
    return collection;
}

/* ``Collection.size``, which is 0 if and only if it is empty. */
static size_t size_of_parts(const Call *call, const CollectionType *kind)
{
    size_t size = 0;
    for (size_t at = 0; at < kind->slots; at++)
        size += call->parts[at]->bytes + ELEMENT_BYTES * call->parts[at]->count;
    return size;
}

/* By how much that size can grow at most. A sorted set has each member twice; a set of integers that gets another
   member spells them all out. */
static size_t most_growth(const Call *call, int type)
{
    size_t growth = 128;
    for (size_t at = 0; at < call->count; at++)
        growth += 2 * call->words[at].length + 32;
    if (type == HASH_TYPE || type == SET_TYPE)
        growth += 4 * call->parts[SMALL_PART]->count + 16 * call->parts[NUMBERS_PART]->count;
    return growth;
}
