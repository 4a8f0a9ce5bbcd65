/* Checks of operations against the locks of cross-group transactions, as in ``Participant.blocks``. */

#pragma once

#include "command_batch.h"

/* Return whether an operation needs one of ``locks``, or only Python can determine its keys. */
bool may_be_locked(PyObject *locks, const CommandBatch *batch, const Record *record);

/* ``find_locked(commands, locks)``: return the indexes of the operations that may need one of ``locks``. */
PyObject *find_locked(PyObject *module, PyObject *args);
