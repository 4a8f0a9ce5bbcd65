#include "results.h"

#include "../base/fields.h"
#include "../base/msgpack.h"
#include "../base/tunables.h"

static inline bool is_final(Status status)
{
    return status != LOCKED && status != CROSS_GROUP;
}

PyObject *result_type, *statuses, *encode, *decode_result;

Results *new_results(void)
{
    return (Results *)ResultsType.tp_alloc(&ResultsType, 0);
}

static void results_dealloc(Results *results)
{
    for (int is_parts = 0; is_parts < 2; is_parts++) {
        OpResultArray *array = is_parts ? &results->parts : &results->all;
        for (uint32_t i = 0; i < array->count; i++) {
            Py_XDECREF(array->items[i].py_result);
            Py_XDECREF(array->items[i].object);
        }
        raw_free(array->items);
    }
    free_buffer(&results->values);
    Py_TYPE(results)->tp_free((PyObject *)results);
}

void drop_parts(Results *results, uint32_t first)
{
    while (results->parts.count > first) {
        OpResult *res = &results->parts.items[--results->parts.count];
        results->size -= result_value(results, res).length;
        Py_XDECREF(res->object);
    }
}

OpResult *append_top_level(Results *results, Status status)
{
    results->locked += !is_final(status);
    return append_result(&results->all, status);
}

bool attach_value(Results *results, OpResult *res, Span value, PyObject *object)
{
    results->size += value.length;
    res->has_value = true;
    if (value.length > knobs.inline_bytes)
        return (res->object = object != NULL ? Py_NewRef(object) : as_bytes(value)) != NULL;
    res->value_offset = (uint32_t)results->values.used;
    res->value_bytes = (uint32_t)value.length;
    return put_bytes(&results->values, value.data, value.length);
}

/* -- conversion to and from Python objects */

PyObject *parts_as_tuple(const Results *results, const OpResult *res)
{
    PyObject *parts = PyTuple_New((Py_ssize_t)res->part_count);
    for (uint32_t i = 0; parts != NULL && i < res->part_count; i++) {
        PyObject *part = as_py_result(results, &results->parts.items[res->parts_start + i]);
        if (part == NULL)
            Py_CLEAR(parts);
        else
            PyTuple_SET_ITEM(parts, (Py_ssize_t)i, Py_NewRef(part));
    }
    return parts;
}

PyObject *new_py_result(const OpResult *res, PyObject *value, PyObject *parts)
{
    PyObject *args[RESULT_FIELDS] = {Py_NewRef(PyTuple_GET_ITEM(statuses, res->status)),
                                     PyLong_FromUInt64(res->version), value};
    if (res->ttl_ms == -1 && !res->flags && !res->number && !res->token && parts == NULL)
        return construct(result_type, args, TTL_FIELD);
    args[TTL_FIELD] = PyLong_FromInt64(res->ttl_ms);
    args[FLAGS_FIELD] = PyLong_FromUInt32(res->flags);
    args[NUMBER_FIELD] = PyLong_FromInt64(res->number);
    args[PARTS_FIELD] = parts == NULL ? PyTuple_New(0) : parts;
    args[TOKEN_FIELD] = PyLong_FromUInt64(res->token);
    return construct(result_type, args, RESULT_FIELDS);
}

PyObject *as_py_result(const Results *results, OpResult *res)
{
    if (res->py_result != NULL)
        return res->py_result;
    PyObject *value, *parts = NULL;
    if (res->has_parts && (parts = parts_as_tuple(results, res)) == NULL)
        return NULL;
    if (!res->has_value)
        value = Py_NewRef(Py_None);
    else if (res->object != NULL)
        value = Py_NewRef(res->object);
    else
        value = as_bytes(result_value(results, res));
    return res->py_result = new_py_result(res, value, parts);
}

/* Return the low 64 bits of a field of a Python ``Result``, or 0 if the field is not an integer. */
static inline uint64_t integer_of(PyObject *field)
{
    return PyLong_Check(field) ? PyLong_AsUnsignedLongLongMask(field) : 0;
}

