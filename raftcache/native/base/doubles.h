/* Parsing and formatting of doubles as in Redis, and the parsers of numbers for Python. */

#pragma once

#include "buffer.h"

/* Parse the bound of a score range. Overflow yields infinity. Underflow and an empty text yield 0. Returns false if it
 * is invalid, and on a Python error. */
bool parse_score_bound(Span text, double *number);

/* Like ``parse_score_bound``, but an empty text, overflow and underflow are invalid. */
bool parse_double(Span text, double *number);

#define DOUBLE_TEXT_BYTES 40

/* Format a double as Redis 7.2 does (``d2string``, ``fpconv_dtoa``). The length is 0 on a Python error. */
Span format_double(double number, char text[DOUBLE_TEXT_BYTES]);

/* ``parse_integer(text)``, ``parse_double(text)`` and ``format_double(number)``. */
PyObject *parse_integer_function(PyObject *module, PyObject *text);
PyObject *parse_double_function(PyObject *module, PyObject *text);
PyObject *format_double_function(PyObject *module, PyObject *number);
