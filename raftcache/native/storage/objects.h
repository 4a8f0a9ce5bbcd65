/* Conversion of keys and entries to and from Python objects. */

#pragma once

#include "table.h"

extern PyTypeObject EntryType;

extern PyStructSequence_Desc entry_description;

/* Like ``as_key``, but also check the maximum key length. */
bool as_storable_key(PyObject *object, Span *key);

/* Convert a tuple with the fields of ``Entry``. Returns false on a Python error. */
bool as_content(PyObject *object, Content *content);

/* Return an entry as a new Python ``Entry``, or NULL on a Python error. */
PyObject *as_entry(Entry *entry);

PyObject *key_as_bytes(Entry *entry);

/* Record a read, and return whether it needs a touch, like ``Table.record_access``. */
static inline bool mark_accessed(Entry *entry, long generation)
{
    if (entry->access_generation != 0 && (generation - entry->access_generation + 255) % 255 < 2)
        return false;
    entry->access_generation = (uint8_t)generation;
    return true;
}

/* Set the value of ``content``, which borrows the bytes or the collection. Returns false on a Python error. */
bool as_value(PyObject *value, Content *content);
