#include "sorted.h"

#include "databases.h"

/* Must match ``HASH_BITS`` in ``table.py``. */
#define SCAN_HASH_BITS 28
/* The capacity of an array is a multiple of this number. */
#define CAPACITY_STEP 16
/* Near the end of a snapshot, one page of each order is sorted per this many entries. */
#define ENTRIES_PER_SORT 32

static inline Sizes sizes_of(const SortedList *list, const Entry *entry)
{
    int64_t bytes = (int64_t)entry->key_bytes + entry->value_bytes;
    return list->hashed ? (Sizes){0} : (Sizes){bytes, bytes * entry->pinned, entry->pinned};
}

Sizes sizes_in(const SortedList *list, const SortedPage *page, size_t from, size_t to)
{
    if (list->hashed || to - from == page->count)
        return page->sizes;
    Sizes sum = {0};
    for (; from < to; from++)
        add_sizes(&sum, sizes_of(list, entry_of_page(list, page, from)), 1);
    return sum;
}

/* Like ``index_item`` in ``table.py``. */
static inline SortedItem item_for(const SortedList *list, Entry *entry)
{
    uint32_t rank = (uint32_t)database_of(key_of(entry), entry->key_bytes);
    if (list->hashed)
        rank = rank << SCAN_HASH_BITS | sip_hash(&list->seed, key_of(entry), entry->key_bytes) >> (64 - SCAN_HASH_BITS);
    return (SortedItem){(uintptr_t)entry, rank};
}

/* Prefetch a key's length and first bytes, which often are in different cache lines. */
static inline void prefetch_key(const Entry *entry)
{
    __builtin_prefetch(&entry->key_bytes);
    __builtin_prefetch(entry->data + 15);
}

/* Count the items that precede (``rank``, ``key``), or equal it if ``inclusive``. They are ``width`` bytes apart.
 *
 * Cache misses dominate a binary search, so every third step prefetches the 7 candidates of the next three. */
static inline size_t count_before(const SortedList *list, const uint8_t *items, size_t count, size_t width,
                                  uint64_t rank, Span key, bool inclusive)
{
    size_t before = 0;
    for (int top = 63 - __builtin_clzll(count), bit = top; bit >= 0; bit--) {
        size_t next = before + ((size_t)1 << bit), stride = (size_t)1 << bit / 3 * 3;
        if (bit == top || bit % 3 == 2)
            for (size_t i = before + stride; i <= Py_MIN(count, before + 7 * stride); i += stride) {
                const uint8_t *stored = items + (i - 1) * width;
                list->hashed ? __builtin_prefetch(stored) : prefetch_key(entry_in(load_item(list, stored).address));
            }
        if (next > count)
            continue;
        SortedItem item = load_item(list, items + (next - 1) * width);
        if (item.rank != rank ? item.rank < rank : compare_key(entry_in(item.address), key) < inclusive)
            before = next;
    }
    return before;
}

/* Return the page in which (``rank``, ``key``) belongs. The list must not be empty. */
static SortedPage *find_page(const SortedList *list, uint64_t rank, Span key)
{
    assert(list->count > 0);
    size_t before = count_before(list, (uint8_t *)&list->pages->first, list->count, sizeof(SortedPage), rank, key,
                                 true);
    return &list->pages[before - (before > 0)];
}

SortedPage *sorted_find(const SortedList *list, uint64_t rank, Span key, size_t *offset)
{
    SortedPage *page = find_page(list, rank, key);
    *offset = count_before(list, page->items, page->count, item_width(list), rank, key, false);
    return page;
}

/* Resize an array of ``count`` items for ``needed``. Returns NULL only if it must grow and memory is exhausted. */
static void *fit_array(void *array, size_t count, size_t needed, size_t width)
{
    if (array != NULL && count / CAPACITY_STEP == needed / CAPACITY_STEP)
        return array;
    void *resized = raw_realloc(array, (needed / CAPACITY_STEP + 1) * CAPACITY_STEP * width);
    return resized == NULL && needed < count ? array : resized;
}

