/* The commands on sorted sets that are written in C. Every kind of range is resolved to ranks in logarithmic time. */

#pragma once

#include "call.h"

/* The last item has no name. */
extern CallSpec SORTED_SET_CALLS[];
