/* A cache entry, stored as a single block that contains its key and value. */

#pragma once

#include "packed.h"

#define NOT_IN_HEAP UINT32_MAX

typedef struct {
    uint64_t version;
    /* Expiration time in milliseconds on the group clock, or 0 for none. */
    int64_t deadline;
    /* Low 32 bits of the key's hash, which determine its index slot. */
    uint32_t hash;
    /* Position in the deadline heap, or NOT_IN_HEAP. */
    uint32_t heap_index;
    /* Position in an eviction queue (``storage/eviction.h``). */
    uint32_t chunk;
    uint16_t slot;
    uint16_t key_bytes;
    uint32_t value_bytes;
    uint32_t flags;
    /* Number of snapshots that do not need the block, because they started before it existed or have read it. */
    uint32_t created_at_snapshot;
    uint8_t pinned : 1;
    /* Whether the entry is being written and is temporarily exempt from eviction. */
    uint8_t spared : 1;
    /* Whether an absolute Unix expiration time precedes the key in ``data``. */
    uint8_t has_date : 1;
    /* Whether a fencing token precedes the key in ``data``, after the Unix expiration time. */
    uint8_t has_token : 1;
    /* Whether ``data`` holds a pointer to a Python object instead of the value. Values longer than
     * ``knobs.inline_bytes`` are stored like this, so that they are never copied. */
    uint8_t is_object : 1;
    /* Whether the value is a ``cache.types.collection.Collection``. If so, ``value_bytes`` is its ``size``. It is
     * packed into ``data`` (``storage/packed.h``). */
    uint8_t is_collection : 1;
    /* Eviction policy generation that the entry belongs to (``storage/table.h``). */
    uint8_t policy_generation : 1;
    /* Whether the entry is in the CONDEMNED queue, or was when it became unclassified. */
    uint8_t condemned : 1;
    /* The generation of the last touch (see ``mark_accessed``), or 0 for none. */
    uint8_t access_generation;
    uint8_t data[];
} Entry;

static inline bool is_packed(const Entry *entry)
{
    return entry->is_collection && !entry->is_object;
}

static inline uint8_t *key_of(Entry *entry)
{
    return entry->data + 8 * (entry->has_date + entry->has_token);
}

static inline Span key_span(Entry *entry)
{
    return (Span){key_of(entry), entry->key_bytes};
}

static inline int64_t date_of(const Entry *entry)
{
    int64_t date = 0;
    if (entry->has_date)
        memcpy(&date, entry->data, 8);
    return date;
}

/* Return the entry's fencing token if it differs from the version, otherwise 0. */
static inline uint64_t token_of(const Entry *entry)
{
    uint64_t token = 0;
    if (entry->has_token)
        memcpy(&token, entry->data + 8 * entry->has_date, 8);
    return token;
}

/* Set the fencing token, where 0 means the version. It must be 0 if the entry has no space for one. */
static inline void set_token(Entry *entry, uint64_t token)
{
    assert(entry->has_token || token == 0);
    if (entry->has_token)
        memcpy(entry->data + 8 * entry->has_date, &token, 8);
}

static inline uint8_t *value_storage(Entry *entry)
{
    return key_of(entry) + entry->key_bytes;
}

/* Return whether ``entry`` holds a packed collection of the type ``kind``. */
static inline bool has_packed(Entry *entry, const CollectionType *kind)
{
    return is_packed(entry) && value_storage(entry)[PACKED_TYPE] == kind - collection_types;
}

static inline PyObject *object_of(Entry *entry)
{
    PyObject *object;
    memcpy(&object, value_storage(entry), sizeof object);
    return object;
}

/* Return the bytes of a string value, whether it is inline or an object. */
static inline Span bytes_of(Entry *entry)
{
    const uint8_t *data = entry->is_object ? (uint8_t *)PyBytes_AS_STRING(object_of(entry)) : value_storage(entry);
    return (Span){data, entry->value_bytes};
}

/* Return a new reference to the value. */
static inline PyObject *value_of(Entry *entry)
{
    if (entry->is_object)
        return Py_NewRef(object_of(entry));
    if (entry->is_collection)
        return unpack_collection(value_storage(entry), NULL);
    return PyBytes_FromStringAndSize((const char *)value_storage(entry), entry->value_bytes);
}

static inline bool has_key(Entry *entry, Span key)
{
    return entry->key_bytes == key.length && memcmp(key_of(entry), key.data, key.length) == 0;
}

/* Compare the entry's key with ``key``, like ``memcmp``. Most keys differ early, which saves the call. */
static inline int compare_key(Entry *entry, Span key)
{
    size_t length = Py_MIN(entry->key_bytes, key.length);
    for (size_t end = 8; end <= 16 && end <= length; end += 8) {
        uint64_t own, other;
        memcpy(&own, key_of(entry) + end - 8, 8);
        memcpy(&other, key.data + end - 8, 8);
        if (own != other)
            return __builtin_bswap64(own) < __builtin_bswap64(other) ? -1 : 1;
    }
    int order = memcmp(key_of(entry), key.data, length);
    return order != 0 ? order : (entry->key_bytes > key.length) - (entry->key_bytes < key.length);
}

/* Return whether ``entry`` expires before ``other``. Ties are broken by key. */
static inline bool expires_before(Entry *entry, Entry *other)
{
    if (entry->deadline != other->deadline)
        return entry->deadline < other->deadline;
    return compare_key(entry, key_span(other)) < 0;
}

/* Allocate an entry, whose value the caller fills in. Returns NULL if out of memory. */
Entry *new_block(Span key, size_t value_bytes, bool is_object, int64_t date, uint64_t token);

/* Free an entry and release its value. No index, queue or snapshot may refer to it. */
void free_block(Entry *entry);
