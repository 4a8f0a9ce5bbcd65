/* ``BlockWriter``: a thread that writes and syncs one block at a time without holding the GIL. ``runtime.threads``
 * connects it to the event loop.
 *
 * The Python object can be deallocated during a write, for example at interpreter shutdown. The thread therefore owns
 * its state and frees it on exit. */

#pragma once

#include "../base/common.h"

extern PyTypeObject BlockWriterType;
