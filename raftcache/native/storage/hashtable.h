/* Index of entries by key: a hash table with open addressing and linear probing.
 *
 * A slot holds a 48-bit address and 16 bits of the key's hash, so a probe rarely dereferences the wrong entry.
 * Rehashing is incremental, which bounds the latency of insertions: each one moves a few slots from the old table to
 * the new one, and lookups search both until the old table is empty. */

#pragma once

#include "entry.h"
#include "../base/hashing.h"

typedef uint64_t Slot;
#define EMPTY ((Slot)0)
/* A tombstone, which does not end a probe sequence. */
#define REMOVED ((Slot)1)
#define ADDRESS_MASK ((Slot)0xffffffffffff)

typedef struct {
    Slot *slots;
    size_t mask;
    /* Number of slots that are not EMPTY. */
    size_t occupied;
} Slots;

typedef struct {
    Seed seed;
    Slots current, old;
    /* Number of slots of ``old`` that have been rehashed. */
    size_t moved;
    /* Number of slots to rehash per insertion. */
    size_t rehash_step;
    size_t count;
} Index;

static inline Entry *entry_in(Slot slot)
{
    return (Entry *)(uintptr_t)(slot & ADDRESS_MASK);
}

static inline Slot slot_for(Entry *entry, uint64_t hash)
{
    return (Slot)(uintptr_t)entry | (hash >> 48) << 48;
}

static int index_init(Index *index, Seed seed)
{
    memset(index, 0, sizeof *index);
    index->seed = seed;
    index->rehash_step = knobs.rehash_step;
    index->current.mask = knobs.min_index_slots - 1;
    index->current.slots = raw_calloc(knobs.min_index_slots, sizeof(Slot));
    return index->current.slots != NULL;
}

static void index_free(Index *index)
{
    raw_free(index->current.slots);
    raw_free(index->old.slots);
}

static inline int holds_entry(Slot slot)
{
    return slot != EMPTY && slot != REMOVED;
}

static inline uint64_t index_hash(const Index *index, Span key)
{
    return sip_hash(&index->seed, key.data, key.length);
}

static inline Slot *probe(const Slots *slots, uint64_t hash, Span key)
{
    if (slots->slots == NULL)
        return NULL;
    for (size_t i = hash & slots->mask;; i = (i + 1) & slots->mask) {
        Slot slot = slots->slots[i];
        if (slot == EMPTY)
            return NULL;
        if (slot != REMOVED && slot >> 48 == hash >> 48 && has_key(entry_in(slot), key))
            return &slots->slots[i];
    }
}

/* Return the slot of a key, or NULL if it is absent. */
static inline Slot *index_find(const Index *index, uint64_t hash, Span key)
{
    Slot *found = probe(&index->current, hash, key);
    return found != NULL ? found : probe(&index->old, hash, key);
}

static inline void insert_slot(Slots *slots, Slot slot, uint32_t low)
{
    size_t i = low & slots->mask;
    while (holds_entry(slots->slots[i]))
        i = (i + 1) & slots->mask;
    slots->occupied += slots->slots[i] == EMPTY;
    slots->slots[i] = slot;
}

/* Move the next few slots from the old table to the current one. */
static void rehash_some(Index *index)
{
    Slots *old = &index->old;
    size_t end = index->moved + index->rehash_step;
    if (end > old->mask + 1)
        end = old->mask + 1;
    for (size_t i = index->moved; i < end; i++)
        __builtin_prefetch(entry_in(old->slots[i]));
    for (; index->moved < end; index->moved++) {
        Slot slot = old->slots[index->moved];
        if (holds_entry(slot)) {
            insert_slot(&index->current, slot, entry_in(slot)->hash);
            old->slots[index->moved] = REMOVED;
        }
    }
    if (index->moved > old->mask) {
        raw_free(old->slots);
        memset(old, 0, sizeof *old);
    }
}

/* Reserve space for one more entry. Returns false if out of memory. */
static int index_reserve(Index *index)
{
    if (index->old.slots != NULL)
        rehash_some(index);
    /* Resize at a load factor of 75%, which is never reached during rehashing. Also resize a table that is mostly
     * unused, because only the entries are charged for its memory. */
    size_t capacity = index->current.mask + 1;
    int full = index->current.occupied * 4 >= capacity * 3;
    if (!full && (index->count * 8 >= capacity || index->old.slots != NULL))
        return 1;
    /* Existing entries fill at most 1/2 of the new table, and insertions during rehashing at most 1/4, so rehashing
     * finishes before the next resize. */
    size_t size = knobs.min_index_slots;
    while (size < index->count * 2 || size * index->rehash_step < capacity * 4)
        size *= 2;
    if (!full && size >= capacity)
        return 1;
    Slot *slots = raw_calloc(size, sizeof(Slot));
    if (slots == NULL)
        return 0;
    index->old = index->current;
    index->moved = 0;
    index->current = (Slots){slots, size - 1, 0};
    return 1;
}

/* Add an entry whose key is absent. The caller must have called ``index_reserve``. */
static inline void index_add(Index *index, Entry *entry, uint64_t hash)
{
    entry->hash = (uint32_t)hash;
    insert_slot(&index->current, slot_for(entry, hash), (uint32_t)hash);
    index->count++;
}

static inline void index_remove(Index *index, Slot *slot)
{
    *slot = REMOVED;
    index->count--;
}
