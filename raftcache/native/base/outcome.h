/* The outcome of a function that handles only common cases. */

#pragma once

#include "common.h"

typedef enum {
    /* A Python error is set, or memory is exhausted. */
    OUTCOME_ERROR,
    /* Python must handle the case instead. */
    OUTCOME_FALLBACK,
    OUTCOME_DONE
} Outcome;

static inline Outcome done_or_error(bool ok)
{
    return ok ? OUTCOME_DONE : OUTCOME_ERROR;
}

/* Return the outcome after a step that fails both on a Python error and on an unsupported case. */
static inline Outcome error_or_fallback(void)
{
    return PyErr_Occurred() ? OUTCOME_ERROR : OUTCOME_FALLBACK;
}
