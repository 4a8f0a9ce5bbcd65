/* The index of entries by key: a hash table with open addressing and linear probing.

   A slot has an address of 48 bits, and 16 bits of the key's hash, so that hardly any other entry is
   looked at. The table grows little by little: a larger one takes the slots of the old one over, some
   with each new key, and until then both are searched. So no insertion takes long. */

#pragma once

#include "entry.h"
#include "../base/hashing.h"

typedef uint64_t Slot;
#define EMPTY ((Slot)0)
#define REMOVED ((Slot)1)
/* An entry was here: searches go on. */
#define ADDRESS ((Slot)0xffffffffffff)

typedef struct {
    Slot *slots;
    size_t mask;
    size_t taken;
    /* Slots that are not EMPTY. */
} Slots;

typedef struct {
    Seed seed;
    Slots now, old;
    size_t moved;
    /* Slots of ``old`` that were taken over. */
    size_t at_once;
    /* Those that move with each new key. */
    size_t count;
} Index;

static inline Entry *entry_in(Slot slot)
{
    return (Entry *)(uintptr_t)(slot & ADDRESS);
}

static inline Slot slot_for(Entry *entry, uint64_t hash)
{
    return (Slot)(uintptr_t)entry | (hash >> 48) << 48;
}

static int index_init(Index *index, Seed seed)
{
    memset(index, 0, sizeof *index);
    index->seed = seed;
    index->at_once = knobs.moved_at_once;
    index->now.mask = knobs.least_slots - 1;
    index->now.slots = raw_calloc(knobs.least_slots, sizeof(Slot));
    return index->now.slots != NULL;
}

static void index_free(Index *index)
{
    raw_free(index->now.slots);
    raw_free(index->old.slots);
}

static inline uint64_t index_hash(const Index *index, Span key)
{
    return sip_hash(&index->seed, key.data, key.length);
}

static inline Slot *search(const Slots *slots, uint64_t hash, Span key)
{
    if (slots->slots == NULL)
        return NULL;
    for (size_t at = hash & slots->mask;; at = (at + 1) & slots->mask) {
        Slot slot = slots->slots[at];
        if (slot == EMPTY)
            return NULL;
        if (slot != REMOVED && slot >> 48 == hash >> 48 && has_key(entry_in(slot), key))
            return &slots->slots[at];
    }
}

/* The slot of a key, or ``NULL``. */
static inline Slot *index_find(const Index *index, uint64_t hash, Span key)
{
    Slot *found = search(&index->now, hash, key);
    return found != NULL ? found : search(&index->old, hash, key);
}

static inline void put_in(Slots *slots, Slot slot, uint32_t low)
{
    size_t at = low & slots->mask;
    while (slots->slots[at] != EMPTY)
        at = (at + 1) & slots->mask;
    slots->slots[at] = slot;
    slots->taken++;
}

/* Take over some slots of the old table. */
static void move_some(Index *index)
{
    Slots *old = &index->old;
    size_t end = index->moved + index->at_once;
    if (end > old->mask + 1)
        end = old->mask + 1;
    for (size_t at = index->moved; at < end; at++)
        __builtin_prefetch(entry_in(old->slots[at]));
    for (; index->moved < end; index->moved++) {
        Slot slot = old->slots[index->moved];
        if (slot != EMPTY && slot != REMOVED) {
            put_in(&index->now, slot, entry_in(slot)->hash);
            old->slots[index->moved] = REMOVED;
        }
    }
    if (index->moved > old->mask) {
        raw_free(old->slots);
        memset(old, 0, sizeof *old);
    }
}

/* Make room for one more entry. False: no memory. */
static int index_reserve(Index *index)
{
    if (index->old.slots != NULL)
        move_some(index);
    /* Three quarters full. Never so while there is an old table. */
    if (index->now.taken * 4 < (index->now.mask + 1) * 3)
        return 1;
    /* The entries fill at most a third of the new table, and the keys that come until all have moved at most a
       quarter: the old one is empty before the new one is full. */
    size_t size = knobs.least_slots;
    while (size < index->count * 3 || size * index->at_once < (index->now.mask + 1) * 4)
        size *= 2;
    Slot *slots = raw_calloc(size, sizeof(Slot));
    if (slots == NULL)
        return 0;
    index->old = index->now;
    index->moved = 0;
    index->now = (Slots){slots, size - 1, 0};
    return 1;
}

/* Add an entry whose key is not there. ``index_reserve`` has made room. */
static inline void index_add(Index *index, Entry *entry, uint64_t hash)
{
    entry->hash = (uint32_t)hash;
    put_in(&index->now, slot_for(entry, hash), (uint32_t)hash);
    index->count++;
}

static inline void index_remove(Index *index, Slot *slot)
{
    *slot = REMOVED;
    index->count--;
}
