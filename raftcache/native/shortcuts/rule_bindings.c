#include "rule_bindings.h"

#include "../base/fields.h"

static const Opcode RULE_CODES[] = {GET, SET, DELETE, INCR, EXPIRE, INSPECT, CHECK};
/* ``table.Entry``, the members of ``apply.Effect`` in the order of ``Effect``, and the types of ``RULE_CODES``. */
static PyObject *entry_type, *effects, *rule_types;

PyObject *set_rule_types(PyObject *module, PyObject *args)
{
    PyObject *entry, *members, *types;
    if (!PyArg_ParseTuple(args, "O!O!O!", &PyType_Type, &entry, &PyTuple_Type, &members, &PyTuple_Type, &types))
        return NULL;
    if (!PyType_IsSubtype((PyTypeObject *)entry, &PyTuple_Type) || PyTuple_GET_SIZE(members) != EFFECT_STORE
        || PyTuple_GET_SIZE(types) != (Py_ssize_t)Py_ARRAY_LENGTH(RULE_CODES))
        return PyErr_Format(PyExc_TypeError, "expected a subclass of tuple, all effects and all operation types");
    Py_XSETREF(entry_type, Py_NewRef(entry));
    Py_XSETREF(effects, Py_NewRef(members));
    Py_XSETREF(rule_types, Py_NewRef(types));
    Py_RETURN_NONE;
}

PyObject *as_evaluated(Decision decision)
{
    bool is_complete = decision.result != NULL && decision.effect != NULL;
    PyObject *pair = is_complete ? PyTuple_Pack(2, decision.result, decision.effect) : NULL;
    Py_XDECREF(decision.result);
    Py_XDECREF(decision.effect);
    return pair;
}

PyObject *effect_object(Effect effect)
{
    return PyTuple_GET_ITEM(effects, effect);
}

PyObject *rule_type(Opcode code)
{
    size_t i = 0;
    while (RULE_CODES[i] != code)
        i++;
    return PyTuple_GET_ITEM(rule_types, i);
}

Opcode rule_code(PyObject *op)
{
    for (size_t i = 0; rule_types != NULL && i < Py_ARRAY_LENGTH(RULE_CODES); i++)
        if (PyTuple_GET_ITEM(rule_types, i) == (PyObject *)Py_TYPE(op))
            return RULE_CODES[i];
    return OTHER;
}

/* Return an integer field of ``op``, and mark the operation as invalid unless it is in [min, max]. */
static int64_t checked_number(Operation *op, PyObject *field, int64_t min, int64_t max)
{
    int overflow = 0;
    int64_t number = PyErr_Occurred() ? 0 : PyLong_AsLongLongAndOverflow(field, &overflow);
    op->is_invalid |= overflow || number < min || number > max;
    return number;
}

static void read_condition(PyObject *condition, Operation *op)
{
    if (condition == Py_None)
        return;
    op->condition = (uint8_t)(checked_number(op, FIELD_OF(condition, match), 0, IF_REFRESH_LEASE - 1) + 1);
    if (op->condition == IF_VALUE)
        as_key(FIELD_OF(condition, value), &op->expected);
    op->versions = FIELD_OF(condition, versions);
    if (!PyTuple_Check(op->versions))
        PyErr_SetString(PyExc_TypeError, "versions must be a tuple");
}

/* MessagePack can encode any signed or unsigned 64-bit bound. */
static void read_bound(PyObject *bound, Operation *op)
{
    int overflow = 0;
    op->has_bound = bound != Py_None;
    op->bound = op->has_bound ? PyLong_AsLongLongAndOverflow(bound, &overflow) : 0;
    op->is_invalid |= overflow < 0;
    op->is_bound_unsigned = overflow > 0;
    if (op->is_bound_unsigned)
        op->bound = (int64_t)PyLong_AsUnsignedLongLongMask(bound);
}

bool read_operation(PyObject *object, Operation *op)
{
    Opcode code = rule_code(object);
    *op = (Operation){.code = code, .is_inspect = code == INSPECT, .is_check = code == CHECK};
    if (code == OTHER) {
        PyErr_Format(PyExc_TypeError, "%T has no rule", object);
        return false;
    }
    if (code == INSPECT || code == CHECK)
        op->code = GET;
    if (code == GET)
        op->no_touch = FIELD_OF(object, is_access) == Py_False;
    else if (code != INSPECT)
        read_condition(FIELD_OF(object, condition), op);
    if (code == SET || code == DELETE || code == EXPIRE)
        op->returns_old = FIELD_OF(object, get) == Py_True;
    if (code == SET || code == EXPIRE) {
        op->number = checked_number(op, FIELD_OF(object, ttl_ms), 0, MAX_TTL_MS);
        op->at_ms = checked_number(op, FIELD_OF(object, at_ms), 0, INT64_MAX);
    }
    if (code == SET) {
        op->flags = (uint32_t)checked_number(op, FIELD_OF(object, flags), 0, UINT32_MAX);
        op->keep_ttl = FIELD_OF(object, keep_ttl) == Py_True;
    }
    if (code == INCR) {
        op->number = checked_number(op, FIELD_OF(object, by), INT64_MIN, INT64_MAX);
        op->initial_ttl_ms = checked_number(op, FIELD_OF(object, ttl_ms), 0, MAX_TTL_MS);
        read_bound(FIELD_OF(object, bound), op);
    }
    return !PyErr_Occurred();
}

