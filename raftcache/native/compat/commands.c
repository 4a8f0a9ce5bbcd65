#include "commands.h"

#include "../base/msgpack.h"
#include "../shortcuts/rules.h"

/* Steps to charge for elements and arguments. Must match ``context.py`` and ``execute.py``. */
#define ELEMENT_STEPS 5
#define ARGUMENTS_PER_STEP 4

/* Limits on a range that C returns. Python encodes longer replies, over several ticks if necessary. */
#define MAX_RANGE_ELEMENTS knobs.max_range_elements
#define MAX_RANGE_BYTES knobs.max_range_bytes
#define MAX_HMGET_FIELDS 8
/* Length of the longest list that C searches for an element. */
#define MAX_SEARCHED_ELEMENTS knobs.max_searched_elements

/* Returned instead of a count if out of memory. Boolean functions return false in that case. */
#define FAILED (-1)

/* -- helpers for all types */

/* Leave the command to Python. Returns true, because that is not an error. */
static inline bool decline(Call *call)
{
    call->declined = true;
    return true;
}

static inline uint64_t read_big_endian(const uint8_t *bytes)
{
    return prefix_of((Span){bytes, 8});
}

/* Return ``head`` and ``member``, valid until the scratch buffer is reused. ``data`` is NULL if out of memory. */
static Span prefixed_key(Call *call, const void *head, size_t length, Span member)
{
    call->scratch.used = 0;
    return put_bytes(&call->scratch, head, length) && put_bytes(&call->scratch, member.data, member.length)
        ? span_of(&call->scratch)
        : (Span){NULL, 0};
}

#define HASH_BYTES 6

/* Return a ``prefixed_key`` that starts with the member's hash. */
static Span hashed_key(Call *call, Span member)
{
    uint64_t hash = blake_hash(member.data, member.length);
    return prefixed_key(call, &hash, HASH_BYTES, member);
}

/* Replace [start, stop) with ``new``, which may be NULL, and record the splice. Returns false on a Python error. */
static bool splice_part(Tree *part, size_t start, size_t stop, const Element *new)
{
    Elements *owner = (Elements *)((char *)part - offsetof(Elements, tree));
    return (start == stop && new == NULL) || splice_elements(owner, start, stop, new);
}

/* Store ``new`` at ``rank``, given the current value (NULL ``data`` if absent). Returns 1 for a new key,
 * 0 for an existing one, or ``FAILED``. */
static int put_at(Call *call, Tree *part, size_t rank, Span old, Element new)
{
    add_cost(&call->cost, 1, element_bytes(&new));
    if (old.data != NULL && same_spans(old, new.value))
        return 0;
    return splice_part(part, rank, rank + (old.data != NULL), &new) ? old.data == NULL : FAILED;
}

/* Like ``Elements.assign``. Returns the number of keys added, or ``FAILED``. */
static int put_key(Call *call, Tree *part, Span key, Span value)
{
    size_t rank;
    if (key.data == NULL)
        return FAILED;
    Span old = search_tree(part, key, &rank);
    return put_at(call, part, rank, old, (Element){key, value});
}

/* Like ``Elements.discard``. Returns the number of keys removed, or ``FAILED``. */
static int remove_key(Call *call, Tree *part, Span key)
{
    size_t rank;
    if (key.data == NULL)
        return FAILED;
    add_cost(&call->cost, 1, key.length);
    if (search_tree(part, key, &rank).data == NULL)
        return 0;
    return splice_part(part, rank, rank + 1, NULL) ? 1 : FAILED;
}

/* Append a RESP integer or aggregate header to the reply. ``marker`` is the RESP type prefix, such as ``*``. */
static bool reply_header(Call *call, const char *marker, size_t number)
{
    return put_text(&call->reply, marker) && put_decimal(&call->reply, number) && put_text(&call->reply, "\r\n");
}

static bool reply_count(Call *call, size_t count)
{
    return reply_header(call, ":", count);
}

static inline Span without_prefix(Span span, size_t length)
{
    return span.length < length ? NO_BYTES : (Span){span.data + length, span.length - length};
}

/* Reply with a bulk string, or with null if ``data`` is NULL. */
static bool reply_bulk(Call *call, Span bulk)
{
    Buffer *out = &call->reply;
    if (bulk.data == NULL)
        return put_text(out, call->resp2 ? "$-1\r\n" : "_\r\n");
    return put_text(out, "$") && put_decimal(out, bulk.length) && put_text(out, "\r\n")
        && put_bytes(out, bulk.data, bulk.length) && put_text(out, "\r\n");
}

/* Call ``each`` on ``step`` arguments at a time, and reply with the sum of the counts. */
static bool reply_sum(Call *call, size_t step, int (*each)(Call *, const Span *))
{
    size_t sum = 0;
    for (size_t i = 0; i < call->count; i += step) {
        int number = each(call, &call->args[i]);
        if (number == FAILED)
            return false;
        sum += (size_t)number;
    }
    return reply_count(call, sum);
}

/* -- hashes and sets (``MemberMap``) */

#define SMALL_BYTES knobs.small_bytes
#define MAX_SMALL_FIELDS knobs.max_small_fields
#define MAX_SMALL_MEMBERS knobs.max_small_members
#define MAX_INTSET_MEMBERS knobs.max_intset_members

