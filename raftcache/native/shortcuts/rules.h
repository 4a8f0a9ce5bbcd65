/* The rules of the basic operations (``is_basic``). ``cache.engine.apply`` defines the behavior.
 *
 * As in Python, a rule computes the result and the effect but changes nothing. Its caller carries out the effect on a
 * table, a transaction or an overlay. ``old`` is the key's unexpired entry, or NULL. It must not be a collection if
 * the operation ``needs_string``. */

#pragma once

#include "../base/decimal.h"
#include "../storage/table.h"
#include "../batches/command_batch.h"

typedef struct {
    /* Only its memory budget is used. */
    const Table *table;
    int64_t time_ms, clock_origin_ms;
    uint64_t next_version;
} RuleContext;

/* Like ``apply.Effect``. ``EFFECT_STORE`` replaces the key's entry with ``Evaluated.entry``. ``EFFECT_READ`` has no
 * effect on a missing key, or with ``Operation.no_touch``. */
typedef enum { EFFECT_NONE, EFFECT_READ, EFFECT_STORE, EFFECT_REMOVE, EFFECT_MISS } Effect;

#define COUNTER_BYTES 24

typedef struct {
    /* If ``has_value`` is set, the caller must attach the value of ``old``. */
    OpResult result;
    /* Its value is borrowed from the operation, from ``old`` or from ``digits``. */
    Content entry;
    char digits[COUNTER_BYTES];
} Evaluated;

static inline uint64_t fencing_token(uint64_t token, uint64_t version)
{
    return token ? token : version;
}

static inline int64_t remaining_ttl(const Content *entry, int64_t now_ms)
{
    return entry->deadline ? entry->deadline - now_ms : -1;
}

/* Like ``apply.condition_holds``, for a key that has ``version`` if it ``exists``. */
static inline bool condition_holds(Condition condition, uint64_t expected, bool exists, uint64_t version)
{
    if (!exists)
        return condition == ALWAYS || condition == IF_ABSENT || condition == IF_NOT_VERSION;
    if (condition == IF_NOT_VERSION)
        return version != expected;
    return condition != IF_ABSENT && (condition != IF_VERSION || version == expected);
}

/* Set ``sum`` to ``by`` plus the counter ``text``, which is NULL if missing. Returns the status. */
static inline Status add_to_counter(const Span *text, int64_t by, int64_t *sum)
{
    *sum = 0;
    if (text != NULL && !parse_int64(*text, sum))
        return NOT_AN_INTEGER;
    return __builtin_add_overflow(*sum, by, sum) ? OVERFLOWS : OK;
}

static inline bool is_beyond_bound(const Operation *op, int64_t sum)
{
    return (op->number > 0 && sum > op->bound) || (op->number < 0 && sum < op->bound);
}

static inline Span counter_text(int64_t number, char digits[COUNTER_BYTES])
{
    return (Span){(uint8_t *)digits, (size_t)sprintf(digits, "%lld", (long long)number)};
}

/* Like ``apply.read_entry``. ``res`` must be a ``bare_result``. */
static inline void read_entry(const Content *entry, int64_t now_ms, int64_t clock_origin_ms, OpResult *res)
{
    assert(res->ttl_ms == -1 && res->number == 0 && !res->has_value);
    res->version = entry->version;
    res->token = entry->token;
    res->flags = entry->flags;
    res->has_value = true;
    res->ttl_ms = remaining_ttl(entry, now_ms);
    if (entry->deadline != 0)
        res->number = entry->date ? entry->date : entry->deadline + clock_origin_ms;
}

/* Like ``apply.failed``. */
static inline Effect reject(Evaluated *out, Status status)
{
    out->result = bare_result(status);
    return status == TOO_LARGE ? EFFECT_NONE : EFFECT_READ;
}

/* Replace ``old`` with ``out->entry`` if that fits, like ``apply._store_entry``. */
static inline Effect store_entry(const RuleContext *ctx, Span key, const Content *old, Evaluated *out)
{
    if (!entry_fits(ctx->table, key, out->entry.value.length))
        return reject(out, TOO_LARGE);
    out->result.status = old == NULL ? CREATED : OK;
    out->result.version = out->entry.version = ctx->next_version;
    out->result.token = out->entry.token;
    out->result.ttl_ms = remaining_ttl(&out->entry, ctx->time_ms);
    return EFFECT_STORE;
}

