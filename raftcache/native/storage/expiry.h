/* Min-heap of the entries with a TTL, ordered by expiration time. The heap is 4-ary to reduce cache misses. */

#pragma once

#include "entry.h"

typedef struct {
    int64_t deadline;
    Entry *entry;
} HeapItem;

typedef struct {
    HeapItem *items;
    uint32_t count, capacity;
} DeadlineHeap;

/* Sift ``item`` up or down from the vacant position ``index`` to restore the heap order. */
void heap_sift(DeadlineHeap *deadlines, uint32_t index, HeapItem item);

/* Reserve space for one more item. Returns false if out of memory. */
static inline bool heap_reserve(DeadlineHeap *deadlines)
{
    return ENSURE_CAPACITY(deadlines->items, deadlines->count, deadlines->capacity);
}

/* Add an entry to the heap. The caller must have called ``heap_reserve``. */
static inline void heap_add(DeadlineHeap *deadlines, Entry *entry)
{
    assert(deadlines->count < deadlines->capacity);
    assert(entry->heap_index == NOT_IN_HEAP);
    heap_sift(deadlines, deadlines->count++, (HeapItem){entry->deadline, entry});
}

void heap_remove(DeadlineHeap *deadlines, Entry *entry);
