/* ``FastPath``: collects the commands from all connections of a listener into batches, per group and tick. */

#pragma once

#include "client.h"
#include "../storage/slots.h"

#define MAX_GROUPS 256

/* The kinds of batches. The leader evaluates the writes in an ``EVALUATED_BATCH`` and logs their effects.
 * Only group 0 has a ``SEQUENCED_BATCH``, for the pipelines with a cross-group write.
 * Requests with their own timeout go into the ``TIMED`` batches, so that they do not divide those of other requests.
 * The reads in a ``STALE`` batch all have the same staleness bound.
 * Must match ``_BATCH_KINDS`` in ``server.net.fastpath``. */
typedef enum {
    READ_BATCH,
    STALE_BATCH,
    WRITE_BATCH,
    EVALUATED_BATCH,
    SEQUENCED_BATCH,
    TIMED_READ_BATCH,
    TIMED_STALE_BATCH,
    TIMED_WRITE_BATCH,
    BATCH_KINDS
} BatchKind;

/* See ``cluster.request_context.DEADLINE_TOLERANCE_S``. */
#define DEADLINE_TOLERANCE_MS 5

/* A client that awaits one result. It is outside the ``CommandBatch``, which is sent to other nodes. */
typedef struct {
    Client *client;
    /* Index of the operation in the client's pipeline. */
    uint32_t operation;
} Caller;

typedef struct {
    PyObject_HEAD
    Caller *callers;
    uint32_t count, capacity;
    /* Number of operations from cluster-aware clients. */
    uint32_t routed;
    /* ``Pipeline.timeout_ms`` of the first client, which applies to all. */
    int64_t timeout_ms;
    /* ``Pipeline.staleness_s`` in a ``STALE`` batch, and otherwise ``LINEARIZABLE``. */
    double staleness_s;
} Callers;

typedef struct {
    PyObject_HEAD
    union {
        struct {
            /* ``submit(group, commands, callers, kind)``: called for each batch, normally at the end of a tick. */
            PyObject *submit;
            /* ``render_reply(client, text, results)``: renders the reply for results that C does not handle. */
            PyObject *render_reply;
            /* RESP, for commands not implemented in C: ``plan(client, commands)`` returns a plan, its operations and
             * ``OpsPlan.confined``, or None. ``commands`` holds the arguments of one command, or of each command from ``MULTI`` to ``EXEC``. ``render(plan, results)`` returns the reply. */
            PyObject *plan, *render;
            /* RESP: ``registry.needs_evaluation``, for the operations that ``plan`` returns. */
            PyObject *needs_evaluation;
            /* RESP, for ``compat/snapshot_read.h``: ``known_versions()`` returns a list with a version for each
             * group. ``fall_back(client, text)`` hands already parsed commands back to Python. */
            PyObject *known_versions, *fall_back;
            PyObject *at_end_of_tick, *now, *boottime;
            /* ``SlotMap.native``, or None for a single group. */
            PyObject *group_of_slot;
            /* HTTP: the set of previously accepted Host values, and the current Date value. */
            PyObject *hosts, *date;
            /* Preformatted RESP error replies or HTTP problem documents, indexed by status, or None. */
            PyObject *errors;
            /* Bytearray with a flag for each group that this node leads. */
            PyObject *led_groups;
            /* ``on_waiting()``: must call ``end_wait`` soon, in case no read completes. */
            PyObject *on_waiting;
        };
        PyObject *objects[16];
    };
    /* Clients whose buffered input is parsed in the next tick. They waited for replies or yielded to other clients. */
    PyObject *resumed;
    /* Clients whose long pipelines wait until reads in flight have completed, or NULL. */
    PyObject *waiting;
    /* Whether reads have completed since ``end_wait``, and whether long pipelines have stopped waiting for them. */
    bool reads_progressed, reads_stuck;
    /* Result of ``known_versions``, cached for this tick, or NULL. */
    PyObject *versions;
    /* Number of operations accepted in this tick. */
    uint32_t tick_operations;
    /* ``ClientMemoryBudget.read_capacity``, and the sum of ``Client.pending_reads``. */
    Py_ssize_t read_capacity, pending_reads;
    /* ``ClientMemoryBudget.crowded``. */
    bool crowded;
    uint32_t groups;
    /* HTTP: whether requests with a sampled trace go to Python, which creates their spans. */
    bool traces;
    /* Expiration time of the ACL lease on ``boottime``, as of the last ``Client.check_lease``. */
    double lease_until;
    size_t max_key_bytes, max_value_bytes, max_response_bytes, max_idempotency_key_bytes, max_batch_bytes;
    double max_timeout_ms;
    /* RESP: the staleness bound after ``READONLY``. */
    double readonly_staleness_s;
    /* The open batches: ``BATCH_KINDS`` for each group. */
    struct {
        CommandBatch *batch;
        Callers *callers;
    } *open_batches;
    bool scheduled;
    uint64_t received_bytes, sent_bytes;
} FastPath;

