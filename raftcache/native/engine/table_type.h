/* ``Table`` as Python sees it: ``cache/keyspace/table.py`` defines what its methods do, and is used where this is not
   built. */

#pragma once
#include "apply.h"
#include "../keyspace/edit.h"
#include "../keyspace/snapshots.h"
#include "transaction.h"

/* The number of a policy; -1: a Python error. */
static int as_policy(PyObject *name)
{
    for (int policy = 0; policy <= TTL; policy++)
        if (PyUnicode_Check(name) && PyUnicode_CompareWithASCIIString(name, policies[policy]) == 0)
            return policy;
    PyErr_Format(PyExc_ValueError, "no policy %S", name);
    return -1;
}

static PyObject *table_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    static char *names[] = {"policy", "ghosts", NULL};
    PyObject *name, *ghosts;
    int policy;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "UO", names, &name, &ghosts) || (policy = as_policy(name)) < 0)
        return NULL;
    Table *table = (Table *)type->tp_alloc(type, 0);
    if (table == NULL)
        return NULL;
    table->policy = policy;
    table->order.chunk_slots = (uint32_t)knobs.chunk_slots;
    table->ghosts = Py_NewRef(ghosts);
    table->created = Py_NewRef(Py_None), table->evicted = Py_NewRef(Py_None);
    table->changed = Py_NewRef(Py_None), table->events = Py_NewRef(Py_None);
    Seed seed = {0, 0};
    if ((knobs.secret_hashes && _PyOS_URandomNonblock(&seed, sizeof seed) < 0) || !index_init(&table->index, seed)) {
        if (!PyErr_Occurred())
            PyErr_NoMemory();
        Py_DECREF(table);
        return NULL;
    }
    return (PyObject *)table;
}

static void free_queue(Queue *queue)
{
    for (Chunk *chunk = queue->first, *next; chunk != NULL; chunk = next) {
        next = chunk->next;
        for (uint16_t at = chunk->first; at < chunk->end; at++)
            if (chunk->slots[at] != 0)
                free_block(entry_at(chunk->slots[at]));
        raw_free(chunk);
    }
}

static void table_dealloc(Table *table)
{
    /* No snapshot is being read: it would have a reference. */
    for (int number = 0; number < ALL_QUEUES; number++)
        free_queue(&table->queues[number]);
    free_some(table, INT64_MAX);
    for (int number = 0; number < 4; number++)
        raw_free(table->deadlines[number / 2][number % 2].items);
    raw_free(table->order.by_id);
    raw_free(table->order.spare);
    raw_free(table->chunks);
    index_free(&table->index);
    for (int at = 0; at < 6; at++)
        raw_free(table->spent[at].data);
    Py_XDECREF(table->ghosts);
    Py_XDECREF(table->created);
    Py_XDECREF(table->evicted);
    Py_XDECREF(table->changed);
    Py_XDECREF(table->events);
    Py_TYPE(table)->tp_free((PyObject *)table);
}

static Py_ssize_t table_length(Table *table)
{
    return (Py_ssize_t)table->index.count;
}

static int table_contains(Table *table, PyObject *object)
{
    Span key;
    return as_key(object, &key) ? find(table, key) != NULL : -1;
}

static PyObject *table_get(Table *table, PyObject *object)
{
    Span key;
    if (!as_key(object, &key))
        return NULL;
    Entry *entry = live(table, key);
    return entry == NULL ? Py_NewRef(Py_None) : as_entry(entry);
}

static PyObject *table_find(Table *table, PyObject *object)
{
    Span key;
    if (!as_key(object, &key))
        return NULL;
    Entry *entry = find(table, key);
    return entry == NULL ? Py_NewRef(Py_None) : as_entry(entry);
}