/* Like ``command_batch.total_value_bytes``, for one ``Result``. */
static size_t total_value_bytes(PyObject *result)
{
    if ((PyObject *)Py_TYPE(result) != result_type)
        return 0;
    PyObject *value = FIELD_OF(result, value), *parts = FIELD_OF(result, parts);
    size_t size = PyBytes_Check(value) ? (size_t)PyBytes_GET_SIZE(value) : 0;
    for (Py_ssize_t i = 0; PyTuple_Check(parts) && i < PyTuple_GET_SIZE(parts); i++)
        size += total_value_bytes(PyTuple_GET_ITEM(parts, i));
    return size;
}

/* Append a Python ``Result`` to ``array``. Returns false on a Python error. */
static bool copy_py_result(OpResultArray *array, PyObject *result)
{
    if ((PyObject *)Py_TYPE(result) != result_type) {
        PyErr_SetString(PyExc_TypeError, "expected a Result");
        return false;
    }
    OpResult *res = append_result(array, (Status)integer_of(FIELD_OF(result, status)));
    if (res == NULL)
        return out_of_memory();
    res->py_result = Py_NewRef(result);
    res->from_python = true;
    res->version = integer_of(FIELD_OF(result, version));
    res->token = integer_of(FIELD_OF(result, token));
    res->ttl_ms = (int64_t)integer_of(FIELD_OF(result, ttl_ms));
    res->flags = (uint32_t)integer_of(FIELD_OF(result, flags));
    res->number = (int64_t)integer_of(FIELD_OF(result, number));
    PyObject *value = FIELD_OF(result, value);
    if (PyBytes_Check(value)) {
        res->object = Py_NewRef(value);
        res->has_value = true;
    } /* share the value, regardless of its length */
    return true;
}

bool append_py_result(Results *results, PyObject *result)
{
    if (!copy_py_result(&results->all, result))
        return false;
    OpResult *res = &results->all.items[results->all.count - 1];
    results->locked += !is_final(res->status);
    results->size += total_value_bytes(result);
    PyObject *parts = FIELD_OF(result, parts);
    res->parts_start = results->parts.count;
    for (; PyTuple_Check(parts) && res->part_count < PyTuple_GET_SIZE(parts); res->part_count++)
        if (!copy_py_result(&results->parts, PyTuple_GET_ITEM(parts, res->part_count)))
            return false;
    return true;
}

static PyObject *results_append(Results *results, PyObject *result)
{
    return append_py_result(results, result) ? Py_NewRef(Py_None) : NULL;
}

/* ``Results(results)``: convert any sequence of ``Result`` objects. */
static PyObject *results_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    PyObject *iterable = NULL;
    if (keywords != NULL || !PyArg_ParseTuple(args, "|O", &iterable))
        return PyErr_Occurred() ? NULL : PyErr_Format(PyExc_TypeError, "Results() takes no keyword arguments");
    if (iterable != NULL && Py_TYPE(iterable) == &ResultsType)
        return Py_NewRef(iterable);
    Results *results = (Results *)type->tp_alloc(type, 0);
    PyObject *items = iterable == NULL ? NULL : PySequence_Fast(iterable, "results must be a sequence");
    for (Py_ssize_t i = 0; results != NULL && items != NULL && i < PySequence_Fast_GET_SIZE(items); i++)
        if (!append_py_result(results, PySequence_Fast_GET_ITEM(items, i)))
            break;
    Py_XDECREF(items);
    if (PyErr_Occurred())
        Py_CLEAR(results);
    return (PyObject *)results;
}

static Py_ssize_t results_length(Results *results)
{
    return results->all.count;
}

static PyObject *results_item(Results *results, Py_ssize_t index)
{
    if (index < 0 || index >= (Py_ssize_t)results->all.count) {
        PyErr_SetString(PyExc_IndexError, "result index out of range");
        return NULL;
    }
    return Py_XNewRef(as_py_result(results, &results->all.items[index]));
}

