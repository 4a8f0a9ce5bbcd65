/* ``Idempotent`` single-key writes. ``cache.engine.sessions`` defines the behavior and the record format. */

#pragma once

#include "apply.h"

/* Apply an ``Idempotent`` write, or append its stored result if it is a retry. */
Outcome apply_idempotent(Table *table, const CommandBatch *batch, const Record *record, const ApplyContext *ctx);
