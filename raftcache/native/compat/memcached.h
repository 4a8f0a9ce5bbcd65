/* Fast path for the common commands of the memcached text protocol.
 *
 * ``compat.memcached.text`` defines the behavior of these commands. That module also renders the
 * replies that C does not support, such as errors. */

#pragma once

#include "../batches/fastpath.h"

typedef struct {
    const char *name;
    uint8_t code, condition;
} Verb;

/* The length of ``VERBS``. */
enum { MEMCACHED_COMMANDS = 9 };

/* The commands that the fast path parses, by ``Command.kind``. */
extern const Verb VERBS[];

/* Number of statuses whose replies C can encode. */
#define NATIVE_STATUSES (PRECONDITION_FAILED + 1)
/* Number of counters: one per command kind, then one per combination of kind and status. */
#define MEMCACHED_COUNTERS (MEMCACHED_COMMANDS * (1 + NATIVE_STATUSES))

/* See ``Client.may_be_login`` in ``_core.pyi``. */
bool may_be_login(Client *client, Span key, Span value);

/* Parse one command, and add it to the pipeline. */
ParseOutcome parse_memcached(const FastPath *fastpath, Input *input, Pipeline *pipeline);

/* Append a reply, and update ``counters``. Does neither if Python must render the reply. */
Outcome put_memcached_reply(const FastPath *fastpath, const Client *client, const Command *command,
                            const ResultRef *refs, Output *out, uint32_t *counters);
