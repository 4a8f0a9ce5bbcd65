#include "effects.h"

#include "../base/fields.h"
#include "../storage/table.h"
#include "../storage/table_type.h"
#include "../batches/command_batch.h"

/* Effects on more keys fall back to Python, which can be suspended. */
#define MAX_EFFECTS_KEYS 4096

/* The integer fields of ``ops.Change``. */
enum { CHANGE_BEFORE, CHANGE_STEP, CHANGE_TTL, CHANGE_KIND, CHANGE_AT, CHANGE_FLAGS, CHANGE_TOKEN, CHANGE_NUMBERS };

static PyObject *change_type;

PyObject *set_change_type(PyObject *module, PyObject *type)
{
    Py_XSETREF(change_type, Py_NewRef(type));
    Py_RETURN_NONE;
}

/* Return whether ``key`` has the version ``expected``, where 0 means that it is missing. */
static bool has_version(Table *table, PyObject *key, int64_t expected)
{
    Span name;
    return PyBytes_Check(key) && as_key(key, &name) && live_version(table, name) == (uint64_t)expected;
}

/* Return ``old`` (empty if NULL) with ``splices`` applied, and add their size to ``bytes``. Returns NULL to fall
 * back to Python, and on a Python error. */
static PyObject *patch_collection(const CollectionType *kind, Entry *old, PyObject *splices, size_t *bytes)
{
    if (kind->type == NULL || (old != NULL && !has_packed(old, kind)) || !PyTuple_Check(splices)
        || (size_t)PyTuple_GET_SIZE(splices) != kind->slots)
        return NULL;
    PyObject *value = old == NULL ? copy_parts(kind, NULL, NULL) : value_of(old);
    for (size_t i = 0; value != NULL && i < kind->slots; i++) {
        PyObject *data = PyTuple_GET_ITEM(splices, i), *result = NULL;
        if (PyBytes_Check(data) && PyBytes_GET_SIZE(data) == 0)
            continue;
        if (PyBytes_Check(data) && (*bytes += (size_t)PyBytes_GET_SIZE(data)) <= MAX_EFFECTS_SPLICE_BYTES)
            result = elements_patch(part_of(value, kind, i), &data, 1);
        if (result == NULL)
            Py_CLEAR(value);
        Py_XDECREF(result);
    }
    if (value != NULL && !has_members(value, kind))
        Py_CLEAR(value);
    if (value == NULL && PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_ValueError))
        PyErr_Clear();
    return value;
}

/* Validate the logged change of one key (``ops.Change``), and return the fields of its new entry as a tuple, or None
 * for a deletion. Returns NULL if the change is outdated or Python must handle it, and on a Python error. */
static PyObject *build_entry(Table *table, PyObject *change, int64_t steps, size_t *splice_bytes)
{
    PyObject *const fields[] = {names.before, names.step,  names.ttl_ms, names.kind,
                                names.at_ms,  names.flags, names.token};
    int64_t numbers[CHANGE_NUMBERS];
    for (int i = 0; i < CHANGE_NUMBERS; i++)
        if (!as_natural(stored_field(change, fields[i]), &numbers[i]))
            return NULL;
    PyObject *key = FIELD_OF(change, key), *edits = FIELD_OF(change, edits);
    PyObject *source = FIELD_OF(change, source), *value;
    Entry *old = NULL;
    int64_t ttl_ms = numbers[CHANGE_TTL], kind = numbers[CHANGE_KIND];
    if (!has_version(table, key, numbers[CHANGE_BEFORE]))
        return NULL;
    if (numbers[CHANGE_STEP] == 0)
        Py_RETURN_NONE;
    if (numbers[CHANGE_STEP] > steps || numbers[CHANGE_FLAGS] > UINT32_MAX || PyBytes_GET_SIZE(key) > UINT16_MAX
        || (uint64_t)numbers[CHANGE_TOKEN] > table->version + (uint64_t)steps || ttl_ms > MAX_TTL_MS
        || (numbers[CHANGE_AT] && !ttl_ms) || kind >= TYPE_COUNT || !PyTuple_Check(edits) || PyTuple_GET_SIZE(edits))
        return NULL;
    if (source != Py_None) {
        Span name;
        if (!PyBytes_Check(source) || !as_key(source, &name) || (old = find_live(table, name)) == NULL)
            return NULL;
    }
    if (kind) {
        PyObject *splices = FIELD_OF(change, splices);
        value = patch_collection(&collection_types[kind], old, splices, splice_bytes);
    } else if (old != NULL)
        value = old->is_collection ? NULL : value_of(old);
    else {
        value = FIELD_OF(change, value);
        value = PyBytes_Check(value) ? Py_NewRef(value) : NULL;
    }
    return value == NULL
        ? NULL
        : Py_BuildValue("NKLLLL", value, (unsigned long long)table->version + (uint64_t)numbers[CHANGE_STEP],
                        (long long)deadline_after(table->time_ms, ttl_ms), (long long)numbers[CHANGE_FLAGS],
                        (long long)numbers[CHANGE_AT], (long long)numbers[CHANGE_TOKEN]);
}

PyObject *build_entries(PyObject *module, PyObject *args)
{
    Table *table;
    PyObject *changes, *reads;
    long long steps;
    if (!PyArg_ParseTuple(args, "O!O!O!L", &TableType, &table, &PyTuple_Type, &changes, &PyTuple_Type, &reads, &steps))
        return NULL;
    Py_ssize_t count = PyTuple_GET_SIZE(changes);
    if (count > MAX_EFFECTS_KEYS || PyTuple_GET_SIZE(reads) > MAX_EFFECTS_KEYS)
        Py_RETURN_NONE;
    for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(reads); i++) {
        PyObject *read = PyTuple_GET_ITEM(reads, i);
        int64_t version;
        if (!PyTuple_Check(read) || PyTuple_GET_SIZE(read) != 2 || !as_natural(PyTuple_GET_ITEM(read, 1), &version)
            || !has_version(table, PyTuple_GET_ITEM(read, 0), version))
            Py_RETURN_NONE;
    }
    PyObject *entries = PyTuple_New(count), *keys = PySet_New(NULL);
    size_t splice_bytes = 0;
    bool ok = entries != NULL && keys != NULL;
    for (Py_ssize_t i = 0; ok && i < count; i++) {
        PyObject *change = PyTuple_GET_ITEM(changes, i);
        PyObject *entry = (PyObject *)Py_TYPE(change) == change_type ? build_entry(table, change, steps, &splice_bytes)
                                                                     : NULL;
        PyObject *key = entry == NULL ? NULL : FIELD_OF(change, key);
        PyObject *pair = entry == NULL ? NULL : PyTuple_Pack(2, key, entry);
        Py_XDECREF(entry);
        PyTuple_SET_ITEM(entries, i, pair);
        ok = pair != NULL && PySet_Add(keys, key) == 0 && PySet_GET_SIZE(keys) > i; /* no key may be repeated */
    }
    Py_XDECREF(keys);
    if (ok)
        return Py_BuildValue("Nn", entries, (Py_ssize_t)splice_bytes);
    Py_XDECREF(entries);
    return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
}
