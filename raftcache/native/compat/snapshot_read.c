#include "snapshot_read.h"

/* Number of attempts before the read falls back to Python. */
#define MAX_FASTPATH_ATTEMPTS 3

bool convert_to_read_unchanged(FastPath *fastpath, Pipeline *pipeline)
{
    if (fastpath->versions == NULL && (fastpath->versions = PyObject_CallNoArgs(fastpath->known_versions)) == NULL)
        return false;
    for (uint32_t i = 0; i < pipeline->operation_count; i++) {
        Operation *op = &pipeline->operations[i];
        PyObject *version = PyList_GetItem(fastpath->versions, op->group);
        if (version == NULL)
            return false;
        op->code = READ_UNCHANGED;
        op->version = PyLong_AsUnsignedLongLong(version);
    }
    return !PyErr_Occurred();
}

uint16_t count_unchanged_commands(Client *client)
{
    for (uint16_t number = 0; number < client->command_count; number++) {
        const Command *command = &client->commands[number];
        ResultRef *ref = &client->result_refs[command->first], *end = ref + command->count;
        for (; ref < end; ref++) {
            const OpResult *res = deref_result(ref);
            if (res->status == PRECONDITION_FAILED)
                return number;
            if (res->part_count == 1) {
                ref->index = res->parts_start;
                ref->in_parts = 1;
            }
        }
    }
    return client->command_count;
}

bool retry_reads(FastPath *fastpath, Client *client, uint16_t first, bool may_retry)
{
    Py_ssize_t offset = client->commands[first].offset, size = PyBytes_GET_SIZE(client->pipeline_data) - offset;
    PyObject *text = PyBytes_FromStringAndSize(PyBytes_AS_STRING(client->pipeline_data) + offset, size);
    if (text == NULL)
        return false;
    /* If the fast path is disabled for the client, Python holds the later input and must do the retry. */
    if (may_retry && client->fastpath_eligible && ++client->attempts < MAX_FASTPATH_ATTEMPTS) {
        fastpath->received_bytes -= (uint64_t)size; /* they will be counted again */
        if (client->unparsed != NULL)
            PyBytes_ConcatAndDel(&text, client->unparsed);
        return (client->unparsed = text) != NULL;
    }
    client->attempts = 0;
    client->python_has_input = true;
    PyObject *result = PyObject_CallFunction(fastpath->fall_back, "ON", client, text);
    Py_XDECREF(result);
    return result != NULL;
}
