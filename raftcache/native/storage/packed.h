/* The compact form in which an entry stores a collection.
 *
 * Most collections are small, and the objects of a ``Collection`` would need several times the memory of its elements.
 * A small part is therefore copied into the entry (inline), in nearly the format of a leaf. For a larger part, the
 * entry holds a ``Tree`` with a reference to the root. Every access creates a new ``Collection``, in time that is
 * independent of its size. Packing affects neither results nor ``Collection.size``.
 *
 * The header has 3 bytes: the type number, a bit mask of the inline parts and a bit mask of the trees. The remaining
 * parts are empty. The ``Tree`` structures follow, and then the inline parts. An inline part consists of the number of
 * elements, their total length, the offset of each key and value, and then the keys and values. These numbers have 16
 * bits and are little-endian. No field is aligned.
 *
 * If all parts are small, the packed bytes depend only on the elements. Snapshots contain this "inline form". */

#pragma once

#include "../base/tunables.h"
#include "collections.h"

enum { PACKED_TYPE, PACKED_INLINE_PARTS, PACKED_TREE_PARTS, PACKED_HEADER_BYTES };

/* The read-only parts of a collection, borrowed from its entry. */
typedef struct {
    Tree trees[MAX_SLOTS];
    uint32_t leaves[MAX_SLOTS][(sizeof(Leaf) + INLINE_PART_BYTES) / sizeof(uint32_t)];
} PartsView;

/* Return the offset in a stored collection at which its inline parts (the small trees) begin. */
static inline size_t inline_offset(const uint8_t *packed)
{
    size_t offset = PACKED_HEADER_BYTES;
    for (unsigned parts = packed[PACKED_TREE_PARTS]; parts != 0; parts &= parts - 1)
        offset += sizeof(Tree);
    return offset;
}

/* Return the number of bytes needed to store a collection inside an entry, or 0 if it cannot be stored that way. */
size_t packed_bytes(PyObject *collection);

/* Write ``packed_bytes`` bytes to ``packed``, which the caller must later pass to ``release_packed``. */
void pack_collection(PyObject *collection, uint8_t *packed);

/* Release the references that a packed collection holds to its trees. */
void release_packed(const uint8_t *packed);

/* Return a new collection, tracked unless ``origin`` is NULL. Returns NULL on a Python error. */
PyObject *unpack_collection(const uint8_t *packed, PyObject *origin);

/* Point ``parts`` at the parts of a ``packed`` collection of the type ``kind`` (empty if NULL). They are valid as long
 * as ``packed`` and ``view`` are. */
void view_parts(Tree **parts, const CollectionType *kind, const uint8_t *packed, PartsView *view);

/* ``inline_form(collection)``: return the inline form, or None if a part is too large. */
PyObject *inline_form(PyObject *module, PyObject *collection);

/* Return the collection in an untrusted inline form, or raise ValueError. */
PyObject *unpack_inline_form(Span form);

/* ``from_inline_form(data)``: like ``unpack_inline_form``. */
PyObject *from_inline_form(PyObject *module, PyObject *data);
