#include "survey.h"

#include "../base/bindings.h"

static inline int64_t cost_of_sizes(const Table *table, Sizes sizes, size_t count)
{
    return sizes.bytes + table->entry_bytes * (int64_t)count;
}

PyObject *table_survey(Table *table, PyObject *args)
{
    unsigned long long ranks[2];
    const uint8_t *keys[2];
    Py_ssize_t lengths[2], points, name_bytes;
    if (!PyArg_ParseTuple(args, "(Ky#)(Ky#)nn", &ranks[0], &keys[0], &lengths[0], &ranks[1], &keys[1], &lengths[1],
                          &points, &name_bytes))
        return NULL;
    const SortedList *list = &table->sorted.lists[0];
    if (!table->sorted.enabled || list->count == 0)
        return Py_BuildValue("(iii)[]", 0, 0, 0);
    size_t start, stop, count = 0, index = 0;
    const SortedPage *first = sorted_find(list, ranks[0], (Span){keys[0], (size_t)lengths[0]}, &start);
    const SortedPage *last = sorted_find(list, ranks[1], (Span){keys[1], (size_t)lengths[1]}, &stop);
    Sizes total = {0};
    for (const SortedPage *page = first; page <= last; page++) {
        size_t from = page == first ? start : 0, to = page == last ? Py_MAX(from, stop) : page->count;
        add_sizes(&total, sizes_in(list, page, from, to), 1);
        count += to - from;
    }
    int64_t bytes = cost_of_sizes(table, total, count), mean = bytes / (int64_t)Py_MAX(count, 1);
    int64_t distance = 2 * bytes / Py_MAX(points, 1) + 1, position = 0;
    PyObject *found = PyList_New(0);
    for (const SortedPage *page = first; page <= last; page++) {
        size_t from = page == first ? start : 0, to = page == last ? stop : page->count;
        int64_t length = cost_of_sizes(table, page->sizes, page->count) + mean * page->count;
        if (index > 0 && index + page->count < count && position + length < distance) {
            index += page->count;
            position += length;
            continue;
        }
        for (; found != NULL && from < to; from++, index++) {
            Entry *entry = entry_of_page(list, page, from);
            position += cost_of(table, entry) + mean;
            if (position < distance && index > 0 && index + 1 < count)
                continue;
            position %= distance;
            Py_ssize_t shown = Py_MIN((Py_ssize_t)entry->key_bytes, Py_MAX(name_bytes, 0));
            if (!append(found, Py_BuildValue("Ly#", (long long)cost_of(table, entry), key_of(entry), shown)))
                Py_CLEAR(found);
        }
    }
    long long pinned_bytes = total.pinned_bytes + table->entry_bytes * total.pinned;
    return Py_BuildValue("(nLL)N", (Py_ssize_t)count, (long long)bytes, pinned_bytes, found);
}