static inline Effect apply_get(const RuleContext *ctx, const Content *old, Evaluated *out)
{
    if (old == NULL)
        return reject(out, NOT_FOUND);
    read_entry(old, ctx->time_ms, ctx->clock_origin_ms, &out->result);
    return EFFECT_READ;
}

static inline Effect apply_inspect(const RuleContext *ctx, const Content *old, Evaluated *out)
{
    Effect effect = apply_get(ctx, old, out);
    if (old != NULL) {
        out->result.has_value = false;
        out->result.flags = (uint32_t)old->value.length;
    }
    return effect;
}

/* Only the status may depend on ``old``, because ``apply_command`` skips the lookup for an unconditional ``Set``. */
static inline Effect apply_set(const RuleContext *ctx, const Operation *op, const Content *old, Evaluated *out)
{
    out->entry = (Content){
        .value = op->value,
        .deadline = deadline_after(ctx->time_ms, op->number),
        .flags = op->flags,
    };
    return store_entry(ctx, op->key, old, out);
}

static inline Effect apply_delete(const Content *old, Evaluated *out)
{
    out->result.status = old == NULL ? NOT_FOUND : OK;
    return old == NULL ? EFFECT_MISS : EFFECT_REMOVE;
}

static inline Effect apply_expire(const RuleContext *ctx, const Operation *op, const Content *old, Evaluated *out)
{
    if (old == NULL)
        return reject(out, NOT_FOUND);
    out->entry = *old;
    out->entry.deadline = deadline_after(ctx->time_ms, op->number);
    out->entry.date = 0;
    out->entry.token = fencing_token(old->token, old->version);
    return store_entry(ctx, op->key, old, out);
}

/* Reject an increment with the value and the TTL of the unchanged counter. */
static inline Effect reject_out_of_bounds(const RuleContext *ctx, const Content *old, Evaluated *out)
{
    Effect effect = reject(out, OUT_OF_BOUNDS);
    if (old != NULL) {
        parse_int64(old->value, &out->result.number);
        out->result.ttl_ms = remaining_ttl(old, ctx->time_ms);
    }
    return effect;
}

static inline Effect apply_incr(const RuleContext *ctx, const Operation *op, const Content *old, Evaluated *out)
{
    Status status = add_to_counter(old == NULL ? NULL : &old->value, op->number, &out->result.number);
    if (op->has_bound && status != NOT_AN_INTEGER && (status == OVERFLOWS || is_beyond_bound(op, out->result.number)))
        return reject_out_of_bounds(ctx, old, out);
    if (status != OK)
        return reject(out, status);
    out->entry = (Content){.value = counter_text(out->result.number, out->digits)};
    if (old != NULL) {
        out->entry.deadline = old->deadline;
        out->entry.date = old->date;
        out->entry.flags = old->flags;
    } else
        out->entry.deadline = deadline_after(ctx->time_ms, op->initial_ttl_ms);
    return store_entry(ctx, op->key, old, out);
}

/* Like ``registry.needs_memory``. */
static inline bool needs_memory(Opcode code)
{
    return code == SET || code == INCR;
}

static inline bool needs_string(Opcode code)
{
    return code == GET || code == INCR;
}

/* Inlining keeps the arguments in registers. */
static inline Py_ALWAYS_INLINE Effect apply_rule(const RuleContext *ctx, const Operation *op, const Content *old,
                                                 Evaluated *out)
{
    assert(old == NULL || !old->is_collection || !needs_string(op->code));
    uint64_t version = old == NULL ? 0 : old->version;
    out->result = bare_result(OK);
    if (!condition_holds(op->condition, op->version, old != NULL, version)) {
        out->result.status = PRECONDITION_FAILED;
        out->result.version = version;
        return EFFECT_READ;
    }
    switch (op->code) {
    case GET:
        return op->is_inspect ? apply_inspect(ctx, old, out) : apply_get(ctx, old, out);
    case SET:
        return apply_set(ctx, op, old, out);
    case INCR:
        return apply_incr(ctx, op, old, out);
    case EXPIRE:
        return apply_expire(ctx, op, old, out);
    default:
        return apply_delete(old, out);
    }
}
