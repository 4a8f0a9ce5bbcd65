/* Changes of parts of a value, which take time for these parts only. ``cache/keyspace/table.py`` (``edit``,
   ``overwrite``) says what they do. */

#pragma once

#include "objects.h"

/* Write the pieces, pairs of a place and bytes, into a value of ``size`` bytes. False: a Python error. */
static int write_pieces(uint8_t *value, size_t size, PyObject *pieces)
{
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(pieces); at++) {
        Py_ssize_t place, length;
        const char *bytes;
        PyObject *piece = PyTuple_GET_ITEM(pieces, at);
        if (!PyTuple_Check(piece) || !PyArg_ParseTuple(piece, "ny#", &place, &bytes, &length))
            return 0;
        if (place < 0 || (size_t)place > size || (size_t)length > size - (size_t)place) {
            PyErr_SetString(PyExc_ValueError, "a piece is beyond the end of the value");
            return 0;
        }
        memcpy(value + place, bytes, (size_t)length);
    }
    return 1;
}

/* A copy of an entry's value with these changes. ``NULL``: a Python error. */
static PyObject *edited_copy(Entry *entry, PyObject *pieces, size_t size)
{
    const void *old = entry->is_object ? PyBytes_AS_STRING(object_of(entry)) : (void *)place_of_value(entry);
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (made == NULL)
        return NULL;
    uint8_t *value = (uint8_t *)PyBytes_AS_STRING(made);
    memcpy(value, old, entry->value_bytes);
    memset(value + entry->value_bytes, 0, size - entry->value_bytes);
    if (!write_pieces(value, size, pieces))
        Py_CLEAR(made);
    return made;
}

/* Whether nobody else has the value: no reply, no snapshot. */
static inline int owns_value(const Table *table, Entry *entry)
{
    return entry->is_object && Py_REFCNT(object_of(entry)) == 1 && reader_of(table->readings, entry) == NULL;
}

/* Make a value that the table owns longer. False: no memory, and the entry is gone. */
static int lengthen(Table *table, Entry *entry, size_t size)
{
    PyObject *object = object_of(entry);
    int good = _PyBytes_Resize(&object, (Py_ssize_t)size) == 0;
    if (!good)
        object = Py_NewRef(Py_None);
    memcpy(place_of_value(entry), &object, sizeof object);
    if (good)
        memset(PyBytes_AS_STRING(object) + entry->value_bytes, 0, size - entry->value_bytes);
    else
        remove_entry(table, entry);
    return good;
}

/* The object's bytes are about to change. */
static inline void forget_hash(PyObject *object)
{
    PyBytesObject *bytes = (PyBytesObject *)object;
    _Py_COMP_DIAG_PUSH
    _Py_COMP_DIAG_IGNORE_DEPR_DECLS
    bytes->ob_shash = -1;
    _Py_COMP_DIAG_POP
}

static PyObject *table_edit(Table *table, PyObject *const *args, Py_ssize_t count)
{
    Span key;
    PyObject *pieces;
    Py_ssize_t length;
    unsigned long long version;
    if (!takes(4, count) || !PyArg_ParseTuple(args[1], "O!nK", &PyTuple_Type, &pieces, &length, &version)
        || !as_key(args[0], &key))
        return NULL;
    int kept = args[2] == Py_True, room_made = args[3] == Py_True;
    size_t size = (size_t)length;
    Entry *entry = find(table, key);
    if (entry == NULL || entry->is_collection || size < entry->value_bytes || size > UINT32_MAX)
        return PyErr_Format(PyExc_ValueError, "no entry, or no size for it");
    if (from_before(table, entry) && !join(table, entry, kept, 1))
        return PyErr_NoMemory();
    if (!owns_value(table, entry)) {
        PyObject *made = edited_copy(entry, pieces, size);
        if (made == NULL)
            return NULL;
        Content content = {
            {(const uint8_t *)PyBytes_AS_STRING(made), size},
            made,
            version,
            entry->deadline,
            date_of(entry),
            entry->flags,
        };
        int stored = store(table, key, &content, entry->kept, room_made);
        Py_DECREF(made);
        return stored < 0 ? NULL : Py_NewRef(Py_None);
    }
    int64_t delta = (int64_t)size - entry->value_bytes;
    if ((!room_made && !make_room_for(table, entry, delta)) || (delta != 0 && !lengthen(table, entry, size)))
        return NULL;
    note_changed(table, key);
    forget_hash(object_of(entry));
    if (!write_pieces((uint8_t *)PyBytes_AS_STRING(object_of(entry)), size, pieces))
        return NULL;
    entry->value_bytes = (uint32_t)size, entry->version = version;
    table->used += delta, queue_of(&table->order, entry)->bytes += delta;
    return entry->kept || use(table, entry) ? Py_NewRef(Py_None) : PyErr_NoMemory();
}