/* Replace ``removed`` items at ``offset`` with ``added`` items. Returns false if out of memory. */
static bool splice_page(const SortedList *list, SortedPage *page, size_t offset, size_t removed, const void *new_items,
                        size_t added)
{
    size_t width = item_width(list), count = page->count - removed + added, larger = Py_MAX(count, page->count);
    uint8_t *items = fit_array(page->items, page->count, larger, width);
    if (items == NULL)
        return false;
    memmove(items + (offset + added) * width, items + (offset + removed) * width, (count - offset - added) * width);
    memcpy(items + offset * width, new_items, added * width);
    page->items = fit_array(items, larger, count, width);
    page->count = (uint32_t)count;
    if (offset == 0)
        page->first = load_item(list, page->items);
    return true;
}

/* Insert a page with a copy of ``items``, which invalidates pointers to pages. Returns false if out of memory. */
static bool insert_page(SortedList *list, size_t number, const void *items, size_t count, Sizes sizes)
{
    SortedPage page = {.sizes = sizes}, *pages;
    if (!splice_page(list, &page, 0, 0, items, count)
        || (pages = fit_array(list->pages, list->count, list->count + 1, sizeof page)) == NULL) {
        raw_free(page.items);
        return false;
    }
    memmove(pages + number + 1, pages + number, (list->count++ - number) * sizeof page);
    pages[number] = page;
    list->pages = pages;
    return true;
}

static void remove_page(SortedList *list, size_t number)
{
    SortedPage *page = &list->pages[number];
    raw_free(page->items);
    memmove(page, page + 1, (--list->count - number) * sizeof *page);
    list->pages = fit_array(list->pages, list->count + 1, list->count, sizeof *page);
}

/* Merge a page into its predecessor if both exist and together fill at most half of a page. */
static void merge_page(SortedList *list, size_t number)
{
    if (number == 0 || number >= list->count)
        return;
    SortedPage *page = &list->pages[number], *previous = page - 1;
    if (previous->count + page->count <= knobs.page_items / 2
        && splice_page(list, previous, previous->count, 0, page->items, page->count)) {
        add_sizes(&previous->sizes, page->sizes, 1);
        remove_page(list, number);
    }
}

static inline bool item_precedes(SortedItem item, SortedItem other)
{
    if (item.rank != other.rank)
        return item.rank < other.rank;
    return compare_key(entry_in(item.address), key_span(entry_in(other.address))) < 0;
}

/* Move the appended items to their places, by binary insertion. */
static void sort_page(const SortedList *list, SortedPage *page)
{
    size_t width = item_width(list);
    for (size_t i = 0; !list->hashed && page->appended > 0 && i < page->count; i++)
        prefetch_key(entry_of_page(list, page, i));
    for (; page->appended > 0; page->appended--) {
        size_t sorted = page->count - page->appended, offset = 0;
        SortedItem item = load_item(list, page->items + sorted * width);
        if (item_precedes(load_item(list, page->items + (sorted - 1) * width), item))
            continue;
        for (size_t left = sorted, half; (half = left / 2) > 0; left -= half)
            offset += half * item_precedes(load_item(list, page->items + (offset + half - 1) * width), item);
        memmove(page->items + (offset + 1) * width, page->items + offset * width, (sorted - offset) * width);
        memcpy(page->items + offset * width, &item, width);
    }
    page->first = load_item(list, page->items);
}

