/* C implementations of the Lua API functions in which most scripts spend their time. Only scripts that run in the
 * node's process use them.
 *
 * ``compat.redis.scripting.lua`` defines their behavior. Each function handles only the common, small
 * case, and otherwise calls the Python version before it has had any effect.
 *
 * These functions run without the GIL, and any call of the Lua API may exit them through ``longjmp``. They therefore
 * own no resources while they use that API. */

#pragma once

#include "../base/common.h"

extern PyTypeObject LuaBridgeType;
