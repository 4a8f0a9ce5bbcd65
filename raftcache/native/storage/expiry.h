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

/* Reserve space for one more item. Returns false if out of memory. */
static inline bool heap_reserve(DeadlineHeap *deadlines)
{
    return ENSURE_CAPACITY(deadlines->items, deadlines->count, deadlines->capacity);
}

/* Add an entry to the heap. The caller must have called ``heap_reserve``. */
void heap_add(DeadlineHeap *deadlines, Entry *entry);

/* Remove an entry, which must be in the heap. */
void heap_remove(DeadlineHeap *deadlines, Entry *entry);
