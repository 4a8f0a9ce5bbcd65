/* Mapping of keys to hash slots and groups, which ``cluster.slots.SlotMap`` needs for every operation. */

#pragma once

#include "../base/common.h"

#define HASH_SLOTS 16384

/* Must run before the first ``hash_slot``. */
void fill_crc_tables(void);

/* Like ``SlotMap.slot_of``. ``slot_map`` is ``SlotMap.native``, or None to ignore ``colocate_prefixes``. */
uint16_t hash_slot(PyObject *slot_map, const uint8_t *key, size_t length);

static inline uint8_t group_in(PyObject *slot_map, const uint8_t *key, size_t length)
{
    return slot_map == Py_None ? 0 : (uint8_t)PyBytes_AS_STRING(slot_map)[hash_slot(slot_map, key, length)];
}

/* Return whether an object has the type and the minimum size of ``SlotMap.native``. */
bool is_slot_map(PyObject *slot_map);

/* ``group_of(key, slots)``: like ``SlotMap.group_of``. */
PyObject *group_of(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* ``is_in_group(group, slots, key)``: the key comes last for ``functools.partial``. */
PyObject *is_in_group(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* ``groups_of(keys, slots)``: return a list with the group of each key. */
PyObject *groups_of(PyObject *module, PyObject *const *args, Py_ssize_t count);
