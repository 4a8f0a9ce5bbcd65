/* Point-in-time view of a table, for snapshots. ``_core.pyi`` specifies ``Frozen``. */

#pragma once

#include "table.h"

/* Start a snapshot. This visits only the chunks, not every entry. */
PyObject *table_freeze(Table *table, PyObject *unused);

extern PyTypeObject FrozenType;
