/* Measurement and limits for the work of commands. ``cache/types/meter.py`` defines the terms. */

#pragma once

#include "../base/common.h"

#define STEP_WORK 256

typedef struct {
    uint64_t steps, bytes;
} Cost;

typedef struct {
    PyObject_HEAD
    /* ``before`` is the value of ``used`` when the current work limit, ``allowed``, was set. */
    Cost used, before, allowed;
    /* The function to call after every ``pause_work``, or NULL, and the work at its last call. */
    PyObject *pause;
    uint64_t paused_at;
} Meter;

/* The active meter, or NULL. It is thread-local, because restoring a snapshot in a thread must not be charged. */
extern _Thread_local Meter *running_meter;

static inline uint64_t work_of(const Meter *meter)
{
    return STEP_WORK * meter->used.steps + meter->used.bytes;
}

static inline void add_cost(Cost *cost, uint64_t steps, uint64_t bytes)
{
    cost->steps += steps;
    cost->bytes += bytes;
}

/* Return the work of a linear search through ``compared`` elements of a container of ``size`` bytes. */
static inline Cost cost_of_find(size_t compared, size_t key_bytes, size_t size)
{
    uint64_t bytes = (uint64_t)compared * key_bytes;
    return (Cost){1 + compared / 128, (bytes < size ? bytes : size) / 16};
}

/* Count ``steps`` operations on elements and ``bytes`` bytes processed toward the CPU cost limit of the running
 * command, if there is one. Returns false with a Python error if the limit would be exceeded.
 *
 * The command may be suspended here while other code runs. The caller may therefore keep pointers only into objects
 * that it references, such as its own tree, and not into a table (but see ``charge_table``). */
bool charge(uint64_t steps, uint64_t bytes);

/* ``charge(steps, bytes)``: the Python binding of ``charge``. */
PyObject *charge_function(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* ``set_limit_error(function)``: register the function that creates the error for an exceeded limit. */
PyObject *set_limit_error(PyObject *module, PyObject *function);

extern PyTypeObject MeterType;
