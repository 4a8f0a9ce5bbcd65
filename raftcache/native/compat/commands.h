/* The common forms of the hash, list, set, sorted set and stream commands that job queues and
 * session stores use most.
 *
 * A collection consists of several B+ trees, its "parts". ``compat.redis.commands`` defines the
 * commands' behavior and what each tree holds. The functions here modify the trees of a private copy, which
 * ``storage/collections.h`` provides.
 *
 * Each function adds to ``Call.cost`` about the CPU cost that ``Elements`` counts when Python runs the same command. */

#pragma once

#include "../storage/collections.h"
#include "../storage/meter.h"

/* Maximum number of arguments after the key. Longer calls fall back to Python. */
#define MAX_ARGS 256

typedef struct {
    /* Command arguments after the key. */
    Span args[MAX_ARGS];
    size_t count;
    /* The B+ trees of the key's collection, in the order of its type's ``__slots__``. */
    Tree *parts[MAX_SLOTS];
    uint64_t now_ms;
    bool resp2;
    /* Whether the command must run in Python after all, for example to report an error. */
    bool declined;
    Buffer reply, scratch;
    Cost cost;
} Call;

static const Span NO_BYTES = {(const uint8_t *)"", 0};

enum { READS, WRITES };

typedef struct {
    const char *name;
    uint8_t type, effect;
    /* Returns whether the arguments have a natively supported form. */
    bool (*is_supported)(const Call *);
    bool (*execute)(Call *);
    /* Returns whether the reply is short enough for C. NULL if that does not depend on the collection. */
    bool (*is_short)(const Call *);
} CallSpec;

/* The collection commands that C implements, by ``Record.call``. */
extern const CallSpec CALLS[];

/* Return the collection command with the lowercase ``name``, or NULL if C does not implement it. */
const CallSpec *find_call(Span name);

/* Prepare a ``call`` whose arguments and parts are set. Returns false if the collection requires Python. */
bool begin_call(Call *call, const CallSpec *spec);

/* Free the buffers of a call, including its reply. */
void end_call(Call *call);
