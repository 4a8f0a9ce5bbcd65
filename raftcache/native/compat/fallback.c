#include "fallback.h"

#include "../storage/slots.h"
#include "resp.h"

/* Parse the next command into a list of arguments. If out of memory, returns ``FALLBACK`` with a Python error set. */
static ParseOutcome parse_args(const FastPath *fastpath, Input *input, PyObject **args)
{
    size_t count;
    ParseOutcome outcome = parse_length(input, '*', MAX_OPERATIONS, &count);
    if (outcome != PARSED || count == 0 || (*args = PyList_New(0)) == NULL)
        return outcome == PARSED ? FALLBACK : outcome;
    for (; outcome == PARSED && count > 0; count--) {
        Span arg;
        if ((outcome = parse_bulk(input, fastpath->max_value_bytes, &arg)) == PARSED && !append(*args, as_bytes(arg)))
            outcome = FALLBACK;
    }
    return outcome;
}

/* Add ``plan``, a tuple (renderer, operations, ``OpsPlan.confined``). ``kind`` comes from ``script_kind``. */
static ParseOutcome add_planned(const FastPath *fastpath, Pipeline *pipeline, PyObject *plan, Span command,
                                uint8_t kind)
{
    PyObject *ops = PyTuple_GET_ITEM(plan, 1);
    uint32_t first = pipeline->operation_count;
    if (first + (size_t)PyTuple_GET_SIZE(ops) > knobs.max_operations)
        return pipeline_full(pipeline);
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(ops); i++) {
        PyObject *object = PyTuple_GET_ITEM(ops, i), *name = PyObject_GetAttrString(object, "key");
        Operation op = {.code = (PyObject *)Py_TYPE(object) == get_type ? GET : OTHER, .object = object};
        op.value = i == 0 ? command : (Span){command.data, 0};
        bool ok = name != NULL && as_key(name, &op.key);
        Py_XDECREF(name); /* the operation holds a reference */
        if (!ok)
            return FALLBACK;
        bool is_script = kind != UINT8_MAX;
        PyObject *evaluated = is_script ? Py_NewRef(Py_True) : PyObject_CallOneArg(fastpath->needs_evaluation, object);
        if (evaluated == NULL)
            return FALLBACK;
        op.evaluated = evaluated == Py_True;
        Py_DECREF(evaluated);
        op.group = group_in(fastpath->group_of_slot, op.key.data, op.key.length);
        pipeline->operations[pipeline->operation_count++] = op;
    }
    if (pipeline->command_count == MAX_COMMANDS)
        return pipeline_full(pipeline);
    pipeline->confined |= PyTuple_GET_ITEM(plan, 2) == Py_True;
    pipeline->commands[pipeline->command_count++] = (Command){
        .kind = PyTuple_GET_SIZE(ops) == 1 ? kind : UINT8_MAX,
        .first = (uint16_t)first,
        .count = (uint16_t)PyTuple_GET_SIZE(ops),
        .offset = (uint32_t)(command.data - pipeline->begin),
        .plan = PyTuple_GET_ITEM(plan, 0),
    };
    return PARSED;
}

/* Return whether ``args`` is ``MULTI`` or ``EXEC``, as identified by its reply type. */
static bool has_reply(PyObject *args, ReplyFormat reply)
{
    Span name;
    if (PyList_GET_SIZE(args) != 1 || !as_key(PyList_GET_ITEM(args, 0), &name) || name.length > MAX_NAME_BYTES)
        return false;
    uint8_t slot = *command_slot(name);
    return slot && RESP_COMMANDS[slot - 1].reply == reply;
}

/* Return the command's index in ``RESP_COMMANDS`` if ``args`` calls a script, and otherwise ``UINT8_MAX``. */
static uint8_t script_kind(PyObject *args)
{
    Span name;
    uint8_t slot = as_key(PyList_GET_ITEM(args, 0), &name) && name.length <= MAX_NAME_BYTES ? *command_slot(name) : 0;
    return slot && RESP_COMMANDS[slot - 1].arguments == ARGS_SCRIPT ? slot - 1 : UINT8_MAX;
}

