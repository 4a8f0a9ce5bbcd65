/* Keys and entries as Python objects, and back. */

#pragma once

#include "table.h"
#include <structmember.h>

#define FAST(function) (PyCFunction)(void (*)(void)) function, METH_FASTCALL

static PyTypeObject EntryType;

static PyStructSequence_Field entry_fields[] = {
    {"value", NULL}, {"version", NULL}, {"deadline", NULL}, {"flags", NULL}, {"date", NULL}, {NULL, NULL},
};
static PyStructSequence_Desc entry_description = {
    "raftcache.native._core.Entry",
    "One entry, as ``cache.keyspace.table.Entry``.",
    entry_fields,
    5,
};

static const char *const policies[] = {"lru", "lfu", "s3fifo", "random", "ttl"};

/* -- arguments and results */

static PyObject *as_bytes(Span span)
{
    return PyBytes_FromStringAndSize((const char *)span.data, (Py_ssize_t)span.length);
}

/* Append an object to a list, and release it. False: a Python error. */
static int append(PyObject *list, PyObject *object)
{
    int done = object != NULL && PyList_Append(list, object) == 0;
    Py_XDECREF(object);
    return done;
}

/* Whether a function has got as many arguments as it takes; otherwise sets an exception. */
static int takes(Py_ssize_t wanted, Py_ssize_t count)
{
    if (count != wanted)
        PyErr_Format(PyExc_TypeError, "takes %zd arguments", wanted);
    return count == wanted;
}

/* The bytes of a key. False: a Python error. */
static int as_key(PyObject *object, Span *key)
{
    if (!PyBytes_Check(object)) {
        PyErr_SetString(PyExc_TypeError, "a key is bytes");
        return 0;
    }
    *key = (Span){(const uint8_t *)PyBytes_AS_STRING(object), (size_t)PyBytes_GET_SIZE(object)};
    return 1;
}

/* The bytes of a key that a table can have. */
static int as_storable(PyObject *object, Span *key)
{
    if (!as_key(object, key))
        return 0;
    if (key->length > UINT16_MAX)
        PyErr_SetString(PyExc_ValueError, "a key has at most 65535 bytes");
    return key->length <= UINT16_MAX;
}

/* The fields of an ``Entry``, or of any tuple like it. */
static int as_content(PyObject *object, Content *content)
{
    long long deadline, date;
    unsigned long long version;
    if (!PyTuple_Check(object)
        || !PyArg_ParseTuple(object, "OKLIL", &content->object, &version, &deadline, &content->flags, &date)) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_TypeError, "an entry is a tuple");
        return 0;
    }
    if ((content->is_collection = !PyBytes_Check(content->object))) {
        PyObject *size = PyObject_GetAttrString(content->object, "size");
        content->value = (Span){NULL, size == NULL ? 0 : PyLong_AsSize_t(size)};
        Py_XDECREF(size);
        if (PyErr_Occurred())
            return 0;
    } else
        content->value = (Span){(const uint8_t *)PyBytes_AS_STRING(content->object),
                                (size_t)PyBytes_GET_SIZE(content->object)};
    if (content->value.length > UINT32_MAX) {
        PyErr_SetString(PyExc_ValueError, "a value has less than 4 GiB");
        return 0;
    }
    content->version = version, content->deadline = deadline, content->date = date;
    return 1;
}

static PyObject *as_entry(Entry *entry)
{
    PyObject *result = PyStructSequence_New(&EntryType);
    if (result == NULL)
        return NULL;
    PyStructSequence_SET_ITEM(result, 0, value_of(entry));
    PyStructSequence_SET_ITEM(result, 1, PyLong_FromUnsignedLongLong(entry->version));
    PyStructSequence_SET_ITEM(result, 2, PyLong_FromLongLong(entry->deadline));
    PyStructSequence_SET_ITEM(result, 3, PyLong_FromUnsignedLong(entry->flags));
    PyStructSequence_SET_ITEM(result, 4, PyLong_FromLongLong(date_of(entry)));
    if (PyErr_Occurred())
        Py_CLEAR(result);
    return result;
}

static PyObject *key_as_bytes(Entry *entry)
{
    return as_bytes(key_in(entry));
}

/* Whether a use in this generation is news: none was noted in it nor in the one before. */
static inline int is_news(Entry *entry, long generation)
{
    if (entry->noted != 0 && (generation - entry->noted + 255) % 255 < 2)
        return 0;
    entry->noted = (uint8_t)generation;
    return 1;
}