/* Like ``Elements.find``. Returns the rank or -1. */
static Py_ssize_t find_key(Call *call, const Tree *part, Span member, size_t skip)
{
    Py_ssize_t found = find_in_tree(part, member, 0, part->count, false, skip);
    Cost cost = cost_of_find(found < 0 ? part->count : (size_t)found + 1, member.length, part->bytes);
    add_cost(&call->cost, cost.steps, cost.bytes);
    return found;
}

/* Return a member's value in the small part and set ``rank``. If absent, ``data`` is NULL and ``rank`` is the end. */
static Span search_small(Call *call, Span member, size_t *rank)
{
    const Tree *small = call->parts[SMALL_PART];
    Py_ssize_t found = find_key(call, small, member, 0);
    *rank = found < 0 ? small->count : (size_t)found;
    return found < 0 ? (Span){NULL, 0} : element_at(small, *rank).value;
}

/* Like ``MemberMap.put``. Returns the number of members added, or ``FAILED``. */
static int put_member(Call *call, Span member, Span value, size_t max_small)
{
    Tree *small = call->parts[SMALL_PART], *large = call->parts[LARGE_PART];
    if (large->count == 0 && member.length <= SMALL_BYTES && value.length <= SMALL_BYTES) {
        size_t rank;
        Span old = search_small(call, member, &rank);
        if (rank < max_small || old.data != NULL)
            return put_at(call, small, rank, old, (Element){member, value});
    }
    add_cost(&call->cost, small->count, small->bytes);
    for (size_t rank = 0; rank < small->count; rank++) {
        Element moved = element_at(small, rank);
        if (put_key(call, large, hashed_key(call, moved.key), moved.value) == FAILED)
            return FAILED;
    }
    if (!splice_part(small, 0, small->count, NULL))
        return FAILED;
    return put_key(call, large, hashed_key(call, member), value);
}

/* Remove a hash field or set member. Returns the number removed, or ``FAILED``. */
static int remove_member(Call *call, const Span *member)
{
    Tree *small = call->parts[SMALL_PART], *large = call->parts[LARGE_PART];
    size_t rank;
    if (large->count > 0)
        return remove_key(call, large, hashed_key(call, *member));
    if (search_small(call, *member, &rank).data == NULL)
        return 0;
    return splice_part(small, rank, rank + 1, NULL) ? 1 : FAILED;
}

static int put_hash_field(Call *call, const Span *pair)
{
    return put_member(call, pair[0], pair[1], MAX_SMALL_FIELDS);
}

static bool call_hset(Call *call)
{
    return reply_sum(call, 2, put_hash_field);
}

static bool call_hdel(Call *call)
{
    return reply_sum(call, 1, remove_member);
}

/* Set ``value`` to the value of a hash field or set member. Its ``data`` is NULL if the member is absent. */
static bool find_member(Call *call, Span member, Span *value)
{
    size_t rank;
    if (call->parts[LARGE_PART]->count == 0) {
        *value = search_small(call, member, &rank);
        return true;
    }
    Span key = hashed_key(call, member);
    if (key.data == NULL)
        return false;
    *value = search_tree(call->parts[LARGE_PART], key, &rank);
    return true;
}

static bool call_hget(Call *call)
{
    Span value;
    return find_member(call, call->args[0], &value) && reply_bulk(call, value);
}

static bool call_hmget(Call *call)
{
    Span value;
    bool ok = reply_header(call, "*", call->count);
    for (size_t i = 0; ok && i < call->count; i++)
        ok = find_member(call, call->args[i], &value) && reply_bulk(call, value);
    return ok;
}

/* Return whether the reply to ``HMGET`` is small enough for C, even if the command repeats a field. */
static bool is_short_hmget(const Call *call)
{
    size_t bytes = call->parts[SMALL_PART]->bytes + call->parts[LARGE_PART]->bytes;
    return call->count <= MAX_HMGET_FIELDS && bytes <= MAX_RANGE_BYTES;
}

static bool call_hmset(Call *call)
{
    if (!call_hset(call))
        return false;
    call->reply.used = 0;
    return put_text(&call->reply, "+OK\r\n");
}

static bool call_hincrby(Call *call)
{
    Span old;
    int64_t by, total;
    char text[COUNTER_BYTES];
    if (!find_member(call, call->args[0], &old))
        return false;
    if (!parse_int64(call->args[1], &by) || add_to_counter(old.data == NULL ? NULL : &old, by, &total) != OK)
        return decline(call);
    Span new = counter_text(total, text);
    return put_member(call, call->args[0], new, MAX_SMALL_FIELDS) != FAILED && put_text(&call->reply, ":")
        && put_bytes(&call->reply, new.data, new.length) && put_text(&call->reply, "\r\n");
}

static bool call_hexists(Call *call)
{
    Span value;
    return find_member(call, call->args[0], &value) && reply_count(call, value.data != NULL);
}

static bool is_short_hash(const Call *call)
{
    const Tree *small = call->parts[SMALL_PART], *large = call->parts[LARGE_PART];
    return small->count + large->count <= MAX_RANGE_ELEMENTS && small->bytes + large->bytes <= MAX_RANGE_BYTES;
}

static bool call_hgetall(Call *call)
{
    bool is_large = call->parts[LARGE_PART]->count > 0;
    const Tree *fields = call->parts[is_large ? LARGE_PART : SMALL_PART];
    bool ok = call->resp2 ? reply_header(call, "*", 2 * fields->count) : reply_header(call, "%", fields->count);
    for (size_t rank = 0; ok && rank < fields->count; rank++) {
        Element field = element_at(fields, rank);
        ok = reply_bulk(call, without_prefix(field.key, is_large ? HASH_BYTES : 0)) && reply_bulk(call, field.value);
    }
    return ok;
}

