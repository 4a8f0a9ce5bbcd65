/* Growing buffers, and as much of MessagePack as operations and results need
   (https://github.com/msgpack/msgpack/blob/master/spec.md). */

#pragma once

#include "../keyspace/entry.h"

typedef struct {
    char *bytes;
    size_t used, room;
} Buffer;

/* Room for ``more`` bytes at the end of a buffer. ``NULL``: no memory. */
static inline char *grown(Buffer *buffer, size_t more)
{
    if (buffer->bytes == NULL || buffer->used + more > buffer->room) {
        size_t room = buffer->room * 2 < 256 ? 256 : buffer->room * 2;
        while (room < buffer->used + more)
            room *= 2;
        char *bytes = raw_realloc(buffer->bytes, room);
        if (bytes == NULL)
            return NULL;
        buffer->bytes = bytes, buffer->room = room;
    }
    return buffer->bytes + buffer->used;
}

static inline void free_buffer(Buffer *buffer)
{
    raw_free(buffer->bytes);
    memset(buffer, 0, sizeof *buffer);
}

static inline int put_bytes(Buffer *buffer, const void *bytes, size_t length)
{
    char *end = grown(buffer, length);
    if (end == NULL)
        return 0;
    memcpy(end, bytes, length);
    buffer->used += length;
    return 1;
}

static inline int put_text(Buffer *buffer, const char *text)
{
    return put_bytes(buffer, text, strlen(text));
}

/* A number as decimal text. */
static inline int put_decimal(Buffer *buffer, uint64_t number)
{
    char digits[20];
    int count = 0;
    do
        digits[sizeof digits - (size_t)++count] = (char)('0' + number % 10);
    while ((number /= 10) > 0);
    return put_bytes(buffer, digits + sizeof digits - count, (size_t)count);
}

static inline int put_number(Buffer *buffer, int64_t number)
{
    return put_text(buffer, number < 0 ? "-" : "")
        && put_decimal(buffer, number < 0 ? 0 - (uint64_t)number : (uint64_t)number);
}

/* A signed 64-bit integer in canonical decimal: ``strings.parse_integer``. */
static int parse_number(Span text, int64_t *number)
{
    const uint8_t *at = text.data, *end = at + text.length;
    int negative = at < end && *at == '-';
    at += negative;
    if (at == end || end - at > 19 || (*at == '0' && text.length > 1))
        return 0;
    uint64_t read = 0;
    for (; at < end; at++) {
        if (*at < '0' || *at > '9')
            return 0;
        read = read * 10 + (uint64_t)(*at - '0');
    }
    if (read > (uint64_t)INT64_MAX + (uint64_t)negative)
        return 0;
    *number = negative ? (int64_t)(0 - read) : (int64_t)read;
    return 1;
}

static inline char *big_endian(char *to, uint64_t number, int bytes)
{
    for (int at = bytes - 1; at >= 0; at--)
        *to++ = (char)(number >> 8 * at);
    return to;
}

/* A head with a number after it, in the shortest form. ``kinds``: the first bytes of the forms with 1,
   2, 4 and 8 bytes, 0 where there is none. ``fixed``: that of the form without, for less than
   ``most``. */
static int put_head(Buffer *buffer, uint64_t number, unsigned fixed, uint64_t most, const uint8_t kinds[4])
{
    char *end = grown(buffer, 9);
    if (end == NULL)
        return 0;
    if (number < most)
        *end++ = (char)(fixed | number);
    else
        for (int form = 0; form < 4; form++)
            if (kinds[form] != 0 && (form == 3 || number >> (8 << form) == 0)) {
                *end++ = (char)kinds[form];
                end = big_endian(end, number, 1 << form);
                break;
            }
    buffer->used = (size_t)(end - buffer->bytes);
    return 1;
}

static const uint8_t INTEGERS[] = {0xcc, 0xcd, 0xce, 0xcf}, ARRAYS[] = {0, 0xdc, 0xdd, 0},
                     BINARIES[] = {0xc4, 0xc5, 0xc6, 0};

static inline int put_integer(Buffer *buffer, uint64_t number)
{
    return put_head(buffer, number, 0, 128, INTEGERS);
}

static inline int put_array(Buffer *buffer, uint64_t length)
{
    return put_head(buffer, length, 0x90, 16, ARRAYS);
}

static inline int put_binary(Buffer *buffer, Span span)
{
    return put_head(buffer, span.length, 0, 0, BINARIES) && put_bytes(buffer, span.data, span.length);
}

