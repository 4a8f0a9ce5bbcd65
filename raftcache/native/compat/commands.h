/* The Redis commands that are written in C, because queues, sessions and rate limits use them at high rates.
 *
 * They have no Python implementation. ``compat.redis.commands`` declares them, and ``_core.pyi`` specifies the
 * functions with which it calls them. ``call.h`` describes how one is written. */

#pragma once

#include "call.h"

/* Maximum number of arguments after the key that the fast path parses. */
#define MAX_ARGS 256

/* The declared commands, by ``Record.call``. */
extern const CallSpec *declared_calls[];

/* Return the index in ``declared_calls`` of the command with this lowercase name, or -1. */
int find_call(Span name);

static inline bool accepts_count(const CallSpec *spec, size_t count)
{
    return spec->arity > 0 ? count + 2 == (size_t)spec->arity : count + 2 >= (size_t)-spec->arity;
}

/* Prepare a call with a tuple of bytes as its arguments. Returns false on a Python error. */
bool begin_call(Call *call, const CallSpec *spec, PyObject *args);

/* Run a prepared call on its ``parts``. Returns false after ``refuse``, and on a Python error. */
bool run_call(Call *call);

/* Encode the remaining items of the reply if they are few and short, and return whether it is complete. Also returns
 * false on a Python error. */
bool complete_reply(Call *call);

/* Free the buffers of a call, including its reply. */
void end_call(Call *call);

PyObject *set_command_errors(PyObject *module, PyObject *args);
PyObject *bind_command(PyObject *module, PyObject *args);
PyObject *check_command(PyObject *module, PyObject *args);
PyObject *run_command(PyObject *module, PyObject *args);

extern PyTypeObject CommandReplyType;
