/* Queues that define the eviction order.
 *
 * A queue is a linked list of chunks of slots. Each entry stores its chunk and slot number, so it can be removed from
 * any position, which leaves a gap. Sparse chunks are merged with their neighbors. Each slot also holds a mark, a small
 * integer used by the eviction policy.
 *
 * A snapshot needs the order as of its start, but only records the list of chunks (``storage/snapshots.h``). Chunks
 * are copy-on-write: the first later change saves a copy of the slots for the snapshot. */

#pragma once

#include "entry.h"

#define MARK_SHIFT 48

typedef struct Queue Queue;
typedef struct FrozenChunk FrozenChunk;

typedef struct Chunk {
    struct Chunk *previous, *next;
    Queue *queue;
    /* List of this chunk's records in the snapshots that need it. */
    FrozenChunk *frozen;
    uint32_t id;
    /* Slots in [first, end) are in use, and ``live`` of them hold an entry. */
    uint16_t first, end, live;
    uint64_t slots[CHUNK_SLOTS];
} Chunk;

struct Queue {
    Chunk *first, *last;
    size_t live;
    /* Total size of the keys and values of the entries. */
    int64_t bytes;
};

struct FrozenChunk {
    /* The live chunk while it is unmodified, then NULL. */
    Chunk *chunk;
    /* The next record in the list of ``chunk``. */
    FrozenChunk *older;
    /* Saved copy of ``count`` slots, or NULL if the allocation failed. */
    uint64_t *slots;
    uint32_t count;
    /* Whether the marks are ignored, because the previous policy set them. */
    bool is_unclassified;
};

typedef struct {
    Chunk **by_id;
    /* Number of slots in a full chunk. */
    uint32_t chunk_slots;
    uint32_t ids, capacity;
    /* Head of the list of free IDs, which is threaded through ``by_id``. */
    uint32_t free_id;
    /* Most recently freed chunk, retained so that moving an entry cannot fail. */
    Chunk *spare;
} EvictionOrder;

/* Return the combined size of an entry's key and value. */
static inline int64_t length_of(const Entry *entry)
{
    return (int64_t)entry->key_bytes + entry->value_bytes;
}

static inline Entry *entry_at(uint64_t slot)
{
    return (Entry *)(uintptr_t)(slot & 0xffffffffffff);
}

static inline unsigned mark_at(uint64_t slot)
{
    return (unsigned)(slot >> MARK_SHIFT);
}

static inline uint64_t make_slot(Entry *entry, unsigned mark)
{
    return (uint64_t)(uintptr_t)entry | (uint64_t)mark << MARK_SHIFT;
}

/* Save a chunk's slots for the newest snapshot that needs them, before they are modified. */
static void save_slots(Chunk *chunk)
{
    FrozenChunk *frozen = chunk->frozen;
    size_t size = chunk->end * sizeof(uint64_t);
    frozen->count = chunk->end;
    if ((frozen->slots = raw_malloc(size)) != NULL)
        memcpy(frozen->slots, chunk->slots, size);
    frozen->chunk = NULL;
    chunk->frozen = frozen->older;
}

static inline void copy_on_write(Chunk *chunk)
{
    while (chunk->frozen != NULL)
        save_slots(chunk);
}

static Chunk *new_chunk(EvictionOrder *order, Queue *queue)
{
    if (order->free_id == order->ids) {
        if (!ENSURE_CAPACITY(order->by_id, order->ids, order->capacity))
            return NULL;
        order->by_id[order->ids] = (Chunk *)(uintptr_t)(order->ids + 1);
        order->ids++;
    }
    Chunk *chunk = order->spare;
    order->spare = NULL;
    if (chunk == NULL && (chunk = raw_malloc(sizeof *chunk)) == NULL)
        return NULL;
    memset(chunk, 0, offsetof(Chunk, slots));
    chunk->id = order->free_id;
    order->free_id = (uint32_t)(uintptr_t)order->by_id[chunk->id];
    order->by_id[chunk->id] = chunk;
    chunk->queue = queue;
    chunk->previous = queue->last;
    if (queue->last != NULL)
        queue->last->next = chunk;
    else
        queue->first = chunk;
    queue->last = chunk;
    return chunk;
}

static void free_chunk(EvictionOrder *order, Chunk *chunk)
{
    Queue *queue = chunk->queue;
    copy_on_write(chunk);
    if (chunk->previous != NULL)
        chunk->previous->next = chunk->next;
    else
        queue->first = chunk->next;
    if (chunk->next != NULL)
        chunk->next->previous = chunk->previous;
    else
        queue->last = chunk->previous;
    order->by_id[chunk->id] = (Chunk *)(uintptr_t)order->free_id;
    order->free_id = chunk->id;
    raw_free(order->spare);
    order->spare = chunk;
}

