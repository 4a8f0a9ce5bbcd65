/* The form in which an entry stores a collection. ``cache/types/packed.py`` describes the layout.
 *
 * A collection consists of several B+ trees, its "parts". A small part is copied into the entry (inline), in nearly the
 * format of a leaf. For a larger part, the entry holds a ``Tree`` with a reference to the root. The ``Tree`` structures
 * precede the inline parts. No field in an entry is aligned. */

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

/* Like ``packed.inline_form``, but also returns None if a part is implemented in Python. */
PyObject *inline_form(PyObject *module, PyObject *collection);

/* Like ``packed.from_inline_form``. */
PyObject *from_inline_form(PyObject *module, PyObject *data);
