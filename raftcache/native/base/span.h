/* A borrowed range of bytes. */

#pragma once

#include "common.h"

typedef struct {
    const uint8_t *data;
    size_t length;
} Span;

static inline Span text_span(const char *text)
{
    return (Span){(const uint8_t *)text, strlen(text)};
}

static inline bool same_spans(Span one, Span other)
{
    return one.length == other.length && memcmp(one.data, other.data, one.length) == 0;
}

static inline bool is_char(Span arg, uint8_t character)
{
    return arg.length == 1 && arg.data[0] == character;
}

/* Order like ``memcmp``, with a prefix first. */
static inline int compare_spans(Span one, Span other)
{
    int order = memcmp(one.data, other.data, one.length < other.length ? one.length : other.length);
    return order != 0 ? order : (one.length > other.length) - (one.length < other.length);
}

/* Return whether ``arg`` equals the lowercase ``word``, ignoring case. */
static inline bool is_word(Span arg, const char *word)
{
    return arg.length == strlen(word) && PyOS_strnicmp((const char *)arg.data, word, (Py_ssize_t)arg.length) == 0;
}
