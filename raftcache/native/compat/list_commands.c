#include "list_commands.h"

#include "../base/decimal.h"
#include "../base/tunables.h"

/* The variants of pushes and pops. */
enum { RIGHT = 0, LEFT = 1, IF_FOUND = 2 };

static inline Tree *items_of(const Call *call)
{
    return call->parts.trees[0];
}

static bool push(Call *call)
{
    Tree *items = items_of(call);
    bool left = call->spec->variant & LEFT;
    if (!call->found && call->spec->variant & IF_FOUND)
        return reply_length(call);
    for (size_t i = 0; i < call->count; i++)
        if (put_at(items, left ? 0 : items->count, ABSENT, (Element){argument(call, i), NO_BYTES}) == FAILED)
            return false;
    return notify(call, left ? "lpush" : "rpush") && reply_length(call);
}

static bool parse_pop(Call *call)
{
    int64_t *count = &call->parsed.numbers[0];
    *count = 1;
    if (call->count > 1)
        return refuse_arity(call);
    if (call->count == 1 && !(parse_int64(argument(call, 0), count) && *count >= 0))
        return refuse(call, "ERR value is out of range, must be positive");
    return true;
}

static bool pop(Call *call)
{
    Tree *items = items_of(call);
    bool left = call->spec->variant & LEFT, has_count = call->count > 0;
    if (items->count == 0)
        return has_count && call->resp2 ? put_text(&call->reply, "*-1\r\n") : reply_bulk(call, ABSENT);
    size_t count = Py_MIN((size_t)call->parsed.numbers[0], items->count);
    bool ok = !has_count || reply_array(call, count);
    for (size_t i = 0; ok && i < count; i++)
        ok = charge(ELEMENT_STEPS + 1, 0) && reply_bulk(call, element_at(items, left ? i : items->count - 1 - i).key);
    size_t start = left ? 0 : items->count - count;
    return ok && splice_part(items, start, start + count, NULL) && (count == 0 || notify(call, call->spec->name));
}

/* Convert a possibly negative index to a rank. Returns false if it is out of range. */
static bool rank_of(const Call *call, int64_t index, size_t *rank)
{
    int64_t count = (int64_t)items_of(call)->count;
    *rank = (size_t)(index < 0 ? index + count : index);
    return index >= -count && index < count;
}

static bool lindex(Call *call)
{
    int64_t index = 0;
    size_t rank;
    if (call->found && !integer_argument(call, 0, &index))
        return false;
    return reply_bulk(call, rank_of(call, index, &rank) ? element_at(items_of(call), rank).key : ABSENT);
}

static bool lset(Call *call)
{
    Tree *items = items_of(call);
    Element new = {argument(call, 1), NO_BYTES};
    int64_t index;
    size_t rank;
    if (!call->found)
        return refuse(call, "ERR no such key");
    if (!integer_argument(call, 0, &index))
        return false;
    if (!rank_of(call, index, &rank))
        return refuse(call, "ERR index out of range");
    return charge(1, new.key.length)
        && (same_spans(element_at(items, rank).key, new.key) || splice_part(items, rank, rank + 1, &new))
        && notify(call, "lset") && reply_ok(call);
}

static bool parse_indexes(Call *call)
{
    return integer_argument(call, 0, &call->parsed.numbers[0]) && integer_argument(call, 1, &call->parsed.numbers[1]);
}

static bool put_element(Call *call, size_t index)
{
    return reply_bulk(call, element_at(items_of(call), call->start + index).key);
}

static bool lrange(Call *call)
{
    select_indexes(call, call->parsed.numbers);
    size_t count = call->stop - call->start;
    return reply_array(call, count) && reply_items(call, count, put_element);
}

static bool ltrim(Call *call)
{
    Tree *items = items_of(call);
    select_indexes(call, call->parsed.numbers);
    return charge(2, 0) && splice_part(items, call->stop, items->count, NULL)
        && splice_part(items, 0, call->start, NULL) && (!call->found || notify(call, "ltrim")) && reply_ok(call);
}

static bool parse_lrem(Call *call)
{
    if (!integer_argument(call, 0, &call->parsed.numbers[0]))
        return false;
    return call->parsed.numbers[0] != INT64_MIN
        || refuse(call, "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807");
}

/* Remove ``count`` occurrences of an element: from the right if that is negative, or all if it is 0. */
static bool lrem(Call *call)
{
    Tree *items = items_of(call);
    Span element = argument(call, 1);
    int64_t count = call->parsed.numbers[0], removed = 0;
    bool reverse = count < 0;
    /* The elements that remain to be searched are the first ones in reverse, and otherwise the last ones. */
    for (size_t remaining = items->count; remaining > 0 && (count == 0 || removed < llabs(count));) {
        size_t compared = Py_MIN(remaining, knobs.search_chunk);
        size_t start = reverse ? remaining - compared : items->count - remaining, stop = start + compared;
        Py_ssize_t rank = find_in_tree(items, element, start, stop, reverse, 0);
        if (rank >= 0)
            compared = reverse ? stop - (size_t)rank : (size_t)rank + 1 - start;
        remaining -= compared;
        Cost cost = cost_of_find(compared, element.length, items->bytes);
        if (!charge(cost.steps + compared / 32 + (rank >= 0 ? ELEMENT_STEPS : 0), cost.bytes)
            || (rank >= 0 && !splice_part(items, (size_t)rank, (size_t)rank + 1, NULL)))
            return false;
        removed += rank >= 0;
    }
    return (removed == 0 || notify(call, "lrem")) && reply_integer(call, removed);
}

CallSpec LIST_CALLS[] = {
    {"lpush", LIST_TYPE, WRITES, NULL, push, LEFT},
    {"rpush", LIST_TYPE, WRITES, NULL, push, RIGHT},
    {"lpushx", LIST_TYPE, WRITES, NULL, push, LEFT | IF_FOUND},
    {"rpushx", LIST_TYPE, WRITES, NULL, push, RIGHT | IF_FOUND},
    {"lpop", LIST_TYPE, WRITES, parse_pop, pop, LEFT},
    {"rpop", LIST_TYPE, WRITES, parse_pop, pop, RIGHT},
    {"llen", LIST_TYPE, READS, NULL, reply_length},
    {"lindex", LIST_TYPE, READS, NULL, lindex},
    {"lrange", LIST_TYPE, READS, parse_indexes, lrange},
    {"lset", LIST_TYPE, WRITES, NULL, lset},
    {"ltrim", LIST_TYPE, WRITES, parse_indexes, ltrim},
    {"lrem", LIST_TYPE, WRITES, parse_lrem, lrem},
    {NULL},
};
