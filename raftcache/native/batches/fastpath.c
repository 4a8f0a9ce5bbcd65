#include "fastpath.h"

#include "../storage/slots.h"

int callers_traverse(Callers *callers, visitproc visit, void *arg)
{
    for (uint32_t i = 0; i < callers->count; i++)
        Py_VISIT(callers->callers[i].client);
    return 0;
}

void callers_dealloc(Callers *callers)
{
    PyObject_GC_UnTrack(callers);
    for (uint32_t i = 0; i < callers->count; i++)
        Py_DECREF(callers->callers[i].client);
    raw_free(callers->callers);
    Py_TYPE(callers)->tp_free((PyObject *)callers);
}

Py_ssize_t callers_length(Callers *callers)
{
    return callers->count;
}

bool add_caller(Callers *callers, Client *client, uint32_t operation)
{
    if (!ENSURE_CAPACITY(callers->callers, callers->count, callers->capacity))
        return false;
    callers->callers[callers->count++] = (Caller){(Client *)Py_NewRef(client), operation};
    callers->routed += (uint32_t)client->cluster_aware;
    return true;
}

PyObject *callers_max_staleness(Callers *callers, void *unused)
{
    return callers->staleness_s < 0 ? Py_NewRef(Py_None) : PyFloat_FromDouble(callers->staleness_s);
}

PyObject *callers_clients(Callers *callers, PyObject *unused)
{
    PyObject *clients = PyList_New((Py_ssize_t)callers->count);
    for (uint32_t i = 0; clients != NULL && i < callers->count; i++)
        PyList_SET_ITEM(clients, (Py_ssize_t)i, Py_NewRef(callers->callers[i].client));
    return clients;
}

PyObject *callers_pipeline_lengths(Callers *callers, PyObject *unused)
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

PyObject *callers_select(Callers *callers, PyObject *iterable)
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

ParseOutcome pipeline_full(const Pipeline *pipeline)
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

ParseOutcome add_operation(const FastPath *fastpath, Pipeline *pipeline, Operation *op)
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

ParseOutcome add_command(Pipeline *pipeline, uint8_t kind, const uint8_t *begin, uint32_t first)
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

ParseOutcome add_parts(Pipeline *pipeline, uint32_t first)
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

PyObject *error_text(const FastPath *fastpath, Status status)
{
    PyObject *errors = fastpath->errors;
    PyObject *text = PyTuple_Check(errors) && status < PyTuple_GET_SIZE(errors) ? PyTuple_GET_ITEM(errors, status)
                                                                                : Py_None;
    return PyBytes_Check(text) && PyBytes_GET_SIZE(text) > 0 ? text : NULL;
}
