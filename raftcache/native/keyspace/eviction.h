/* Queues: the order in which entries may be evicted.

   A queue is a list of chunks of slots. An entry knows its chunk and its place there, so that it can
   be taken out anywhere; that leaves a gap. Chunks with many gaps are merged with their neighbours. A
   slot also has a mark, a small number for the eviction policy.

   A snapshot has to know the order as it was when it began. It only notes the chunks of the queues
   (``keyspace/snapshots.h``); whoever changes a chunk later first keeps a copy of its slots for the snapshot. */

#pragma once

#include "entry.h"

#define MARK_SHIFT 48

typedef struct Queue Queue;
typedef struct FrozenChunk FrozenChunk;

typedef struct Chunk {
    struct Chunk *previous, *next;
    Queue *queue;
    FrozenChunk *frozen;
    /* In the latest snapshot, if that still needs it, or ``NULL``. */
    uint32_t id;
    uint16_t first, end, live;
    /* Used slots begin at ``first`` and end before ``end``; ``live`` of them have an entry. */
    uint64_t slots[CHUNK_SLOTS];
} Chunk;

struct Queue {
    Chunk *first, *last;
    size_t live;
    int64_t bytes;
    /* Of the keys and values of its entries. */
};

struct FrozenChunk {
    Chunk *chunk;
    /* It still has the slots; ``NULL``: it has changed. */
    uint64_t *slots;
    /* As they were, ``count`` of them; ``NULL``: there was no memory. */
    uint32_t count;
    int64_t mark;
    /* Added to the marks of the slots; -1: these do not matter. */
};

typedef struct {
    Chunk **by_id;
    uint32_t chunk_slots;
    /* A chunk is full with so many. */
    uint32_t ids, room;
    uint32_t free_id;
    /* The free ids form a list, through ``by_id``. */
    Chunk *spare;
    /* The last chunk that was freed, so that an entry that moves always finds room. */
} Order;

/* Bytes of an entry's key and value. */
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

static inline uint64_t marked(Entry *entry, unsigned mark)
{
    return (uint64_t)(uintptr_t)entry | (uint64_t)mark << MARK_SHIFT;
}

/* Keep the slots of a chunk for the snapshot, before they change. */
static void preserve(Chunk *chunk)
{
    FrozenChunk *frozen = chunk->frozen;
    size_t size = chunk->end * sizeof(uint64_t);
    frozen->count = chunk->end;
    if ((frozen->slots = raw_malloc(size)) != NULL)
        memcpy(frozen->slots, chunk->slots, size);
    frozen->chunk = NULL, chunk->frozen = NULL;
}

static inline void changing(Chunk *chunk)
{
    if (chunk->frozen != NULL)
        preserve(chunk);
}

static Chunk *new_chunk(Order *order, Queue *queue)
{
    if (order->free_id == order->ids) {
        if (!HAS_ROOM(order->by_id, order->ids, order->room))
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

static void free_chunk(Order *order, Chunk *chunk)
{
    Queue *queue = chunk->queue;
    changing(chunk);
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

/* Make sure that the next ``push`` finds room, also if a ``take`` comes before it. False: no memory. */
static inline int reserve_push(Order *order, Queue *queue)
{
    return (queue->last != NULL && queue->last->end < order->chunk_slots) || new_chunk(order, queue) != NULL;
}

/* Put an entry at the end of a queue. ``reserve_push`` has made room. */
static inline void push(Order *order, Queue *queue, Entry *entry, unsigned mark)
{
    if (queue->last == NULL || queue->last->end == order->chunk_slots)
        new_chunk(order, queue); /* the spare one */
    Chunk *chunk = queue->last;
    changing(chunk);
    entry->chunk = chunk->id;
    entry->place = chunk->end;
    chunk->slots[chunk->end++] = marked(entry, mark);
    chunk->live++;
    queue->live++, queue->bytes += length_of(entry);
}

/* Move the entries of the chunk after ``chunk`` into it. */
static void merge_next(Order *order, Chunk *chunk)
{
    Chunk *next = chunk->next, *sources[] = {chunk, next};
    uint16_t end = 0;
    changing(chunk);
    for (int number = 0; number < 2; number++) {
        Chunk *source = sources[number];
        for (uint16_t at = source->first; at < source->end; at++) {
            uint64_t slot = source->slots[at];
            if (slot == 0)
                continue;
            Entry *entry = entry_at(slot);
            entry->chunk = chunk->id;
            entry->place = end;
            chunk->slots[end++] = slot;
        }
    }
    chunk->first = 0, chunk->end = end, chunk->live = end;
    free_chunk(order, next);
}

/* Put all entries of a queue behind those of another one, which has the same order. */
static void append_queue(Queue *queue, Queue *more)
{
    if (more->first == NULL)
        return;
    for (Chunk *chunk = more->first; chunk != NULL; chunk = chunk->next)
        chunk->queue = queue;
    more->first->previous = queue->last;
    if (queue->last != NULL)
        queue->last->next = more->first;
    else
        queue->first = more->first;
    queue->last = more->last;
    queue->live += more->live, queue->bytes += more->bytes;
    memset(more, 0, sizeof *more);
}

static inline int sparse(const Order *order, const Chunk *chunk, const Chunk *next)
{
    return next != NULL && next->next != NULL && chunk->live + next->live < order->chunk_slots / 2;
}

/* Take an entry out of its queue. Returns its mark. */
static unsigned take(Order *order, Entry *entry)
{
    Chunk *chunk = order->by_id[entry->chunk];
    changing(chunk);
    unsigned mark = mark_at(chunk->slots[entry->place]);
    chunk->slots[entry->place] = 0;
    chunk->end -= entry->place + 1 == chunk->end;
    chunk->live--;
    chunk->queue->live--, chunk->queue->bytes -= length_of(entry);
    if (chunk->live == 0)
        free_chunk(order, chunk);
    else if (chunk->live < order->chunk_slots / 2) {
        if (sparse(order, chunk, chunk->next))
            merge_next(order, chunk);
        else if (chunk->previous != NULL && sparse(order, chunk->previous, chunk))
            merge_next(order, chunk->previous);
    }
    return mark;
}

static inline uint64_t *slot_of(Order *order, Entry *entry)
{
    return &order->by_id[entry->chunk]->slots[entry->place];
}

static inline Queue *queue_of(Order *order, Entry *entry)
{
    return order->by_id[entry->chunk]->queue;
}

/* Put ``entry`` into the place of ``old``, which has the same key. */
static inline void take_place(Order *order, Entry *old, Entry *entry)
{
    Chunk *chunk = order->by_id[old->chunk];
    changing(chunk);
    chunk->queue->bytes += length_of(entry) - length_of(old);
    entry->chunk = old->chunk, entry->place = old->place;
    uint64_t *slot = slot_of(order, old);
    *slot = marked(entry, mark_at(*slot));
}

static inline void set_mark(Order *order, Entry *entry, unsigned mark)
{
    uint64_t *slot = slot_of(order, entry);
    if (mark_at(*slot) != mark) {
        changing(order->by_id[entry->chunk]);
        *slot = marked(entry, mark);
    }
}

/* The oldest entry of a queue that is not empty. */
static inline Entry *oldest(Queue *queue)
{
    Chunk *chunk = queue->first;
    while (chunk->slots[chunk->first] == 0)
        chunk->first++;
    return entry_at(chunk->slots[chunk->first]);
}
