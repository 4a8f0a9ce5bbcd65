#include "client.h"

#include "../base/decimal.h"

void free_output(Output *output)
{
    free_buffer(&output->text);
    Py_CLEAR(output->chunks);
}

bool flush_text(Output *output)
{
    if (output->chunks == NULL && (output->chunks = PyList_New(0)) == NULL)
        return false;
    PyObject *text = PyBytes_FromStringAndSize(output->text.bytes, (Py_ssize_t)output->text.used);
    output->text.used = 0;
    return append(output->chunks, text);
}

bool put_value(Output *out, const Results *results, const OpResult *res)
{
    Span value = result_value(results, res);
    if (value.length > knobs.inline_bytes && res->object != NULL)
        return flush_text(out) && PyList_Append(out->chunks, res->object) == 0;
    return put_bytes(&out->text, value.data, value.length);
}

bool reserve_pipeline(Client *client, uint32_t commands, uint32_t operations)
{
    if (client->command_capacity < commands) {
        Command *resized = raw_realloc(client->commands, commands * sizeof *resized);
        if (resized == NULL)
            return false;
        client->commands = resized;
        client->command_capacity = (uint16_t)commands;
    }
    if (client->operation_capacity < operations) {
        ResultRef *resized = raw_realloc(client->result_refs, operations * sizeof *resized);
        if (resized == NULL)
            return false;
        client->result_refs = resized;
        client->operation_capacity = (uint16_t)operations;
    }
    memset(client->result_refs, 0, operations * sizeof *client->result_refs);
    client->command_count = (uint16_t)commands;
    client->operation_count = (uint16_t)operations;
    return true;
}

void end_pipeline(Client *client)
{
    for (uint16_t i = 0; i < client->operation_count; i++)
        Py_XDECREF(client->result_refs[i].results);
    client->command_count = client->operation_count = 0;
    Py_CLEAR(client->pipeline_data);
    Py_CLEAR(client->plans);
    if (client->operation_capacity > knobs.max_idle_operations) {
        raw_free(client->commands);
        raw_free(client->result_refs);
        client->commands = NULL;
        client->result_refs = NULL;
        client->command_capacity = client->operation_capacity = 0;
    }
}

int client_traverse(Client *client, visitproc visit, void *arg)
{
    Py_VISIT(client->fastpath);
    Py_VISIT(client->write);
    Py_VISIT(client->writelines);
    Py_VISIT(client->plans);
    return 0;
}

int client_clear(Client *client)
{
    Py_CLEAR(client->fastpath);
    Py_CLEAR(client->write);
    Py_CLEAR(client->writelines);
    return 0;
}

void client_dealloc(Client *client)
{
    PyObject_GC_UnTrack(client);
    end_pipeline(client);
    raw_free(client->commands);
    raw_free(client->result_refs);
    Py_XDECREF(client->unparsed);
    Py_XDECREF(client->receive_buffer);
    Py_XDECREF(client->denied);
    Py_XDECREF(client->readable);
    Py_XDECREF(client->writable);
    Py_XDECREF(client->authorization);
    Py_XDECREF(client->session_scope);
    client_clear(client);
    Py_TYPE(client)->tp_free((PyObject *)client);
}

PyObject *command_text(const Client *client, uint32_t number)
{
    const Command *command = &client->commands[number];
    if (!command->queued && number > 0 && command[-1].queued) {
        while (command[-1].queued)
            command--;
        command--; /* include the ``MULTI`` */
    }
    Py_ssize_t end = number + 1u < client->command_count ? client->commands[number + 1].offset
                                                         : PyBytes_GET_SIZE(client->pipeline_data);
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(client->pipeline_data) + command->offset, end - command->offset);
}

PyObject *results_of(const Client *client, const Command *command)
{
    PyObject *results = PyList_New(0);
    const ResultRef *ref = &client->result_refs[command->first], *end = ref + command->count;
    for (; results != NULL && ref < end; ref++)
        if (!append(results, Py_XNewRef(as_py_result(ref->results, deref_result(ref)))))
            Py_CLEAR(results);
    return results;
}

bool parse_ttl(Span text, int64_t unit_ms, int64_t *ttl_ms)
{
    if (!parse_decimal(text, ttl_ms) || *ttl_ms == 0 || *ttl_ms > MAX_TTL_MS / unit_ms)
        return false;
    *ttl_ms *= unit_ms;
    return true;
}
