/* Reads of keys of several groups, which have to show one moment, as in ``Coordinator._read``.

   Before any group is asked, a version of each is noted. Each key is then read by a ``ReadUnchanged``. If it has not
   changed since that version, it was the same when the versions were noted: that is the moment. All commands of the
   pipeline are read like this, so that none shows a later state than one behind it. From the first command on that
   has met a write they are read again, and in the end by Python, which takes locks if need be. */

#pragma once

#include "fastpath.h"

#define ATTEMPTS_IN_C 3
/* Attempts to read before Python takes over. */

/* Make a ``ReadUnchanged`` of each ``Get``. Versions from earlier in the turn will do: older ones only make more keys
   count as changed. False: a Python error. */
static int ask_unchanged(Front *front, Pipeline *pipeline)
{
    if (front->versions == NULL && (front->versions = PyObject_CallNoArgs(front->known_versions)) == NULL)
        return 0;
    for (uint32_t at = 0; at < pipeline->operation_count; at++) {
        Operation *op = &pipeline->operations[at];
        PyObject *version = PyList_GetItem(front->versions, op->group);
        if (version == NULL)
            return 0;
        op->code = READ_UNCHANGED, op->version = PyLong_AsUnsignedLongLong(version);
    }
    return !PyErr_Occurred();
}

/* The number of commands before the first one with a key that has changed. It also points the place of each
   unchanged key at the result of its ``Get``, within that of the ``ReadUnchanged``. */
static uint16_t unchanged_commands(Client *client)
{
    for (uint16_t number = 0; number < client->command_count; number++) {
        const Command *command = &client->commands[number];
        ResultAt *place = &client->places[command->first], *end = place + command->count;
        for (; place < end; place++) {
            const Answer *answer = answer_at(place);
            if (answer->status == PRECONDITION_FAILED)
                return number;
            if (answer->part_count == 1)
                place->at = answer->parts_at, place->part = 1;
        }
    }
    return client->command_count;
}

/* Have the commands from ``first`` on read again, before all that has come since. ``may_retry``: the attempt took so
   little of their time that the next one may have a timeout of its own. False: a Python error. */
static int read_again(Front *front, Client *client, uint16_t first, int may_retry)
{
    Py_ssize_t at = client->commands[first].at, size = PyBytes_GET_SIZE(client->sent) - at;
    PyObject *text = PyBytes_FromStringAndSize(PyBytes_AS_STRING(client->sent) + at, size);
    if (text == NULL)
        return 0;
    /* Unless the front may serve, Python has what has come since. */
    if (may_retry && client->front_may_serve && ++client->attempts < ATTEMPTS_IN_C) {
        front->received_bytes -= (uint64_t)size; /* they are taken once more */
        if (client->kept != NULL)
            PyBytes_ConcatAndDel(&text, client->kept);
        return (client->kept = text) != NULL;
    }
    client->attempts = 0, client->more = 1;
    PyObject *done = PyObject_CallFunction(front->leave_to_python, "ON", client, text);
    Py_XDECREF(done);
    return done != NULL;
}
