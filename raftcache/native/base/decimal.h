/* Parsing and formatting of decimal integers. */

#pragma once

#include "buffer.h"

static inline bool is_digit(uint8_t byte)
{
    return byte >= '0' && byte <= '9';
}

/* Parse all of ``text`` as an unsigned number of at most 18 digits without leading zeros. Returns false if invalid. */
bool parse_decimal(Span text, int64_t *number);

/* Parse a signed 64-bit integer in canonical decimal form, like Redis's ``string2ll``. */
bool parse_int64(Span text, int64_t *number);

/* Append a number. Returns false if out of memory. */
bool put_decimal(Buffer *buffer, uint64_t number);

/* Like ``put_decimal``, with a ``-`` if the number is negative. */
bool put_signed_decimal(Buffer *buffer, int64_t number);
