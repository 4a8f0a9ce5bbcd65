/* The tree of ``Elements`` (``cache/types/btree.py``): a B+-tree of pairs of byte strings, which knows them by rank, and
   by key if they are in that order.

   Trees share nodes, which count their references. A leaf is never changed: it is exactly as large as its elements,
   and a change makes a new one. A branch is changed only if nobody else has it. Without memory a tree stays as it was.

   Nodes that nobody has any more are freed little by little: see ``free_dead``. */

#pragma once

#include "../keyspace/entry.h"

typedef struct {
    uint32_t references;
    uint16_t count;
    /* Of a leaf's elements, or of a branch's children. Never 0. */
    uint16_t is_branch;
} Node;

/* A whole tree, or a child of a branch. */
typedef struct {
    Node *node;
    /* ``NULL``: there are no elements. */
    size_t count, bytes;
    /* Number of elements, and bytes of their keys and values. */
    uint64_t prefix;
    /* ``prefix_of`` the first key: most comparisons need no more. */
} Tree;

/* Either elements that take about ``knobs.leaf_bytes`` at most, or one of any length. */
typedef struct {
    Node node;
    uint32_t bytes, first_key_bytes;
    uint16_t starts[];
    /* For each element, where its key and its value begin in the bytes, which follow. */
} Leaf;

typedef struct Branch {
    Node node;
    struct Branch *next_dead;
    Tree children[];
} Branch;

typedef struct {
    Span key, value;
} Element;

/* -- memory */

static Branch *dead_branches;
/* Those that nobody has any more, and that still have children. */

static inline size_t leaf_bytes_for(size_t count, size_t bytes)
{
    return 2 * sizeof(uint16_t) * count + bytes;
}

/* Give up a reference. Returns about how many bytes that has freed. */
static size_t release_node(Node *node)
{
    if (node == NULL || --node->references > 0)
        return 0;
    if (node->is_branch) {
        ((Branch *)node)->next_dead = dead_branches;
        dead_branches = (Branch *)node;
        return 0;
    }
    size_t bytes = sizeof(Leaf) + leaf_bytes_for(node->count, ((Leaf *)node)->bytes);
    small_free(node);
    return bytes;
}

/* Free about so many bytes of dead branches and of what is below them. Each new node does that for twice its size,
   so that memory does not grow while some is left; ``Cache.tidy`` does the rest. */
static void free_dead(size_t most)
{
    for (size_t freed = 0; dead_branches != NULL && freed < most; freed += sizeof(Tree)) {
        Branch *branch = dead_branches;
        Node *child = branch->children[--branch->node.count].node;
        if (branch->node.count == 0) {
            dead_branches = branch->next_dead;
            small_free(branch);
        }
        freed += release_node(child);
    }
}

/* The same for about as long as it takes to free so many entries of a table. */
static void free_dead_for(int64_t entries)
{
    free_dead(entries > 0 ? (size_t)entries * 256 : 0);
}

static void *new_node(size_t bytes, size_t count, int is_branch)
{
    free_dead(2 * bytes);
    Node *node = small_malloc(bytes);
    if (node != NULL)
        *node = (Node){1, (uint16_t)count, (uint16_t)is_branch};
    return node;
}

static inline Tree share_tree(const Tree *tree)
{
    if (tree->node != NULL)
        tree->node->references++;
    return *tree;
}

static void drop_tree(Tree *tree)
{
    release_node(tree->node);
    *tree = (Tree){0};
    free_dead(knobs.dropped_at_once);
}

/* -- reading */

static inline Tree *children_of(const Tree *tree)
{
    return ((Branch *)tree->node)->children;
}

static inline uint8_t *data_of(const Leaf *leaf)
{
    return (uint8_t *)(leaf->starts + 2 * leaf->node.count);
}

/* Where an element begins, or the last one ends. */
static inline size_t start_of(const Leaf *leaf, size_t at)
{
    return at == leaf->node.count ? leaf->bytes : leaf->starts[2 * at];
}

static inline Element element_in(const Leaf *leaf, size_t at)
{
    size_t key = leaf->starts[2 * at], value = at == 0 ? leaf->first_key_bytes : leaf->starts[2 * at + 1];
    return (Element){{data_of(leaf) + key, value - key}, {data_of(leaf) + value, start_of(leaf, at + 1) - value}};
}

static inline int compare_spans(Span one, Span other)
{
    int order = memcmp(one.data, other.data, one.length < other.length ? one.length : other.length);
    return order != 0 ? order : (one.length > other.length) - (one.length < other.length);
}

