/* ``Frozen``: the state of a table at some moment, as a snapshot needs it: ``cache.keyspace.table.Frozen``. */

#pragma once
#include "objects.h"

/* The chunks of some queues. */
typedef struct {
    FrozenChunk *chunks;
    size_t count, next;
    uint32_t place;
    /* The next slot to be read in the next chunk. */
} Part;

typedef struct {
    PyObject_HEAD
    Table *table;
    Reading *reading;
    /* ``NULL`` once everything has been read. */
    Part parts[2];
    /* Of the entries that may be evicted, and of those that are kept. */
    Py_ssize_t length[2], waiting[2], older;
    long long split;
    int marked;
    /* Whether the marks matter to the policy. */
} Frozen;

static PyTypeObject FrozenType;

/* The queues of the policy in their order, and what is added to the marks in each. Returns how many. */
static int queues_of(Table *table, Queue **queues, int64_t *marks)
{
    int count = table->policy == LFU ? QUEUES : table->policy == S3FIFO ? 2 : 1;
    for (int at = 0; at < count; at++) {
        marks[at] = table->policy == LFU ? table->age + at : 0;
        queues[at] = table->policy == LFU ? lfu_queue(table, marks[at]) : &table->queues[at];
    }
    return count;
}

/* Note the chunks of some queues. False: no memory. */
static int freeze_queues(Part *part, Queue *const *queues, const int64_t *marks, int count)
{
    size_t chunks = 0;
    for (int number = 0; number < count; number++)
        for (Chunk *chunk = queues[number]->first; chunk != NULL; chunk = chunk->next)
            chunks++;
    part->chunks = raw_calloc(chunks + 1, sizeof(FrozenChunk));
    for (int number = 0; part->chunks != NULL && number < count; number++)
        for (Chunk *chunk = queues[number]->first; chunk != NULL; chunk = chunk->next) {
            changing(chunk); /* it knows only one snapshot */
            chunk->frozen = &part->chunks[part->count++];
            *chunk->frozen = (FrozenChunk){.chunk = chunk, .mark = marks[number]};
        }
    return part->chunks != NULL;
}

/* Note the present state. Takes time only for each chunk, not for each entry. */
static PyObject *table_freeze(Table *table, PyObject *unused)
{
    Frozen *frozen = (Frozen *)FrozenType.tp_alloc(&FrozenType, 0);
    if (frozen == NULL)
        return NULL;
    frozen->table = (Table *)Py_NewRef(table);
    Reading *reading = frozen->reading = raw_calloc(1, sizeof *reading);
    if (reading == NULL) {
        Py_DECREF(frozen);
        return PyErr_NoMemory();
    }
    *reading = (Reading){.older = table->readings, .number = ++table->snapshots, .open = 1};
    if (table->readings != NULL)
        table->readings->newer = reading;
    table->readings = reading;
    Queue *all = table->queues, *queues[QUEUES + 2] = {&all[WAITING], &all[OLDER]};
    Queue *kept[] = {&all[WAITING_KEPT], &all[KEPT]};
    /* Marks of those that wait are another policy's. */
    int64_t marks[QUEUES + 2] = {-1, 0};
    int count = 2 + queues_of(table, queues + 2, marks + 2);
    frozen->marked = table->policy == LFU || table->policy == S3FIFO;
    frozen->split = table->policy == LFU ? table->age : table->policy == S3FIFO ? (long long)all[SMALL].live : 0;
    frozen->older = (Py_ssize_t)all[OLDER].live;
    frozen->waiting[0] = (Py_ssize_t)all[WAITING].live, frozen->waiting[1] = (Py_ssize_t)all[WAITING_KEPT].live;
    frozen->length[1] = frozen->waiting[1] + (Py_ssize_t)all[KEPT].live;
    frozen->length[0] = (Py_ssize_t)table->index.count - frozen->length[1];
    if (freeze_queues(&frozen->parts[0], queues, marks, count) && freeze_queues(&frozen->parts[1], kept, marks, 2))
        return (PyObject *)frozen;
    Py_DECREF(frozen);
    return PyErr_NoMemory();
}

/* The snapshot needs nothing any more. */
static void release(Frozen *frozen)
{
    if (frozen->reading == NULL)
        return;
    for (int kept = 0; kept < 2; kept++) {
        Part *part = &frozen->parts[kept];
        for (size_t at = 0; at < part->count; at++) {
            if (part->chunks[at].chunk != NULL)
                part->chunks[at].chunk->frozen = NULL;
            raw_free(part->chunks[at].slots);
        }
        raw_free(part->chunks);
        *part = (Part){0};
    }
    frozen->reading->open = 0;
    frozen->reading = NULL;
}

