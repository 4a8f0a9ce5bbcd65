/* One call of a Redis command that is written in C: its arguments, its collection and its reply.
 *
 * A command has two steps. ``parse`` validates the arguments before the key's type is checked, and ``execute`` runs it.
 * Both return false after ``refuse``, on a Python error or if out of memory. A write modifies a private copy of the
 * collection, which is then discarded. Both charge the running meter, so they may be suspended. */

#pragma once

#include "../storage/collections.h"
#include "../storage/meter.h"

/* Steps to process one element. Must match ``context.py``. */
#define ELEMENT_STEPS 5

static const char SYNTAX[] = "ERR syntax error";
static const char NOT_INTEGER[] = "ERR value is not an integer or out of range";

typedef struct Call Call;

/* Appends the item of a reply with this index. */
typedef bool (*PutItem)(Call *call, size_t index);

/* A bound of ``ZRANGEBYLEX``, which is ``+``, or lies just before or after ``text``. */
typedef struct {
    Span text;
    bool is_after, is_highest;
} LexBound;

typedef enum { BY_ANY, BY_RANK, BY_SCORE, BY_LEX } RangeKind;

/* The parsed arguments of ``ZRANGE`` and its variants. Index 0 of each array is the lower bound. */
typedef struct {
    RangeKind kind;
    bool reverse, with_scores;
    int64_t offset, limit, ranks[2];
    double scores[2];
    bool excludes[2];
    LexBound members[2];
} RangeQuery;

/* A stream entry's ID, with the milliseconds in the high half. */
typedef unsigned __int128 StreamId;

/* The parsed arguments of ``XADD`` and ``XTRIM``. ``maxlen`` and ``limit`` are -1 if absent. */
typedef struct {
    int64_t maxlen, limit;
    StreamId minid, id;
    bool has_minid, is_approximate, creates;
    /* Whether the ID is not ``*``, and whether it has the form ``ms-*``. */
    bool has_id, any_sequence;
    size_t first_field;
} StreamOptions;

typedef enum { READS, WRITES } Access;

typedef struct {
    const char *name;
    TypeNumber type;
    Access access;
    /* NULL if there is nothing to validate before the type. */
    bool (*parse)(Call *);
    bool (*execute)(Call *);
    /* Distinguishes commands that share their functions. */
    int variant;
    /* From the command's ``CommandSpec``. ``arity`` is 0 until Python declares it. */
    int arity;
    bool needs_memory;
} CallSpec;

struct Call {
    const CallSpec *spec;
    /* The arguments after the key, as bytes objects or else as ``spans``. */
    PyObject *const *objects;
    const Span *spans;
    size_t count;
    /* The key's collection, which is empty unless the key was ``found``. */
    Parts parts;
    bool found, resp2;
    /* The Unix time. */
    uint64_t now_ms;
    union {
        int64_t numbers[2];
        struct {
            unsigned options;
            size_t first_score;
        } zadd;
        RangeQuery range;
        StreamOptions stream;
    } parsed;
    /* The encoded reply, or the message after ``refuse``. */
    Buffer reply;
    bool is_refused, exceeds_limit;
    /* The items that the reply still lacks (``reply_items``), and the number of strings in it. */
    PutItem put_item;
    size_t next_item, item_count, strings;
    /* The ranks that the items come from. */
    size_t start, stop;
    /* Keyspace notifications. */
    const char *events[2];
};

static inline Span argument(const Call *call, size_t index)
{
    if (index >= call->count)
        return NO_BYTES;
    if (call->objects == NULL)
        return call->spans[index];
    PyObject *object = call->objects[index];
    return (Span){(const uint8_t *)PyBytes_AS_STRING(object), (size_t)PyBytes_GET_SIZE(object)};
}

/* Reply with an error, and return false. */
bool refuse(Call *call, const char *message);

bool refuse_arity(Call *call);

/* Parse an argument as a signed 64-bit integer, or ``refuse``. */
bool integer_argument(Call *call, size_t index, int64_t *number);

/* Convert two inclusive, possibly negative indexes to ``call->start`` and ``call->stop``. */
void select_indexes(Call *call, const int64_t indexes[2]);

/* Record a keyspace notification, and return true. */
static inline bool notify(Call *call, const char *event)
{
    call->events[call->events[0] != NULL] = event;
    return true;
}

bool reply_ok(Call *call);

bool reply_integer(Call *call, int64_t number);

/* Reply with the number of members. */
bool reply_length(Call *call);

/* Append the header of an array, or of a map of ``count`` pairs. */
bool reply_array(Call *call, size_t count);
bool reply_map(Call *call, size_t count);

/* Append a bulk string, or null for ``ABSENT``. */
bool reply_bulk(Call *call, Span bulk);

bool reply_double(Call *call, double number);

/* End the reply of a read with ``count`` items, which are encoded later, over several ticks if they are many. */
static inline bool reply_items(Call *call, size_t count, PutItem put_item)
{
    call->item_count = count;
    call->put_item = put_item;
    return true;
}

/* Call ``each`` on every argument, and reply with the sum of its counts. Notifies ``event`` unless that is 0. */
bool reply_sum(Call *call, int (*each)(Parts *, Span), const char *event);