static PyObject *table_random_key(Table *table, PyObject *argument)
{
    size_t draw = PyLong_AsUnsignedLongLongMask(argument);
    if (PyErr_Occurred())
        return NULL;
    const Slots *all[] = {&table->index.now, &table->index.old};
    for (int at = 0; at < 2; at++) {
        const Slots *slots = all[at];
        for (size_t step = 0; slots->slots != NULL && step <= slots->mask && step < RANDOM_PLACES; step++) {
            Slot slot = slots->slots[(draw + step) & slots->mask];
            if (slot != EMPTY && slot != REMOVED && !has_expired(table, entry_in(slot)))
                return key_as_bytes(entry_in(slot));
        }
    }
    return Py_NewRef(Py_None);
}

static PyObject *table_store(Table *table, PyObject *const *args, Py_ssize_t count)
{
    Span key;
    Content content;
    if (!takes(4, count) || !as_storable(args[0], &key) || !as_content(args[1], &content))
        return NULL;
    int created = store(table, key, &content, args[2] == Py_True, args[3] == Py_True);
    return created < 0 ? NULL : PyBool_FromLong(created);
}

static PyObject *table_remove(Table *table, PyObject *object)
{
    Span key;
    if (!as_key(object, &key))
        return NULL;
    Entry *entry = find(table, key);
    if (entry != NULL)
        remove_entry(table, entry);
    return PyBool_FromLong(entry != NULL);
}

static PyObject *table_remove_expired(Table *table, PyObject *object)
{
    Span key;
    if (!as_key(object, &key))
        return NULL;
    Entry *entry = find(table, key);
    if (entry != NULL)
        remove_expired(table, entry);
    return Py_NewRef(Py_None);
}

static PyObject *table_removed(Table *table, PyObject *object)
{
    Span key;
    return as_key(object, &key) ? PyLong_FromUnsignedLongLong(removed_version(table, key)) : NULL;
}

static PyObject *table_note_removal(Table *table, PyObject *const *args, Py_ssize_t count)
{
    Span key;
    uint64_t version = takes(2, count) ? PyLong_AsUnsignedLongLong(args[1]) : 0;
    if (PyErr_Occurred() || !as_key(args[0], &key))
        return NULL;
    note_removal(table, key, version);
    return Py_NewRef(Py_None);
}

/* Take the index and the deadlines from a table that is not used any more. False: no memory. */
static int retire(Table *table)
{
    Index empty;
    if (!index_init(&empty, table->index.seed))
        return 0;
    const Slots *slots[] = {&table->index.now, &table->index.old};
    for (int at = 0; at < 2; at++)
        table->spent[at] = (Large){slots[at]->slots, (slots[at]->mask + 1) * sizeof(Slot)};
    for (int at = 0; at < 4; at++) {
        Deadlines *deadlines = &table->deadlines[at / 2][at % 2];
        table->spent[2 + at] = (Large){deadlines->items, deadlines->room * sizeof(Due)};
    }
    memset(table->deadlines, 0, sizeof table->deadlines);
    table->index = empty;
    return 1;
}

/* Return a part of a large block. False: nothing is left of it. */
static int return_some(Large *large)
{
    void *rest = NULL;
    if (large->bytes > knobs.returned_at_once)
        rest = raw_realloc(large->data, large->bytes -= knobs.returned_at_once);
    if (rest == NULL)
        raw_free(large->data);
    large->data = rest;
    return rest != NULL;
}

static PyObject *table_drop(Table *table, PyObject *argument)
{
    int64_t most = PyLong_AsLongLong(argument);
    if (PyErr_Occurred())
        return NULL;
    int returning = 0;
    for (int at = 0; at < 6; at++)
        returning |= table->spent[at].data != NULL;
    if (!returning && !retire(table))
        return PyErr_NoMemory();
    int left = 0;
    for (int number = 0; number < ALL_QUEUES; number++) {
        Queue *queue = &table->queues[number];
        for (Chunk *chunk; most > 0 && (chunk = queue->first) != NULL; free_chunk(&table->order, chunk)) {
            for (uint16_t at = chunk->first; at < chunk->end; at++)
                if (chunk->slots[at] != 0)
                    dispose(table->readings, entry_at(chunk->slots[at]));
            most -= chunk->live;
            queue->live -= chunk->live;
        }
        left |= queue->first != NULL;
    }
    free_some(table, most);
    for (int at = 0; !left && at < 6; at++)
        left = table->spent[at].data != NULL && return_some(&table->spent[at]);
    return PyBool_FromLong(left || table->readings != NULL);
}