static void frozen_dealloc(Frozen *frozen)
{
    release(frozen);
    Py_XDECREF(frozen->table);
    Py_TYPE(frozen)->tp_free((PyObject *)frozen);
}

/* The next entry that was there, and its mark. ``NULL``: it was the last one, or a Python error. */
static Entry *frozen_next(Frozen *frozen, int kept, int64_t *mark)
{
    Part *part = &frozen->parts[kept], *others = &frozen->parts[!kept];
    for (; part->next < part->count; part->next++, part->place = 0) {
        FrozenChunk *chunk = &part->chunks[part->next];
        const uint64_t *slots = chunk->chunk != NULL ? chunk->chunk->slots : chunk->slots;
        uint32_t count = chunk->chunk != NULL ? chunk->chunk->end : chunk->count;
        if (slots == NULL) {
            PyErr_NoMemory();
            return NULL;
        }
        while (part->place < count) {
            uint64_t slot = slots[part->place++];
            if (slot != 0) {
                *mark = chunk->mark < 0 ? 0 : chunk->mark + mark_at(slot);
                return entry_at(slot);
            }
        }
        if (chunk->chunk != NULL)
            chunk->chunk->frozen = NULL, chunk->chunk = NULL;
        raw_free(chunk->slots);
        chunk->slots = NULL;
    }
    if (others->next == others->count)
        release(frozen); /* not only when its owner lets go of it, which may be much later */
    return NULL;
}

static PyObject *frozen_keys(Frozen *frozen, PyObject *argument)
{
    Py_ssize_t most = PyLong_AsSsize_t(argument);
    PyObject *keys = PyList_New(0);
    Entry *entry;
    int64_t mark;
    for (int kept = 0; kept < 2; kept++)
        while (!PyErr_Occurred() && PyList_GET_SIZE(keys) < most && (entry = frozen_next(frozen, kept, &mark)) != NULL)
            append(keys, key_as_bytes(entry));
    if (PyErr_Occurred())
        Py_CLEAR(keys);
    return keys;
}

static int append_row(PyObject *const columns[7], Entry *entry, int64_t mark, int marked)
{
    Py_ssize_t at = PyList_GET_SIZE(columns[0]);
    int64_t date = date_of(entry);
    return append(columns[0], key_as_bytes(entry)) && append(columns[1], value_of(entry))
        && append(columns[2], PyLong_FromUnsignedLongLong(entry->version))
        && append(columns[3], PyLong_FromLongLong(entry->deadline))
        && (!marked || append(columns[4], PyLong_FromLongLong(mark)))
        && (!entry->flags || append(columns[5], Py_BuildValue("nI", at, entry->flags)))
        && (!date || append(columns[6], Py_BuildValue("nL", at, (long long)date)));
}

/* The next entries as columns; empty ones at the end. */
static PyObject *frozen_read(Frozen *frozen, PyObject *args)
{
    int kept;
    Py_ssize_t entries, bytes;
    if (!PyArg_ParseTuple(args, "pnn", &kept, &entries, &bytes))
        return NULL;
    PyObject *result = Py_BuildValue("[][][][][][][]");
    if (result == NULL)
        return NULL;
    PyObject *const *columns = &PyTuple_GET_ITEM(result, 0);
    Entry *entry;
    int64_t mark;
    for (; entries > 0 && bytes > 0 && (entry = frozen_next(frozen, kept, &mark)) != NULL;
         entries--, bytes -= (Py_ssize_t)length_of(entry))
        if (!append_row(columns, entry, mark, !kept && frozen->marked))
            break;
    if (PyErr_Occurred())
        Py_CLEAR(result);
    return result;
}

static PyMethodDef frozen_methods[] = {
    {"keys", (PyCFunction)frozen_keys, METH_O, NULL},
    {"read", (PyCFunction)frozen_read, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef frozen_members[] = {
    {"split", T_LONGLONG, offsetof(Frozen, split), READONLY, NULL},
    {"entries", T_PYSSIZET, offsetof(Frozen, length), READONLY, NULL},
    {"kept", T_PYSSIZET, offsetof(Frozen, length) + sizeof(Py_ssize_t), READONLY, NULL},
    {"waiting", T_PYSSIZET, offsetof(Frozen, waiting), READONLY, NULL},
    {"waiting_kept", T_PYSSIZET, offsetof(Frozen, waiting) + sizeof(Py_ssize_t), READONLY, NULL},
    {"older", T_PYSSIZET, offsetof(Frozen, older), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject FrozenType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Frozen",
    .tp_basicsize = sizeof(Frozen),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .tp_doc = "The state of a table at some moment: ``cache.keyspace.table.Frozen`` in C.",
    .tp_dealloc = (destructor)frozen_dealloc,
    .tp_methods = frozen_methods,
    .tp_members = frozen_members,
};
