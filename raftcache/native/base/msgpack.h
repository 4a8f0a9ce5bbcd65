/* The subset of MessagePack that operations and results use
 * (https://github.com/msgpack/msgpack/blob/master/spec.md). */

#pragma once

#include "buffer.h"
#include "input.h"

static inline char *write_big_endian(char *out, uint64_t number, int bytes)
{
    for (int i = bytes - 1; i >= 0; i--)
        *out++ = (char)(number >> 8 * i);
    return out;
}

/* Append a MessagePack header that carries ``number``, in its shortest form.
 *
 * A number below ``fix_limit`` is merged into the single byte ``fix_base``. ``markers`` lists the type bytes of the 1-,
 * 2-, 4- and 8-byte forms, with 0 for a form that does not exist. */
bool pack_header(Buffer *buffer, uint64_t number, unsigned fix_base, uint64_t fix_limit, const uint8_t markers[4]);

static const uint8_t UINT_MARKERS[] = {0xcc, 0xcd, 0xce, 0xcf}, ARRAY_MARKERS[] = {0, 0xdc, 0xdd, 0},
                     BIN_MARKERS[] = {0xc4, 0xc5, 0xc6, 0};

static inline bool pack_uint(Buffer *buffer, uint64_t number)
{
    return pack_header(buffer, number, 0, 128, UINT_MARKERS);
}

static inline bool pack_array(Buffer *buffer, uint64_t length)
{
    return pack_header(buffer, length, 0x90, 16, ARRAY_MARKERS);
}

static inline bool pack_bin(Buffer *buffer, Span span)
{
    return pack_header(buffer, span.length, 0, 0, BIN_MARKERS) && put_bytes(buffer, span.data, span.length);
}

/* The inverse of ``pack_header``. Returns false if the input is truncated or has another type. */
bool unpack_header(Input *input, uint64_t *number, unsigned fix_base, uint64_t fix_limit, const uint8_t markers[4]);

static inline bool unpack_uint(Input *input, uint64_t *number)
{
    return unpack_header(input, number, 0, 128, UINT_MARKERS);
}

static inline bool unpack_array(Input *input, uint64_t *length)
{
    return unpack_header(input, length, 0x90, 16, ARRAY_MARKERS);
}

static inline bool unpack_bin(Input *input, Span *span)
{
    uint64_t length;
    if (!unpack_header(input, &length, 0, 0, BIN_MARKERS) || (uint64_t)(input->end - input->pos) < length)
        return false;
    *span = (Span){input->pos, (size_t)length};
    input->pos += length;
    return true;
}

#define FIXSTR 0xa0

/* Encode a string of at most 31 bytes. */
bool pack_short_str(Buffer *out, const char *text);

/* Decode a string of at most 31 bytes. */
bool unpack_short_str(Input *input, Span *span);

#define NIL 0xc0
#define FALSE_ 0xc2

/* Append a signed integer in its shortest form. */
bool pack_int(Buffer *buffer, int64_t number);

/* Decode an integer in any form. Returns false if it is truncated, has another type or exceeds ``INT64_MAX``. */
bool unpack_int(Input *input, int64_t *number);

/* Skip one value of any type that an operation can contain. Returns false if the value is invalid or truncated. */
bool skip_value(Input *input, int depth);
