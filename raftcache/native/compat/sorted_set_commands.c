#include "sorted_set_commands.h"

#include "../base/doubles.h"
#include "../storage/scores.h"

#include <math.h>

/* -- members */

enum { NX = 1, XX = 2, GT = 4, LT = 8, CH = 16, INCREMENT = 32 };

/* Return the option of ``ZADD`` that ``word`` names, or 0. */
static unsigned zadd_option(Span word)
{
    static const char *const words[] = {"nx", "xx", "gt", "lt", "ch", "incr"};
    for (unsigned i = 0; word.length >= 2 && Py_ISALPHA(word.data[0]) && i < Py_ARRAY_LENGTH(words); i++)
        if (is_word(word, words[i]))
            return 1u << i;
    return 0;
}

static bool score_argument(Call *call, size_t index, double *score)
{
    return parse_double(argument(call, index), score) || refuse(call, "ERR value is not a valid float");
}

/* Redis parses ``ZINCRBY`` like ``ZADD``, so an option is a syntax error there. */
static bool parse_zadd(Call *call)
{
    unsigned options = (unsigned)call->spec->variant, option;
    size_t first = 0;
    for (; (option = zadd_option(argument(call, first))) != 0; first++)
        options |= option;
    size_t rest = call->count - first;
    if (rest == 0 || rest % 2)
        return refuse(call, SYNTAX);
    if (options & NX && options & XX)
        return refuse(call, "ERR XX and NX options at the same time are not compatible");
    if (__builtin_popcount(options & (NX | GT | LT)) > 1)
        return refuse(call, "ERR GT, LT, and/or NX options at the same time are not compatible");
    if (options & INCREMENT && rest > 2)
        return refuse(call, "ERR INCR option supports a single increment-element pair");
    call->parsed.zadd.options = options;
    call->parsed.zadd.first_score = first;
    double score;
    for (size_t i = first; i < call->count; i += 2)
        if (!charge(i > first, argument(call, i).length) || !score_argument(call, i, &score))
            return false;
    return true;
}

static bool zadd(Call *call)
{
    unsigned options = call->parsed.zadd.options;
    int64_t added = 0, updated = 0;
    bool is_allowed = false;
    double score = 0;
    for (size_t i = call->parsed.zadd.first_score; i < call->count; i += 2) {
        Scored old;
        if (!score_argument(call, i, &score) || !find_score(&call->parts, argument(call, i + 1), &old))
            return false;
        is_allowed = !(options & (old.exists ? NX : XX));
        if (is_allowed && old.exists) {
            if (options & INCREMENT && isnan(score += old.score))
                return refuse(call, "ERR resulting score is not a number (NaN)");
            is_allowed = !(options & GT && score <= old.score) && !(options & LT && score >= old.score);
        }
        if (!is_allowed || (old.exists && score == old.score))
            continue;
        added += !old.exists;
        updated += old.exists;
        if (!put_score(&call->parts, &old, score))
            return false;
    }
    if (added || updated)
        notify(call, options & INCREMENT ? "zincr" : "zadd");
    if (options & INCREMENT)
        return is_allowed ? reply_double(call, score) : reply_bulk(call, ABSENT);
    return reply_integer(call, options & CH ? added + updated : added);
}

static bool zrem(Call *call)
{
    return reply_sum(call, remove_scored, "zrem");
}

/* -- parsing of ranges */

/* The variant of a command on a range is the ``RangeKind`` that its name implies, with these flags. Only ``BY_ANY``
 * accepts the options ``BYSCORE``, ``BYLEX`` and ``REV``. */
enum { KIND_MASK = 3, REVERSED = 4, STORES = 8 };

/* Parse a score, which is inclusive unless it starts with ``(``. */
static bool parse_score_limit(Call *call, Span text, int end)
{
    RangeQuery *query = &call->parsed.range;
    query->excludes[end] = text.length > 0 && text.data[0] == '(';
    return parse_score_bound(without_prefix(text, query->excludes[end]), &query->scores[end])
        || refuse(call, "ERR min or max is not a float");
}

/* Parse ``[inclusive``, ``(exclusive``, ``-`` or ``+``. */
static bool parse_lex_limit(Call *call, Span text, int end)
{
    bool names_member = text.length > 0 && (text.data[0] == '(' || text.data[0] == '[');
    if (!names_member && !is_char(text, '-') && !is_char(text, '+'))
        return refuse(call, "ERR min or max not valid string range item");
    call->parsed.range.members[end] = (LexBound){
        .text = without_prefix(text, 1),
        .is_after = text.data[0] == (end ? '[' : '('),
        .is_highest = text.data[0] == '+',
    };
    return true;
}

