/* Hashes, lists, sets, sorted sets and streams. Each is an instance of a Python subclass of ``Collection``, and
 * consists of B+ trees (``Elements``), its parts. Stored collections are immutable, so a command modifies a copy. */

#pragma once

#include "../base/buffer.h"
#include "elements.h"

/* Maximum number of B+ trees that make up one collection. */
#define MAX_SLOTS 8

/* Values of ``Collection.number``. */
typedef enum { HASH_TYPE = 1, LIST_TYPE, SET_TYPE, ZSET_TYPE, STREAM_TYPE, TYPE_COUNT } TypeNumber;

/* The parts of a hash or set, of a sorted set and of a stream. */
enum { SMALL_PART, LARGE_PART, NUMBERS_PART };
enum { ORDER_PART, SCORES_PART };
enum { HEADER_PART, ENTRIES_PART };

typedef struct {
    /* NULL until Python declares the type. */
    PyTypeObject *type;
    int queue;
    size_t slots;
} CollectionType;

/* Indexed by ``TypeNumber``. */
extern CollectionType collection_types[TYPE_COUNT];

typedef struct {
    PyObject_HEAD
    const CollectionType *kind;
    Elements *parts[MAX_SLOTS];
} Collection;

extern PyTypeObject CollectionBaseType;

static inline Elements *part_of(PyObject *collection, const CollectionType *kind, size_t index)
{
    assert(((Collection *)collection)->kind == kind && index < kind->slots);
    return ((Collection *)collection)->parts[index];
}

/* Return the type of ``value``, or NULL unless it is a collection. */
static inline const CollectionType *kind_of(PyObject *value)
{
    bool is_collection = !PyBytes_CheckExact(value) && PyObject_TypeCheck(value, &CollectionBaseType);
    return is_collection ? ((Collection *)value)->kind : NULL;
}

/* Return a copy of ``old`` (empty if NULL), tracked unless ``origin`` is NULL. Returns NULL on a Python error. */
PyObject *copy_parts(const CollectionType *kind, PyObject *old, PyObject *origin);

/* Implements ``Collection.exists``. */
bool has_members(PyObject *collection, const CollectionType *kind);

/* Implements ``Collection.size``. */
size_t size_of_collection(PyObject *collection, const CollectionType *kind);

/* Implements ``Collection.changed``. */
bool has_changed(PyObject *collection, const CollectionType *kind);

/* Return ``Collection.origin`` as a borrowed reference. */
PyObject *origin_of(PyObject *collection);

/* Implements ``Collection.splices``. */
PyObject *collection_splices(Collection *self, PyObject *origin);

/* ``declare_collection``: register a subclass of ``Collection``, and name its parts. */
PyObject *declare_collection(PyObject *module, PyObject *args);

/* -- operations on the trees of a collection
 *
 * They charge the running meter, so they may be suspended. On a Python error, which includes an exceeded limit, they
 * return false or ``FAILED``, and the collection must be discarded. */

#define FAILED (-1)

static const Span NO_BYTES = {(const uint8_t *)"", 0};
static const Span ABSENT = {NULL, 0};

/* The trees of a collection, or of a ``PartsView``, which is read-only. The user must free ``scratch``. */
typedef struct {
    Tree *trees[MAX_SLOTS];
    TypeNumber type;
    Buffer scratch;
} Parts;

void open_parts(Parts *parts, PyObject *collection);

/* Return the number of members. */
size_t count_members(const Parts *parts);

static inline Span without_prefix(Span span, size_t length)
{
    return span.length < length ? NO_BYTES : (Span){span.data + length, span.length - length};
}

/* Set ``key`` to ``head`` and ``member``. It is valid until ``parts->scratch`` is reused. */
bool prefixed_key(Parts *parts, const void *head, size_t length, Span member, Span *key);

/* Replace [start, stop) with ``new``, which may be NULL, and record the splice. */
bool splice_part(Tree *part, size_t start, size_t stop, const Element *new);

/* Store ``new`` at ``rank``, in place of the value ``old`` unless that is ``ABSENT``. Returns the number added. */
int put_at(Tree *part, size_t rank, Span old, Element new);

/* Store an element of a sorted part. Returns the number added. */
int put_key(Tree *part, Span key, Span value);

/* Remove an element of a sorted part. Returns the number removed. */
int remove_key(Tree *part, Span key);

/* Search an unsorted part, ignoring the first ``skip`` bytes of each key. Sets ``rank`` to -1 if there is no match. */
bool find_key(const Tree *part, Span key, size_t skip, Py_ssize_t *rank);