static bool insert_item(SortedList *list, Entry *entry)
{
    SortedItem item = item_for(list, entry);
    if (list->count == 0)
        return insert_page(list, 0, &item, 1, sizes_of(list, entry));
    SortedPage *page = find_page(list, item.rank, key_span(entry));
    size_t number = (size_t)(page - list->pages), offset = page->count;
    bool deferred = number < list->deferred;
    if (!deferred)
        offset = count_before(list, page->items, page->count, item_width(list), item.rank, key_span(entry), false);
    if (!splice_page(list, page, offset, 0, &item, 1))
        return false;
    page->appended += deferred;
    add_sizes(&page->sizes, sizes_of(list, entry), 1);
    if (page->count <= knobs.page_items)
        return true;
    sort_page(list, page);
    /* If memory does not suffice for the split, the next insertion repeats it. */
    size_t kept = page->count / 2, moved = page->count - kept;
    Sizes sizes = sizes_in(list, page, kept, page->count);
    if (insert_page(list, number + 1, page->items + kept * item_width(list), moved, sizes)) {
        splice_page(list, &list->pages[number], kept, moved, "", 0);
        add_sizes(&list->pages[number].sizes, sizes, -1);
        list->deferred += deferred;
    }
    return true;
}

static void remove_item(SortedList *list, Entry *entry)
{
    size_t offset;
    SortedPage *page = sorted_find(list, item_for(list, entry).rank, key_span(entry), &offset);
    size_t number = (size_t)(page - list->pages);
    splice_page(list, page, offset, 1, "", 0);
    add_sizes(&page->sizes, sizes_of(list, entry), -1);
    if (page->count == 0)
        remove_page(list, number);
    merge_page(list, number + 1);
    merge_page(list, number);
}

/* Defer as many pages as the ``expected`` further entries can sort. */
static void expect_entries(SortedIndex *index, int64_t expected)
{
    index->expected = expected;
    for (SortedList *list = index->lists; list < index->lists + 2; list++) {
        size_t deferred = Py_MIN(list->count, (size_t)expected / ENTRIES_PER_SORT);
        for (size_t number = deferred; number < list->deferred; number++)
            sort_page(list, &list->pages[number]);
        list->deferred = deferred;
    }
}

bool sorted_add(SortedIndex *index, Entry *entry)
{
    if (!index->enabled)
        return true;
    if (index->expected > 0)
        expect_entries(index, index->expected - 1);
    if (!insert_item(&index->lists[0], entry))
        return false;
    if (insert_item(&index->lists[1], entry))
        return true;
    expect_entries(index, 0);
    remove_item(&index->lists[0], entry);
    return false;
}

void sorted_remove(SortedIndex *index, Entry *entry)
{
    for (int hashed = 0; index->enabled && hashed < 2; hashed++)
        remove_item(&index->lists[hashed], entry);
}

void sorted_replace(SortedIndex *index, Entry *entry)
{
    for (SortedList *list = index->lists; index->enabled && list < index->lists + 2; list++) {
        SortedItem item = item_for(list, entry);
        size_t offset;
        SortedPage *page = sorted_find(list, item.rank, key_span(entry), &offset);
        assert(has_key(entry_of_page(list, page, offset), key_span(entry)));
        add_sizes(&page->sizes, sizes_of(list, entry_of_page(list, page, offset)), -1);
        add_sizes(&page->sizes, sizes_of(list, entry), 1);
        splice_page(list, page, offset, 1, &item, 1);
    }
}

void sorted_update(SortedIndex *index, Entry *entry, uint32_t value_bytes, bool pinned)
{
    const SortedList *list = &index->lists[0];
    Sizes before = sizes_of(list, entry);
    bool changes = entry->value_bytes != value_bytes || entry->pinned != pinned;
    entry->value_bytes = value_bytes;
    entry->pinned = pinned;
    if (index->enabled && changes) {
        size_t offset;
        SortedPage *page = sorted_find(list, item_for(list, entry).rank, key_span(entry), &offset);
        add_sizes(&page->sizes, before, -1);
        add_sizes(&page->sizes, sizes_of(list, entry), 1);
    }
}

bool sorted_drop(SortedIndex *index, int64_t limit)
{
    index->enabled = false;
    for (SortedList *list = index->lists; list < index->lists + 2; list++) {
        for (int64_t left = limit; left > 0 && list->count > 0; remove_page(list, list->count - 1))
            left -= list->pages[list->count - 1].count;
        if (list->count == 0) {
            raw_free(list->pages);
            list->pages = NULL;
        }
    }
    return index->lists[0].count + index->lists[1].count > 0;
}