#define SIGN_BIT ((uint64_t)1 << 63)

/* Encode a member as a key of ``Set.numbers``. Returns false if it is not an integer. */
static bool number_key(Span member, uint8_t key[8])
{
    int64_t number;
    return parse_int64(member, &number) && write_big_endian((char *)key, (uint64_t)number ^ SIGN_BIT, 8) != NULL;
}

/* Add a member to a set, like ``Set.put``. Returns the number added, or ``FAILED``. */
static int add_to_set(Call *call, const Span *member)
{
    Tree *numbers = call->parts[NUMBERS_PART];
    uint8_t key[8];
    size_t rank;
    if (call->parts[SMALL_PART]->count + call->parts[LARGE_PART]->count > 0)
        return put_member(call, *member, NO_BYTES, MAX_SMALL_MEMBERS);
    if (number_key(*member, key)) {
        if (numbers->count >= MAX_INTSET_MEMBERS)
            add_cost(&call->cost, 1, sizeof key);
        if (numbers->count < MAX_INTSET_MEMBERS || search_tree(numbers, (Span){key, 8}, &rank).data != NULL)
            return put_key(call, numbers, (Span){key, 8}, NO_BYTES);
    }
    Cost saved_cost = call->cost;
    for (rank = 0; rank < numbers->count; rank++) {
        char text[24];
        long long number = (long long)(prefix_of(element_at(numbers, rank).key) ^ SIGN_BIT);
        Span moved = {(uint8_t *)text, (size_t)sprintf(text, "%lld", number)};
        if (put_member(call, moved, NO_BYTES, MAX_SMALL_MEMBERS) == FAILED)
            return FAILED;
    }
    /* Count the same work as Python, which reads all integers and stores them in one call. */
    call->cost = saved_cost;
    add_cost(&call->cost, 2 * numbers->count,
             numbers->bytes + call->parts[SMALL_PART]->bytes + call->parts[LARGE_PART]->bytes);
    if (!splice_part(numbers, 0, numbers->count, NULL))
        return FAILED;
    return put_member(call, *member, NO_BYTES, MAX_SMALL_MEMBERS);
}

/* Remove a member from a set, like ``Set.discard``. Returns the number removed, or ``FAILED``. */
static int remove_from_set(Call *call, const Span *member)
{
    uint8_t key[8];
    if (call->parts[NUMBERS_PART]->count == 0)
        return remove_member(call, member);
    return number_key(*member, key) ? remove_key(call, call->parts[NUMBERS_PART], (Span){key, 8}) : 0;
}

static bool call_sadd(Call *call)
{
    return reply_sum(call, 1, add_to_set);
}

static bool call_srem(Call *call)
{
    return reply_sum(call, 1, remove_from_set);
}

static bool call_sismember(Call *call)
{
    const Tree *numbers = call->parts[NUMBERS_PART];
    uint8_t key[8];
    size_t rank;
    if (numbers->count == 0)
        return call_hexists(call);
    return reply_count(call,
                       number_key(call->args[0], key) && search_tree(numbers, (Span){key, 8}, &rank).data != NULL);
}

static bool call_scard(Call *call)
{
    Tree *const *parts = call->parts;
    return reply_count(call, parts[SMALL_PART]->count + parts[LARGE_PART]->count + parts[NUMBERS_PART]->count);
}

/* -- lists */

/* Reply with the number of elements of a list or sorted set. */
static bool call_length(Call *call)
{
    return reply_count(call, call->parts[0]->count);
}

/* Convert the arguments ``start stop`` to a half-open range of ranks. Returns false if they are not integers. */
static bool parse_ranks(const Call *call, size_t *start, size_t *stop)
{
    int64_t first, last, count = (int64_t)call->parts[0]->count;
    if (!parse_int64(call->args[0], &first) || !parse_int64(call->args[1], &last))
        return false;
    if (first < 0)
        first = Py_MAX(first + count, 0);
    if (last < 0)
        last += count;
    else if (last >= count)
        last = count - 1;
    *start = first > last ? 0 : (size_t)first;
    *stop = first > last ? 0 : (size_t)last + 1;
    return true;
}

/* Return whether the elements in [start, stop) are few and small enough for C. */
static bool is_short_span(const Call *call, size_t start, size_t stop)
{
    size_t bytes = 0;
    if (stop - start > MAX_RANGE_ELEMENTS)
        return false;
    for (size_t rank = start; call->parts[0]->bytes > MAX_RANGE_BYTES && rank < stop; rank++)
        bytes += element_at(call->parts[0], rank).key.length;
    return bytes <= MAX_RANGE_BYTES;
}

static bool is_short_range(const Call *call)
{
    size_t start, stop;
    return parse_ranks(call, &start, &stop) && is_short_span(call, start, stop);
}

/* Reply with the keys in [start, stop), without their first ``skip`` bytes. */
static bool reply_span(Call *call, size_t start, size_t stop, size_t skip)
{
    bool ok = reply_header(call, "*", stop - start);
    for (; ok && start < stop; start++)
        ok = reply_bulk(call, without_prefix(element_at(call->parts[0], start).key, skip));
    return ok;
}

/* Like ``reply_span``, for the arguments ``start stop``. The caller must have checked ``is_short_range``. */
static bool reply_range(Call *call, size_t skip)
{
    assert(is_short_range(call));
    size_t start, stop;
    return parse_ranks(call, &start, &stop) && reply_span(call, start, stop, skip);
}