/* Return one result for an index, or a list of results for a slice. */
static PyObject *results_subscript(Results *results, PyObject *index)
{
    Py_ssize_t first, stop, step;
    if (!PySlice_Check(index)) {
        Py_ssize_t i = PyNumber_AsSsize_t(index, PyExc_IndexError);
        if (i == -1 && PyErr_Occurred())
            return NULL;
        return results_item(results, i < 0 ? i + (Py_ssize_t)results->all.count : i);
    }
    if (PySlice_Unpack(index, &first, &stop, &step) < 0)
        return NULL;
    Py_ssize_t count = PySlice_AdjustIndices(results->all.count, &first, &stop, step);
    PyObject *list = PyList_New(count);
    for (Py_ssize_t i = 0; list != NULL && i < count; i++) {
        PyObject *result = results_item(results, first + i * step);
        if (result == NULL)
            Py_CLEAR(list);
        else
            PyList_SET_ITEM(list, i, result);
    }
    return list;
}

/* -- encoding for other nodes */

bool pack_py_object(Buffer *out, PyObject *object)
{
    PyObject *bytes = PyObject_CallOneArg(encode, object);
    bool ok = bytes != NULL && put_bytes(out, PyBytes_AS_STRING(bytes), (size_t)PyBytes_GET_SIZE(bytes));
    Py_XDECREF(bytes);
    return ok;
}

static bool pack_parts(Buffer *out, const Results *results, const OpResult *res)
{
    bool ok = pack_array(out, res->part_count);
    for (uint32_t i = 0; ok && i < res->part_count; i++)
        ok = pack_result(out, results, &results->parts.items[res->parts_start + i]);
    return ok;
}

/* Return the number of fields that encode a result, without the trailing defaults. */
static inline uint64_t result_field_count(const OpResult *res)
{
    if (res->token != 0)
        return 8;
    if (res->has_parts)
        return 7;
    if (res->number != 0)
        return 6;
    if (res->flags != 0)
        return 5;
    if (res->ttl_ms != -1)
        return 4;
    return res->has_value ? 3 : 2;
}

bool pack_result(Buffer *out, const Results *results, const OpResult *res)
{
    uint64_t fields = result_field_count(res);
    return pack_array(out, fields) && pack_uint(out, res->status) && pack_uint(out, res->version)
        && (fields < 3 || (res->has_value ? pack_bin(out, result_value(results, res)) : put_bytes(out, "\xc0", 1)))
        && (fields < 4 || pack_int(out, res->ttl_ms)) && (fields < 5 || pack_uint(out, res->flags))
        && (fields < 6 || pack_int(out, res->number)) && (fields < 7 || pack_parts(out, results, res))
        && (fields < 8 || pack_uint(out, res->token));
}

static PyObject *results_encode(Results *results, PyObject *unused)
{
    Buffer all = {0};
    bool ok = pack_array(&all, results->all.count);
    for (uint32_t i = 0; ok && i < results->all.count; i++) {
        const OpResult *res = &results->all.items[i];
        ok = res->from_python ? pack_py_object(&all, res->py_result) : pack_result(&all, results, res);
    }
    return finish_bytes(&all, ok);
}

