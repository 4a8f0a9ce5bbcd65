/* Routines that process every byte of a value: ``BITOP`` and ``BITCOUNT`` (``compat.redis.commands.bitmaps``), and the
 * CRC-64 and LZF decompression of the ``DUMP`` format (``compat.redis.commands.rdb``). */

#pragma once

#include "../base/common.h"

/* ``combine(name, values)``: return the result of the ``BITOP`` operation ``name``. */
PyObject *combine(PyObject *module, PyObject *args);

/* ``count_bits(value, begin, end)``: return the number of set bits in the byte range [begin, end). */
PyObject *count_bits(PyObject *module, PyObject *args);

/* Must run before the first ``crc64``. */
void fill_crc64_table(void);

/* ``crc64(data, initial=0)``: return the checksum of the ``DUMP`` format. */
PyObject *crc64(PyObject *module, PyObject *args);

/* Decompress LZF data to exactly ``size`` bytes. Returns None if the data is invalid. */
PyObject *expand(PyObject *module, PyObject *args);
