/* A server's replacement for pymalloc, Python's allocator for objects of up to 512 bytes. Callers hold the GIL.
 *
 * pymalloc releases an arena of 1 MB only if all of it is free. A large transaction fills 100 arenas with temporary
 * objects, and the few that outlive it, such as those on Python's free lists, keep most of them resident. Slabs are
 * released one by one, and can hold cache entries next.
 *
 * The objects that exist when this allocator is installed stay in pymalloc, which also passes on the larger ones. */

#pragma once

#include "common.h"

/* ``install_allocator()``: use extents and slabs from now on, unless ``tracemalloc`` or Python's debug hooks are active.
 * Call it before creating an event loop, because uvloop's fork handler allocates and must run after this one. */
PyObject *install_allocator(PyObject *module, PyObject *unused);
