#include "decimal.h"

bool parse_decimal(Span text, int64_t *number)
{
    *number = 0;
    if (text.length == 0 || text.length > 18 || (text.data[0] == '0' && text.length > 1))
        return false;
    for (size_t i = 0; i < text.length; i++) {
        if (!is_digit(text.data[i]))
            return false;
        *number = *number * 10 + text.data[i] - '0';
    }
    return true;
}

bool parse_int64(Span text, int64_t *number)
{
    const uint8_t *pos = text.data, *end = pos + text.length;
    bool negative = pos < end && *pos == '-';
    pos += negative;
    if (pos == end || end - pos > 19 || (*pos == '0' && text.length > 1))
        return false;
    uint64_t magnitude = 0;
    for (; pos < end; pos++) {
        if (*pos < '0' || *pos > '9')
            return false;
        magnitude = magnitude * 10 + (uint64_t)(*pos - '0');
    }
    if (magnitude > (uint64_t)INT64_MAX + (uint64_t)negative)
        return false;
    *number = negative ? (int64_t)(0 - magnitude) : (int64_t)magnitude;
    return true;
}

bool put_decimal(Buffer *buffer, uint64_t number)
{
    char digits[20];
    int count = 0;
    do
        digits[sizeof digits - (size_t)++count] = (char)('0' + number % 10);
    while ((number /= 10) > 0);
    return put_bytes(buffer, digits + sizeof digits - count, (size_t)count);
}

bool put_signed_decimal(Buffer *buffer, int64_t number)
{
    return put_text(buffer, number < 0 ? "-" : "")
        && put_decimal(buffer, number < 0 ? 0 - (uint64_t)number : (uint64_t)number);
}