static bool call_lrange(Call *call)
{
    return reply_range(call, 0);
}

/* Set ``element`` to the list element that ``LINDEX`` selects. Returns false if the index is not an integer. */
static bool find_indexed(const Call *call, Span *element)
{
    int64_t index, count = (int64_t)call->parts[0]->count;
    if (!parse_int64(call->args[0], &index))
        return false;
    *element = index < -count || index >= count ? (Span){NULL, 0}
                                                : element_at(call->parts[0], (size_t)((index + count) % count)).key;
    return true;
}

static bool is_short_element(const Call *call)
{
    Span element;
    return find_indexed(call, &element) && element.length <= MAX_RANGE_BYTES;
}

static bool call_lindex(Call *call)
{
    Span element;
    return find_indexed(call, &element) && reply_bulk(call, element);
}

static bool call_lset(Call *call)
{
    Tree *items = call->parts[0];
    int64_t index, count = (int64_t)items->count;
    if (!parse_int64(call->args[0], &index) || index < -count || index >= count)
        return decline(call);
    size_t rank = (size_t)((index + count) % count);
    Element new = {call->args[1], NO_BYTES};
    add_cost(&call->cost, 1, element_bytes(&new));
    return (same_spans(element_at(items, rank).key, new.key) || splice_part(items, rank, rank + 1, &new))
        && put_text(&call->reply, "+OK\r\n");
}

static bool call_ltrim(Call *call)
{
    Tree *items = call->parts[0];
    size_t start, stop;
    if (!parse_ranks(call, &start, &stop))
        return decline(call);
    add_cost(&call->cost, 2, 0);
    return splice_part(items, stop, items->count, NULL) && splice_part(items, 0, start, NULL)
        && put_text(&call->reply, "+OK\r\n");
}

static bool is_short_list(const Call *call)
{
    return call->parts[0]->count <= MAX_SEARCHED_ELEMENTS && call->args[1].length <= SMALL_BYTES;
}

static bool call_lrem(Call *call)
{
    Tree *items = call->parts[0];
    int64_t limit;
    if (!parse_int64(call->args[0], &limit) || limit == INT64_MIN)
        return decline(call);
    size_t start = 0, stop = items->count, removed = 0;
    add_cost(&call->cost, 1 + items->count / 32, 0);
    for (; limit == 0 || removed < (size_t)llabs(limit); removed++) {
        Py_ssize_t rank = find_in_tree(items, call->args[1], start, stop, limit < 0, 0);
        if (rank < 0)
            break;
        add_cost(&call->cost, ELEMENT_STEPS + 2, call->args[1].length);
        if (!splice_part(items, (size_t)rank, (size_t)rank + 1, NULL))
            return false;
        start = limit < 0 ? 0 : (size_t)rank;
        stop = limit < 0 ? (size_t)rank : items->count;
    }
    return reply_count(call, removed);
}

static bool push_args(Call *call, bool left)
{
    Tree *items = call->parts[0];
    for (size_t i = 0; i < call->count; i++) {
        size_t rank = left ? 0 : items->count;
        add_cost(&call->cost, 1, call->args[i].length);
        if (!splice_part(items, rank, rank, &(Element){call->args[i], NO_BYTES}))
            return false;
    }
    return reply_count(call, items->count);
}

static bool pop_one(Call *call, bool left)
{
    Tree *items = call->parts[0];
    if (items->count == 0)
        return reply_bulk(call, (Span){NULL, 0});
    size_t rank = left ? 0 : items->count - 1;
    Span element = element_at(items, rank).key;
    add_cost(&call->cost, ELEMENT_STEPS + 1, element.length);
    return reply_bulk(call, element) && splice_part(items, rank, rank + 1, NULL);
}

static bool call_lpush(Call *call)
{
    return push_args(call, true);
}

static bool call_rpush(Call *call)
{
    return push_args(call, false);
}

static bool call_lpop(Call *call)
{
    return pop_one(call, true);
}

static bool call_rpop(Call *call)
{
    return pop_one(call, false);
}

/* -- sorted sets (``SortedSet``) */

enum { ORDER_PART, SCORES_PART };
#define SCORE_BYTES 8
#define MAX_SCORE_DIGITS 31

/* Return whether a score is a short decimal without an exponent, which can neither overflow nor underflow. */
static bool is_plain_score(Span arg)
{
    size_t digits = 0, points = 0, signs = arg.length > 0 && arg.data[0] == '-';
    for (size_t i = signs; i < arg.length && i < MAX_SCORE_DIGITS; i++) {
        digits += arg.data[i] >= '0' && arg.data[i] <= '9';
        points += arg.data[i] == '.';
    }
    return digits > 0 && points <= 1 && signs + digits + points == arg.length;
}

/* Encode a score that satisfies ``is_plain_score``, like ``pack_score`` in Python. */
static bool pack_score(Span arg, uint8_t packed[SCORE_BYTES])
{
    char text[MAX_SCORE_DIGITS + 1] = {0};
    uint64_t bits;
    double score = PyOS_string_to_double(memcpy(text, arg.data, arg.length), NULL, NULL);
    memcpy(&bits, &score, sizeof bits);
    write_big_endian((char *)packed, score < 0 ? ~bits : bits | SIGN_BIT, SCORE_BYTES);
    return score != -1.0 || !PyErr_Occurred();
}

