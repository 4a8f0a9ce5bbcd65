/* Hashes, lists, sets, sorted sets and streams. Each is an instance of ``cache.types.collection.Collection`` whose
 * attributes are B+ trees (``Elements``). Stored collections are immutable, so a command modifies a copy. */

#pragma once

#include "elements.h"

/* Maximum number of B+ trees that make up one collection. */
#define MAX_SLOTS 8

/* Values of ``Collection.number``. */
typedef enum { HASH_TYPE = 1, LIST_TYPE, SET_TYPE, ZSET_TYPE, STREAM_TYPE, TYPE_COUNT } TypeNumber;

/* The parts of a hash or set. */
enum { SMALL_PART, LARGE_PART, NUMBERS_PART };

typedef struct {
    /* NULL until Python declares the type. */
    PyTypeObject *type;
    int queue;
    size_t slots;
    Py_ssize_t offsets[MAX_SLOTS];
} CollectionType;

/* Indexed by ``TypeNumber``. */
extern CollectionType collection_types[TYPE_COUNT];

static inline PyObject **slot_in(PyObject *collection, const CollectionType *kind, size_t index)
{
    return (PyObject **)((char *)collection + kind->offsets[index]);
}

static inline Elements *part_of(PyObject *collection, const CollectionType *kind, size_t index)
{
    return (Elements *)*slot_in(collection, kind, index);
}

/* Return the type of ``value``, or NULL unless it is a collection with all its parts. */
const CollectionType *kind_of(PyObject *value);

/* Return a copy of ``old`` (empty if NULL), tracked unless ``origin`` is NULL. Returns NULL on a Python error. */
PyObject *copy_parts(const CollectionType *kind, PyObject *old, PyObject *origin);

/* Return true if the collection is certainly not empty. If this returns false, ``Collection.exists`` must decide. */
bool has_members(PyObject *collection, const CollectionType *kind);

/* Implements ``Collection.tracked``. */
PyObject *collection_tracked(PyObject *self, PyObject *key);

/* Implements ``Collection.splices``. */
PyObject *collection_splices(PyObject *self, PyObject *origin);

/* Implements ``Collection.size``. */
size_t size_of_collection(PyObject *collection, const CollectionType *kind);

/* Implements ``Collection.changed``. */
bool has_changed(PyObject *collection, const CollectionType *kind);

/* Implements ``Collection.origin``. */
PyObject *collection_origin(PyObject *self, void *unused);

/* ``declare_collection``: register a subclass of ``Collection``, and define the methods that copy and measure it. */
PyObject *declare_collection(PyObject *module, PyObject *args);