bool unpack_result(Results *results, OpResultArray *array, Input *input)
{
    uint64_t fields, status, version = 0, flags = 0, parts = 0, token = 0;
    int64_t ttl_ms = -1, number = 0;
    Span value = {NULL, 0};
    bool nested = array == &results->parts;
    if (!unpack_array(input, &fields) || fields < 1 || fields > 8 || !unpack_uint(input, &status) || status > MAX_STATUS
        || (fields > 1 && !unpack_uint(input, &version))
        || (fields > 2 && !consume_byte(input, NIL) && !unpack_bin(input, &value))
        || (fields > 3 && !unpack_int(input, &ttl_ms))
        || (fields > 4 && (!unpack_uint(input, &flags) || flags > UINT32_MAX))
        || (fields > 5 && !unpack_int(input, &number))
        || (fields > 6 && (!unpack_array(input, &parts) || (nested && parts))))
        return false;
    uint32_t parts_start = results->parts.count;
    for (uint64_t i = 0; i < parts; i++)
        if (!unpack_result(results, &results->parts, input))
            return false;
    if (fields > 7 && !unpack_uint(input, &token))
        return false;
    OpResult *res = append_result(array, (Status)status);
    if (res == NULL || (value.data != NULL && !attach_value(results, res, value, NULL)))
        return out_of_memory();
    res->version = version;
    res->ttl_ms = ttl_ms;
    res->flags = (uint32_t)flags;
    res->number = number;
    res->token = token;
    res->has_parts = parts > 0;
    res->parts_start = parts_start;
    res->part_count = (uint32_t)parts;
    results->locked += !nested && !is_final((Status)status);
    return true;
}

PyObject *decode_results(PyObject *module, PyObject *source)
{
    if (!PyBytes_Check(source))
        return PyErr_Format(PyExc_TypeError, "encoded results must be bytes");
    const uint8_t *begin = (const uint8_t *)PyBytes_AS_STRING(source);
    Input input = {begin, begin + PyBytes_GET_SIZE(source)};
    uint64_t count;
    Results *results = new_results();
    bool ok = results != NULL && PyBytes_GET_SIZE(source) < UINT32_MAX && unpack_array(&input, &count);
    for (; ok && count > 0; count--) {
        const uint8_t *start = input.pos;
        size_t size = results->size;
        if (unpack_result(results, &results->all, &input))
            continue;
        results->size = size;
        input.pos = start;
        PyObject *bytes = !PyErr_Occurred() && skip_value(&input, 0)
            ? as_bytes((Span){start, (size_t)(input.pos - start)})
            : NULL;
        PyObject *result = bytes == NULL ? NULL : PyObject_CallOneArg(decode_result, bytes);
        ok = result != NULL && append_py_result(results, result);
        Py_XDECREF(bytes);
        Py_XDECREF(result);
    }
    if (ok && input.pos == input.end)
        return (PyObject *)results;
    Py_XDECREF(results);
    if (!PyErr_Occurred())
        PyErr_SetString(PyExc_ValueError, "invalid results encoding");
    return NULL;
}

static PyObject *results_has_memory_error(Results *results, void *unused)
{
    for (uint32_t i = 0; i < results->all.count; i++)
        if (results->all.items[i].status == OUT_OF_MEMORY || results->all.items[i].status == TOO_LARGE)
            Py_RETURN_TRUE;
    Py_RETURN_FALSE;
}

static PyGetSetDef results_properties[] = {
    {"has_memory_error", (getter)results_has_memory_error, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PySequenceMethods results_as_sequence = {.sq_length = (lenfunc)results_length,
                                                .sq_item = (ssizeargfunc)results_item};
static PyMappingMethods results_as_mapping = {.mp_length = (lenfunc)results_length,
                                              .mp_subscript = (binaryfunc)results_subscript};

static PyMethodDef results_methods[] = {
    {"append", (PyCFunction)results_append, METH_O, NULL},
    {"encode", (PyCFunction)results_encode, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef results_members[] = {
    {"locked", T_UINT, offsetof(Results, locked), READONLY, NULL},
    {"size", T_PYSSIZET, offsetof(Results, size), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject ResultsType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Results",
    .tp_basicsize = sizeof(Results),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "C implementation of ``cache.command_batch.Results``.",
    .tp_new = results_new,
    .tp_dealloc = (destructor)results_dealloc,
    .tp_methods = results_methods,
    .tp_members = results_members,
    .tp_getset = results_properties,
    .tp_as_sequence = &results_as_sequence,
    .tp_as_mapping = &results_as_mapping,
};