/* The options of ``ZADD`` that C supports. A command with several options falls back to Python. */
typedef enum { ZADD_ALWAYS, ZADD_NX, ZADD_XX, ZADD_GT, ZADD_LT } ZaddOption;

/* Parse the first argument of ``ZADD``. */
static ZaddOption zadd_option(const Call *call)
{
    static const char *const names[] = {"nx", "xx", "gt", "lt"};
    for (int i = 0; i < 4 && call->count > 0 && call->args[0].length == 2; i++)
        if (PyOS_strnicmp((const char *)call->args[0].data, names[i], 2) == 0)
            return ZADD_NX + i;
    return ZADD_ALWAYS;
}

/* Return whether a ``ZADD`` option prevents a change of score. ``old.data`` is NULL for a new member. */
static bool is_prevented(ZaddOption option, Span old, Span new)
{
    if (old.data == NULL)
        return option == ZADD_XX;
    return option == ZADD_NX || (option == ZADD_GT && compare_spans(new, old) <= 0)
        || (option == ZADD_LT && compare_spans(new, old) >= 0);
}

/* Like ``SortedSet._build_index``. The index must be empty. */
static bool build_index(Call *call)
{
    assert(call->parts[SCORES_PART]->count == 0);
    const Tree *order = call->parts[ORDER_PART];
    add_cost(&call->cost, order->count, order->bytes);
    for (size_t rank = 0; rank < order->count; rank++) {
        Span key = element_at(order, rank).key, score = {key.data, Py_MIN(key.length, SCORE_BYTES)};
        if (put_key(call, call->parts[SCORES_PART], hashed_key(call, without_prefix(key, SCORE_BYTES)), score)
            == FAILED)
            return false;
    }
    return true;
}

/* Like ``set_score``, for a sorted set without an index. ``rank`` is -1 if the member is absent. */
static int set_unindexed_score(Call *call, Span member, Py_ssize_t rank, const uint8_t *packed, ZaddOption option)
{
    Tree *order = call->parts[ORDER_PART];
    bool existed = rank >= 0;
    Span old = {existed ? element_at(order, (size_t)rank).key.data : NULL, SCORE_BYTES}, new = {packed, SCORE_BYTES};
    if (existed && packed != NULL)
        add_cost(&call->cost, 1, SCORE_BYTES + member.length);
    if (packed == NULL ? !existed : (existed && same_spans(old, new)) || is_prevented(option, old, new))
        return 0;
    if ((existed && !splice_part(order, (size_t)rank, (size_t)rank + 1, NULL))
        || (packed != NULL
            && put_key(call, order, prefixed_key(call, packed, SCORE_BYTES, member), NO_BYTES) == FAILED))
        return FAILED;
    return packed == NULL || !existed;
}

/* Set a member's score, or remove it if ``packed`` is NULL. Returns the number of members added or removed, or
 * ``FAILED``. */
static int set_score(Call *call, Span member, const uint8_t *packed, ZaddOption option)
{
    Tree *order = call->parts[ORDER_PART], *scores = call->parts[SCORES_PART];
    if (scores->count == 0) {
        Py_ssize_t found = find_key(call, order, member, SCORE_BYTES);
        if (found >= 0 || packed == NULL || option == ZADD_XX
            || (order->count < knobs.max_unindexed_members && member.length <= SMALL_BYTES))
            return set_unindexed_score(call, member, found, packed, option);
        if (!build_index(call))
            return FAILED;
    }
    uint8_t old_score[SCORE_BYTES];
    size_t rank;
    Element new = {hashed_key(call, member), {packed, SCORE_BYTES}};
    if (new.key.data == NULL)
        return FAILED;
    Span old = search_tree(scores, new.key, &rank);
    bool existed = old.data != NULL;
    add_cost(&call->cost, 1, new.key.length + old.length);
    if (packed == NULL ? !existed : (existed && same_spans(old, new.value)) || is_prevented(option, old, new.value))
        return 0;
    if (packed != NULL)
        add_cost(&call->cost, 1, element_bytes(&new) + old.length);
    write_big_endian((char *)old_score, prefix_of(old), SCORE_BYTES);
    if (!splice_part(scores, rank, rank + (size_t)existed, packed == NULL ? NULL : &new)
        || (existed && remove_key(call, order, prefixed_key(call, old_score, SCORE_BYTES, member)) == FAILED)
        || (packed != NULL
            && put_key(call, order, prefixed_key(call, packed, SCORE_BYTES, member), NO_BYTES) == FAILED))
        return FAILED;
    return packed == NULL || !existed;
}

static int remove_scored(Call *call, const Span *member)
{
    return set_score(call, *member, NULL, ZADD_ALWAYS);
}

static bool call_zadd(Call *call)
{
    ZaddOption option = zadd_option(call);
    size_t added = 0;
    for (size_t i = option != ZADD_ALWAYS; i < call->count; i += 2) {
        uint8_t packed[SCORE_BYTES];
        int is_new = pack_score(call->args[i], packed) ? set_score(call, call->args[i + 1], packed, option) : FAILED;
        if (is_new == FAILED)
            return false;
        added += (size_t)is_new;
    }
    return reply_count(call, added);
}

static bool call_zrem(Call *call)
{
    return reply_sum(call, 1, remove_scored);
}

/* Decode the score at the start of a sorted set's (score, member) key, like ``unpack_score`` in Python. */
static double unpack_score(Span key)
{
    uint64_t bits = prefix_of(key);
    double score;
    bits = bits & SIGN_BIT ? bits ^ SIGN_BIT : ~bits;
    memcpy(&score, &bits, sizeof score);
    return score;
}

