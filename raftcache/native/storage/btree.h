/* The B+ tree behind ``Elements`` (``cache/types/btree.py``). It stores pairs of byte strings and supports lookup by
 * rank, and by key if the pairs are sorted.
 *
 * Nodes are reference-counted and shared between trees. Leaves are immutable and exactly sized, so every change
 * allocates a new one. A branch is modified in place only if it is not shared. A failed allocation leaves the tree
 * unchanged.
 *
 * Unreferenced nodes are freed incrementally; see ``free_dead``. */

#pragma once

#include "../base/span.h"

typedef struct {
    uint32_t references;
    /* Number of elements in a leaf, or of children in a branch. Never 0. */
    uint16_t count;
    uint16_t is_branch;
} Node;

/* A B-tree, or one child subtree of a branch node. */
typedef struct {
    /* NULL if the tree is empty. */
    Node *node;
    /* Number of elements, and total size of their keys and values. */
    size_t count, bytes;
    /* ``prefix_of`` the first key, which decides most comparisons. */
    uint64_t prefix;
} Tree;

/* Holds up to about ``knobs.leaf_bytes`` of elements, or a single element of any size. */
typedef struct {
    Node node;
    uint32_t bytes, first_key_bytes;
    /* Key offset and value offset of each element. The element data follows this array. */
    uint16_t starts[];
} Leaf;

typedef struct Branch {
    Node node;
    struct Branch *next_dead;
    Tree children[];
} Branch;

typedef struct {
    Span key, value;
} Element;

/* Unreferenced branches, which are freed incrementally so that dropping a large tree causes no long pause. */
extern Branch *dead_branches;

static inline size_t leaf_bytes_for(size_t count, size_t bytes)
{
    return 2 * sizeof(uint16_t) * count + bytes;
}

/* Free dead nodes, with about as much work as freeing ``entries`` cache entries. */
void free_dead_for(int64_t entries);

/* Allocate a node with one reference and ``count`` items, which the caller fills in. Returns NULL if out of memory. */
void *new_node(size_t bytes, size_t count, bool is_branch);

static inline Tree share_tree(const Tree *tree)
{
    if (tree->node != NULL)
        tree->node->references++;
    return *tree;
}

/* Release the reference that ``tree`` holds, and make it empty. */
void drop_tree(Tree *tree);

static inline Tree *children_of(const Tree *tree)
{
    return ((Branch *)tree->node)->children;
}

static inline uint8_t *data_of(const Leaf *leaf)
{
    return (uint8_t *)(leaf->starts + 2 * leaf->node.count);
}

/* Return the offset of an element, or the end of the data if ``index`` equals the element count. */
static inline size_t start_of(const Leaf *leaf, size_t index)
{
    return index == leaf->node.count ? leaf->bytes : leaf->starts[2 * index];
}

static inline Element element_in(const Leaf *leaf, size_t index)
{
    size_t key = leaf->starts[2 * index], value = index == 0 ? leaf->first_key_bytes : leaf->starts[2 * index + 1];
    return (Element){{data_of(leaf) + key, value - key}, {data_of(leaf) + value, start_of(leaf, index + 1) - value}};
}

/* Return the first 8 bytes of a key as a big-endian integer. Different prefixes sort like their keys. */
static inline uint64_t prefix_of(Span key)
{
    uint64_t prefix = 0;
    for (size_t i = 0; i < 8; i++)
        prefix = prefix << 8 | (i < key.length ? key.data[i] : 0);
    return prefix;
}

/* Return the leaf that contains ``rank``, and make ``rank`` relative to it. */
const Leaf *leaf_containing(const Tree *tree, size_t *rank);

/* Return the element at ``rank``. Its data is valid until the tree changes. */
Element element_at(const Tree *tree, size_t rank);

/* Return the value of a key, with NULL ``data`` if it is absent. Sets ``rank`` to the number of smaller keys. */
Span search_tree(const Tree *tree, Span key, size_t *rank);

/* Like ``Elements.find``, but not metered. */
Py_ssize_t find_in_tree(const Tree *tree, Span key, size_t start, size_t stop, bool reverse, size_t skip);

/* A range of elements within a leaf. */
typedef struct {
    Leaf *leaf;
    size_t start, stop;
} Slice;

static inline size_t slice_count(Slice slice)
{
    return slice.stop - slice.start;
}

static inline size_t slice_bytes(Slice slice)
{
    return slice_count(slice) == 0 ? 0 : start_of(slice.leaf, slice.stop) - start_of(slice.leaf, slice.start);
}

static inline size_t element_bytes(const Element *element)
{
    return element == NULL ? 0 : element->key.length + element->value.length;
}

/* Copy ``slice``, a run of consecutive elements, into a new leaf, at element ``index`` and byte offset ``start``. */
static inline void copy_slice(Leaf *out, size_t index, size_t start, Slice slice)
{
    if (slice_count(slice) == 0)
        return;
    const uint16_t *restrict src = slice.leaf->starts + 2 * slice.start;
    uint16_t *restrict starts = out->starts + 2 * index, shift = (uint16_t)(start - src[0]);
    for (size_t i = 0; i < 2 * slice_count(slice); i++)
        starts[i] = (uint16_t)(src[i] + shift);
    memcpy(data_of(out) + start, data_of(slice.leaf) + src[0], slice_bytes(slice));
}

/* Replace the elements in [start, stop) with ``new``, or delete them if it is NULL. The ranks must be in range, and
 * ``new`` may replace at most one element. Returns false if out of memory. */
bool splice_tree(Tree *tree, size_t start, size_t stop, const Element *new);