typedef struct {
    const uint8_t *at, *end;
} Input;

/* Read a head as ``put_head`` writes it, in any form. False: there is none. */
static int take_head(Input *input, uint64_t *number, unsigned fixed, uint64_t most, const uint8_t kinds[4])
{
    if (input->at >= input->end)
        return 0;
    uint8_t first = *input->at;
    if (first >= fixed && first - fixed < most) {
        *number = first - fixed, input->at++;
        return 1;
    }
    for (int form = 0; form < 4; form++)
        if (kinds[form] != 0 && first == kinds[form] && input->end - input->at > 1 << form) {
            *number = 0;
            input->at++;
            for (int at = 0; at < 1 << form; at++)
                *number = *number << 8 | *input->at++;
            return 1;
        }
    return 0;
}

static inline int take_integer(Input *input, uint64_t *number)
{
    return take_head(input, number, 0, 128, INTEGERS);
}

static inline int take_array(Input *input, uint64_t *length)
{
    return take_head(input, length, 0x90, 16, ARRAYS);
}

static inline int take_binary(Input *input, Span *span)
{
    uint64_t length;
    if (!take_head(input, &length, 0, 0, BINARIES) || (uint64_t)(input->end - input->at) < length)
        return 0;
    *span = (Span){input->at, (size_t)length};
    input->at += length;
    return 1;
}

#define NIL 0xc0
#define FALSE_ 0xc2

static inline int take_byte(Input *input, uint8_t byte)
{
    if (input->at >= input->end || *input->at != byte)
        return 0;
    input->at++;
    return 1;
}

/* A signed integer in its shortest form. */
static int put_signed(Buffer *buffer, int64_t number)
{
    static const uint8_t NEGATIVES[] = {0xd0, 0xd1, 0xd2, 0xd3};
    if (number >= 0)
        return put_integer(buffer, (uint64_t)number);
    char *end = grown(buffer, 9);
    if (end == NULL)
        return 0;
    int form = 0;
    while (form < 3 && number < -((int64_t)1 << ((8 << form) - 1)))
        form++;
    if (number >= -32)
        *end++ = (char)number;
    else {
        *end++ = (char)NEGATIVES[form];
        end = big_endian(end, (uint64_t)number, 1 << form);
    }
    buffer->used = (size_t)(end - buffer->bytes);
    return 1;
}

static int take_signed(Input *input, int64_t *number)
{
    uint64_t read;
    if (input->at >= input->end)
        return 0;
    uint8_t first = *input->at;
    if (first >= 0xe0) {
        *number = (int8_t)first, input->at++;
        return 1;
    }
    if (first >= 0xd0 && first <= 0xd3) {
        int bytes = 1 << (first - 0xd0);
        if (input->end - input->at <= bytes)
            return 0;
        read = input->at[1] & 0x80 ? UINT64_MAX : 0;
        for (int at = 1; at <= bytes; at++)
            read = read << 8 | input->at[at];
        *number = (int64_t)read, input->at += bytes + 1;
        return 1;
    }
    if (!take_integer(input, &read) || read > INT64_MAX)
        return 0;
    *number = (int64_t)read;
    return 1;
}

/* Skip any value that an operation can have. False: there is none. */
static int skip_value(Input *input, int depth)
{
    static const uint8_t TEXTS[] = {0xd9, 0xda, 0xdb, 0};
    uint64_t length;
    Span span;
    if (input->at >= input->end || depth > 32)
        return 0;
    uint8_t first = *input->at;
    size_t fixed = 0;
    if (first < 0x80 || first >= 0xe0 || first == NIL || first == FALSE_ || first == FALSE_ + 1)
        fixed = 1;
    else if ((first >= 0xcc && first <= 0xcf) || (first >= 0xd0 && first <= 0xd3))
        fixed = 1 + ((size_t)1 << (first & 3));
    else if (first == 0xca || first == 0xcb)
        fixed = first == 0xca ? 5 : 9;
    if (fixed) {
        int there = (size_t)(input->end - input->at) >= fixed;
        input->at += there ? fixed : 0;
        return there;
    }
    if (take_head(input, &length, 0xa0, 32, TEXTS)) {
        int there = (uint64_t)(input->end - input->at) >= length;
        input->at += there ? length : 0;
        return there;
    }
    if (take_binary(input, &span))
        return 1;
    if (!take_array(input, &length))
        return 0;
    while (length-- > 0)
        if (!skip_value(input, depth + 1))
            return 0;
    return 1;
}