/* Parse the options after the bounds: ``[BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]``. */
static bool parse_range_options(Call *call, RangeQuery *query)
{
    int variant = call->spec->variant;
    for (size_t i = 2; i < call->count; i++) {
        Span option = argument(call, i);
        if (is_word(option, "withscores") && !(variant & STORES))
            query->with_scores = true;
        else if (is_word(option, "limit") && i + 2 < call->count) {
            if (!integer_argument(call, i + 1, &query->offset) || !integer_argument(call, i + 2, &query->limit))
                return false;
            i += 2;
        } else if (is_word(option, "rev") && (variant & KIND_MASK) == BY_ANY && !query->reverse)
            query->reverse = true;
        else if (is_word(option, "byscore") && query->kind == BY_ANY)
            query->kind = BY_SCORE;
        else if (is_word(option, "bylex") && query->kind == BY_ANY)
            query->kind = BY_LEX;
        else
            return refuse(call, SYNTAX);
        if (!charge(1, 0))
            return false;
    }
    return true;
}

static bool parse_range(Call *call)
{
    RangeQuery *query = &call->parsed.range;
    int variant = call->spec->variant;
    *query = (RangeQuery){.kind = variant & KIND_MASK, .reverse = variant & REVERSED, .limit = -1};
    if (!parse_range_options(call, query))
        return false;
    if (query->kind == BY_ANY || query->kind == BY_RANK) {
        query->kind = BY_RANK;
        if (query->limit != -1)
            return refuse(call,
                          "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX");
        return integer_argument(call, 0, &query->ranks[0]) && integer_argument(call, 1, &query->ranks[1]);
    }
    if (query->with_scores && query->kind == BY_LEX)
        return refuse(call, "ERR syntax error, WITHSCORES not supported in combination with BYLEX");
    Span low = argument(call, query->reverse), high = argument(call, !query->reverse);
    if (!charge(0, low.length + high.length))
        return false;
    if (query->kind == BY_SCORE)
        return parse_score_limit(call, low, 0) && parse_score_limit(call, high, 1);
    return parse_lex_limit(call, low, 0) && parse_lex_limit(call, high, 1);
}

/* -- selection of ranges */

static inline Span key_at(const Call *call, size_t rank)
{
    return element_at(call->parts.trees[ORDER_PART], rank).key;
}

/* Return whether the member at ``rank`` sorts before the lower (0) or upper (1) end of a lexicographical range. */
static bool is_before(const Call *call, size_t rank, int end)
{
    const LexBound *bound = &call->parsed.range.members[end];
    return bound->is_highest
        || compare_spans(without_prefix(key_at(call, rank), SCORE_BYTES), bound->text) < (int)bound->is_after;
}