/* Return whether ``score`` can be formatted without an exponent, which ``reply_score`` requires. */
static bool is_ordinary_score(double score)
{
    double magnitude = score < 0 ? -score : score;
    return magnitude == 0 || (magnitude >= 1e-3 && magnitude < 1e15);
}

/* Append a score that satisfies ``is_ordinary_score``, like ``format_double`` in Python. */
static bool reply_score(Call *call, double score)
{
    Buffer *text = &call->scratch;
    text->used = 0;
    bool ok;
    if (score == (double)(int64_t)score)
        ok = put_signed_decimal(text, (int64_t)score);
    else {
        PyObject *number = PyFloat_FromDouble(score), *repr = number == NULL ? NULL : PyObject_Repr(number);
        const char *digits = repr == NULL ? NULL : PyUnicode_AsUTF8(repr);
        ok = digits != NULL && put_text(text, digits);
        Py_XDECREF(number);
        Py_XDECREF(repr);
    }
    if (!ok || call->resp2)
        return ok && reply_bulk(call, span_of(text));
    return put_text(&call->reply, ",") && put_bytes(&call->reply, text->bytes, text->used)
        && put_text(&call->reply, "\r\n");
}

static bool is_short_zrange(const Call *call)
{
    size_t rank, stop;
    bool ok = is_short_range(call) && parse_ranks(call, &rank, &stop);
    for (; ok && call->count > 2 && rank < stop; rank++)
        ok = is_ordinary_score(unpack_score(element_at(call->parts[ORDER_PART], rank).key));
    return ok;
}

/* Like ``parse_ranks``, for arguments that count from the highest score. */
static bool parse_reverse_ranks(const Call *call, size_t *start, size_t *stop)
{
    size_t first, end, count = call->parts[ORDER_PART]->count;
    if (!parse_ranks(call, &first, &end))
        return false;
    *start = count - end;
    *stop = count - first;
    return true;
}

static bool is_short_reverse_range(const Call *call)
{
    size_t start, stop;
    return parse_reverse_ranks(call, &start, &stop) && is_short_span(call, start, stop);
}

static bool call_zrevrange(Call *call)
{
    size_t start, stop;
    bool ok = parse_reverse_ranks(call, &start, &stop) && reply_header(call, "*", stop - start);
    for (; ok && start < stop; stop--)
        ok = reply_bulk(call, without_prefix(element_at(call->parts[ORDER_PART], stop - 1).key, SCORE_BYTES));
    return ok;
}

/* Convert a score bound to one end of a half-open range of ranks. Returns false if its syntax is unsupported. */
static bool parse_score_bound(const Call *call, Span arg, bool is_maximum, size_t *rank)
{
    bool exclusive = arg.length > 0 && arg.data[0] == '(';
    uint8_t packed[SCORE_BYTES];
    arg = without_prefix(arg, (size_t)exclusive);
    if (!(is_plain_score(arg) || is_word(arg, "-inf") || is_word(arg, "+inf")) || !pack_score(arg, packed))
        return false;
    write_big_endian((char *)packed, read_big_endian(packed) + (exclusive != is_maximum), SCORE_BYTES);
    search_tree(call->parts[ORDER_PART], (Span){packed, SCORE_BYTES}, rank);
    return true;
}

/* Convert ``min max [LIMIT offset count]`` to a half-open range of ranks. Returns false if unsupported. */
static bool parse_scores(const Call *call, size_t *start, size_t *stop)
{
    int64_t offset = 0, count = -1;
    if (!parse_score_bound(call, call->args[0], false, start) || !parse_score_bound(call, call->args[1], true, stop)
        || (call->count > 2 && !(parse_int64(call->args[3], &offset) && parse_int64(call->args[4], &count))))
        return false;
    *start = offset < 0 || *start + (size_t)offset > *stop ? *stop : *start + (size_t)offset;
    if (count >= 0 && (size_t)count < *stop - *start)
        *stop = *start + (size_t)count;
    return true;
}

static bool is_short_score_range(const Call *call)
{
    size_t start, stop;
    return parse_scores(call, &start, &stop) && is_short_span(call, start, stop);
}

static bool call_zrangebyscore(Call *call)
{
    size_t start, stop;
    return parse_scores(call, &start, &stop) && reply_span(call, start, stop, SCORE_BYTES);
}

/* Remove the members of a sorted set with ranks in [start, stop), and reply with their number. */
static bool remove_span(Call *call, size_t start, size_t stop)
{
    Tree *order = call->parts[ORDER_PART];
    for (size_t rank = start; rank < stop && call->parts[SCORES_PART]->count > 0; rank++) {
        Span member = without_prefix(element_at(order, rank).key, SCORE_BYTES);
        if (remove_key(call, call->parts[SCORES_PART], hashed_key(call, member)) == FAILED)
            return false;
    }
    return splice_part(order, start, stop, NULL) && reply_count(call, stop - start);
}

static bool call_zremrangebyrank(Call *call)
{
    size_t start, stop;
    return parse_ranks(call, &start, &stop) && remove_span(call, start, stop);
}

static bool call_zremrangebyscore(Call *call)
{
    size_t start, stop;
    return parse_scores(call, &start, &stop) && remove_span(call, start, stop);
}