bool view_entry(PyObject *entry, Content *content)
{
    PyObject *const *fields = PyTuple_Check(entry) && PyTuple_GET_SIZE(entry) == 6 ? PySequence_Fast_ITEMS(entry)
                                                                                   : NULL;
    const CollectionType *kind = fields == NULL ? NULL : kind_of(fields[0]);
    if (fields == NULL || (kind == NULL && !PyBytes_Check(fields[0]))) {
        PyErr_SetString(PyExc_TypeError, "expected an Entry");
        return false;
    }
    *content = (Content){
        .object = fields[0],
        .is_collection = kind != NULL,
        .version = PyLong_AsUnsignedLongLongMask(fields[1]),
        .deadline = PyLong_AsLongLong(fields[2]),
        .flags = (uint32_t)PyLong_AsUnsignedLongMask(fields[3]),
        .date = PyLong_AsLongLong(fields[4]),
        .token = PyLong_AsUnsignedLongLongMask(fields[5]),
    };
    if (kind == NULL)
        as_key(fields[0], &content->value);
    else
        content->value.length = size_of_collection(fields[0], kind);
    return !PyErr_Occurred();
}

PyObject *new_python_entry(PyObject *value, const Content *content)
{
    PyObject *fields[] = {
        value,
        PyLong_FromUInt64(content->version),
        PyLong_FromInt64(content->deadline),
        PyLong_FromUInt32(content->flags),
        PyLong_FromInt64(content->date),
        PyLong_FromUInt64(content->token),
    };
    PyTypeObject *type = (PyTypeObject *)entry_type;
    PyObject *entry = PyErr_Occurred() ? NULL : type->tp_alloc(type, Py_ARRAY_LENGTH(fields));
    for (size_t i = 0; i < Py_ARRAY_LENGTH(fields); i++)
        if (entry == NULL)
            Py_XDECREF(fields[i]);
        else
            PyTuple_SET_ITEM(entry, i, fields[i]);
    if (entry != NULL)
        PyObject_GC_UnTrack(entry); /* it cannot be part of a reference cycle */
    return entry;
}

/* Return a rule's result as a new ``Result``, with the value of ``old`` if it has one. See ``KeyRead`` for the value
 * of a collection. */
static PyObject *new_result(OpResult res, const Content *old)
{
    if (!res.has_value)
        return new_py_result(&res, Py_NewRef(Py_None), NULL);
    if (!old->is_collection)
        return new_py_result(&res, Py_NewRef(old->object), NULL);
    res.flags = (uint32_t)PyLong_AsLong(FIELD_OF(old->object, number));
    PyObject *encoding = PyErr_Occurred() ? NULL : PyObject_CallMethodNoArgs(old->object, names.encoding);
    const char *text = encoding == NULL ? NULL : PyUnicode_AsUTF8(encoding);
    PyObject *summary = text == NULL ? NULL : PyBytes_FromFormat("%s %zu", text, old->value.length);
    Py_XDECREF(encoding);
    return new_py_result(&res, summary, NULL);
}

/* Return the value that the operation ``object`` stores. */
static PyObject *stored_value(PyObject *object, Opcode code, const Content *entry)
{
    if (code == INCR)
        return as_bytes(entry->value);
    return Py_NewRef(code == SET ? FIELD_OF(object, value) : entry->object);
}

bool decide_rule(const RuleContext *ctx, PyObject *object, const Operation *op, const Content *old, Decision *out)
{
    Evaluated evaluated;
    Effect effect = apply_rule(ctx, op, old, &evaluated);
    if ((out->result = new_result(evaluated.result, old)) == NULL)
        return false;
    if (effect == EFFECT_STORE)
        out->effect = new_python_entry(stored_value(object, op->code, &evaluated.entry), &evaluated.entry);
    else
        out->effect = Py_NewRef(effect_object(effect));
    return out->effect != NULL;
}

PyObject *apply_rule_function(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    Operation op;
    Content view;
    RuleContext ctx;
    if (!check_arg_count(6, count) || !read_operation(args[0], &op)
        || (args[1] != Py_None && !view_entry(args[1], &view)) || PyLong_AsUInt64(args[2], &ctx.next_version) < 0
        || PyLong_AsInt64(args[3], &ctx.time_ms) < 0 || PyLong_AsInt64(args[4], &ctx.clock_origin_ms) < 0
        || PyLong_AsUInt64(args[5], &ctx.lease_token) < 0)
        return NULL;
    Decision out = {0};
    decide_rule(&ctx, args[0], &op, args[1] == Py_None ? NULL : &view, &out);
    return as_evaluated(out);
}

PyObject *read_entry_function(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    Content entry;
    int64_t now_ms, clock_origin_ms;
    if (!check_arg_count(3, count) || !view_entry(args[0], &entry) || PyLong_AsInt64(args[1], &now_ms) < 0
        || PyLong_AsInt64(args[2], &clock_origin_ms) < 0)
        return NULL;
    OpResult res = bare_result(OK);
    read_entry(&entry, now_ms, clock_origin_ms, &res);
    return new_result(res, &entry);
}

PyObject *deadline_of_function(PyObject *module, PyObject *args)
{
    PyObject *ttl_ms, *at_ms;
    long long time_ms, clock_origin_ms;
    if (!PyArg_ParseTuple(args, "OOLL", &ttl_ms, &at_ms, &time_ms, &clock_origin_ms))
        return NULL;
    Operation op = {0};
    op.number = checked_number(&op, ttl_ms, 0, MAX_TTL_MS);
    op.at_ms = checked_number(&op, at_ms, 0, INT64_MAX);
    if (PyErr_Occurred())
        return NULL;
    RuleContext ctx = {.time_ms = time_ms, .clock_origin_ms = clock_origin_ms};
    return PyLong_FromInt64(op.is_invalid ? 0 : deadline_of(&ctx, &op));
}
