#include "btree.h"

#include "../base/slabs.h"

/* -- memory */

Branch *dead_branches;

/* Release a reference to a node. Returns the approximate number of bytes freed. */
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

/* Free about ``limit`` bytes of dead branches and their descendants. Each allocation frees twice its size, so memory
 * usage does not grow while any remain. ``Cache.reclaim`` frees the rest. */
static void free_dead(size_t limit)
{
    for (size_t freed = 0; dead_branches != NULL && freed < limit; freed += sizeof(Tree)) {
        Branch *branch = dead_branches;
        Node *child = branch->children[--branch->node.count].node;
        if (branch->node.count == 0) {
            dead_branches = branch->next_dead;
            small_free(branch);
        }
        freed += release_node(child);
    }
}

void free_dead_for(int64_t entries)
{
    free_dead(entries > 0 ? (size_t)entries * 256 : 0);
}

void *new_node(size_t bytes, size_t count, bool is_branch)
{
    free_dead(2 * bytes);
    Node *node = small_malloc(bytes);
    if (node != NULL)
        *node = (Node){1, (uint16_t)count, (uint16_t)is_branch};
    return node;
}

void drop_tree(Tree *tree)
{
    release_node(tree->node);
    *tree = (Tree){0};
    free_dead(knobs.tree_free_bytes);
}

/* -- lookup */

/* Return the child that contains ``rank``, or else the last one, and make ``rank`` relative to it. */
static inline Tree *child_containing(const Tree *tree, size_t *rank)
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

const Leaf *leaf_containing(const Tree *tree, size_t *rank)
{
    while (tree->node->is_branch)
        tree = child_containing(tree, rank);
    return (const Leaf *)tree->node;
}

Element element_at(const Tree *tree, size_t rank)
{
    assert(rank < tree->count);
    const Leaf *leaf = leaf_containing(tree, &rank);
    return element_in(leaf, rank);
}

Span search_tree(const Tree *tree, Span key, size_t *rank)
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

Py_ssize_t find_in_tree(const Tree *tree, Span key, size_t start, size_t stop, bool reverse, size_t skip)
{
    while (start < stop) {
        size_t i = reverse ? stop - 1 : start;
        const Leaf *leaf = leaf_containing(tree, &i);
        for (; i < leaf->node.count && start < stop; i += reverse ? SIZE_MAX : 1) {
            size_t rank = reverse ? --stop : start++;
            Span stored = element_in(leaf, i).key;
            /* The last byte rejects most keys without a function call. */
            if (stored.length == skip + key.length
                && (key.length == 0
                    || (stored.data[stored.length - 1] == key.data[key.length - 1]
                        && memcmp(stored.data + skip, key.data, key.length) == 0)))
                return (Py_ssize_t)rank;
        }
    }
    return -1;
}

/* -- node construction */

#define NO_SLICE ((Slice){NULL, 0, 0})

/* Build a leaf from ``left``, ``middle`` (unless NULL) and ``right``, which must not all be empty. Its ``node`` is NULL
 * if out of memory. */
static Tree make_leaf(Slice left, const Element *middle, Slice right)
{
    size_t left_count = slice_count(left), count = left_count + (middle != NULL) + slice_count(right);
    assert(count > 0);
    size_t start = slice_bytes(left), bytes = start + element_bytes(middle) + slice_bytes(right);
    Leaf *leaf = left_count > 0 ? left.leaf : right.leaf;
    if (middle == NULL && count == leaf->node.count && count == (left_count > 0 ? left_count : slice_count(right)))
        leaf->node.references++; /* the result equals an existing leaf */
    else {
        if (bytes > UINT32_MAX || (leaf = new_node(sizeof(Leaf) + leaf_bytes_for(count, bytes), count, false)) == NULL)
            return (Tree){0};
        leaf->bytes = (uint32_t)bytes;
        copy_slice(leaf, 0, 0, left);
        if (middle != NULL) {
            leaf->starts[2 * left_count] = (uint16_t)start;
            leaf->starts[2 * left_count + 1] = (uint16_t)(start + middle->key.length);
            memcpy(data_of(leaf) + start, middle->key.data, middle->key.length);
            memcpy(data_of(leaf) + start + middle->key.length, middle->value.data, middle->value.length);
        }
        copy_slice(leaf, count - slice_count(right), start + element_bytes(middle), right);
        leaf->first_key_bytes = middle != NULL && left_count == 0 ? (uint32_t)middle->key.length : leaf->starts[1];
    }
    return (Tree){&leaf->node, count, bytes, prefix_of(element_in(leaf, 0).key)};
}