static inline int same_spans(Span one, Span other)
{
    return one.length == other.length && memcmp(one.data, other.data, one.length) == 0;
}

/* The first 8 bytes as a number. Keys whose numbers differ are in their order. */
static inline uint64_t prefix_of(Span key)
{
    uint64_t prefix = 0;
    for (size_t at = 0; at < 8; at++)
        prefix = prefix << 8 | (at < key.length ? key.data[at] : 0);
    return prefix;
}

/* The child that has the element of a rank, or the last one. The rank becomes that within the child. */
static inline Tree *child_with(const Tree *tree, size_t *rank)
{
    Tree *child = children_of(tree), *last = child + tree->node->count - 1;
    if (*rank >= tree->count - last->count) {
        *rank -= tree->count - last->count;
        return last;
    }
    for (; *rank >= child->count; child++)
        *rank -= child->count;
    return child;
}

/* The leaf that has the element of a rank. The rank becomes that within the leaf. */
static const Leaf *leaf_with(const Tree *tree, size_t *rank)
{
    while (tree->node->is_branch)
        tree = child_with(tree, rank);
    return (const Leaf *)tree->node;
}

/* The element of a rank. Its bytes are there until the tree changes. */
static Element element_at(const Tree *tree, size_t rank)
{
    const Leaf *leaf = leaf_with(tree, &rank);
    return element_in(leaf, rank);
}

/* The value of a key; its ``data`` is ``NULL`` if there is none. ``rank`` gets the number of lesser keys. */
static Span search_tree(const Tree *tree, Span key, size_t *rank)
{
    uint64_t prefix = prefix_of(key);
    *rank = 0;
    if (tree->node == NULL)
        return (Span){NULL, 0};
    while (tree->node->is_branch) {
        const Tree *children = children_of(tree);
        size_t low = 1, high = tree->node->count;
        while (low < high) {
            const Tree *child = &children[(low + high) / 2];
            if (child->prefix != prefix ? child->prefix < prefix : compare_spans(element_at(child, 0).key, key) <= 0)
                low = (low + high) / 2 + 1;
            else
                high = (low + high) / 2;
        }
        for (tree = children; tree < &children[low - 1]; tree++)
            *rank += tree->count;
    }
    size_t low = 0, high = tree->count;
    while (low < high) {
        size_t middle = (low + high) / 2;
        Element element = element_in((const Leaf *)tree->node, middle);
        int order = compare_spans(element.key, key);
        if (order == 0) {
            *rank += middle;
            return element.value;
        }
        if (order < 0)
            low = middle + 1;
        else
            high = middle;
    }
    *rank += low;
    return (Span){NULL, 0};
}

/* The first rank from ``start`` to before ``stop``, or the last, whose element has this key; -1 if none has. */
static Py_ssize_t find_in_tree(const Tree *tree, Span key, size_t start, size_t stop, int reverse)
{
    while (start < stop) {
        size_t at = reverse ? stop - 1 : start;
        const Leaf *leaf = leaf_with(tree, &at);
        for (; at < leaf->node.count && start < stop; at += reverse ? SIZE_MAX : 1) {
            size_t rank = reverse ? --stop : start++;
            if (same_spans(element_in(leaf, at).key, key))
                return (Py_ssize_t)rank;
        }
    }
    return -1;
}

/* -- new nodes */

/* Some elements of a leaf. */
typedef struct {
    Leaf *leaf;
    size_t start, stop;
} Slice;

#define NO_SLICE ((Slice){NULL, 0, 0})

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

/* Copy elements into a new leaf, from its element ``at`` and its byte ``start`` on. */
static inline void copy_slice(Leaf *to, size_t at, size_t start, Slice slice)
{
    if (slice_count(slice) == 0)
        return;
    const uint16_t *restrict from = slice.leaf->starts + 2 * slice.start;
    uint16_t *restrict starts = to->starts + 2 * at, shift = (uint16_t)(start - from[0]);
    for (size_t each = 0; each < 2 * slice_count(slice); each++)
        starts[each] = (uint16_t)(from[each] + shift);
    memcpy(data_of(to) + start, data_of(slice.leaf) + from[0], slice_bytes(slice));
}

/* A leaf of ``left``, ``middle`` unless it is ``NULL``, and ``right``; not all of them are empty. Its ``node`` is
   ``NULL`` if there is no memory. */
