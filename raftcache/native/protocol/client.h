/* ``Client``: a connection whose usual commands take the way in C, from its bytes to the replies. One
   pipeline is under way at a time; what comes meanwhile is kept, and taken when all replies are written. */

#pragma once

#include "../engine/command_batch.h"

enum { REDIS, HTTP, MEMCACHED };
/* Protocols. */

#define MOST_COMMANDS (2 * MOST_OPERATIONS)
/* Of a client at a time, including those that are no operation, such as ``EXEC``. */
#define NOTICE_BYTES (8 * 1024)
/* Kept bytes that count as the client's memory: ``clients.NOTICE_BYTES``. */

typedef struct {
    Buffer text;
    PyObject *pieces;
    /* A list of what comes before ``text``, or ``NULL``. Long values are in it as they are: they are
       not copied. */
} Output;

static void free_output(Output *output)
{
    free_buffer(&output->text);
    Py_CLEAR(output->pieces);
}

/* Put the text that is there into ``pieces``. */
static int end_piece(Output *output)
{
    if (output->pieces == NULL && (output->pieces = PyList_New(0)) == NULL)
        return 0;
    PyObject *text = PyBytes_FromStringAndSize(output->text.bytes, (Py_ssize_t)output->text.used);
    output->text.used = 0;
    return append(output->pieces, text);
}

static int put_value(Output *to, const Results *results, const Answer *answer)
{
    Span value = value_in(results, answer);
    if (value.length > knobs.inline_bytes && answer->object != NULL)
        return end_piece(to) && PyList_Append(to->pieces, answer->object) == 0;
    return put_bytes(&to->text, value.data, value.length);
}

typedef struct {
    uint8_t kind, queued, silent;
    /* ``kind``: its place in the table of the client's protocol; ``queued``: it waits for an ``EXEC``;
       ``silent``: it wants no reply. */
    uint16_t first, count;
    /* Its operations in the pipeline. */
    uint32_t at;
    /* Where it begins in ``Client.sent``. */
    PyObject *plan;
    /* Renders the reply, if only Python knows the command. */
} Command;

typedef struct {
    Results *results;
    uint32_t at, part;
} ResultAt;
/* Where the result of an operation is, or of a ``part`` of one; ``results`` is ``NULL`` until it is there. */

typedef struct {
    PyObject_HEAD
    PyObject *front;
    /* The ``Front`` of the client's port, or ``NULL``. */
    PyObject *write, *writelines;
    /* Write replies to the client, in one piece or in several. */
    char front_may_serve;
    /* Commands may be taken here: nothing of the client is under way in Python. */
    PyObject *readable, *writable;
    /* Tuples with the beginnings of the keys that the client's user may read, and both read and write. ``NULL`` or
       ``None``: the user may do everything. Python decides about all other keys. */
    uint64_t denied;
    /* A bit for each command in the protocol's table that is left to Python, since the user may not call it. */
    PyObject *authorization;
    /* Of HTTP: the bytes in that field by which Python has found the user, empty if there was none. Requests with
       others are left to Python; all, if this is ``NULL`` or ``None``. */
    char resp3, cluster_aware, more, heard, hung_up;
    /* ``cluster_aware``: it speaks Redis Cluster, and sends commands to the leaders by itself. ``more``: Python has got something
       meanwhile; ``go_on`` is called after the replies. ``heard``: commands came since this was last
       cleared. */
    uint8_t protocol, database, last;
    /* ``database``: of Redis clients, the one that ``SELECT`` has chosen. ``last``: the last command's
       place in the table. */
    uint8_t one_moment, attempts;
    /* ``one_moment``: as in ``Pipeline``. ``attempts``: how often in a row such a pipeline has met a write. */
    PyObject *sent, *plans;
    /* The bytes with the pipeline under way, and a list of its ``plan``s; or ``NULL``. */
    Command *commands;
    ResultAt *places;
    /* Where the results of its operations are, in order. */
    uint16_t command_count, operation_count, command_room, operation_room;
    uint32_t waiting;
    /* Operations without their result. */
    PyObject *kept;
    /* Bytes that are not parsed yet: all that comes is put here first, and stays while earlier commands wait for
       their replies. ``NULL``: there are none. */
    char counted;
    /* ``kept`` counts as memory. */
    double kept_since;
} Client;

static inline Answer *answer_at(const ResultAt *place)
{
    return place->part ? &place->results->parts.answers[place->at] : &place->results->all.answers[place->at];
}

