/* The commands on lists that are written in C. */

#pragma once

#include "call.h"

/* The last item has no name. */
extern CallSpec LIST_CALLS[];