static Tree leaf_of(Slice left, const Element *middle, Slice right)
{
    size_t at = slice_count(left), count = at + (middle != NULL) + slice_count(right);
    size_t start = slice_bytes(left), bytes = start + element_bytes(middle) + slice_bytes(right);
    Leaf *leaf = at > 0 ? left.leaf : right.leaf;
    if (middle == NULL && count == leaf->node.count && count == (at > 0 ? at : slice_count(right)))
        leaf->node.references++; /* all of one leaf */
    else {
        if (bytes > UINT32_MAX || (leaf = new_node(sizeof(Leaf) + leaf_bytes_for(count, bytes), count, 0)) == NULL)
            return (Tree){0};
        leaf->bytes = (uint32_t)bytes;
        copy_slice(leaf, 0, 0, left);
        if (middle != NULL) {
            leaf->starts[2 * at] = (uint16_t)start, leaf->starts[2 * at + 1] = (uint16_t)(start + middle->key.length);
            memcpy(data_of(leaf) + start, middle->key.data, middle->key.length);
            memcpy(data_of(leaf) + start + middle->key.length, middle->value.data, middle->value.length);
        }
        copy_slice(leaf, count - slice_count(right), start + element_bytes(middle), right);
        leaf->first_key_bytes = middle != NULL && at == 0 ? (uint32_t)middle->key.length : leaf->starts[1];
    }
    return (Tree){&leaf->node, count, bytes, prefix_of(element_in(leaf, 0).key)};
}

/* A branch with these children, and a reference to each. Its ``node`` is ``NULL`` if there is no memory. */
static Tree branch_of(const Tree *children, size_t count)
{
    Branch *branch = new_node(sizeof(Branch) + count * sizeof(Tree), count, 1);
    Tree tree = {(Node *)branch, 0, 0, children[0].prefix};
    for (size_t at = 0; branch != NULL && at < count; at++) {
        branch->children[at] = share_tree(&children[at]);
        tree.count += children[at].count, tree.bytes += children[at].bytes;
    }
    return tree;
}

/* Nodes of one level that are being put together, with a reference to each. */
typedef struct {
    Tree trees[FANOUT + 2];
    size_t count;
} Siblings;

/* False: the node could not be made. */
static inline int add_sibling(Siblings *siblings, Tree tree)
{
    if (tree.node != NULL)
        siblings->trees[siblings->count++] = tree;
    return tree.node != NULL;
}

static void release_siblings(Siblings *siblings)
{
    while (siblings->count > 0)
        release_node(siblings->trees[--siblings->count].node);
}

/* Make one node of those at ``at`` and behind it, if that leaves a quarter of it free. */
static void merge_siblings(Siblings *siblings, size_t at)
{
    Tree *one = &siblings->trees[at], *other = one + 1, both = {0};
    size_t first = one->node->count, count = first + other->node->count;
    if (one->node->is_branch && 4 * count <= 3 * knobs.fanout) {
        Tree children[FANOUT];
        memcpy(children, children_of(one), first * sizeof(Tree));
        memcpy(children + first, children_of(other), (count - first) * sizeof(Tree));
        both = branch_of(children, count);
    } else if (!one->node->is_branch && 4 * leaf_bytes_for(count, one->bytes + other->bytes) <= 3 * knobs.leaf_bytes)
        both = leaf_of((Slice){(Leaf *)one->node, 0, first}, NULL, (Slice){(Leaf *)other->node, 0, count - first});
    if (both.node == NULL)
        return;
    release_node(one->node), release_node(other->node);
    *one = both;
    memmove(other, other + 1, (--siblings->count - at - 1) * sizeof(Tree));
}

/* -- changes: ``new``, or nothing if it is ``NULL``, replaces the elements from ``start`` to before ``stop`` */

/* The size of a leaf after a change. */
static inline size_t leaf_bytes_after(const Tree *tree, size_t start, size_t stop, const Element *new)
{
    size_t bytes = tree->bytes - slice_bytes((Slice){(Leaf *)tree->node, start, stop}) + element_bytes(new);
    return leaf_bytes_for(tree->count - (stop - start) + (new != NULL), bytes);
}

