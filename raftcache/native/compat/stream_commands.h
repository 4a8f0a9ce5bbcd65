/* The commands on streams that are written in C. ``cache/types/streams.py`` describes the parts. */

#pragma once

#include "call.h"

/* The last item has no name. */
extern CallSpec STREAM_CALLS[];

/* ``parse_stream_id(text, sequence)``. */
PyObject *parse_stream_id_function(PyObject *module, PyObject *args);