/* Build a branch that takes a new reference to each child. Its ``node`` is NULL if out of memory. */
static Tree make_branch(const Tree *children, size_t count)
{
    Branch *branch = new_node(sizeof(Branch) + count * sizeof(Tree), count, true);
    Tree tree = {(Node *)branch, 0, 0, children[0].prefix};
    for (size_t i = 0; branch != NULL && i < count; i++) {
        branch->children[i] = share_tree(&children[i]);
        tree.count += children[i].count;
        tree.bytes += children[i].bytes;
    }
    return tree;
}

/* A temporary list of adjacent nodes, which holds a reference to each. */
typedef struct {
    Tree trees[FANOUT + 2];
    size_t count;
} Siblings;

/* Append ``tree``, or return false if the caller failed to allocate its node. */
static inline bool add_sibling(Siblings *siblings, Tree tree)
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

/* Merge the nodes at ``index`` and ``index + 1`` if the result is at most 75% full. */
static void merge_siblings(Siblings *siblings, size_t index)
{
    Tree *one = &siblings->trees[index], *other = one + 1, merged = {0};
    size_t first = one->node->count, count = first + other->node->count;
    if (one->node->is_branch && 4 * count <= 3 * knobs.fanout) {
        Tree children[FANOUT];
        memcpy(children, children_of(one), first * sizeof(Tree));
        memcpy(children + first, children_of(other), (count - first) * sizeof(Tree));
        merged = make_branch(children, count);
    } else if (!one->node->is_branch && 4 * leaf_bytes_for(count, one->bytes + other->bytes) <= 3 * knobs.leaf_bytes)
        merged = make_leaf((Slice){(Leaf *)one->node, 0, first}, NULL, (Slice){(Leaf *)other->node, 0, count - first});
    if (merged.node == NULL)
        return;
    release_node(one->node);
    release_node(other->node);
    *one = merged;
    memmove(other, other + 1, (--siblings->count - index - 1) * sizeof(Tree));
}

/* -- mutation: replace the elements in [start, stop) with ``new``, or delete them if it is NULL */

/* Return the size that a leaf would have after the splice. */
static inline size_t leaf_bytes_after(const Tree *tree, size_t start, size_t stop, const Element *new)
{
    size_t bytes = tree->bytes - slice_bytes((Slice){(Leaf *)tree->node, start, stop}) + element_bytes(new);
    return leaf_bytes_for(tree->count - (stop - start) + (new != NULL), bytes);
}

/* Append the resulting leaves, at most three, to ``out``. Returns false if out of memory. */
static bool splice_leaf(const Tree *tree, size_t start, size_t stop, const Element *new, Siblings *out)
{
    Slice left = {(Leaf *)tree->node, 0, start}, right = {left.leaf, stop, tree->count};
    size_t bytes = leaf_bytes_after(tree, start, stop, new);
    if (new == NULL || bytes <= knobs.leaf_bytes)
        return bytes == 0 || add_sibling(out, make_leaf(left, new, right));
    /* An insertion at either end starts a new leaf, so that the leaves of a queue stay full. */
    if (start == 0 || stop == tree->count || element_bytes(new) > knobs.leaf_bytes / 2)
        return (start == 0 || add_sibling(out, make_leaf(left, NULL, NO_SLICE)))
            && add_sibling(out, make_leaf(NO_SLICE, new, NO_SLICE))
            && (stop == tree->count || add_sibling(out, make_leaf(right, NULL, NO_SLICE)));
    Leaf *all = (Leaf *)make_leaf(left, new, right).node;
    if (all == NULL)
        return false;
    size_t half = 1, count = all->node.count;
    while (half < count - 1 && leaf_bytes_for(half, start_of(all, half)) < bytes / 2)
        half++;
    bool ok = add_sibling(out, make_leaf((Slice){all, 0, half}, NULL, NO_SLICE))
        && add_sibling(out, make_leaf((Slice){all, half, count}, NULL, NO_SLICE));
    release_node(&all->node);
    return ok;
}

