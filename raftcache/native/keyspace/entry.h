/* One entry: a block with its key and value. */

#pragma once

#include "../base/alloc.h"
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#include "../base/tunables.h"

/* Let an array, whose address is at ``array``, have room for twice as many items. False: no memory. */
static int double_room(void *array, uint32_t *room, size_t item_bytes)
{
    void *items;
    uint32_t more = *room ? *room * 2 : 4;
    memcpy(&items, array, sizeof items);
    if ((items = raw_realloc(items, more * item_bytes)) == NULL)
        return 0;
    memcpy(array, &items, sizeof items);
    *room = more;
    return 1;
}

/* Whether there is room for one more item, perhaps now. False: no memory. */
#define HAS_ROOM(items, count, room) ((count) < (room) || double_room(&(items), &(room), sizeof *(items)))

#define NOWHERE UINT32_MAX

typedef struct {
    uint64_t version;
    int64_t deadline;
    /* Machine time in milliseconds at which it expires; 0: never. */
    uint32_t hash;
    /* The low half of the key's hash: its place in the index. */
    uint32_t heap;
    /* Its place among the deadlines, or NOWHERE. */
    uint32_t chunk;
    uint16_t place;
    /* Its place in a queue (``keyspace/eviction.h``). */
    uint16_t key_bytes;
    uint32_t value_bytes;
    uint32_t flags;
    uint32_t born;
    /* Number of snapshots that had begun when the block was made. */
    uint8_t kept : 1;
    /* It may not be evicted. */
    uint8_t spared : 1;
    /* It is being written: it may not be evicted now. */
    uint8_t dated : 1;
    /* A Unix time of expiry stands before the key. */
    uint8_t is_object : 1;
    /* The value is an object, whose address stands in its place. Values longer than ``knobs.inline_bytes``
       are: they are neither copied in nor out. */
    uint8_t is_collection : 1;
    /* The object is a ``cache.types.collection.Collection``, and ``value_bytes`` its size: it has no bytes. */
    uint8_t turn : 1;
    /* Which of a table's orders it is in (``keyspace/table.h``). */
    uint8_t noted;
    /* The generation in which a use was last noted; 0: in none. */
    uint8_t data[];
} Entry;

typedef struct {
    const uint8_t *data;
    size_t length;
} Span;

static inline uint8_t *key_of(Entry *entry)
{
    return entry->data + (entry->dated ? 8 : 0);
}

static inline Span key_in(Entry *entry)
{
    return (Span){key_of(entry), entry->key_bytes};
}

static inline int64_t date_of(const Entry *entry)
{
    int64_t date = 0;
    if (entry->dated)
        memcpy(&date, entry->data, 8);
    return date;
}

static inline uint8_t *place_of_value(Entry *entry)
{
    return key_of(entry) + entry->key_bytes;
}

static inline PyObject *object_of(Entry *entry)
{
    PyObject *object;
    memcpy(&object, place_of_value(entry), sizeof object);
    return object;
}

/* The bytes of a string, wherever they are. */
static inline Span bytes_of(Entry *entry)
{
    const uint8_t *data = entry->is_object ? (uint8_t *)PyBytes_AS_STRING(object_of(entry)) : place_of_value(entry);
    return (Span){data, entry->value_bytes};
}

/* A new reference to the value. */
static inline PyObject *value_of(Entry *entry)
{
    if (entry->is_object)
        return Py_NewRef(object_of(entry));
    return PyBytes_FromStringAndSize((const char *)place_of_value(entry), entry->value_bytes);
}

static inline int has_key(Entry *entry, Span key)
{
    return entry->key_bytes == key.length && memcmp(key_of(entry), key.data, key.length) == 0;
}

/* Whether ``entry`` expires before ``other``; at the same time the lesser key goes first. */
static inline int expires_before(Entry *entry, Entry *other)
{
    if (entry->deadline != other->deadline)
        return entry->deadline < other->deadline;
    size_t shorter = entry->key_bytes < other->key_bytes ? entry->key_bytes : other->key_bytes;
    int order = memcmp(key_of(entry), key_of(other), shorter);
    return order != 0 ? order < 0 : entry->key_bytes < other->key_bytes;
}

/* A block for a key and a value of ``value_bytes``, which the caller fills in. ``NULL``: no memory. */
static Entry *new_block(Span key, size_t value_bytes, int is_object, int64_t date)
{
    size_t own = is_object ? sizeof(PyObject *) : value_bytes;
    Entry *entry = small_malloc(sizeof(Entry) + (date ? 8 : 0) + key.length + own);
    if (entry == NULL)
        return NULL;
    memset(entry, 0, sizeof(Entry));
    entry->heap = NOWHERE;
    entry->key_bytes = (uint16_t)key.length;
    entry->value_bytes = (uint32_t)value_bytes;
    entry->is_object = is_object != 0;
    if (date) {
        entry->dated = 1;
        memcpy(entry->data, &date, 8);
    }
    memcpy(key_of(entry), key.data, key.length);
    return entry;
}

static void free_block(Entry *entry)
{
    if (entry->is_object)
        Py_DECREF(object_of(entry));
    small_free(entry);
}
