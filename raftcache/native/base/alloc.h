/* All memory that the extension takes beside Python's objects. Blocks are counted, so that the simulator and tests
   can tell whether each one is given back. Only with the GIL. */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>

static Py_ssize_t blocks_taken;

static inline void *counted(void *block)
{
    blocks_taken += block != NULL;
    return block;
}

static inline void *raw_malloc(size_t bytes)
{
    return counted(PyMem_RawMalloc(bytes));
}

static inline void *raw_calloc(size_t count, size_t bytes)
{
    return counted(PyMem_RawCalloc(count, bytes));
}

static inline void *raw_realloc(void *block, size_t bytes)
{
    return block == NULL ? raw_malloc(bytes) : PyMem_RawRealloc(block, bytes);
}

static inline void raw_free(void *block)
{
    blocks_taken -= block != NULL;
    PyMem_RawFree(block);
}

/* From Python's allocator for small objects. */
static inline void *small_malloc(size_t bytes)
{
    return counted(PyMem_Malloc(bytes));
}

static inline void small_free(void *block)
{
    blocks_taken -= block != NULL;
    PyMem_Free(block);
}

#pragma GCC poison PyMem_RawMalloc PyMem_RawCalloc PyMem_RawRealloc PyMem_RawFree
#pragma GCC poison PyMem_Malloc PyMem_Calloc PyMem_Realloc PyMem_Free

static PyObject *count_blocks(PyObject *module, PyObject *unused)
{
    return PyLong_FromSsize_t(blocks_taken);
}
