/* A cursor over bytes that are being parsed. */

#pragma once

#include "common.h"

typedef struct {
    const uint8_t *pos, *end;
    /* The bytes that an incomplete value of a client lacks (see ``incomplete_value``). */
    size_t missing;
} Input;

static inline bool consume_byte(Input *input, uint8_t byte)
{
    if (input->pos >= input->end || *input->pos != byte)
        return false;
    input->pos++;
    return true;
}

static inline bool consume_text(Input *input, const char *text, size_t length)
{
    if ((size_t)(input->end - input->pos) < length || memcmp(input->pos, text, length) != 0)
        return false;
    input->pos += length;
    return true;
}
