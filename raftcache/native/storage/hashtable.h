/* Index of entries by key: a hash table with open addressing and linear probing.
 *
 * A slot holds a 48-bit address, a 4-bit distance and 12 bits of the key's hash, so a probe rarely dereferences the
 * wrong entry. The *distance* is the number of slots that precede the entry in its probe sequence.
 *
 * A removal shifts later entries back (Knuth, TAOCP 6.4, Algorithm R), and therefore invalidates pointers to slots.
 * Tombstones would fill the table of a cache that evicts keys, and force it to grow.
 *
 * Rehashing is incremental, which bounds the latency of insertions: each one moves a few slots from the old table to
 * the new one, and lookups search both until the old table is empty. The old table does use tombstones, because a
 * shift could move an entry into the part that has already been rehashed. */

#pragma once

#include "../base/hashing.h"
#include "entry.h"

typedef uint64_t Slot;
#define EMPTY ((Slot)0)
/* A tombstone in the old table, which does not end a probe sequence. */
#define REMOVED ((Slot)1)
#define ADDRESS_MASK ((Slot)0xffffffffffff)
#define DISTANCE_SHIFT 48
/* Stands for any distance from this one up. The exact distance then follows from the entry's hash. */
#define MAX_DISTANCE ((Slot)15)
#define HASH_SHIFT 52

typedef struct {
    Slot *slots;
    size_t mask;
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

static inline Slot with_entry(Slot slot, Entry *entry)
{
    return (slot & ~ADDRESS_MASK) | (Slot)(uintptr_t)entry;
}

/* Create an empty index. Returns false if out of memory. */
bool index_init(Index *index, Seed seed);

/* Free the slots, but not the entries. */
void index_free(Index *index);

static inline bool holds_entry(Slot slot)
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
        if (slot != REMOVED && slot >> HASH_SHIFT == hash >> HASH_SHIFT && has_key(entry_in(slot), key))
            return &slots->slots[i];
    }
}

/* Return the slot of a key, or NULL if it is absent. */
static inline Slot *index_find(const Index *index, uint64_t hash, Span key)
{
    Slot *found = probe(&index->current, hash, key);
    return found != NULL ? found : probe(&index->old, hash, key);
}

/* Reserve space for one more entry. Returns false if out of memory. */
bool index_reserve(Index *index);

/* Add an entry whose key is absent. The caller must have called ``index_reserve``. */
void index_add(Index *index, Entry *entry, uint64_t hash);

/* Put ``entry`` into the slot of ``old``, which has the same key. */
void index_replace(Index *index, Entry *old, Entry *entry);

/* Remove an entry, which must be in the index. This invalidates pointers to slots. */
void index_remove(Index *index, Entry *entry);
