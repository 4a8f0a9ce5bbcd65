#include "slots.h"

#include "../base/bindings.h"
#include "databases.h"

#define PREFIX_FILTER_SIZE 256
#define CRC_STEP 8

/* crc16_table[k][b] is the contribution of byte ``b`` to a CRC16 (XMODEM) when k more bytes follow it. This processes 8
 * bytes per step (Kounavis and Berry, "slicing-by-8"). */
static uint16_t crc16_table[CRC_STEP][256];

void fill_crc_tables(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint16_t crc = (uint16_t)(byte << 8);
        for (int bit = 0; bit < 8; bit++)
            crc = (uint16_t)(crc & 0x8000 ? crc << 1 ^ 0x1021 : crc << 1);
        crc16_table[0][byte] = crc;
    }
    for (int k = 1; k < CRC_STEP; k++)
        for (int byte = 0; byte < 256; byte++) {
            uint16_t crc = crc16_table[k - 1][byte];
            crc16_table[k][byte] = (uint16_t)(crc << 8 ^ crc16_table[0][crc >> 8]);
        }
}

static uint16_t crc16(const uint8_t *data, size_t length)
{
    uint16_t crc = 0;
    for (; length >= CRC_STEP; data += CRC_STEP, length -= CRC_STEP)
        crc = crc16_table[7][data[0] ^ crc >> 8] ^ crc16_table[6][data[1] ^ (crc & 255)] ^ crc16_table[5][data[2]]
            ^ crc16_table[4][data[3]] ^ crc16_table[3][data[4]] ^ crc16_table[2][data[5]] ^ crc16_table[1][data[6]]
            ^ crc16_table[0][data[7]];
    for (; length > 0; data++, length--)
        crc = (uint16_t)(crc << 8 ^ crc16_table[0][crc >> 8 ^ *data]);
    return crc;
}

/* Return the number of leading bytes of ``name`` that a ``colocate_prefixes`` pattern matches, or 0. */
static size_t match_prefix(const uint8_t *pattern, const uint8_t *name, size_t length)
{
    size_t pos = 0;
    for (; *pattern; pattern++) {
        if (*pattern != '*') {
            if (pos == length || name[pos++] != *pattern)
                return 0;
        } else if (pattern[1] == 0)
            return length;
        else
            while (pos < length && name[pos] != pattern[1])
                pos++;
    }
    return pos;
}

/* Return how many leading bytes of a key without a hash tag determine its slot. */
static inline size_t hashed_length(PyObject *slot_map, const uint8_t *name, size_t length)
{
    const uint8_t *filter = (const uint8_t *)PyBytes_AS_STRING(slot_map) + HASH_SLOTS;
    if (length < 2 || !filter[(31 * name[0] + name[1]) % PREFIX_FILTER_SIZE])
        return length;
    const uint8_t *end = filter - HASH_SLOTS + PyBytes_GET_SIZE(slot_map);
    for (const uint8_t *pattern = filter + PREFIX_FILTER_SIZE; pattern < end;
         pattern += strlen((const char *)pattern) + 1) {
        size_t matched = match_prefix(pattern, name, length);
        if (matched)
            return matched;
    }
    return length;
}

/* Return the text between the first ``{`` and the next ``}``, which is empty if the key has no hash tag. */
static inline Span hash_tag(const uint8_t *key, size_t length)
{
    const uint8_t *brace = memchr(key, '{', length);
    if (brace == NULL)
        return (Span){NULL, 0};
    const uint8_t *start = brace + 1;
    const uint8_t *end = memchr(start, '}', (size_t)(key + length - start));
    return (Span){start, end == NULL ? 0 : (size_t)(end - start)};
}

uint16_t hash_slot(PyObject *slot_map, const uint8_t *key, size_t length)
{
    if (database_of(key, length) != 0) {
        key += DATABASE_PREFIX;
        length -= DATABASE_PREFIX;
    }
    Span tag = hash_tag(key, length);
    if (tag.length > 0)
        return crc16(tag.data, tag.length) % HASH_SLOTS;
    if (slot_map != Py_None)
        length = hashed_length(slot_map, key, length);
    return crc16(key, length) % HASH_SLOTS;
}

bool is_slot_map(PyObject *slot_map)
{
    return PyBytes_Check(slot_map) && PyBytes_GET_SIZE(slot_map) >= HASH_SLOTS + PREFIX_FILTER_SIZE;
}

static PyObject *group_of_key(PyObject *key, PyObject *slot_map)
{
    if (!PyBytes_Check(key)) {
        PyErr_SetString(PyExc_TypeError, "key must be bytes");
        return NULL;
    }
    return PyLong_FromLong(group_in(slot_map, (const uint8_t *)PyBytes_AS_STRING(key), (size_t)PyBytes_GET_SIZE(key)));
}

/* Check that there are two arguments and that the second is a slot map (``SlotMap.native``). */
static bool check_slot_map_args(PyObject *const *args, Py_ssize_t count)
{
    if (count == 2 && is_slot_map(args[1]))
        return true;
    PyErr_SetString(PyExc_TypeError, "expected 2 arguments: the key or keys, and a slot map");
    return false;
}

PyObject *group_of(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    return check_slot_map_args(args, count) ? group_of_key(args[0], args[1]) : NULL;
}

PyObject *is_in_group(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    PyObject *group = check_arg_count(3, count) ? group_of(module, (PyObject *[]){args[2], args[1]}, 2) : NULL;
    if (group != NULL)
        Py_SETREF(group, PyObject_RichCompare(group, args[0], Py_EQ));
    return group;
}

PyObject *groups_of(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (!check_slot_map_args(args, count))
        return NULL;
    PyObject *keys = PySequence_Fast(args[0], "keys must be a sequence");
    PyObject *groups = keys == NULL ? NULL : PyList_New(PySequence_Fast_GET_SIZE(keys));
    for (Py_ssize_t i = 0; groups != NULL && i < PyList_GET_SIZE(groups); i++) {
        PyObject *group = group_of_key(PySequence_Fast_GET_ITEM(keys, i), args[1]);
        if (group == NULL)
            Py_CLEAR(groups);
        else
            PyList_SET_ITEM(groups, i, group);
    }
    Py_XDECREF(keys);
    return groups;
}
