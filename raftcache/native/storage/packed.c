#include "packed.h"

#include "../base/bindings.h"

typedef struct {
    uint16_t count, bytes;
} InlineHeader;

static inline bool fits_inline(const Tree *tree)
{
    return leaf_bytes_for(tree->count, tree->bytes) <= knobs.inline_part_bytes;
}

/* -- packing */

size_t packed_bytes(PyObject *collection)
{
    const CollectionType *kind = kind_of(collection);
    size_t bytes = PACKED_HEADER_BYTES;
    if (kind == NULL)
        return 0;
    for (size_t i = 0; i < kind->slots; i++) {
        const Tree *tree = &part_of(collection, kind, i)->tree;
        if (tree->count > 0)
            bytes += fits_inline(tree) ? sizeof(InlineHeader) + leaf_bytes_for(tree->count, tree->bytes) : sizeof(Tree);
    }
    return bytes;
}

/* Serialize a small tree (see ``fits_inline``) to ``out``, and return the end of the output. */
static uint8_t *pack_part(const Tree *tree, uint8_t *out)
{
    assert(leaf_bytes_for(tree->count, tree->bytes) <= INLINE_PART_BYTES);
    uint32_t storage[(sizeof(Leaf) + INLINE_PART_BYTES) / sizeof(uint32_t)];
    Leaf *leaf = (Leaf *)tree->node;
    if (tree->node->is_branch) {
        leaf = (Leaf *)storage;
        leaf->node.count = (uint16_t)tree->count;
        for (size_t rank = 0, start = 0; rank < tree->count;) {
            size_t index = rank;
            Leaf *next = (Leaf *)leaf_containing(tree, &index);
            copy_slice(leaf, rank, start, (Slice){next, 0, next->node.count});
            rank += next->node.count;
            start += next->bytes;
        }
    }
    size_t bytes = leaf_bytes_for(tree->count, tree->bytes);
    memcpy(out, &(InlineHeader){(uint16_t)tree->count, (uint16_t)tree->bytes}, sizeof(InlineHeader));
    memcpy(out + sizeof(InlineHeader), leaf->starts, bytes);
    return out + sizeof(InlineHeader) + bytes;
}

void pack_collection(PyObject *collection, uint8_t *packed)
{
    const CollectionType *kind = kind_of(collection);
    uint8_t *out = packed + PACKED_HEADER_BYTES;
    unsigned inline_parts = 0, tree_parts = 0;
    for (size_t i = 0; i < kind->slots; i++) {
        const Tree *tree = &part_of(collection, kind, i)->tree;
        if (!fits_inline(tree)) {
            Tree shared = share_tree(tree);
            memcpy(out, &shared, sizeof shared);
            out += sizeof shared;
            tree_parts |= 1u << i;
        } else if (tree->count > 0)
            inline_parts |= 1u << i;
    }
    for (size_t i = 0; inline_parts >> i; i++)
        if (inline_parts >> i & 1)
            out = pack_part(&part_of(collection, kind, i)->tree, out);
    packed[PACKED_TYPE] = (uint8_t)(kind - collection_types);
    packed[PACKED_INLINE_PARTS] = (uint8_t)inline_parts;
    packed[PACKED_TREE_PARTS] = (uint8_t)tree_parts;
}

void release_packed(const uint8_t *packed)
{
    for (size_t offset = PACKED_HEADER_BYTES, end = inline_offset(packed); offset < end; offset += sizeof(Tree)) {
        Tree tree;
        memcpy(&tree, packed + offset, sizeof tree);
        drop_tree(&tree);
    }
}

/* -- unpacking */

/* Set ``trees`` to the parts of a packed collection. Inline parts are copied into ``view``, and the others are
 * borrowed. If ``view`` is NULL, each tree owns a reference instead. Returns false if out of memory. */
static bool unpack_parts_to(const uint8_t *packed, Tree *const *trees, PartsView *view)
{
    const uint8_t *next_tree = packed + PACKED_HEADER_BYTES, *next_inline = packed + inline_offset(packed);
    unsigned inline_parts = packed[PACKED_INLINE_PARTS], tree_parts = packed[PACKED_TREE_PARTS];
    for (size_t i = 0; (inline_parts | tree_parts) >> i; i++) {
        if (tree_parts >> i & 1) {
            memcpy(trees[i], next_tree, sizeof(Tree));
            trees[i]->node->references += view == NULL;
            next_tree += sizeof(Tree);
        } else if (inline_parts >> i & 1) {
            InlineHeader header;
            memcpy(&header, next_inline, sizeof header);
            size_t bytes = leaf_bytes_for(header.count, header.bytes);
            Leaf *leaf = view == NULL ? new_node(sizeof(Leaf) + bytes, header.count, false) : (Leaf *)view->leaves[i];
            if (leaf == NULL)
                return false;
            memcpy(leaf->starts, next_inline + sizeof header, bytes);
            leaf->node = (Node){1, header.count, 0};
            leaf->bytes = header.bytes;
            leaf->first_key_bytes = leaf->starts[1];
            *trees[i] = (Tree){&leaf->node, header.count, header.bytes, prefix_of(element_in(leaf, 0).key)};
            next_inline += sizeof header + bytes;
        }
    }
    return true;
}

