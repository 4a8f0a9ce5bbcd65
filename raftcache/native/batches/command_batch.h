/* ``CommandBatch``: the commands for one group, kept in encoded form.
 *
 * The commands stay encoded from the moment a node receives them until every replica has applied
 * them. Each command is a record: a MessagePack array of opcode, key and arguments, as defined
 * by ``cache.ops``. The fast path writes records directly. Operations created in Python remain
 * Python objects until the batch is encoded.
 *
 * C handles the following operations:
 * - ``Get``, ``Set``, ``Delete``, ``Incr`` and ``Expire``, which make up nearly all cache
 *   traffic. Python handles those that return the old value, list several versions or check a
 *   refresh lease.
 * - ``Atomic`` and ``SetMany``, if they consist of the operations above, ``Inspect`` and ``Check``.
 * - ``Idempotent``, if it wraps one of the single-key writes above.
 * - ``ReadUnchanged`` of a single key.
 * - ``Query`` (a "call") that the ``QueryShortcut`` recognizes.
 *
 * Python applies all other operations, in batch order (see ``shortcuts/machine.c``). */

#pragma once

#include "../base/outcome.h"
#include "../storage/entry.h"
#include "results.h"

/* Tags of the types in ``cache.ops``. ``OTHER`` is any operation that only Python can apply. */
typedef enum {
    GET,
    SET,
    DELETE,
    INCR,
    EXPIRE,
    ATOMIC = 6,
    IDEMPOTENT = 7,
    SET_MANY = 14,
    READ_UNCHANGED = 22,
    EXECUTE = 32,
    EXECUTE_MANY = 33,
    QUERY = 34,
    INSPECT = 37,
    CHECK = 39,
    OTHER = 255
} Opcode;

/* Preconditions. The values are those of ``ops.Match`` plus 1. */
typedef enum {
    ALWAYS,
    IF_EXISTS,
    IF_ABSENT,
    IF_VERSION,
    IF_NOT_VERSION,
    IF_VALUE,
    IF_PERSISTENT,
    IF_VOLATILE,
    IF_LATER,
    IF_SOONER,
    IF_VOLATILE_SOONER,
    IF_FENCING_TOKEN,
    IF_REFRESH_LEASE
} Condition;
#define MAX_TTL_MS ((int64_t)1 << 53)

typedef struct {
    /* If ``idempotent`` is set, the record is an ``Idempotent``, and the fields describe the write that it wraps. */
    uint8_t code, condition;
    bool idempotent;
    /* Location of the record and its fields. ``bytes`` is 0 while the record exists only as ``op``. */
    uint32_t offset, bytes, key_offset, key_bytes, value_offset, value_bytes, flags;
    /* Location of the value for ``IF_VALUE``. */
    uint32_t expected_offset, expected_bytes;
    /* Range in ``CommandBatch.parts`` of the operations of an ``Atomic`` or the pairs of a ``SetMany``. */
    uint32_t parts_start, part_count;
    /* Offset of the watched keys of an ``Atomic``, or 0 if there are none. */
    uint32_t watched_offset;
    uint64_t max_reply_bytes;
    bool independent;
    /* Whether this ``GET`` within an ``Atomic`` is an ``Inspect`` or a ``Check``. */
    bool is_inspect, is_check;
    /* The negation of ``Get.is_access``. */
    bool no_touch;
    /* For a ``Query``: its number from ``QueryShortcut``, and the reply format. The value holds the arguments. */
    uint8_t call;
    bool resp2;
    /* Whether an ``Incr`` has a ``bound``. */
    bool has_bound;
    /* ``Set.keep_ttl``, and the ``at_ms`` of a ``Set`` or an ``Expire``. */
    bool keep_ttl;
    int64_t at_ms;
    /* TTL in milliseconds, or the increment. */
    int64_t number;
    /* For an ``Incr``: the TTL in milliseconds if it creates the key, or 0, and ``Incr.bound``. */
    int64_t initial_ttl_ms, bound;
    /* Version for ``IF_VERSION``, ``IF_NOT_VERSION``, ``IF_FENCING_TOKEN`` or ``ReadUnchanged``. */
    uint64_t version;
    /* Python object for the operation, created lazily, or NULL. */
    PyObject *op;
} Record;

typedef struct {
    PyObject_HEAD
    /* Message or log entry that contains the records. If there is none, they are in ``data``. */
    Py_buffer source;
    Buffer data;
    Record *records, *parts;
    uint32_t count, capacity, part_count, part_capacity;
    /* Number and approximate size of the records that exist only as Python objects. */
    uint32_t unencoded;
    size_t unencoded_bytes;
    /* ``heavy`` counts operations that may cost more than changing one small value (``cache.engine.cost``). ``changes``
     * counts the small values that all other operations read or change. */
    uint32_t writes, heavy, changes;
} CommandBatch;

/* Registered by ``set_operations``. ``decode_request`` rejects operations that only a leader may propose. */
extern PyObject *get_type, *read_unchanged_type, *query_type, *light_types, *decode_op, *decode_request;

/* The commands of a ``Query`` that C serves. ``module.c`` registers them. */
typedef struct {
    /* Consume the encoded arguments and set their ``count``. Returns the value for ``Record.call``, or -1 to fall back
     * to Python. */
    int (*recognize)(Span name, Input *args, size_t *count);
    /* Append the result for ``entry``, which may be NULL. */
    Outcome (*serve)(const CommandBatch *batch, const Record *record, Entry *entry, Results *results);
} QueryShortcut;

