#include "msgpack.h"

bool pack_header(Buffer *buffer, uint64_t number, unsigned fix_base, uint64_t fix_limit, const uint8_t markers[4])
{
    char *end = buffer_reserve(buffer, 9);
    if (end == NULL)
        return false;
    if (number < fix_limit)
        *end++ = (char)(fix_base | number);
    else
        for (int form = 0; form < 4; form++)
            if (markers[form] != 0 && (form == 3 || number >> (8 << form) == 0)) {
                *end++ = (char)markers[form];
                end = write_big_endian(end, number, 1 << form);
                break;
            }
    buffer->used = (size_t)(end - buffer->bytes);
    return true;
}

bool unpack_header(Input *input, uint64_t *number, unsigned fix_base, uint64_t fix_limit, const uint8_t markers[4])
{
    if (input->pos >= input->end)
        return false;
    uint8_t first = *input->pos;
    if (first >= fix_base && first - fix_base < fix_limit) {
        *number = first - fix_base;
        input->pos++;
        return true;
    }
    for (int form = 0; form < 4; form++)
        if (markers[form] != 0 && first == markers[form] && input->end - input->pos > 1 << form) {
            *number = 0;
            input->pos++;
            for (int i = 0; i < 1 << form; i++)
                *number = *number << 8 | *input->pos++;
            return true;
        }
    return false;
}

bool pack_short_str(Buffer *out, const char *text)
{
    size_t length = strlen(text);
    assert(length <= 31);
    uint8_t header = (uint8_t)(FIXSTR | length);
    return put_bytes(out, &header, 1) && put_bytes(out, text, length);
}

bool unpack_short_str(Input *input, Span *span)
{
    if (input->pos == input->end || (*input->pos & 0xe0) != FIXSTR || input->end - input->pos <= (*input->pos & 0x1f))
        return false;
    *span = (Span){input->pos + 1, *input->pos & 0x1fu};
    input->pos += 1 + span->length;
    return true;
}

bool pack_int(Buffer *buffer, int64_t number)
{
    static const uint8_t INT_MARKERS[] = {0xd0, 0xd1, 0xd2, 0xd3};
    if (number >= 0)
        return pack_uint(buffer, (uint64_t)number);
    char *end = buffer_reserve(buffer, 9);
    if (end == NULL)
        return false;
    int form = 0;
    while (form < 3 && number < -((int64_t)1 << ((8 << form) - 1)))
        form++;
    if (number >= -32)
        *end++ = (char)number;
    else {
        *end++ = (char)INT_MARKERS[form];
        end = write_big_endian(end, (uint64_t)number, 1 << form);
    }
    buffer->used = (size_t)(end - buffer->bytes);
    return true;
}

bool unpack_int(Input *input, int64_t *number)
{
    uint64_t raw;
    if (input->pos >= input->end)
        return false;
    uint8_t first = *input->pos;
    if (first >= 0xe0) {
        *number = (int8_t)first;
        input->pos++;
        return true;
    }
    if (first >= 0xd0 && first <= 0xd3) {
        int bytes = 1 << (first - 0xd0);
        if (input->end - input->pos <= bytes)
            return false;
        raw = input->pos[1] & 0x80 ? UINT64_MAX : 0;
        for (int i = 1; i <= bytes; i++)
            raw = raw << 8 | input->pos[i];
        *number = (int64_t)raw;
        input->pos += bytes + 1;
        return true;
    }
    if (!unpack_uint(input, &raw) || raw > INT64_MAX)
        return false;
    *number = (int64_t)raw;
    return true;
}

bool skip_value(Input *input, int depth)
{
    static const uint8_t STR_MARKERS[] = {0xd9, 0xda, 0xdb, 0};
    uint64_t length;
    Span span;
    if (input->pos >= input->end || depth > 32)
        return false;
    uint8_t first = *input->pos;
    size_t size = 0;
    if (first < 0x80 || first >= 0xe0 || first == NIL || first == FALSE_ || first == FALSE_ + 1)
        size = 1;
    else if ((first >= 0xcc && first <= 0xcf) || (first >= 0xd0 && first <= 0xd3))
        size = 1 + ((size_t)1 << (first & 3));
    else if (first == 0xca || first == 0xcb)
        size = first == 0xca ? 5 : 9;
    if (size) {
        bool complete = (size_t)(input->end - input->pos) >= size;
        input->pos += complete ? size : 0;
        return complete;
    }
    if (unpack_header(input, &length, 0xa0, 32, STR_MARKERS)) {
        bool complete = (uint64_t)(input->end - input->pos) >= length;
        input->pos += complete ? length : 0;
        return complete;
    }
    if (unpack_bin(input, &span))
        return true;
    if (!unpack_array(input, &length))
        return false;
    while (length-- > 0)
        if (!skip_value(input, depth + 1))
            return false;
    return true;
}
