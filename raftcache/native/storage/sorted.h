/* The ordered index: a table's entries in key order and in hash order (see ``cache/keyspace/scan.py``).
 *
 * Each order is a B+ tree of height 2, like the lists of Python's ``sortedcontainers``: an array of pages, each of
 * which is an array of items. Arrays are reallocated to fit their contents, so the memory per key hardly depends on the
 * order of insertions and removals. A removal cannot fail.
 *
 * Cache misses dominate an insertion into a page. While a snapshot is loading (``Table.expected``), items are therefore
 * appended, and a page is sorted only before it splits. The snapshot's last entries sort the remaining pages. */

#pragma once

#include "../base/arenas.h"
#include "hashtable.h"

/* Items are sorted by rank, and then by the key of the entry at ``address``. */
typedef struct __attribute__((packed, may_alias)) {
    uint64_t address : ADDRESS_BITS;
    uint32_t rank;
} SortedItem;

/* The bytes of some entries' keys and values, and the bytes and number of the pinned ones. */
typedef struct {
    int64_t bytes, pinned_bytes, pinned;
} Sizes;

typedef struct {
    uint8_t *items;
    /* A copy of the first item, which saves a cache miss. No page is empty. */
    SortedItem first;
    /* Number of items at the end that are not sorted yet. */
    uint16_t appended;
    uint32_t count;
    /* Zero in hash order. */
    Sizes sizes;
} SortedPage;

typedef struct {
    SortedPage *pages;
    size_t count;
    /* Number of leading pages to which items are appended. */
    size_t deferred;
    bool hashed;
    /* ``Table.seed``, in hash order. */
    Seed seed;
} SortedList;

typedef struct {
    /* Indexed by ``hashed``. */
    SortedList lists[2];
    bool enabled;
    int64_t expected;
} SortedIndex;

/* In key order, the rank is the database, so only its low byte is stored. */
static inline size_t item_width(const SortedList *list)
{
    return list->hashed ? sizeof(SortedItem) : offsetof(SortedItem, rank) + 1;
}

static inline SortedItem load_item(const SortedList *list, const uint8_t *stored)
{
    /* Compilers read the bit field byte by byte. */
    uint32_t low;
    uint16_t high;
    memcpy(&low, stored, sizeof low);
    memcpy(&high, stored + sizeof low, sizeof high);
    uint32_t rank = list->hashed ? ((const SortedItem *)stored)->rank : stored[offsetof(SortedItem, rank)];
    return (SortedItem){(uint64_t)high << 32 | low, rank};
}

static inline Entry *entry_of_page(const SortedList *list, const SortedPage *page, size_t offset)
{
    return entry_in(load_item(list, page->items + offset * item_width(list)).address);
}

static inline void add_sizes(Sizes *sum, Sizes sizes, int sign)
{
    sum->bytes += sign * sizes.bytes;
    sum->pinned_bytes += sign * sizes.pinned_bytes;
    sum->pinned += sign * sizes.pinned;
}

/* Return the sizes of the items in [from, to) of a page. */
Sizes sizes_in(const SortedList *list, const SortedPage *page, size_t from, size_t to);

/* Return the page in which (``rank``, ``key``) belongs, and set the ``offset`` in it. The list must not be empty. */
SortedPage *sorted_find(const SortedList *list, uint64_t rank, Span key, size_t *offset);

/* Add an entry whose key is absent. If out of memory, change nothing and return false. */
bool sorted_add(SortedIndex *index, Entry *entry);

/* Remove an entry, which must be in the index if that is enabled. */
void sorted_remove(SortedIndex *index, Entry *entry);

/* Replace the entry that has the same key, which must not have been freed yet. */
void sorted_replace(SortedIndex *index, Entry *entry);

/* Set the fields of an indexed entry on which the sizes of its page depend. */
void sorted_update(SortedIndex *index, Entry *entry, uint32_t value_bytes, bool pinned);

/* Disable the index, and free the pages of about ``limit`` entries. Returns whether any remain. */
bool sorted_drop(SortedIndex *index, int64_t limit);