extern QueryShortcut query_shortcut;

/* Return whether ``code`` is one of the single-key operations that C applies. */
static inline bool is_basic(uint64_t code)
{
    return code == GET || code == SET || code == DELETE || code == INCR || code == EXPIRE;
}

static inline bool is_multi_key(uint64_t code)
{
    return code == ATOMIC || code == SET_MANY;
}

static inline bool reads_keys(uint64_t code)
{
    return code == GET || code == READ_UNCHANGED || code == QUERY;
}

static inline bool is_call(uint64_t code)
{
    return code == EXECUTE || code == QUERY;
}

/* Return an empty batch, or NULL on a Python error. */
CommandBatch *new_batch(void);

static inline const uint8_t *batch_data(const CommandBatch *batch)
{
    return batch->source.obj != NULL ? batch->source.buf : (const uint8_t *)batch->data.bytes;
}

static inline Span span_in(const CommandBatch *batch, uint32_t offset, uint32_t length)
{
    return (Span){batch_data(batch) + offset, length};
}

/* Append a zeroed record to an array, which may move. Returns NULL if out of memory. */
Record *add_to_records(Record **records, uint32_t *count, uint32_t *capacity);

/* An operation parsed from a client request. */
typedef struct {
    Span key, value, expected;
    /* See ``Record``. For a collection command, ``number`` is the argument count. */
    int64_t number, initial_ttl_ms, bound, at_ms;
    uint64_t version;
    /* ``Condition.versions``, which replaces ``version``, or NULL. */
    PyObject *versions;
    uint32_t flags;
    /* For an ``Atomic`` or ``SetMany``: the number of following operations that it contains. */
    uint16_t parts;
    uint8_t code, condition, group;
    bool resp2, is_inspect, is_check, no_touch, has_bound, keep_ttl;
    /* The field ``get``, whether a number is out of range, and whether ``bound`` holds a number above ``INT64_MAX``.
     * A ``Record`` has none of them. */
    bool returns_old, is_invalid, is_bound_unsigned;
    /* Whether the operation is or contains a Redis command or script (``registry.needs_evaluation``). */
    bool evaluated;
    /* Whether the operations that it contains belong to several groups. */
    bool cross_group;
    /* The name of the command, for a call. */
    const char *name;
    /* An operation that Python created, or NULL. If set, ``value`` is the raw command. */
    PyObject *object;
} Operation;

/* Must match ``sessions.py``. */
#define CLIENT_PREFIX "\0c"
#define CLIENT_PREFIX_BYTES 2

/* The idempotency session of a write that was parsed from a client request. */
typedef struct {
    /* The session's name is ``scope``, which identifies the user, followed by the client's ``key``. */
    Span scope, key;
    int64_t seq;
    /* Whether ``CLIENT_PREFIX`` precedes the name. */
    bool is_dated;
} SessionId;

/* Return the single-key operation that ``record`` describes. */
static inline Operation operation_of(const CommandBatch *batch, const Record *record)
{
    return (Operation){.key = span_in(batch, record->key_offset, record->key_bytes),
                       .value = span_in(batch, record->value_offset, record->value_bytes),
                       .expected = span_in(batch, record->expected_offset, record->expected_bytes),
                       .number = record->number,
                       .at_ms = record->at_ms,
                       .keep_ttl = record->keep_ttl,
                       .is_check = record->is_check,
                       .initial_ttl_ms = record->initial_ttl_ms,
                       .bound = record->bound,
                       .has_bound = record->has_bound,
                       .version = record->version,
                       .flags = record->flags,
                       .code = record->code,
                       .condition = record->condition,
                       .is_inspect = record->is_inspect,
                       .no_touch = record->no_touch};
}

/* Encode a single-key operation in its shortest form, and store the key and value offsets in ``record`` unless it is
 * NULL. Returns false if out of memory. */
bool pack_single(Buffer *out, const Operation *op, Record *record);

/* Append the record of an operation, including its nested operations. Returns false if out of memory. */
bool batch_add_operation(CommandBatch *batch, const Operation *op);

/* Append the record of an ``Idempotent`` that wraps the single-key write ``op``. Returns false if out of memory. */
bool batch_add_idempotent(CommandBatch *batch, const SessionId *session, const Operation *op);

/* Return the encoded size of the operations in bytes. */
size_t batch_bytes(const CommandBatch *batch);

/* Append a Python operation of about ``bytes`` bytes. Returns false on a Python error or if out of memory. */
bool batch_add_object(CommandBatch *batch, PyObject *op, size_t bytes);

/* Encode a log entry. The records of ``batches`` are copied only once. */
PyObject *encode_entry(PyObject *module, PyObject *args);

/* Decode a single-key operation. Returns false for any other operation. */
bool unpack_single(Input *input, Record *record, const uint8_t *begin);

/* Decode an ``Idempotent`` up to the operation that it wraps. Returns false unless it is a valid one. */
bool unpack_session(Input *input, Span *name, int64_t *seq);

/* Decode an operation of an ``Atomic``. Returns false if only Python can apply it. */
bool unpack_part(Input *input, Record *record, const uint8_t *begin);

/* Decode the commands forwarded by another node. Raises ValueError if the bytes are invalid. */
PyObject *decode_commands(PyObject *module, PyObject *bytes);

/* Decode a log entry, or raise ValueError. The Python operations of ``batches`` are reused. */
PyObject *decode_entry(PyObject *module, PyObject *args);

extern PyTypeObject CommandBatchType;