#define FASTPATH_OBJECTS (int)(sizeof((FastPath *)NULL)->objects / sizeof(PyObject *))

static int callers_traverse(Callers *callers, visitproc visit, void *arg)
{
    for (uint32_t i = 0; i < callers->count; i++)
        Py_VISIT(callers->callers[i].client);
    return 0;
}

static void callers_dealloc(Callers *callers)
{
    PyObject_GC_UnTrack(callers);
    for (uint32_t i = 0; i < callers->count; i++)
        Py_DECREF(callers->callers[i].client);
    raw_free(callers->callers);
    Py_TYPE(callers)->tp_free((PyObject *)callers);
}

static Py_ssize_t callers_length(Callers *callers)
{
    return callers->count;
}

/* Record the caller of the batch's next operation. Returns false if out of memory. */
static bool add_caller(Callers *callers, Client *client, uint32_t operation)
{
    if (!ENSURE_CAPACITY(callers->callers, callers->count, callers->capacity))
        return false;
    callers->callers[callers->count++] = (Caller){(Client *)Py_NewRef(client), operation};
    callers->routed += (uint32_t)client->cluster_aware;
    return true;
}

static PyObject *callers_max_staleness(Callers *callers, void *unused)
{
    return callers->staleness_s < 0 ? Py_NewRef(Py_None) : PyFloat_FromDouble(callers->staleness_s);
}

/* Return a list with the client of each operation. */
static PyObject *callers_clients(Callers *callers, PyObject *unused)
{
    PyObject *clients = PyList_New((Py_ssize_t)callers->count);
    for (uint32_t i = 0; clients != NULL && i < callers->count; i++)
        PyList_SET_ITEM(clients, (Py_ssize_t)i, Py_NewRef(callers->callers[i].client));
    return clients;
}

/* Return a list with the number of operations per client, in batch order. */
static PyObject *callers_pipeline_lengths(Callers *callers, PyObject *unused)
{
    PyObject *lengths = PyList_New(0);
    for (uint32_t first = 0, end = 1; lengths != NULL && first < callers->count; first = end++) {
        while (end < callers->count && callers->callers[end].client == callers->callers[first].client)
            end++;
        if (!append(lengths, PyLong_FromUnsignedLong(end - first)))
            Py_CLEAR(lengths);
    }
    return lengths;
}

/* ``select(indexes)``: return a new ``Callers`` object restricted to the operations at ``indexes``. */
static PyObject *callers_select(Callers *callers, PyObject *iterable)
{
    PyObject *indexes = PySequence_Fast(iterable, "indexes must be a sequence");
    Callers *selected = indexes == NULL ? NULL : (Callers *)Py_TYPE(callers)->tp_alloc(Py_TYPE(callers), 0);
    for (Py_ssize_t i = 0; selected != NULL && i < PySequence_Fast_GET_SIZE(indexes); i++) {
        size_t index = PyLong_AsSize_t(PySequence_Fast_GET_ITEM(indexes, i));
        if (index >= callers->count)
            PyErr_SetString(PyExc_IndexError, "caller index out of range");
        else if (add_caller(selected, callers->callers[index].client, callers->callers[index].operation))
            continue;
        else
            PyErr_NoMemory();
        Py_CLEAR(selected);
    }
    Py_XDECREF(indexes);
    return (PyObject *)selected;
}

/* -- parsing helpers */

/* Allocate ``pipeline->keys`` for the worst case, so that pointers stay valid. Returns false if out of memory. */
static inline bool reserve_keys(Pipeline *pipeline, size_t size)
{
    return pipeline->keys.bytes != NULL
        || buffer_reserve(&pipeline->keys, size + MAX_OPERATIONS * DATABASE_PREFIX) != NULL;
}

/* Return the outcome for a command that does not fit: it waits for the next pipeline, unless it is the first. */
static ParseOutcome pipeline_full(const Pipeline *pipeline)
{
    return pipeline->end > pipeline->begin ? DEFERRED : FALLBACK;
}

/* Return whether the user's key prefixes allow the operation. False means that Python must check, not denied. */
static bool is_key_allowed(const Client *client, const Operation *op)
{
    PyObject *prefixes = reads_keys(op->code) ? client->readable : client->writable;
    if (prefixes == NULL || !PyTuple_Check(prefixes) || database_of(op->key.data, op->key.length))
        return false;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(prefixes); i++) {
        PyObject *prefix = PyTuple_GET_ITEM(prefixes, i);
        if (PyBytes_Check(prefix) && (size_t)PyBytes_GET_SIZE(prefix) <= op->key.length
            && memcmp(PyBytes_AS_STRING(prefix), op->key.data, (size_t)PyBytes_GET_SIZE(prefix)) == 0)
            return true;
    }
    return false;
}

