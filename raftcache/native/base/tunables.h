/* Limits that the simulator makes small, so that a few keys cross every boundary (``jepsen_like.simulation.knobs``).
   A node never changes them.

   Arrays have room for the usual value, and a knob can only be turned down. It may be turned at any time, as far as
   memory is concerned; but a table forgets removals when ``removal_cells`` changes. */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#define CHUNK_SLOTS 500
#define INLINE_BYTES 4096
#define REMOVAL_CELLS 4096
#define MOST_OPERATIONS 1024
#define FANOUT 32

/* Name, usual value, least value, and whether it is a power of two. */
#define KNOBS(KNOB) \
    /* Of a chunk of a queue (``keyspace/eviction.h``). */ \
    KNOB(chunk_slots, CHUNK_SLOTS, 2, 0) \
    /* Longer values stay Python objects (``keyspace/entry.h``). */ \
    KNOB(inline_bytes, INLINE_BYTES, 0, 0) \
    /* Slots of the smallest index, and those that move to a new one with each new key (``keyspace/hashtable.h``). */ \
    KNOB(least_slots, 64, 4, 1) \
    KNOB(moved_at_once, 16, 4, 0) \
    /* 0: all indexes have the same hash function, so that a run can be repeated. */ \
    KNOB(secret_hashes, 1, 0, 0) \
    /* Blocks that snapshots need no more, with each entry that is stored. */ \
    KNOB(freed_at_once, 16, 1, 0) \
    /* Bytes of a large block. To return 64 MB to the system takes 30 ms. */ \
    KNOB(returned_at_once, 1024 * 1024, 1, 0) \
    /* Of a leaf of ``Elements``; children of a branch; bytes that are freed at once with a tree (``types/btree.h``). */ \
    KNOB(leaf_bytes, 1024, 16, 0) \
    KNOB(fanout, FANOUT, 4, 0) \
    KNOB(dropped_at_once, 8 * 1024, 0, 0) \
    /* As in ``table.py``. */ \
    KNOB(removal_cells, REMOVAL_CELLS, 1, 1) \
    /* Largest number under way for a client at a time; the others wait for the replies. */ \
    KNOB(most_operations, MOST_OPERATIONS, 1, 0) \
    /* Operations that an idle client has room for: nobody counts that memory. */ \
    KNOB(most_idle, 64, 0, 0) \
    /* More bytes go the way of Python. Before that no more is read from the client (``MAX_BACKLOG_BYTES``). */ \
    KNOB(most_kept, 2 * 1024 * 1024, 0, 0) \
    /* Largest size of a batch, which may also have ``most_operations`` commands or changes, before further \
       clients get another one. With those of one more client it fits into a log entry. */ \
    KNOB(most_bytes, 64 * 1024, 0, 0) \
    /* Bytes of a pipeline, before the rest waits for the replies. */ \
    KNOB(most_sent, 128 * 1024, 0, 0) \
    /* Operations in a turn of the event loop, after which only pipelines of ``small_bytes`` are taken: all \
       clients together have some milliseconds of it (``runtime.tick``). */ \
    KNOB(most_in_turn, 8 * MOST_OPERATIONS, 0, 0) \
    KNOB(small_bytes, 4096, 0, 0)

#define FIELD(name, usual, least, power) size_t name;
#define USUAL(name, usual, least, power) usual,
static struct {
    KNOBS(FIELD)
} knobs = {KNOBS(USUAL)};
#undef FIELD
#undef USUAL

/* ``set_knob(name, value)``: returns the value before. */
static PyObject *set_knob(PyObject *module, PyObject *args)
{
    const char *wanted;
    Py_ssize_t value;
    if (!PyArg_ParseTuple(args, "sn", &wanted, &value))
        return NULL;
#define TURN(name, usual, least, power) \
    if (strcmp(wanted, #name) == 0 && value >= least && value <= usual && !(power && value & (value - 1))) { \
        size_t before = knobs.name; \
        knobs.name = (size_t)value; \
        return PyLong_FromSize_t(before); \
    }
    KNOBS(TURN)
#undef TURN
    return PyErr_Format(PyExc_ValueError, "there is no knob %s that can be %zd", wanted, value);
}