static PyObject *table_tidy(Table *table, PyObject *argument)
{
    int64_t most = PyLong_AsLongLong(argument);
    if (PyErr_Occurred())
        return NULL;
    free_some(table, most);
    free_dead_for(most);
    return Py_NewRef(Py_None);
}

static PyObject *table_touch(Table *table, PyObject *keys)
{
    PyObject *sequence = PySequence_Fast(keys, "keys are a sequence");
    if (sequence == NULL)
        return NULL;
    for (Py_ssize_t at = 0; at < PySequence_Fast_GET_SIZE(sequence); at++) {
        Span key;
        if (!as_key(PySequence_Fast_GET_ITEM(sequence, at), &key))
            break;
        Entry *entry = live(table, key);
        int known = entry == NULL ? 0 : ranked(table, entry);
        if (known && (known < 0 || !use(table, entry))) {
            if (!PyErr_Occurred())
                PyErr_NoMemory();
            break;
        }
    }
    Py_DECREF(sequence);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

static PyObject *table_note_use(Table *table, PyObject *const *args, Py_ssize_t count)
{
    Span key;
    long generation = takes(2, count) ? PyLong_AsLong(args[1]) : 0;
    if (PyErr_Occurred() || !as_key(args[0], &key))
        return NULL;
    Entry *entry = find(table, key);
    return PyBool_FromLong(entry != NULL && is_news(entry, generation));
}

static PyObject *table_make_room(Table *table, PyObject *const *args, Py_ssize_t count)
{
    int64_t needed = takes(2, count) ? PyLong_AsLongLong(args[0]) : 0;
    PyObject *keys = PyErr_Occurred() ? NULL : PySequence_Fast(args[1], "keys are a sequence");
    if (keys == NULL)
        return NULL;
    size_t number = (size_t)PySequence_Fast_GET_SIZE(keys);
    Span *spared = raw_malloc((number + 1) * sizeof *spared);
    int good = spared != NULL;
    for (size_t at = 0; good && at < number; at++)
        good = as_key(PySequence_Fast_GET_ITEM(keys, (Py_ssize_t)at), &spared[at]);
    good = good && make_room_sparing(table, needed, spared, number);
    raw_free(spared);
    Py_DECREF(keys);
    return good ? Py_NewRef(Py_None) : PyErr_Occurred() ? NULL : PyErr_NoMemory();
}

static PyObject *table_evict(Table *table, PyObject *argument)
{
    int64_t most = PyLong_AsLongLong(argument);
    if (PyErr_Occurred() || (table->budget > 0 && !evict(table, table->budget, most, 0)))
        return NULL;
    return Py_NewRef(Py_None);
}

/* Number of entries that expire. */
static long long expiring_in(const Table *table)
{
    long long count = 0;
    for (int number = 0; number < 4; number++)
        count += table->deadlines[number / 2][number % 2].count;
    return count;
}

static Entry *next_due(Table *table)
{
    Entry *due = NULL;
    for (int number = 0; number < 4; number++) {
        const Deadlines *deadlines = &table->deadlines[number / 2][number % 2];
        if (deadlines->count > 0 && (due == NULL || expires_before(deadlines->items[0].entry, due)))
            due = deadlines->items[0].entry;
    }
    return due;
}

static PyObject *table_expire(Table *table, PyObject *argument)
{
    int64_t most = PyLong_AsLongLong(argument);
    if (PyErr_Occurred())
        return NULL;
    for (; most > 0; most--) {
        Entry *due = next_due(table);
        if (due == NULL || !has_expired(table, due))
            break;
        remove_expired(table, due);
    }
    return Py_NewRef(Py_None);
}

static PyObject *table_next_deadline(Table *table, PyObject *unused)
{
    Entry *due = next_due(table);
    return PyLong_FromLongLong(due == NULL ? 0 : due->deadline);
}

static PyObject *table_waits(Table *table, PyObject *object)
{
    Span key;
    if (!as_key(object, &key))
        return NULL;
    Entry *entry = find(table, key);
    return PyBool_FromLong(entry != NULL && waits(table, entry));
}

/* Takes time only for each chunk, not for each entry. */
static PyObject *table_change(Table *table, PyObject *name)
{
    int policy = as_policy(name);
    if (policy < 0 || waiting(table) > 0)
        return policy < 0 ? NULL : PyErr_Format(PyExc_ValueError, "no change to %U now", name);
    PyObject *ghosts = PyObject_CallNoArgs((PyObject *)Py_TYPE(table->ghosts));
    if (ghosts == NULL)
        return NULL;
    Py_SETREF(table->ghosts, ghosts);
    Queue *queues[QUEUES];
    int64_t marks[QUEUES];
    int count = queues_of(table, queues, marks);
    append_queue(&table->queues[WAITING], &table->queues[OLDER]);
    for (int number = 0; number < count; number++)
        append_queue(&table->queues[WAITING], queues[number]);
    append_queue(&table->queues[WAITING_KEPT], &table->queues[KEPT]);
    table->turn = !table->turn, table->policy = policy, table->age = 0, table->chunk_count = 0;
    for (int kept = 0; kept < 2; kept++) { /* the others are those that wait */
        raw_free(table->deadlines[table->turn][kept].items);
        table->deadlines[table->turn][kept] = (Deadlines){0};
    }
    return Py_NewRef(Py_None);
}

static PyObject *table_sort(Table *table, PyObject *const *args, Py_ssize_t count)
{
    int64_t most = takes(2, count) ? PyLong_AsLongLong(args[0]) : 0;
    for (; !PyErr_Occurred() && most > 0 && waiting(table) > 0; most--) {
        Entry *entry = oldest(&table->queues[table->queues[WAITING].live ? WAITING : WAITING_KEPT]);
        int kept = 0;
        if (args[1] != Py_None) {
            PyObject *stays = PyObject_CallFunction(args[1], "NN", key_as_bytes(entry), as_entry(entry));
            kept = stays == Py_True;
            Py_XDECREF(stays);
        }
        if (!PyErr_Occurred())
            join(table, entry, kept, 0);
    }
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}

/* Put an entry of a snapshot at the end of a queue. */
static PyObject *table_add(Table *table, PyObject *const *args, Py_ssize_t count)
{
    Span key;
    Content content;
    if (!takes(5, count))
        return NULL;
    static const int QUEUE_OF[] = {SMALL, MAIN, OLDER, WAITING}; /* by the numbers of ``table.py`` */
    int kept = args[2] == Py_True, most = 0;
    long number = PyLong_AsLong(args[3]);
    long long mark = PyLong_AsLongLong(args[4]);
    if (PyErr_Occurred() || !as_storable(args[0], &key) || !as_content(args[1], &content))
        return NULL;
    int place = number < 0 || number > 3 ? 0 : QUEUE_OF[number], waits = place == WAITING;
    Queue *queue = &table->queues[waits ? WAITING + kept : kept ? KEPT : place];
    if (kept || place >= OLDER)
        most = 0;
    else if (table->policy == LFU) {
        if (mark < table->age || mark < 1 || mark > table->age + LFU_MOST)
            return PyErr_Format(PyExc_ValueError, "lfu cannot have counted %lld uses", mark);
        queue = lfu_queue(table, mark);
        mark = 0;
    } else if (table->policy == S3FIFO)
        most = S3_MOST;
    else if (number != 0)
        return PyErr_Format(PyExc_ValueError, "%s has one queue", policies[table->policy]);
    if (mark < 0 || mark > most)
        return PyErr_Format(PyExc_ValueError, "%s has no mark %lld", policies[table->policy], mark);
    uint64_t hash = index_hash(&table->index, key);
    if (index_find(&table->index, hash, key) != NULL)
        return PyErr_Format(PyExc_ValueError, "a key is there twice");
    Deadlines *deadlines = &table->deadlines[table->turn ^ waits][kept];
    if (!reserve_due(deadlines) || !index_reserve(&table->index) || !reserve_push(&table->order, queue))
        return PyErr_NoMemory();
    Entry *entry = block_for(table, key, &content);
    if (entry == NULL)
        return NULL;
    entry->kept = kept != 0;
    entry->turn ^= waits;
    push(&table->order, queue, entry, (unsigned)mark);
    index_add(&table->index, entry, hash);
    count_entry(table, entry, 1);
    if (entry->deadline != 0)
        add_due(deadlines, entry);
    table->used += cost_of(table, entry);
    return Py_NewRef(Py_None);
}

/* Number of each database that has entries, how many it has, and how many expire. */
static PyObject *table_databases(Table *table, PyObject *unused)
{
    long long entries = (long long)table->index.count, expiring = expiring_in(table);
    for (int database = 1; database < DATABASES; database++) {
        entries -= table->in_database[database];
        expiring -= table->expiring_in_database[database];
    }
    PyObject *found = PyList_New(0);
    for (int database = 0; found != NULL && database < DATABASES; database++) {
        if (database) {
            entries = table->in_database[database];
            expiring = table->expiring_in_database[database];
        }
        if (entries > 0 && !append(found, Py_BuildValue("iLL", database, entries, expiring)))
            Py_CLEAR(found);
    }
    return found;
}

static PyMethodDef table_methods[] = {
    {"databases", (PyCFunction)table_databases, METH_NOARGS, NULL},
    {"get", (PyCFunction)table_get, METH_O, NULL},
    {"find", (PyCFunction)table_find, METH_O, NULL},
    {"random_key", (PyCFunction)table_random_key, METH_O, NULL},
    {"store", FAST(table_store), NULL},
    {"edit", FAST(table_edit), NULL},
    {"remove", (PyCFunction)table_remove, METH_O, NULL},
    {"remove_expired", (PyCFunction)table_remove_expired, METH_O, NULL},
    {"removed", (PyCFunction)table_removed, METH_O, NULL},
    {"note_removal", FAST(table_note_removal), NULL},
    {"drop", (PyCFunction)table_drop, METH_O, NULL},
    {"tidy", (PyCFunction)table_tidy, METH_O, NULL},
    {"touch", (PyCFunction)table_touch, METH_O, NULL},
    {"note_use", FAST(table_note_use), NULL},
    {"make_room", FAST(table_make_room), NULL},
    {"evict", (PyCFunction)table_evict, METH_O, NULL},
    {"waits", (PyCFunction)table_waits, METH_O, NULL},
    {"change", (PyCFunction)table_change, METH_O, NULL},
    {"sort", FAST(table_sort), NULL},
    {"expire", (PyCFunction)table_expire, METH_O, NULL},
    {"next_deadline", (PyCFunction)table_next_deadline, METH_NOARGS, NULL},
    {"add", FAST(table_add), NULL},
    {"freeze", (PyCFunction)table_freeze, METH_NOARGS, NULL},
    {"run", (PyCFunction)table_run, METH_VARARGS, NULL},
    {"read", (PyCFunction)table_read, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

#define NUMBER(name, flags) {#name, T_LONGLONG, offsetof(Table, name), flags, NULL}

static PyMemberDef table_members[] = {
    NUMBER(time_ms, 0),
    NUMBER(entry_bytes, 0),
    NUMBER(budget, 0),
    NUMBER(age, 0),
    NUMBER(evictions, 0),
    NUMBER(evictions_early, 0),
    NUMBER(expirations, 0),
    NUMBER(hits, 0),
    NUMBER(misses, 0),
    NUMBER(creations, READONLY),
    NUMBER(used, READONLY),
    {"keeps", T_BOOL, offsetof(Table, keeps), 0, NULL},
    {"version", T_ULONGLONG, offsetof(Table, version), 0, NULL},
    {"cleared", T_ULONGLONG, offsetof(Table, cleared), 0, NULL},
    {"ghosts", T_OBJECT, offsetof(Table, ghosts), 0, NULL},
    {"created", T_OBJECT, offsetof(Table, created), 0, NULL},
    {"evicted", T_OBJECT, offsetof(Table, evicted), 0, NULL},
    {"changed", T_OBJECT, offsetof(Table, changed), 0, NULL},
    {"events", T_OBJECT, offsetof(Table, events), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

#define COUNT(name, number) \
    static PyObject *table_##name(Table *table, void *unused) \
    { \
        return PyLong_FromLongLong((long long)(number)); \
    }

COUNT(evictable, evictable(table))
COUNT(kept, table->index.count - evictable(table))
COUNT(kept_bytes, cost_of_queue(table, KEPT))
COUNT(waiting, waiting(table))
COUNT(waiting_bytes, cost_of_queue(table, WAITING) + cost_of_queue(table, WAITING_KEPT))
COUNT(volatile, expiring_in(table))

/* Snapshots that have not been freed, and the blocks that are kept for them. */
static PyObject *table_held_for_snapshots(Table *table, void *unused)
{
    size_t count = 0;
    for (const Reading *reading = table->readings; reading != NULL; reading = reading->older)
        count += 1 + reading->count;
    return PyLong_FromSize_t(count);
}

static PyObject *table_policy(Table *table, void *unused)
{
    return PyUnicode_FromString(policies[table->policy]);
}

static PyObject *table_removals(Table *table, void *unused)
{
    PyObject *removals = PyDict_New();
    for (long cell = 0; removals != NULL && cell < REMOVAL_CELLS; cell++) {
        if (table->removals[cell] == 0)
            continue;
        PyObject *number = PyLong_FromLong(cell);
        PyObject *version = PyLong_FromUnsignedLongLong(table->removals[cell]);
        if (number == NULL || version == NULL || PyDict_SetItem(removals, number, version) < 0)
            Py_CLEAR(removals);
        Py_XDECREF(number);
        Py_XDECREF(version);
    }
    return removals;
}

static int table_set_removals(Table *table, PyObject *removals, void *unused)
{
    PyObject *number, *version;
    Py_ssize_t at = 0;
    if (removals == NULL || !PyDict_Check(removals)) {
        PyErr_SetString(PyExc_TypeError, "removals are a dict");
        return -1;
    }
    memset(table->removals, 0, sizeof table->removals);
    while (PyDict_Next(removals, &at, &number, &version)) {
        size_t cell = PyLong_AsSize_t(number);
        uint64_t removed = PyLong_AsUnsignedLongLong(version);
        if (PyErr_Occurred())
            return -1;
        table->removals[cell % REMOVAL_CELLS] = removed;
    }
    return 0;
}

static PyGetSetDef table_properties[] = {
    {"removals", (getter)table_removals, (setter)table_set_removals, NULL, NULL},
    {"policy", (getter)table_policy, NULL, NULL, NULL},
    {"evictable", (getter)table_evictable, NULL, NULL, NULL},
    {"kept", (getter)table_kept, NULL, NULL, NULL},
    {"kept_bytes", (getter)table_kept_bytes, NULL, NULL, NULL},
    {"waiting", (getter)table_waiting, NULL, NULL, NULL},
    {"waiting_bytes", (getter)table_waiting_bytes, NULL, NULL, NULL},
    {"volatile", (getter)table_volatile, NULL, NULL, NULL},
    {"held_for_snapshots", (getter)table_held_for_snapshots, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PySequenceMethods table_as_sequence = {.sq_length = (lenfunc)table_length,
                                              .sq_contains = (objobjproc)table_contains};

static PyTypeObject TableType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Table",
    .tp_basicsize = sizeof(Table),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "The entries of a group: ``cache.keyspace.table.Table`` in C.",
    .tp_new = table_new,
    .tp_dealloc = (destructor)table_dealloc,
    .tp_methods = table_methods,
    .tp_members = table_members,
    .tp_getset = table_properties,
    .tp_as_sequence = &table_as_sequence,
};
