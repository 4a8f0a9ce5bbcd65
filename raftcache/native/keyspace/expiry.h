/* The entries that expire, the next one first: a heap with four children for each parent, so that a
   change looks at few places in memory. */

#pragma once

#include "entry.h"

typedef struct {
    int64_t deadline;
    Entry *entry;
} Due;

typedef struct {
    Due *items;
    uint32_t count, room;
} Deadlines;

static inline int due_before(Due one, Due other)
{
    return one.deadline != other.deadline ? one.deadline < other.deadline : expires_before(one.entry, other.entry);
}

static inline void due_at(Deadlines *deadlines, uint32_t place, Due due)
{
    deadlines->items[place] = due;
    due.entry->heap = place;
}

/* Put ``due`` where it belongs, from the free ``place`` on. */
static void settle_due(Deadlines *deadlines, uint32_t place, Due due)
{
    Due *items = deadlines->items;
    while (place > 0 && due_before(due, items[(place - 1) / 4])) {
        due_at(deadlines, place, items[(place - 1) / 4]);
        place = (place - 1) / 4;
    }
    for (;;) {
        uint64_t first = 4 * (uint64_t)place + 1, best = 0;
        for (uint64_t child = first; child < first + 4 && child < deadlines->count; child++)
            if (best == 0 || due_before(items[child], items[best]))
                best = child;
        if (best == 0 || !due_before(items[best], due))
            break;
        due_at(deadlines, place, items[best]);
        place = (uint32_t)best;
    }
    due_at(deadlines, place, due);
}

/* Make room for one more. False: no memory. */
static inline int reserve_due(Deadlines *deadlines)
{
    return HAS_ROOM(deadlines->items, deadlines->count, deadlines->room);
}

/* Add an entry. ``reserve_due`` has made room. */
static inline void add_due(Deadlines *deadlines, Entry *entry)
{
    settle_due(deadlines, deadlines->count++, (Due){entry->deadline, entry});
}

static void remove_due(Deadlines *deadlines, Entry *entry)
{
    uint32_t place = entry->heap;
    Due last = deadlines->items[--deadlines->count];
    entry->heap = NOWHERE;
    if (last.entry != entry)
        settle_due(deadlines, place, last);
}