static size_t bisect_members(const Call *call, int end)
{
    size_t low = 0, high = count_members(&call->parts);
    while (low < high) {
        size_t middle = (low + high) / 2;
        if (is_before(call, middle, end))
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

/* Return whether the member at ``position``, in reply order, satisfies the first or the ``last`` bound. */
static bool satisfies(const Call *call, size_t position, bool last)
{
    bool reverse = call->parsed.range.reverse;
    size_t rank = reverse ? count_members(&call->parts) - 1 - position : position;
    return last != reverse ? is_before(call, rank, 1) : !is_before(call, rank, 0);
}

/* Emulate Redis's linear search in a small sorted set. It starts at the first member that satisfies the first bound,
 * skips ``offset`` members, and stops at the first that violates the last bound. The members need not be in order. */
static void scan_members(Call *call)
{
    const RangeQuery *query = &call->parsed.range;
    size_t count = count_members(&call->parts), start = 0;
    if (!satisfies(call, count - 1, false) || !satisfies(call, 0, true))
        return;
    while (!satisfies(call, start, false))
        start++;
    if (!satisfies(call, start, true))
        return;
    size_t stop = Py_MIN(start + (size_t)Py_MAX(query->offset, 0), count);
    while (stop < count && satisfies(call, stop, true))
        stop++;
    call->start = query->reverse ? count - stop : start;
    call->stop = query->reverse ? count - start : stop;
}

/* Redis specifies the result only if all scores are equal, but compares the members alone. The result here is the same
 * if the members ascend with their scores, or if the sorted set is small. */
static void select_members(Call *call)
{
    size_t count = count_members(&call->parts);
    call->start = call->stop = 0;
    if (count == 0)
        return;
    if (prefix_of(key_at(call, 0)) != prefix_of(key_at(call, count - 1)) && is_small_sorted_set(&call->parts))
        scan_members(call);
    else {
        call->start = bisect_members(call, 0);
        call->stop = bisect_members(call, 1);
    }
}

/* Set ``call->start`` and ``call->stop`` to the selected ranks, and return their number. */
static size_t select_range(Call *call)
{
    const RangeQuery *query = &call->parsed.range;
    size_t offset, count;
    if (query->kind == BY_RANK) {
        select_indexes(call, query->ranks);
        offset = call->start;
        count = call->stop - call->start;
        call->start = 0;
        call->stop = count_members(&call->parts);
    } else {
        if (query->kind == BY_LEX)
            select_members(call);
        else {
            call->start = count_below(&call->parts, query->scores[0], query->excludes[0]);
            call->stop = count_below(&call->parts, query->scores[1], !query->excludes[1]);
        }
        call->stop = Py_MAX(call->start, call->stop);
        size_t matches = call->stop - call->start;
        offset = query->offset < 0 ? matches : Py_MIN((size_t)query->offset, matches);
        count = query->limit < 0 ? matches - offset : Py_MIN((size_t)query->limit, matches - offset);
    }
    call->start = query->reverse ? call->stop - offset - count : call->start + offset;
    call->stop = call->start + count;
    return count;
}

/* -- commands on ranges */

static bool put_ranked(Call *call, size_t index)
{
    const RangeQuery *query = &call->parsed.range;
    Span key = key_at(call, query->reverse ? call->stop - 1 - index : call->start + index);
    if (!query->with_scores)
        return reply_bulk(call, without_prefix(key, SCORE_BYTES));
    return (call->resp2 || reply_array(call, 2)) && reply_bulk(call, without_prefix(key, SCORE_BYTES))
        && reply_double(call, unpack_score(key));
}

static bool zrange(Call *call)
{
    size_t count = select_range(call);
    bool is_flat = call->parsed.range.with_scores && call->resp2;
    return reply_array(call, is_flat ? 2 * count : count) && reply_items(call, count, put_ranked);
}

static bool zcount(Call *call)
{
    return reply_integer(call, (int64_t)select_range(call));
}

static bool zremrange(Call *call)
{
    size_t count = select_range(call);
    return (count == 0 || (remove_ranks(&call->parts, call->start, call->stop) && notify(call, call->spec->name)))
        && reply_integer(call, (int64_t)count);
}

CallSpec SORTED_SET_CALLS[] = {
    {"zadd", ZSET_TYPE, WRITES, parse_zadd, zadd},
    {"zincrby", ZSET_TYPE, WRITES, parse_zadd, zadd, INCREMENT},
    {"zrem", ZSET_TYPE, WRITES, NULL, zrem},
    {"zcard", ZSET_TYPE, READS, NULL, reply_length},
    {"zrange", ZSET_TYPE, READS, parse_range, zrange, BY_ANY},
    {"zrevrange", ZSET_TYPE, READS, parse_range, zrange, BY_RANK | REVERSED},
    {"zrangebyscore", ZSET_TYPE, READS, parse_range, zrange, BY_SCORE},
    {"zrevrangebyscore", ZSET_TYPE, READS, parse_range, zrange, BY_SCORE | REVERSED},
    {"zrangebylex", ZSET_TYPE, READS, parse_range, zrange, BY_LEX},
    {"zrevrangebylex", ZSET_TYPE, READS, parse_range, zrange, BY_LEX | REVERSED},
    {"zcount", ZSET_TYPE, READS, parse_range, zcount, BY_SCORE},
    {"zlexcount", ZSET_TYPE, READS, parse_range, zcount, BY_LEX},
    {"zremrangebyrank", ZSET_TYPE, WRITES, parse_range, zremrange, BY_RANK},
    {"zremrangebyscore", ZSET_TYPE, WRITES, parse_range, zremrange, BY_SCORE},
    {"zremrangebylex", ZSET_TYPE, WRITES, parse_range, zremrange, BY_LEX},
    /* Only selects the ranks of the source. Python stores them. */
    {"zrangestore", ZSET_TYPE, READS, parse_range, zcount, BY_ANY | STORES},
    {NULL},
};