/* Return whether ``op`` may need a redirect, like ``Session.admit``. Python checks a transaction's reads itself. */
static inline bool needs_route_check(const Pipeline *pipeline, const Operation *op)
{
    const Client *client = pipeline->client;
    return client->cluster_aware && !(client->read_only && reads_keys(op->code) && !pipeline->transaction);
}

/* Add an operation of the current command to the pipeline. Returns ``PARSED``, unless the
 * pipeline is full or Python must handle the key, for example to deny access or send a redirect. */
static ParseOutcome add_operation(const FastPath *fastpath, Pipeline *pipeline, Operation *op)
{
    const Client *client = pipeline->client;
    Span key = op->key;
    if (pipeline->operation_count >= knobs.max_operations)
        return pipeline_full(pipeline);
    if (client->readable != NULL && client->readable != Py_None && !is_key_allowed(client, op))
        return FALLBACK;
    if (client->database && client->database < DATABASES) {
        assert(pipeline->keys.capacity - pipeline->keys.used >= DATABASE_PREFIX + key.length); /* ``reserve_keys`` */
        uint8_t *out = (uint8_t *)pipeline->keys.bytes + pipeline->keys.used;
        put_database(out, client->database);
        memcpy(out + DATABASE_PREFIX, key.data, key.length);
        key = op->key = (Span){out, key.length + DATABASE_PREFIX};
        pipeline->keys.used += key.length;
    } else if (client->protocol != HTTP && database_of(key.data, key.length))
        return FALLBACK;
    op->group = group_in(fastpath->group_of_slot, key.data, key.length);
    if (needs_route_check(pipeline, op) && !PyByteArray_AS_STRING(fastpath->led_groups)[op->group])
        return FALLBACK;
    pipeline->operations[pipeline->operation_count++] = *op;
    return PARSED;
}

/* Add a command whose operations have already been added, starting at index ``first``. */
static ParseOutcome add_command(Pipeline *pipeline, uint8_t kind, const uint8_t *begin, uint32_t first)
{
    const Operation *ops = pipeline->operations;
    if (pipeline->command_count == MAX_COMMANDS)
        return pipeline_full(pipeline);
    if (needs_route_check(pipeline, &ops[first]))
        for (uint32_t i = first + 1; i < pipeline->operation_count; i++)
            if (hash_slot(Py_None, ops[i - 1].key.data, ops[i - 1].key.length)
                != hash_slot(Py_None, ops[i].key.data, ops[i].key.length))
                return FALLBACK;
    pipeline->commands[pipeline->command_count++] = (Command){
        .kind = kind,
        .queued = pipeline->transaction > 0,
        .nested = ops[first].parts > 0,
        .first = (uint16_t)first,
        /* An operation with parts has a single result. */
        .count = is_basic(ops[first].code) ? (uint16_t)(pipeline->operation_count - first) : 1,
        .offset = (uint32_t)(begin - pipeline->begin),
    };
    return PARSED;
}

/* Nest all later operations in the ``Atomic`` or ``SetMany`` at index ``first``. Returns ``FALLBACK`` if there are
 * none, or if they only read and belong to different groups. Python then reads without locks. */
static ParseOutcome add_parts(Pipeline *pipeline, uint32_t first)
{
    Operation *parent = &pipeline->operations[first];
    parent->parts = (uint16_t)(pipeline->operation_count - first - 1);
    if (parent->parts == 0)
        return FALLBACK;
    parent->key = parent[1].key;
    parent->group = parent[1].group;
    bool writes = false;
    for (uint16_t i = 1; i <= parent->parts; i++) {
        parent->cross_group |= parent[i].group != parent->group;
        parent->evaluated |= parent[i].evaluated;
        writes |= !reads_keys(parent[i].code);
    }
    return !parent->cross_group || writes || pipeline->sequenced ? PARSED : FALLBACK;
}

/* -- reply helpers */

/* Return the encoded error reply for a result ``status`` as a borrowed reference, or NULL if Python must render it. */
static PyObject *error_text(const FastPath *fastpath, Status status)
{
    PyObject *errors = fastpath->errors;
    PyObject *text = PyTuple_Check(errors) && status < PyTuple_GET_SIZE(errors) ? PyTuple_GET_ITEM(errors, status)
                                                                                : Py_None;
    return PyBytes_Check(text) && PyBytes_GET_SIZE(text) > 0 ? text : NULL;
}

#define STALE 0xFFFF0000
#define PLACEHOLDER 0xFFFFFFFF

/* Remove the internal markers from a value's flags, like ``server.recaching.flags_of``. */
static inline uint32_t flags_of(uint32_t flags)
{
    if (flags == PLACEHOLDER)
        return 0;
    return flags < STALE ? flags : flags - STALE;
}