/* Add the leaves that replace one, three at most. False: no memory. */
static int splice_leaf(const Tree *tree, size_t start, size_t stop, const Element *new, Siblings *to)
{
    Slice left = {(Leaf *)tree->node, 0, start}, right = {left.leaf, stop, tree->count};
    size_t bytes = leaf_bytes_after(tree, start, stop, new);
    if (new == NULL || bytes <= knobs.leaf_bytes)
        return bytes == 0 || add_sibling(to, leaf_of(left, new, right));
    /* At either end a new leaf begins, so that those of a queue are full. */
    if (start == 0 || stop == tree->count || element_bytes(new) > knobs.leaf_bytes / 2)
        return (start == 0 || add_sibling(to, leaf_of(left, NULL, NO_SLICE)))
            && add_sibling(to, leaf_of(NO_SLICE, new, NO_SLICE))
            && (stop == tree->count || add_sibling(to, leaf_of(right, NULL, NO_SLICE)));
    Leaf *all = (Leaf *)leaf_of(left, new, right).node;
    if (all == NULL)
        return 0;
    size_t half = 1, count = all->node.count;
    while (half < count - 1 && leaf_bytes_for(half, start_of(all, half)) < bytes / 2)
        half++;
    int good = add_sibling(to, leaf_of((Slice){all, 0, half}, NULL, NO_SLICE))
        && add_sibling(to, leaf_of((Slice){all, half, count}, NULL, NO_SLICE));
    release_node(&all->node);
    return good;
}

/* Add the nodes that replace one, which stays as it is. False: no memory. */
static int splice_node(const Tree *tree, size_t start, size_t stop, const Element *new, Siblings *to)
{
    if (!tree->node->is_branch)
        return splice_leaf(tree, start, stop, new, to);
    size_t left = stop - start;
    const Tree *child = children_of(tree), *end = child + tree->node->count, *first = child_with(tree, &start);
    Siblings all;
    for (all.count = 0; child < first; child++)
        add_sibling(&all, share_tree(child));
    size_t before = all.count;
    int good = 1;
    do {
        size_t gone = left < child->count - start ? left : child->count - start;
        if (new != NULL || gone < child->count)
            good = splice_node(child, start, start + gone, new, &all);
        left -= gone, start = 0, new = NULL, child++;
    } while (good && left > 0);
    size_t behind = all.count;
    for (; child < end; child++)
        add_sibling(&all, share_tree(child));
    for (size_t at = behind; good && at > 0 && at >= before; at--)
        if (at < all.count)
            merge_siblings(&all, at - 1);
    size_t half = all.count > knobs.fanout ? all.count / 2 : 0;
    good = good && (half == 0 || add_sibling(to, branch_of(all.trees, half)))
        && (all.count == 0 || add_sibling(to, branch_of(all.trees + half, all.count - half)));
    release_siblings(&all);
    return good;
}

/* The usual change: one leaf replaces another, below branches that nobody else has. False: it is not like that. */
static int splice_in_place(Tree *tree, size_t start, size_t stop, const Element *new)
{
    if (!tree->node->is_branch) {
        size_t bytes = leaf_bytes_after(tree, start, stop, new), small = knobs.leaf_bytes / 4;
        if (bytes == 0 || bytes > knobs.leaf_bytes
            || (bytes < small && leaf_bytes_for(tree->count, tree->bytes) >= small))
            return 0; /* it goes, is split, or may be merged */
        Leaf *old = (Leaf *)tree->node;
        Tree leaf = leaf_of((Slice){old, 0, start}, new, (Slice){old, stop, tree->count});
        if (leaf.node != NULL)
            *tree = leaf, release_node(&old->node);
        return leaf.node != NULL;
    }
    size_t count = stop - start;
    Tree *child = child_with(tree, &start), before = *child;
    if (tree->node->references > 1 || start + count > child->count
        || !splice_in_place(child, start, start + count, new))
        return 0;
    tree->count += child->count - before.count, tree->bytes += child->bytes - before.bytes;
    tree->prefix = children_of(tree)[0].prefix;
    return 1;
}

/* Change a tree. The ranks are within it, and ``new`` replaces one element at most. False: no memory. */
static int splice_tree(Tree *tree, size_t start, size_t stop, const Element *new)
{
    if (start == stop && new == NULL)
        return 1;
    if (tree->node == NULL) {
        *tree = leaf_of(NO_SLICE, new, NO_SLICE);
        return tree->node != NULL;
    }
    if (splice_in_place(tree, start, stop, new))
        return 1;
    Siblings roots;
    Tree root = {0};
    roots.count = 0;
    int good = splice_node(tree, start, stop, new, &roots);
    if (good && roots.count > 0) {
        const Tree *only = roots.trees;
        while (roots.count == 1 && only->node->is_branch && only->node->count == 1)
            only = children_of(only);
        root = roots.count == 1 ? share_tree(only) : branch_of(roots.trees, roots.count);
        good = root.node != NULL;
    }
    release_siblings(&roots);
    if (good)
        drop_tree(tree), *tree = root;
    return good;
}