/* Execute ``ZRANGE key start stop [WITHSCORES]``. */
static bool call_zrange(Call *call)
{
    if (call->count == 2)
        return reply_range(call, SCORE_BYTES);
    size_t rank, stop;
    bool ok = parse_ranks(call, &rank, &stop) && reply_header(call, "*", (stop - rank) * (call->resp2 ? 2 : 1));
    for (; ok && rank < stop; rank++) {
        Span key = element_at(call->parts[ORDER_PART], rank).key;
        ok = (call->resp2 || reply_header(call, "*", 2)) && reply_bulk(call, without_prefix(key, SCORE_BYTES))
            && reply_score(call, unpack_score(key));
    }
    return ok;
}

/* -- streams (``Stream``) */

enum { HEADER_PART, ENTRIES_PART };
enum { ID_BYTES = 16, ENTRIES_ADDED_OFFSET = 2 * ID_BYTES, HEADER_BYTES = ENTRIES_ADDED_OFFSET + 8 };
#define NODE_ENTRIES knobs.node_entries
#define NODE_BYTES knobs.node_bytes
#define DEFAULT_LIMIT 10000

/* The ``XADD`` arguments that precede the fields: ``[MAXLEN [~] number] *``. */
typedef struct {
    /* Number of these arguments, or 0 if they have an unsupported form. */
    size_t count;
    /* Value of ``MAXLEN``, or -1 if it is absent. */
    int64_t maxlen;
    bool approximate;
} XaddOptions;

/* Parse the ``XADD`` option ``MAXLEN [~] number`` if the arguments start with it. */
static XaddOptions parse_maxlen(const Call *call)
{
    const Span *args = call->args;
    XaddOptions options = {0, -1, false};
    if (call->count < 2 || !is_word(args[0], "maxlen"))
        return options;
    options.approximate = call->count > 2 && is_char(args[1], '~');
    if (parse_int64(args[1 + options.approximate], &options.maxlen) && options.maxlen >= 0)
        options.count = 2 + (size_t)options.approximate;
    return options;
}

static XaddOptions parse_xadd_options(const Call *call)
{
    const Span *args = call->args;
    XaddOptions options = parse_maxlen(call);
    size_t i = options.count;
    options.count = i < call->count && is_char(args[i], '*') ? i + 1 : 0;
    return options;
}

/* Trim a stream to ``MAXLEN``, like ``xtrim`` in Python. */
static bool trim_stream(Call *call, XaddOptions options)
{
    Tree *entries = call->parts[ENTRIES_PART];
    if (options.maxlen < 0 || entries->count <= (uint64_t)options.maxlen)
        return true;
    size_t count = entries->count - (size_t)options.maxlen;
    if (options.approximate && (count = count < DEFAULT_LIMIT ? count : DEFAULT_LIMIT) < entries->count) {
        size_t node = NODE_BYTES * entries->count / entries->bytes;
        node = Py_MIN(node, NODE_ENTRIES);
        count -= count % Py_MAX(node, 1);
    }
    return splice_part(entries, 0, count, NULL);
}

static bool call_xtrim(Call *call)
{
    size_t before = call->parts[ENTRIES_PART]->count;
    add_cost(&call->cost, 1, 0);
    return trim_stream(call, parse_maxlen(call)) && reply_count(call, before - call->parts[ENTRIES_PART]->count);
}

static bool call_xadd(Call *call)
{
    Tree *entries = call->parts[ENTRIES_PART];
    XaddOptions options = parse_xadd_options(call);
    uint8_t header[HEADER_BYTES] = {0};
    if (call->parts[HEADER_PART]->count > 0)
        memcpy(header, element_at(call->parts[HEADER_PART], 0).value.data, sizeof header);
    uint64_t ms = read_big_endian(header), sequence = read_big_endian(header + 8) + 1;
    if (ms < call->now_ms) {
        ms = call->now_ms;
        sequence = 0;
    }
    write_big_endian(write_big_endian((char *)header, ms, 8), sequence, 8);
    write_big_endian((char *)header + ENTRIES_ADDED_OFFSET, read_big_endian(header + ENTRIES_ADDED_OFFSET) + 1, 8);
    Buffer *buffer = &call->scratch;
    bool ok = pack_array(buffer, call->count - options.count);
    for (size_t i = options.count; ok && i < call->count; i++)
        ok = pack_bin(buffer, call->args[i]);
    /* Count the same work as Python, which reads the header twice and inserts the entry. */
    add_cost(&call->cost, 3, 2 * call->parts[HEADER_PART]->bytes + ID_BYTES + buffer->used);
    ok = ok && splice_part(entries, entries->count, entries->count, &(Element){{header, ID_BYTES}, span_of(buffer)})
        && put_key(call, call->parts[HEADER_PART], NO_BYTES, (Span){header, sizeof header}) != FAILED
        && trim_stream(call, options);
    buffer->used = 0;
    return ok && put_decimal(buffer, ms) && put_text(buffer, "-") && put_decimal(buffer, sequence)
        && reply_bulk(call, span_of(buffer));
}

/* -- natively supported argument forms */

static bool has_no_args(const Call *call)
{
    return call->count == 0;
}

static bool has_one_arg(const Call *call)
{
    return call->count == 1;
}

static bool has_two_args(const Call *call)
{
    return call->count == 2;
}

static bool has_ranks(const Call *call)
{
    return call->count == 2 || (call->count == 3 && is_word(call->args[2], "withscores"));
}

