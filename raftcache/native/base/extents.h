/* A server's replacement for ``malloc`` behind ``PyMem_RawMalloc``, which returns memory to the system in steps.
 *
 * It holds the Python objects above 512 bytes, such as long values and log entries, and the indexes of the tables.
 * glibc can release the pages between such blocks only all at once, in ``malloc_trim`` or when the top of its heap is
 * freed, which takes 0.14 s per GB.
 *
 * An arena is divided into *extents*. Free neighbors are merged, and are kept in bins by size, as in TLSF (Masmano et
 * al., 2004). *Huge* blocks still come from ``malloc``, which maps each one separately. They are freed by shrinking. */

#pragma once

#include "common.h"

#if defined(__linux__) && !defined(__SANITIZE_ADDRESS__)
#define HAS_EXTENTS 1
#else
#define HAS_EXTENTS 0
#endif

/* Memory that one step releases, in less than 1 ms. */
#define RELEASE_STEP_BYTES ((size_t)1 << 20)

/* Return whether ``install_extents`` has run, which is the case only in a server. */
bool extents_installed(void);

/* Replace the allocator behind ``PyMem_RawMalloc``. Requires ``HAS_EXTENTS``, and must run only once. */
void install_extents(void);

/* ``release_huge()``: do one step of releasing the freed huge blocks, and return whether more remain. */
PyObject *release_huge(PyObject *module, PyObject *unused);

/* Release as much freed memory as a slab is about to add, which could not reuse it. ``bytes`` is in whole pages. */
void exchange_for_slab(size_t bytes);

/* ``release_extents(spare)``: do one step of releasing free pages. Returns whether more than ``spare`` bytes remain. */
PyObject *release_extents(PyObject *module, PyObject *argument);