PyObject *unpack_collection(const uint8_t *packed, PyObject *origin)
{
    const CollectionType *kind = &collection_types[packed[PACKED_TYPE]];
    PyObject *collection = copy_parts(kind, NULL, NULL);
    Tree *trees[MAX_SLOTS];
    if (collection == NULL)
        return NULL;
    for (size_t i = 0; i < kind->slots; i++) {
        Elements *part = part_of(collection, kind, i);
        trees[i] = &part->tree;
        part->origin = Py_XNewRef(origin);
    }
    if (unpack_parts_to(packed, trees, NULL))
        return collection;
    Py_DECREF(collection);
    return PyErr_NoMemory();
}

void view_parts(Tree **parts, const CollectionType *kind, const uint8_t *packed, PartsView *view)
{
    assert(packed == NULL || packed[PACKED_TYPE] == kind - collection_types);
    for (size_t i = 0; i < kind->slots; i++) {
        view->trees[i] = (Tree){0};
        parts[i] = &view->trees[i];
    }
    if (packed != NULL)
        unpack_parts_to(packed, parts, view);
}

/* -- snapshots */

#define MAX_INLINE_FORM_BYTES (PACKED_HEADER_BYTES + MAX_SLOTS * (sizeof(InlineHeader) + INLINE_PART_BYTES))

PyObject *inline_form(PyObject *module, PyObject *collection)
{
    const CollectionType *kind = kind_of(collection);
    if (kind == NULL)
        Py_RETURN_NONE;
    uint8_t packed[MAX_INLINE_FORM_BYTES], *out = packed + PACKED_HEADER_BYTES;
    packed[PACKED_TYPE] = (uint8_t)(kind - collection_types);
    packed[PACKED_INLINE_PARTS] = packed[PACKED_TREE_PARTS] = 0;
    for (size_t i = 0; i < kind->slots; i++) {
        const Tree *tree = &part_of(collection, kind, i)->tree;
        if (leaf_bytes_for(tree->count, tree->bytes) > INLINE_PART_BYTES)
            Py_RETURN_NONE;
        if (tree->count > 0) {
            out = pack_part(tree, out);
            packed[PACKED_INLINE_PARTS] |= (uint8_t)(1u << i);
        }
    }
    return as_bytes((Span){packed, (size_t)(out - packed)});
}

/* Return whether ``unpack_collection`` can read these untrusted bytes. */
static bool is_inline_form(Span form)
{
    if (form.length < PACKED_HEADER_BYTES || form.data[PACKED_TYPE] >= TYPE_COUNT || form.data[PACKED_TREE_PARTS])
        return false;
    const CollectionType *kind = &collection_types[form.data[PACKED_TYPE]];
    size_t offset = PACKED_HEADER_BYTES;
    for (unsigned parts = form.data[PACKED_INLINE_PARTS]; parts != 0; parts &= parts - 1) {
        InlineHeader header;
        if (form.length - offset < sizeof header)
            return false;
        memcpy(&header, form.data + offset, sizeof header);
        offset += sizeof header;
        size_t bytes = leaf_bytes_for(header.count, header.bytes);
        if (header.count == 0 || bytes > INLINE_PART_BYTES || form.length - offset < bytes)
            return false;
        for (uint16_t i = 0, previous = 0, start; i < 2 * header.count; i++, previous = start) {
            memcpy(&start, form.data + offset + i * sizeof start, sizeof start);
            if (start < previous || start > (i == 0 ? 0 : header.bytes))
                return false;
        }
        offset += bytes;
    }
    return kind->type != NULL && form.data[PACKED_INLINE_PARTS] >> kind->slots == 0 && offset == form.length;
}

PyObject *unpack_inline_form(Span form)
{
    return is_inline_form(form) ? unpack_collection(form.data, NULL)
                                : PyErr_Format(PyExc_ValueError, "invalid packed collection");
}

PyObject *from_inline_form(PyObject *module, PyObject *data)
{
    Span form;
    return as_key(data, &form) ? unpack_inline_form(form) : NULL;
}
