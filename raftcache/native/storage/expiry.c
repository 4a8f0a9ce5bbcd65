#include "expiry.h"

static inline bool heap_less(HeapItem one, HeapItem other)
{
    return one.deadline != other.deadline ? one.deadline < other.deadline : expires_before(one.entry, other.entry);
}

static inline void heap_set(DeadlineHeap *deadlines, uint32_t index, HeapItem item)
{
    deadlines->items[index] = item;
    item.entry->heap_index = index;
}

/* Sift ``item`` up or down from the vacant position ``index`` to restore the heap order. */
static void heap_sift(DeadlineHeap *deadlines, uint32_t index, HeapItem item)
{
    HeapItem *items = deadlines->items;
    while (index > 0 && heap_less(item, items[(index - 1) / 4])) {
        heap_set(deadlines, index, items[(index - 1) / 4]);
        index = (index - 1) / 4;
    }
    for (;;) {
        uint64_t first = 4 * (uint64_t)index + 1, best = 0;
        for (uint64_t child = first; child < first + 4 && child < deadlines->count; child++)
            if (best == 0 || heap_less(items[child], items[best]))
                best = child;
        if (best == 0 || !heap_less(items[best], item))
            break;
        heap_set(deadlines, index, items[best]);
        index = (uint32_t)best;
    }
    heap_set(deadlines, index, item);
}

void heap_add(DeadlineHeap *deadlines, Entry *entry)
{
    assert(deadlines->count < deadlines->capacity);
    assert(entry->heap_index == NOT_IN_HEAP);
    heap_sift(deadlines, deadlines->count++, (HeapItem){entry->deadline, entry});
}

void heap_remove(DeadlineHeap *deadlines, Entry *entry)
{
    assert(entry->heap_index != NOT_IN_HEAP);
    uint32_t index = entry->heap_index;
    HeapItem last = deadlines->items[--deadlines->count];
    entry->heap_index = NOT_IN_HEAP;
    if (last.entry != entry)
        heap_sift(deadlines, index, last);
}