/* Make room for a pipeline. False: no memory. */
static int reserve_pipeline(Client *client, uint32_t commands, uint32_t operations)
{
    if (client->command_room < commands) {
        Command *room = raw_realloc(client->commands, commands * sizeof *room);
        if (room == NULL)
            return 0;
        client->commands = room, client->command_room = (uint16_t)commands;
    }
    if (client->operation_room < operations) {
        ResultAt *room = raw_realloc(client->places, operations * sizeof *room);
        if (room == NULL)
            return 0;
        client->places = room, client->operation_room = (uint16_t)operations;
    }
    memset(client->places, 0, operations * sizeof *client->places);
    client->command_count = (uint16_t)commands, client->operation_count = (uint16_t)operations;
    return 1;
}

/* The pipeline has its replies, or needs none. */
static void end_pipeline(Client *client)
{
    for (uint16_t at = 0; at < client->operation_count; at++)
        Py_XDECREF(client->places[at].results);
    client->command_count = client->operation_count = 0;
    Py_CLEAR(client->sent);
    Py_CLEAR(client->plans);
    if (client->operation_room > knobs.most_idle) {
        raw_free(client->commands);
        raw_free(client->places);
        client->commands = NULL, client->places = NULL;
        client->command_room = client->operation_room = 0;
    }
}

/* The transport has the client, and the client the transport's methods. */
static int client_traverse(Client *client, visitproc visit, void *arg)
{
    Py_VISIT(client->front);
    Py_VISIT(client->write);
    Py_VISIT(client->writelines);
    Py_VISIT(client->plans);
    return 0;
}

static int client_clear(Client *client)
{
    Py_CLEAR(client->front);
    Py_CLEAR(client->write);
    Py_CLEAR(client->writelines);
    return 0;
}

static void client_dealloc(Client *client)
{
    PyObject_GC_UnTrack(client);
    end_pipeline(client);
    raw_free(client->commands);
    raw_free(client->places);
    Py_XDECREF(client->kept);
    Py_XDECREF(client->readable);
    Py_XDECREF(client->writable);
    Py_XDECREF(client->authorization);
    client_clear(client);
    Py_TYPE(client)->tp_free((PyObject *)client);
}

/* The text of a command, as the client has sent it; of an ``EXEC`` that of the whole transaction. */
static PyObject *text_of(const Client *client, uint32_t number)
{
    const Command *command = &client->commands[number];
    if (!command->queued && number > 0 && command[-1].queued) {
        while (command[-1].queued)
            command--;
        command--; /* the ``MULTI`` */
    }
    Py_ssize_t end = number + 1u < client->command_count ? client->commands[number + 1].at
                                                         : PyBytes_GET_SIZE(client->sent);
    return PyBytes_FromStringAndSize(PyBytes_AS_STRING(client->sent) + command->at, end - command->at);
}

/* The results of a command as Python has them. ``NULL``: a Python error. */
static PyObject *results_of(const Client *client, const Command *command)
{
    PyObject *results = PyList_New(0);
    const ResultAt *place = &client->places[command->first], *end = place + command->count;
    for (; results != NULL && place < end; place++)
        if (!append(results, Py_XNewRef(whole_answer(place->results, answer_at(place)))))
            Py_CLEAR(results);
    return results;
}

/* The operations of a pipeline's commands. */
typedef struct {
    const Client *client;
    uint32_t command_count, operation_count;
    uint32_t transaction;
    /* The place of the ``Atomic`` to which operations are added, from 1 on; 0: there is none. */
    int one_moment;
    /* A command reads keys of several groups, and all others only read (``protocol/snapshot_read.h``). */
    Command commands[MOST_COMMANDS];
    Operation operations[MOST_OPERATIONS];
    PyObject *plans;
    Buffer keys;
    /* Keys, and words of calls, that are written differently in the request. */
    const uint8_t *begin, *end;
    /* The whole commands within the data. */
} Pipeline;

enum { DECLINED, CUT, TAKEN };
/* Outcomes of parsing a command: Python has to do it; the pipeline ends before it, since it has not come
   whole or there is no room; or it is added. */

static inline int is_digit(uint8_t byte)
{
    return byte >= '0' && byte <= '9';
}

/* A number of at most 18 digits, in its shortest form, that is all of ``text``. False: it is none. */
static int take_decimal(Span text, int64_t *number)
{
    *number = 0;
    if (text.length == 0 || text.length > 18 || (text.data[0] == '0' && text.length > 1))
        return 0;
    for (size_t at = 0; at < text.length; at++) {
        if (!is_digit(text.data[at]))
            return 0;
        *number = *number * 10 + text.data[at] - '0';
    }
    return 1;
}
