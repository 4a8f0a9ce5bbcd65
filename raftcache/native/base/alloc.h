/* Allocation wrappers that count live blocks, so that tests can detect leaks. Callers must hold the GIL. */

#pragma once

#include "common.h"

/* Number of blocks that have been allocated and not freed. */
extern Py_ssize_t live_blocks;

static inline void *track_block(void *block)
{
    assert(PyGILState_Check());
    live_blocks += block != NULL;
    return block;
}

static inline void *raw_malloc(size_t bytes)
{
    return track_block(PyMem_RawMalloc(bytes));
}

static inline void *raw_calloc(size_t count, size_t bytes)
{
    return track_block(PyMem_RawCalloc(count, bytes));
}

static inline void *raw_realloc(void *block, size_t bytes)
{
    return block == NULL ? raw_malloc(bytes) : PyMem_RawRealloc(block, bytes);
}

static inline void raw_free(void *block)
{
    assert(PyGILState_Check());
    live_blocks -= block != NULL;
    PyMem_RawFree(block);
}

#pragma GCC poison PyMem_RawMalloc PyMem_RawCalloc PyMem_RawRealloc PyMem_RawFree
#pragma GCC poison PyMem_Malloc PyMem_Calloc PyMem_Realloc PyMem_Free

/* ``untracked(items)``: hide a tuple without containers from the garbage collector, and return it. */
PyObject *untracked(PyObject *module, PyObject *items);

/* ``count_blocks()``: return ``live_blocks``. */
PyObject *count_blocks(PyObject *module, PyObject *unused);
