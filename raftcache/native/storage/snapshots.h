/* Point-in-time view of a table, for snapshots. ``_core.pyi`` specifies ``Frozen``. */

#pragma once

#include "table.h"

/* The columns of a frame of entries (``cache/engine/snapshot.py``). */
typedef enum { KEYS, VALUES, VERSIONS, DEADLINES, MARKS, CLIENT_FLAGS, DATES, TOKENS, COLUMNS } Column;
#define FIRST_SPARSE_COLUMN CLIENT_FLAGS

/* Start a snapshot. This visits only the chunks, not every entry. */
PyObject *table_freeze(Table *table, PyObject *unused);

extern PyTypeObject FrozenType;
