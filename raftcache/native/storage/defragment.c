#include "defragment.h"

#include "../base/extents.h"
#include "../base/slabs.h"

/* Cost of reading or moving one block during defragmentation. The unit is the cost of visiting one hash table slot. */
#define BLOCK_WORK 16

/* Move nodes from ``*rank`` on until ``*work`` is used up. Returns false if it must resume at ``*rank``. */
static bool move_nodes(Tree *tree, size_t *rank, int64_t *work)
{
    *work -= BLOCK_WORK;
    Node *copy;
    if (should_move(tree->node) && tree->node->references == 1 && (copy = copy_block(tree->node)) != NULL) {
        small_free(tree->node);
        tree->node = copy;
        *work -= 2 * BLOCK_WORK;
    }
    if (!tree->node->is_branch || tree->node->references > 1)
        return true;
    size_t start = 0;
    for (Tree *child = children_of(tree), *end = child + tree->node->count; child < end; start += child++->count) {
        if (start + child->count <= *rank)
            continue;
        size_t inner = *rank > start ? *rank - start : 0;
        bool finished = move_nodes(child, &inner, work);
        *rank = start + (finished ? child->count : inner);
        if (!finished || (*work <= 0 && child + 1 < end))
            return false;
    }
    return true;
}

/* Like ``move_nodes``, for all trees of a packed collection. */
static bool move_parts(uint8_t *packed, DefragmentCursor *cursor, int64_t *work)
{
    for (size_t offset; (offset = PACKED_HEADER_BYTES + cursor->part * sizeof(Tree)) < inline_offset(packed);) {
        Tree tree;
        memcpy(&tree, packed + offset, sizeof tree);
        bool finished = move_nodes(&tree, &cursor->rank, work);
        memcpy(packed + offset, &tree, sizeof tree);
        if (!finished)
            return false;
        cursor->part++;
        cursor->rank = 0;
    }
    return true;
}

/* Move the entry in the hash table slot ``slot`` to a new address, and update all pointers to it. */
static void move_entry(Table *table, Slot *slot)
{
    Entry *entry = copy_block(entry_in(*slot));
    if (entry == NULL)
        return;
    sorted_replace(&table->sorted, entry);
    small_free(entry_in(*slot));
    *slot = with_entry(*slot, entry);
    uint64_t *queued = slot_of(&table->order, entry);
    *queued = make_slot(entry, mark_at(*queued));
    if (entry->heap_index != NOT_IN_HEAP)
        table->deadlines.items[entry->heap_index].entry = entry;
}

PyObject *table_defragment(Table *table, PyObject *argument)
{
    int64_t work = PyLong_AsLongLong(argument);
    if (PyErr_Occurred())
        return NULL;
    if (table->is_suspended)
        Py_RETURN_TRUE;
    DefragmentCursor *cursor = &table->defragmented;
    const Slots *current = &table->index.current, *old = &table->index.old;
    size_t size = current->mask + 1, end = size + (old->slots != NULL ? old->mask + 1 : 0);
    for (; work > 0 && cursor->slot < end; work--, *cursor = (DefragmentCursor){cursor->slot + 1}) {
        Slot *slot = cursor->slot < size ? &current->slots[cursor->slot] : &old->slots[cursor->slot - size];
        if (cursor->slot + 32 < size && (table->collections > 0 || should_move(entry_in(slot[32]))))
            __builtin_prefetch(entry_in(slot[32]));
        if (!holds_entry(*slot))
            continue;
        if (should_move(entry_in(*slot)) && snapshot_needing(table->snapshots, entry_in(*slot)) == NULL) {
            move_entry(table, slot);
            work -= 12 * BLOCK_WORK;
        }
        if (table->collections == 0)
            continue;
        work -= BLOCK_WORK;
        if (is_packed(entry_in(*slot)) && !move_parts(value_storage(entry_in(*slot)), cursor, &work))
            Py_RETURN_TRUE;
    }
    if (cursor->slot < end)
        Py_RETURN_TRUE;
    *cursor = (DefragmentCursor){0};
    Py_RETURN_FALSE;
}

PyObject *table_shrink(Table *table, PyObject *argument)
{
    int64_t limit = PyLong_AsLongLong(argument);
    if (PyErr_Occurred())
        return NULL;
    if (table->is_suspended)
        Py_RETURN_FALSE;
    Index *index = &table->index;
    while (limit > 0 && index_reserve(index) && index->old.slots != NULL)
        limit -= index->count * 8 <= index->old.mask ? 1 : 8;
    DeadlineHeap *deadlines = &table->deadlines;
    HeapItem *items;
    uint32_t removed = Py_MIN(deadlines->capacity / 2, RELEASE_STEP_BYTES / sizeof *items);
    if (deadlines->capacity > 8 && deadlines->count < deadlines->capacity / 3
        && (items = raw_realloc(deadlines->items, (deadlines->capacity - removed) * sizeof *items)) != NULL) {
        deadlines->items = items;
        deadlines->capacity -= removed;
        limit = 0;
    }
    return PyBool_FromLong(limit <= 0);
}
