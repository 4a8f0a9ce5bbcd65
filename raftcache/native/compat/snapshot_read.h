/* Atomic reads of keys in several groups, equivalent to the Python method ``Coordinator._read``.
 *
 * Before any group is queried, the node records a version that each group is known to have
 * reached. Each key is then read with a ``ReadUnchanged``, which also checks whether the key has
 * changed since its group's recorded version. If no key has changed, the values form a snapshot
 * as of the time the versions were recorded.
 *
 * All commands of the pipeline are read like this, so that a later command never observes an
 * older state than an earlier command. If a key has changed, the first affected command and all
 * commands after it are retried. The final attempt runs in Python, which takes locks if
 * necessary. */

#pragma once

#include "../batches/fastpath.h"

/* Convert each ``Get`` to a ``ReadUnchanged``. The versions are looked up once per tick, which is safe because an
 * outdated one can only cause a retry. Returns false on a Python error. */
bool convert_to_read_unchanged(FastPath *fastpath, Pipeline *pipeline);

/* Return the number of commands before the first changed key, and point their results at the nested ``Get``. */
uint16_t count_unchanged_commands(Client *client);

/* Retry the commands from ``first`` on, ahead of later input. A retry in C restarts the timeout, so ``may_retry`` is
 * set only after a quick attempt. Otherwise, Python retries. Returns false on a Python error. */
bool retry_reads(FastPath *fastpath, Client *client, uint16_t first, bool may_retry);