/* Append the resulting nodes to ``out``, without modifying the subtree. Returns false if out of memory. */
static bool splice_node(const Tree *tree, size_t start, size_t stop, const Element *new, Siblings *out)
{
    if (!tree->node->is_branch)
        return splice_leaf(tree, start, stop, new, out);
    size_t remaining = stop - start;
    const Tree *child = children_of(tree), *end = child + tree->node->count, *first = child_containing(tree, &start);
    Siblings all;
    for (all.count = 0; child < first; child++)
        add_sibling(&all, share_tree(child));
    size_t changed_start = all.count;
    bool ok = true;
    do {
        size_t removed = remaining < child->count - start ? remaining : child->count - start;
        if (new != NULL || removed < child->count)
            ok = splice_node(child, start, start + removed, new, &all);
        remaining -= removed;
        start = 0;
        new = NULL;
        child++;
    } while (ok && remaining > 0);
    size_t changed_end = all.count;
    for (; child < end; child++)
        add_sibling(&all, share_tree(child));
    for (size_t i = changed_end; ok && i > 0 && i >= changed_start; i--)
        if (i < all.count)
            merge_siblings(&all, i - 1);
    size_t half = all.count > knobs.fanout ? all.count / 2 : 0;
    ok = ok && (half == 0 || add_sibling(out, make_branch(all.trees, half)))
        && (all.count == 0 || add_sibling(out, make_branch(all.trees + half, all.count - half)));
    release_siblings(&all);
    return ok;
}

/* Splice without copying branches. Returns false unless one leaf changes, under unshared branches, without a split
 * or merge. */
static bool splice_in_place(Tree *tree, size_t start, size_t stop, const Element *new)
{
    if (!tree->node->is_branch) {
        size_t bytes = leaf_bytes_after(tree, start, stop, new), small = knobs.leaf_bytes / 4;
        if (bytes == 0 || bytes > knobs.leaf_bytes
            || (bytes < small && leaf_bytes_for(tree->count, tree->bytes) >= small))
            return false; /* the leaf is deleted, split or possibly merged */
        Leaf *old = (Leaf *)tree->node;
        Tree leaf = make_leaf((Slice){old, 0, start}, new, (Slice){old, stop, tree->count});
        if (leaf.node != NULL) {
            *tree = leaf;
            release_node(&old->node);
        }
        return leaf.node != NULL;
    }
    size_t count = stop - start;
    Tree *child = child_containing(tree, &start), before = *child;
    if (tree->node->references > 1 || start + count > child->count
        || !splice_in_place(child, start, start + count, new))
        return false;
    tree->count += child->count - before.count;
    tree->bytes += child->bytes - before.bytes;
    tree->prefix = children_of(tree)[0].prefix;
    return true;
}

bool splice_tree(Tree *tree, size_t start, size_t stop, const Element *new)
{
    assert(start <= stop && stop <= tree->count);
    assert(new == NULL || stop - start <= 1);
    if (start == stop && new == NULL)
        return true;
    if (tree->node == NULL) {
        *tree = make_leaf(NO_SLICE, new, NO_SLICE);
        return tree->node != NULL;
    }
    if (splice_in_place(tree, start, stop, new))
        return true;
    Siblings roots;
    Tree root = {0};
    roots.count = 0;
    bool ok = splice_node(tree, start, stop, new, &roots);
    if (ok && roots.count > 0) {
        const Tree *only = roots.trees;
        while (roots.count == 1 && only->node->is_branch && only->node->count == 1)
            only = children_of(only);
        root = roots.count == 1 ? share_tree(only) : make_branch(roots.trees, roots.count);
        ok = root.node != NULL;
    }
    release_siblings(&roots);
    if (ok) {
        drop_tree(tree);
        *tree = root;
    }
    return ok;
}
