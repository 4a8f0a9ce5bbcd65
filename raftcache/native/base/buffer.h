/* Growable byte buffers and arrays. */

#pragma once

#include "alloc.h"
#include "span.h"

typedef struct {
    char *bytes;
    size_t used, capacity;
} Buffer;

static inline Span span_of(const Buffer *buffer)
{
    return (Span){(const uint8_t *)buffer->bytes, buffer->used};
}

/* Reserve ``extra`` bytes at the end of a buffer. Returns a pointer to them, or NULL if out of memory. */
static inline char *buffer_reserve(Buffer *buffer, size_t extra)
{
    if (buffer->bytes == NULL || buffer->used + extra > buffer->capacity) {
        size_t capacity = buffer->capacity * 2 < 256 ? 256 : buffer->capacity * 2;
        while (capacity < buffer->used + extra)
            capacity *= 2;
        char *bytes = raw_realloc(buffer->bytes, capacity);
        if (bytes == NULL)
            return NULL;
        buffer->bytes = bytes;
        buffer->capacity = capacity;
    }
    return buffer->bytes + buffer->used;
}

static inline void free_buffer(Buffer *buffer)
{
    raw_free(buffer->bytes);
    memset(buffer, 0, sizeof *buffer);
}

static inline bool put_bytes(Buffer *buffer, const void *bytes, size_t length)
{
    char *end = buffer_reserve(buffer, length);
    if (end == NULL)
        return false;
    memcpy(end, bytes, length);
    buffer->used += length;
    return true;
}

static inline bool put_text(Buffer *buffer, const char *text)
{
    return put_bytes(buffer, text, strlen(text));
}

/* Double the capacity of an array. ``array`` is the address of the array pointer. Returns false if out of memory. */
bool grow_array(void *array, uint32_t *capacity, size_t item_bytes);

/* Ensure capacity for one more item, growing the array if necessary. Evaluates to false if out of memory. */
#define ENSURE_CAPACITY(items, count, capacity) \
    ((count) < (capacity) || grow_array(&(items), &(capacity), sizeof *(items)))
