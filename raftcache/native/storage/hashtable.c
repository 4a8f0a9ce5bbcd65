#include "hashtable.h"

static inline Slot with_distance(Slot slot, size_t distance)
{
    return (slot & ~(MAX_DISTANCE << DISTANCE_SHIFT)) | Py_MIN(distance, MAX_DISTANCE) << DISTANCE_SHIFT;
}

/* Return the exact distance of the entry in slot ``i``. Storing it in the slot saves a cache miss. */
static inline size_t distance_at(const Slots *slots, size_t i)
{
    Slot slot = slots->slots[i];
    size_t distance = slot >> DISTANCE_SHIFT & MAX_DISTANCE;
    return distance < MAX_DISTANCE ? distance : (i - entry_in(slot)->hash) & slots->mask;
}

bool index_init(Index *index, Seed seed)
{
    memset(index, 0, sizeof *index);
    index->seed = seed;
    index->rehash_step = knobs.rehash_step;
    index->current.mask = knobs.min_index_slots - 1;
    index->current.slots = raw_calloc(knobs.min_index_slots, sizeof(Slot));
    return index->current.slots != NULL;
}

void index_free(Index *index)
{
    raw_free(index->current.slots);
    raw_free(index->old.slots);
}

/* Like ``probe``, but needs neither to hash nor to compare keys. */
static inline Slot *probe_for_entry(const Slots *slots, const Entry *entry)
{
    for (size_t i = entry->hash & slots->mask; slots->slots[i] != EMPTY; i = (i + 1) & slots->mask)
        if (entry_in(slots->slots[i]) == entry)
            return &slots->slots[i];
    return NULL;
}

static inline void insert_slot(Slots *slots, Slot slot, uint32_t low)
{
    size_t i = low & slots->mask;
    while (slots->slots[i] != EMPTY)
        i = (i + 1) & slots->mask;
    slots->slots[i] = with_distance(slot, (i - low) & slots->mask);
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

bool index_reserve(Index *index)
{
    if (index->old.slots != NULL)
        rehash_some(index);
    /* Resize at a load factor of 75%, which is never reached during rehashing. Also resize below 25%, because only
     * the entries are charged for the memory. */
    size_t capacity = index->current.mask + 1;
    bool full = index->count * 4 >= capacity * 3;
    if (!full && (index->count * 4 >= capacity || index->old.slots != NULL))
        return true;
    /* Existing entries fill at most 1/2 of the new table, and insertions during rehashing at most 1/4, so rehashing
     * finishes before the next resize. */
    size_t size = knobs.min_index_slots;
    while (size < index->count * 2 || size * index->rehash_step < capacity * 4)
        size *= 2;
    if (!full && size >= capacity)
        return true;
    Slot *slots = raw_calloc(size, sizeof(Slot));
    if (slots == NULL)
        return false;
    index->old = index->current;
    index->moved = 0;
    index->current = (Slots){slots, size - 1};
    return true;
}

void index_add(Index *index, Entry *entry, uint64_t hash)
{
    assert(index->count <= index->current.mask);
    assert(index_find(index, hash, key_span(entry)) == NULL);
    entry->hash = (uint32_t)hash;
    insert_slot(&index->current, with_entry(hash, entry), (uint32_t)hash);
    index->count++;
}

/* Empty the slot ``gap``, and shift back each later entry whose probe sequence includes an emptied slot. */
static inline void close_gap(Slots slots, size_t gap)
{
    for (size_t i = (gap + 1) & slots.mask; slots.slots[i] != EMPTY; i = (i + 1) & slots.mask) {
        size_t distance = distance_at(&slots, i);
        size_t shift = (i - gap) & slots.mask;
        if (distance >= shift) {
            slots.slots[gap] = with_distance(slots.slots[i], distance - shift);
            gap = i;
        }
    }
    slots.slots[gap] = EMPTY;
}

void index_replace(Index *index, Entry *old, Entry *entry)
{
    assert(has_key(old, key_span(entry)));
    Slot *slot = probe_for_entry(&index->current, old);
    if (slot == NULL)
        slot = probe_for_entry(&index->old, old);
    entry->hash = old->hash;
    *slot = with_entry(*slot, entry);
}

void index_remove(Index *index, Entry *entry)
{
    Slot *slot = probe_for_entry(&index->current, entry);
    if (slot != NULL)
        close_gap(index->current, (size_t)(slot - index->current.slots));
    else
        *probe_for_entry(&index->old, entry) = REMOVED;
    index->count--;
}
