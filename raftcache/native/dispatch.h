/* Control flow of the fast path: from client input to batches, and from results to replies. ``server.net.fastpath``
 * describes how it cooperates with the Python request path. */

#pragma once

#include "base/common.h"

extern PyTypeObject CallersType;

extern PyTypeObject ClientType;

extern PyTypeObject FastPathType;
