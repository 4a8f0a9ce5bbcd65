/* Fast path for the common forms of the most frequent Redis commands.
 *
 * ``compat.redis.server.commands`` defines the behavior of these commands. That package also renders the
 * replies that C does not support, such as most errors. */

#pragma once

#include "../batches/fastpath.h"

/* Formats in which a command's results are rendered as a RESP reply. */
typedef enum {
    REPLY_BULK,
    REPLY_BULK_ARRAY,
    REPLY_LENGTH,
    REPLY_OK,
    REPLY_NUMBER,
    REPLY_COUNT,
    REPLY_CREATED,
    REPLY_TTL_S,
    REPLY_TTL_MS,
    REPLY_MULTI,
    REPLY_EXEC,
    REPLY_RAW
} ReplyFormat;

/* Syntaxes of the arguments after the key. Python plans the commands with ``ARGS_SCRIPT``. */
typedef enum {
    ARGS_NONE,
    ARGS_NO_KEY,
    ARGS_KEYS,
    ARGS_PAIRS,
    ARGS_SET,
    ARGS_INCRBY,
    ARGS_DECRBY,
    ARGS_EXPIRE,
    ARGS_PEXPIRE,
    ARGS_SETEX,
    ARGS_PSETEX,
    ARGS_CALL,
    ARGS_SCRIPT
} ArgumentSyntax;

/* Capacity of ``RESP_COMMANDS``. An index must fit into ``Command.kind``, where ``UINT8_MAX`` is reserved. */
#define MAX_RESP_COMMANDS 250
#define MAX_NAME_BYTES 31

typedef struct {
    char name[MAX_NAME_BYTES + 1];
    uint8_t code, reply, arguments;
    /* Increment of ``INCR`` and ``DECR``, or the arity of a command on a collection. */
    int8_t number;
    /* Whether the command leaves the eviction order unchanged, like Redis's ``LOOKUP_NOTOUCH``. */
    bool no_touch;
} RespCommand;

/* The commands that the fast path parses. ``declare_command`` appends the commands on one collection. */
extern RespCommand RESP_COMMANDS[MAX_RESP_COMMANDS];
extern size_t resp_command_count;

/* Return the slot for a name of at most ``MAX_NAME_BYTES``, ignoring case. It holds 0 for an unknown command. */
uint8_t *command_slot(Span name);

/* Add the new entries of ``RESP_COMMANDS`` to the hash table of command names. */
void index_commands(void);

/* ``declare_command(name, arity, writes)``: let the fast path translate a command on one collection into an ``Execute``
 * or ``Query``, and append its name to ``REDIS_COMMANDS``. Does nothing if the name is already listed. */
PyObject *declare_command(PyObject *module, PyObject *args);

/* Parse a type marker such as ``$``, the length after it, and the CRLF. */
ParseOutcome parse_length(Input *input, char mark, size_t max_length, size_t *length);

/* Parse a bulk string of at most ``max_length`` bytes. ``span`` points into the input. */
ParseOutcome parse_bulk(Input *input, size_t max_length, Span *span);

/* Return the operation of the command ``kind``, without its key and arguments. */
Operation operation_for(size_t kind);

/* Parse the arguments after the key into ``op``, or only check their number for a collection command. Returns false to
 * fall back to Python. */
bool parse_arguments(size_t kind, const Span *args, size_t count, Operation *op);

/* Parse one command, and add it to the pipeline. After ``FALLBACK`` or ``DEFERRED``, the caller must remove any
 * operations that were added. */
ParseOutcome parse_redis(const FastPath *fastpath, Input *input, Pipeline *pipeline);

/* Describe the pipelines that this batch completes as (client, first command, number of other commands), or return None
 * if there are none. The client is the likeliest cause of a delay: one with planned commands, then the longest input. */
PyObject *callers_summary(Callers *callers, PyObject *unused);

/* Return whether C can render the reply to a command: no result is an error, and the values are within the size limit.
 * Sets ``found`` to the number of existing keys and ``size`` to the total size of their values. */
bool can_render(const FastPath *fastpath, const Command *command, const ResultRef *refs, int64_t *found, size_t *size);

/* Append the reply to a command for which ``can_render`` has returned true and set ``found`` and ``size``. Returns
 * false on a Python error or if out of memory. */
bool put_reply(const Client *client, const Command *command, const ResultRef *refs, int64_t found, size_t size,
               Output *out);

/* Append the reply to a command, or nothing if Python must render it. */
Outcome put_redis_reply(const FastPath *fastpath, const Client *client, const Command *command, Output *out);