static bool has_scores(const Call *call)
{
    return call->count == 2 || (call->count == 5 && is_word(call->args[2], "limit"));
}

static bool has_maxlen(const Call *call)
{
    return call->count > 0 && parse_maxlen(call).count == call->count;
}

static bool has_args(const Call *call)
{
    return call->count > 0;
}

static bool has_pairs(const Call *call)
{
    return call->count > 0 && call->count % 2 == 0;
}

static bool has_scored_members(const Call *call)
{
    size_t first = zadd_option(call) != ZADD_ALWAYS;
    bool supported = call->count > first && (call->count - first) % 2 == 0;
    for (size_t i = first; supported && i < call->count; i += 2)
        supported = is_plain_score(call->args[i]);
    return supported;
}

static bool has_stream_entry(const Call *call)
{
    size_t option_count = parse_xadd_options(call).count;
    return option_count > 0 && call->count > option_count && (call->count - option_count) % 2 == 0;
}

/* Return whether C can operate on the command's collection. C does not support a stream
 * whose counters are about to overflow. */
static bool is_supported_value(const Call *call, TypeNumber type)
{
    if (type != STREAM_TYPE || call->parts[HEADER_PART]->count == 0)
        return true;
    Span header = element_at(call->parts[HEADER_PART], 0).value;
    return header.length == HEADER_BYTES && read_big_endian(header.data + 8) < UINT64_MAX
        && read_big_endian(header.data + ENTRIES_ADDED_OFFSET) < INT64_MAX;
}

const CallSpec CALLS[] = {
    // clang-format off
    {"hset", HASH_TYPE, WRITES, has_pairs, call_hset, NULL},
    {"hmset", HASH_TYPE, WRITES, has_pairs, call_hmset, NULL},
    {"hincrby", HASH_TYPE, WRITES, has_two_args, call_hincrby, NULL},
    {"hdel", HASH_TYPE, WRITES, has_args, call_hdel, NULL},
    {"hget", HASH_TYPE, READS, has_one_arg, call_hget, NULL},
    {"hexists", HASH_TYPE, READS, has_one_arg, call_hexists, NULL},
    {"hgetall", HASH_TYPE, READS, has_no_args, call_hgetall, is_short_hash},
    {"sismember", SET_TYPE, READS, has_one_arg, call_sismember, NULL},
    {"llen", LIST_TYPE, READS, has_no_args, call_length, NULL},
    {"lrange", LIST_TYPE, READS, has_two_args, call_lrange, is_short_range},
    {"zcard", ZSET_TYPE, READS, has_no_args, call_length, NULL},
    {"zrange", ZSET_TYPE, READS, has_ranks, call_zrange, is_short_zrange},
    {"sadd", SET_TYPE, WRITES, has_args, call_sadd, NULL},
    {"srem", SET_TYPE, WRITES, has_args, call_srem, NULL},
    {"lpush", LIST_TYPE, WRITES, has_args, call_lpush, NULL},
    {"rpush", LIST_TYPE, WRITES, has_args, call_rpush, NULL},
    {"lpop", LIST_TYPE, WRITES, has_no_args, call_lpop, NULL},
    {"rpop", LIST_TYPE, WRITES, has_no_args, call_rpop, NULL},
    {"zadd", ZSET_TYPE, WRITES, has_scored_members, call_zadd, NULL},
    {"zrem", ZSET_TYPE, WRITES, has_args, call_zrem, NULL},
    {"xadd", STREAM_TYPE, WRITES, has_stream_entry, call_xadd, NULL},
    {"xtrim", STREAM_TYPE, WRITES, has_maxlen, call_xtrim, NULL},
    {"hmget", HASH_TYPE, READS, has_args, call_hmget, is_short_hmget},
    {"scard", SET_TYPE, READS, has_no_args, call_scard, NULL},
    {"lindex", LIST_TYPE, READS, has_one_arg, call_lindex, is_short_element},
    {"lset", LIST_TYPE, WRITES, has_two_args, call_lset, NULL},
    {"ltrim", LIST_TYPE, WRITES, has_two_args, call_ltrim, NULL},
    {"lrem", LIST_TYPE, WRITES, has_two_args, call_lrem, is_short_list},
    {"zrevrange", ZSET_TYPE, READS, has_two_args, call_zrevrange, is_short_reverse_range},
    {"zrangebyscore", ZSET_TYPE, READS, has_scores, call_zrangebyscore, is_short_score_range},
    {"zremrangebyrank", ZSET_TYPE, WRITES, has_two_args, call_zremrangebyrank, is_short_range},
    {"zremrangebyscore", ZSET_TYPE, WRITES, has_two_args, call_zremrangebyscore, is_short_score_range},
    // clang-format on
};
#define CALL_COUNT (sizeof CALLS / sizeof *CALLS)

const CallSpec *find_call(Span name)
{
    for (const CallSpec *spec = CALLS; name.length > 0 && spec < CALLS + CALL_COUNT; spec++)
        if (spec->name[0] == name.data[0] && same_spans(text_span(spec->name), name))
            return spec;
    return NULL;
}

bool begin_call(Call *call, const CallSpec *spec)
{
    call->cost = (Cost){call->count / ARGUMENTS_PER_STEP, 0};
    call->reply = call->scratch = (Buffer){0};
    call->declined = false;
    return is_supported_value(call, spec->type) && (spec->is_short == NULL || spec->is_short(call));
}

void end_call(Call *call)
{
    free_buffer(&call->reply);
    free_buffer(&call->scratch);
}
