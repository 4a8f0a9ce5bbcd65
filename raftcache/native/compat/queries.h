/* The ``QueryShortcut`` for the read-only commands of ``commands.c``. It serves successful calls with short replies. */

#pragma once

#include "../batches/command_batch.h"

/* Implements ``QueryShortcut.recognize``. */
int recognize_query(Span name, Input *args, size_t *count);

/* Implements ``QueryShortcut.serve``. */
Outcome serve_query(const CommandBatch *batch, const Record *record, Entry *entry, Results *results);
