#include "hash_commands.h"

#include "../storage/members.h"
#include "../shortcuts/rules.h"

enum { REPLIES_COUNT, REPLIES_OK };

static bool parse_field_pairs(Call *call)
{
    return call->count % 2 == 0 || refuse_arity(call);
}

static bool hset(Call *call)
{
    int64_t added = 0;
    for (size_t i = 0; i < call->count; i += 2) {
        int is_new = put_member(&call->parts, argument(call, i), argument(call, i + 1));
        if (is_new == FAILED)
            return false;
        added += is_new;
    }
    notify(call, "hset");
    return call->spec->variant == REPLIES_OK ? reply_ok(call) : reply_integer(call, added);
}

static bool hdel(Call *call)
{
    return reply_sum(call, remove_member, "hdel");
}

static bool parse_increment(Call *call)
{
    return integer_argument(call, 1, &call->parsed.numbers[0]);
}

static bool hincrby(Call *call)
{
    Span old, field = argument(call, 0);
    int64_t total = 0;
    char digits[COUNTER_BYTES];
    if (!find_member(&call->parts, field, &old))
        return false;
    if (old.data != NULL && !parse_int64(old, &total))
        return refuse(call, "ERR hash value is not an integer");
    if (__builtin_add_overflow(total, call->parsed.numbers[0], &total))
        return refuse(call, "ERR increment or decrement would overflow");
    return put_member(&call->parts, field, counter_text(total, digits)) != FAILED && notify(call, "hincrby")
        && reply_integer(call, total);
}

static bool put_value_of_argument(Call *call, size_t index)
{
    Span value;
    return find_member(&call->parts, argument(call, index), &value) && reply_bulk(call, value);
}

static bool hget(Call *call)
{
    return put_value_of_argument(call, 0);
}

static bool hmget(Call *call)
{
    return reply_array(call, call->count) && reply_items(call, call->count, put_value_of_argument);
}

static bool has_member(Call *call)
{
    Span value;
    return find_member(&call->parts, argument(call, 0), &value) && reply_integer(call, value.data != NULL);
}

static bool put_field_and_value(Call *call, size_t index)
{
    const Tree *small = call->parts.trees[SMALL_PART];
    bool is_small = index < small->count;
    Element field = is_small ? element_at(small, index)
                             : element_at(call->parts.trees[LARGE_PART], index - small->count);
    return reply_bulk(call, without_prefix(field.key, is_small ? 0 : HASH_BYTES)) && reply_bulk(call, field.value);
}

static bool hgetall(Call *call)
{
    size_t count = count_members(&call->parts);
    return reply_map(call, count) && reply_items(call, count, put_field_and_value);
}

static int add_member(Parts *parts, Span member)
{
    return put_member(parts, member, NO_BYTES);
}

static bool sadd(Call *call)
{
    return reply_sum(call, add_member, "sadd");
}

static bool srem(Call *call)
{
    return reply_sum(call, remove_member, "srem");
}

CallSpec HASH_CALLS[] = {
    {"hset", HASH_TYPE, WRITES, parse_field_pairs, hset, REPLIES_COUNT},
    {"hmset", HASH_TYPE, WRITES, parse_field_pairs, hset, REPLIES_OK},
    {"hincrby", HASH_TYPE, WRITES, parse_increment, hincrby},
    {"hdel", HASH_TYPE, WRITES, NULL, hdel},
    {"hget", HASH_TYPE, READS, NULL, hget},
    {"hmget", HASH_TYPE, READS, NULL, hmget},
    {"hexists", HASH_TYPE, READS, NULL, has_member},
    {"hgetall", HASH_TYPE, READS, NULL, hgetall},
    {"sadd", SET_TYPE, WRITES, NULL, sadd},
    {"srem", SET_TYPE, WRITES, NULL, srem},
    {"sismember", SET_TYPE, READS, NULL, has_member},
    {"scard", SET_TYPE, READS, NULL, reply_length},
    {NULL},
};
