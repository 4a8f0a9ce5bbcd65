/* The commands on hashes and sets that are written in C. */

#pragma once

#include "call.h"

/* The last item has no name. */
extern CallSpec HASH_CALLS[];