bool has_plain_reply(const Client *client, const Command *command)
{
    if (command->kind == UINT8_MAX)
        return false;
    const ResultRef *ref = &client->result_refs[command->first];
    const OpResult *res = deref_result(ref);
    if (res->status != OK || res->number == MISPREDICTED || res->part_count || !res->has_value)
        return false;
    Span reply = result_value(ref->results, res);
    return reply.length > 0 && reply.data[0] != '-';
}

/* Append the next command, or ``MULTI`` through ``EXEC``, to ``commands``. Returns ``FALLBACK`` for an incomplete
 * transaction, because the client may be waiting for the reply to ``MULTI``. */
static ParseOutcome parse_commands(const FastPath *fastpath, Input *input, PyObject *commands)
{
    for (;;) {
        PyObject *args = NULL;
        ParseOutcome outcome = parse_args(fastpath, input, &args);
        bool first = PyList_GET_SIZE(commands) == 0;
        if (outcome == PARSED && PyList_Append(commands, args) < 0)
            outcome = FALLBACK;
        bool complete = outcome == PARSED && (first ? !has_reply(args, REPLY_MULTI) : has_reply(args, REPLY_EXEC));
        Py_XDECREF(args);
        if (complete || (first && outcome != PARSED))
            return outcome;
        if (outcome != PARSED || PyList_GET_SIZE(commands) > MAX_OPERATIONS)
            return FALLBACK;
    }
}

ParseOutcome parse_planned(const FastPath *fastpath, Input *input, Pipeline *pipeline)
{
    const uint8_t *begin = input->pos;
    PyObject *commands = PyList_New(0), *plan = NULL;
    ParseOutcome outcome = commands == NULL ? FALLBACK : parse_commands(fastpath, input, commands);
    if (outcome == PARSED) {
        plan = PyObject_CallFunctionObjArgs(fastpath->plan, pipeline->client, commands, NULL);
        if (plan == NULL || plan == Py_None || (pipeline->plans == NULL && (pipeline->plans = PyList_New(0)) == NULL)
            || PyList_Append(pipeline->plans, plan) < 0)
            outcome = FALLBACK;
        else
            outcome = add_planned(fastpath, pipeline, plan, (Span){begin, (size_t)(input->pos - begin)},
                                  script_kind(PyList_GET_ITEM(commands, 0)));
    }
    Py_XDECREF(commands);
    Py_XDECREF(plan);
    if (PyErr_Occurred())
        PyErr_WriteUnraisable(fastpath->plan); /* the Python path reports the error to the client */
    return outcome;
}

bool put_rendered(Output *out, PyObject *reply)
{
    if (PyBytes_Check(reply))
        return put_bytes(&out->text, PyBytes_AS_STRING(reply), (size_t)PyBytes_GET_SIZE(reply));
    bool ok = PyTuple_Check(reply);
    for (Py_ssize_t i = 0; ok && i < PyTuple_GET_SIZE(reply); i++) {
        PyObject *chunk = PyTuple_GET_ITEM(reply, i);
        ok = i % 2 ? flush_text(out) && PyList_Append(out->chunks, chunk) == 0
                   : put_bytes(&out->text, PyBytes_AS_STRING(chunk), (size_t)PyBytes_GET_SIZE(chunk));
    }
    return ok;
}

bool put_planned_reply(const FastPath *fastpath, const Client *client, const Command *command, Output *out)
{
    PyObject *results = results_of(client, command);
    PyObject *reply = results == NULL ? NULL
                                      : PyObject_CallFunctionObjArgs(fastpath->render, command->plan, results, NULL);
    bool ok = reply != NULL && put_rendered(out, reply);
    Py_XDECREF(results);
    Py_XDECREF(reply);
    return ok;
}
