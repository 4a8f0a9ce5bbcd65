/* The loops that apply and read the commands of a batch. ``cache.engine.state_machine`` defines the behavior. */

#pragma once

#include "../base/common.h"

/* apply_commands(cache, batch, start, stop, results, max_work, sessions, locks): apply the commands in [start, stop),
 * evict after each, and append to ``results``. Returns ``stop``, or the index of the first command that is unsupported,
 * needs one of ``locks``, or is not ``LIGHT`` and comes after ``max_work``. */
PyObject *apply_commands(PyObject *module, PyObject *args);

/* Serve reads for ``CacheReader.query`` until one requires Python. Returns that index, and whether a key's expiration is
 * not committed yet. Up to ``limit`` touches are appended to ``accessed``, or none if ``generation`` is 0.
 * Taking ``Cache.native`` instead of its items would add 30% to the query of a single read. */
PyObject *serve_reads(PyObject *module, PyObject *args);
