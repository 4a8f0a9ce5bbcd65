/* Support for Redis commands in a fast-path pipeline that C does not implement. Python
 * translates such a command into operations ("plans" it) and later renders its reply. The
 * operations join the same batches as those parsed in C. ``compat.redis.server.fastpath`` decides which
 * commands are eligible. */

#pragma once

#include "../batches/fastpath.h"

/* Return whether ``command`` is a successful script call without side effects, whose reply C can send. */
bool has_plain_reply(const Client *client, const Command *command);

/* Parse the next command or transaction, and have Python plan it. */
ParseOutcome parse_planned(const FastPath *fastpath, Input *input, Pipeline *pipeline);

/* Append a reply from Python: bytes, or a tuple whose chunks at odd indexes are large values that are not copied.
 * Returns false on a Python error or if out of memory. */
bool put_rendered(Output *out, PyObject *reply);

/* Append the reply that Python renders for a planned command. Returns false on a Python error or if out of memory. */
bool put_planned_reply(const FastPath *fastpath, const Client *client, const Command *command, Output *out);
