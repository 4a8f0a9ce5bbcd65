/* The groups of keys: what ``cluster.slots.SlotMap`` asks for every operation. */

#pragma once

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

#include "databases.h"

#define HASH_SLOTS 16384
#define BEGINNINGS 256
#define STEP 8

/* after[k][b]: the trace that a byte ``b`` leaves in a CRC16 (XMODEM) when k more bytes follow it, so that
   eight bytes take one step (Kounavis and Berry, "slicing-by-8"). */
static uint16_t after[STEP][256];

static void fill_crc_tables(void)
{
    for (int byte = 0; byte < 256; byte++) {
        uint16_t crc = (uint16_t)(byte << 8);
        for (int bit = 0; bit < 8; bit++)
            crc = (uint16_t)(crc & 0x8000 ? crc << 1 ^ 0x1021 : crc << 1);
        after[0][byte] = crc;
    }
    for (int more = 1; more < STEP; more++)
        for (int byte = 0; byte < 256; byte++) {
            uint16_t crc = after[more - 1][byte];
            after[more][byte] = (uint16_t)(crc << 8 ^ after[0][crc >> 8]);
        }
}

static uint16_t crc16(const uint8_t *data, Py_ssize_t length)
{
    uint16_t crc = 0;
    for (; length >= STEP; data += STEP, length -= STEP)
        crc = after[7][data[0] ^ crc >> 8] ^ after[6][data[1] ^ (crc & 255)] ^ after[5][data[2]] ^ after[4][data[3]]
            ^ after[3][data[4]] ^ after[2][data[5]] ^ after[1][data[6]] ^ after[0][data[7]];
    for (; length > 0; data++, length--)
        crc = (uint16_t)(crc << 8 ^ after[0][crc >> 8 ^ *data]);
    return crc;
}

/* The length of the beginning of a name that fits a pattern of ``together``; 0: it does not fit. */
static size_t fitting(const uint8_t *pattern, const uint8_t *name, size_t length)
{
    size_t at = 0;
    for (; *pattern; pattern++) {
        if (*pattern != '*') {
            if (at == length || name[at++] != *pattern)
                return 0;
        } else if (pattern[1] == 0)
            return length;
        else
            while (at < length && name[at] != pattern[1])
                at++;
    }
    return at;
}

/* The length of the part of a name without a hash tag that is hashed. */
static inline size_t hashed_length(PyObject *table, const uint8_t *name, size_t length)
{
    const uint8_t *begins = (const uint8_t *)PyBytes_AS_STRING(table) + HASH_SLOTS;
    if (length < 2 || !begins[(31 * name[0] + name[1]) % BEGINNINGS])
        return length;
    const uint8_t *end = begins - HASH_SLOTS + PyBytes_GET_SIZE(table);
    for (const uint8_t *pattern = begins + BEGINNINGS; pattern < end; pattern += strlen((const char *)pattern) + 1) {
        size_t fits = fitting(pattern, name, length);
        if (fits)
            return fits;
    }
    return length;
}

/* The slot that has a key: ``SlotMap.slot_of``. ``table``: ``SlotMap.native``; ``None`` if there is one group. */
static uint16_t hash_slot(PyObject *table, const uint8_t *key, size_t length)
{
    if (database_of(key, length))
        key += DATABASE_PREFIX, length -= DATABASE_PREFIX;
    const uint8_t *end = key + length, *open = memchr(key, '{', length);
    if (open != NULL) {
        const uint8_t *close = memchr(open + 1, '}', (size_t)(end - open - 1));
        if (close != NULL && close > open + 1)
            return crc16(open + 1, close - open - 1) % HASH_SLOTS;
    }
    return crc16(key, (Py_ssize_t)(table == Py_None ? length : hashed_length(table, key, length))) % HASH_SLOTS;
}

static inline uint8_t group_in(PyObject *table, const uint8_t *key, size_t length)
{
    return table == Py_None ? 0 : (uint8_t)PyBytes_AS_STRING(table)[hash_slot(table, key, length)];
}

static int is_slot_map(PyObject *table)
{
    return PyBytes_Check(table) && PyBytes_GET_SIZE(table) >= HASH_SLOTS + BEGINNINGS;
}

static PyObject *group_of_key(PyObject *key, PyObject *table)
{
    if (!PyBytes_Check(key)) {
        PyErr_SetString(PyExc_TypeError, "a key is bytes");
        return NULL;
    }
    return PyLong_FromLong(group_in(table, (const uint8_t *)PyBytes_AS_STRING(key), (size_t)PyBytes_GET_SIZE(key)));
}

/* Whether these are two arguments, of which the second is ``SlotMap.native``. */
static int with_table(PyObject *const *args, Py_ssize_t count)
{
    if (count == 2 && is_slot_map(args[1]))
        return 1;
    PyErr_SetString(PyExc_TypeError, "takes what to look up, and the group of each slot as bytes");
    return 0;
}

static PyObject *group_of(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    return with_table(args, count) ? group_of_key(args[0], args[1]) : NULL;
}

static PyObject *groups_of(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (!with_table(args, count))
        return NULL;
    PyObject *keys = PySequence_Fast(args[0], "keys are a sequence");
    PyObject *groups = keys == NULL ? NULL : PyList_New(PySequence_Fast_GET_SIZE(keys));
    for (Py_ssize_t at = 0; groups != NULL && at < PyList_GET_SIZE(groups); at++) {
        PyObject *group = group_of_key(PySequence_Fast_GET_ITEM(keys, at), args[1]);
        if (group == NULL)
            Py_CLEAR(groups);
        else
            PyList_SET_ITEM(groups, at, group);
    }
    Py_XDECREF(keys);
    return groups;
}