/* Ensure that the next ``queue_push`` cannot fail, even after a ``queue_remove``. Returns false if out of memory. */
static inline bool reserve_push(EvictionOrder *order, Queue *queue)
{
    return (queue->last != NULL && queue->last->end < order->chunk_slots) || new_chunk(order, queue) != NULL;
}

/* Append an entry to a queue. The caller must have called ``reserve_push``. */
static inline void queue_push(EvictionOrder *order, Queue *queue, Entry *entry, unsigned mark)
{
    if (queue->last == NULL || queue->last->end == order->chunk_slots)
        new_chunk(order, queue); /* reuses the spare chunk */
    Chunk *chunk = queue->last;
    assert(chunk != NULL && chunk->end < order->chunk_slots);
    copy_on_write(chunk);
    entry->chunk = chunk->id;
    entry->slot = chunk->end;
    chunk->slots[chunk->end++] = make_slot(entry, mark);
    chunk->live++;
    queue->live++;
    queue->bytes += length_of(entry);
}

/* Merge the following chunk into ``chunk``. */
static void merge_next(EvictionOrder *order, Chunk *chunk)
{
    Chunk *next = chunk->next, *sources[] = {chunk, next};
    uint16_t end = 0;
    copy_on_write(chunk);
    for (int number = 0; number < 2; number++) {
        Chunk *source = sources[number];
        for (uint16_t i = source->first; i < source->end; i++) {
            uint64_t slot = source->slots[i];
            if (slot == 0)
                continue;
            Entry *entry = entry_at(slot);
            entry->chunk = chunk->id;
            entry->slot = end;
            chunk->slots[end++] = slot;
        }
    }
    chunk->first = 0;
    chunk->end = end;
    chunk->live = end;
    free_chunk(order, next);
}

/* Move all entries of ``other`` to the end of ``queue``. Both must belong to the same ``EvictionOrder``. */
static void append_queue(Queue *queue, Queue *other)
{
    if (other->first == NULL)
        return;
    for (Chunk *chunk = other->first; chunk != NULL; chunk = chunk->next)
        chunk->queue = queue;
    other->first->previous = queue->last;
    if (queue->last != NULL)
        queue->last->next = other->first;
    else
        queue->first = other->first;
    queue->last = other->last;
    queue->live += other->live;
    queue->bytes += other->bytes;
    memset(other, 0, sizeof *other);
}

/* Merging whenever two chunks fit into one keeps them about 70% full under random reads. Each merge frees a chunk, so
 * on average at most one entry is moved per push. */
static inline bool should_merge(const EvictionOrder *order, const Chunk *chunk, const Chunk *next)
{
    return next != NULL && next->next != NULL && chunk->live + next->live <= order->chunk_slots;
}

static void queue_remove(EvictionOrder *order, Entry *entry)
{
    Chunk *chunk = order->by_id[entry->chunk];
    copy_on_write(chunk);
    chunk->slots[entry->slot] = 0;
    chunk->end -= entry->slot + 1 == chunk->end;
    chunk->live--;
    chunk->queue->live--;
    chunk->queue->bytes -= length_of(entry);
    if (chunk->live == 0)
        free_chunk(order, chunk);
    else if (chunk->live < order->chunk_slots / 2) {
        if (should_merge(order, chunk, chunk->next))
            merge_next(order, chunk);
        else if (chunk->previous != NULL && should_merge(order, chunk->previous, chunk))
            merge_next(order, chunk->previous);
    }
}

static inline uint64_t *slot_of(EvictionOrder *order, Entry *entry)
{
    return &order->by_id[entry->chunk]->slots[entry->slot];
}

static inline Queue *queue_of(EvictionOrder *order, Entry *entry)
{
    return order->by_id[entry->chunk]->queue;
}

/* Put ``entry`` into the queue slot of ``old``. */
static inline void queue_replace(EvictionOrder *order, Entry *old, Entry *entry)
{
    Chunk *chunk = order->by_id[old->chunk];
    copy_on_write(chunk);
    chunk->queue->bytes += length_of(entry) - length_of(old);
    entry->chunk = old->chunk;
    entry->slot = old->slot;
    uint64_t *slot = slot_of(order, old);
    *slot = make_slot(entry, mark_at(*slot));
}

static inline void set_mark(EvictionOrder *order, Entry *entry, unsigned mark)
{
    uint64_t *slot = slot_of(order, entry);
    if (mark_at(*slot) != mark) {
        copy_on_write(order->by_id[entry->chunk]);
        *slot = make_slot(entry, mark);
    }
}

/* Return the oldest entry of a non-empty queue. */
static inline Entry *queue_oldest(Queue *queue)
{
    assert(queue->first != NULL && queue->first->live > 0);
    Chunk *chunk = queue->first;
    while (chunk->slots[chunk->first] == 0)
        chunk->first++;
    return entry_at(chunk->slots[chunk->first]);
}
