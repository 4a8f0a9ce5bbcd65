#include "script_calls.h"

#include "commands.h"
#include "overlay.h"
#include "resp.h"

/* Maximum total size of the arguments, which are copied several times without yielding to the event loop. */
#define MAX_CALLED_BYTES (256 * 1024)

/* Return the key under which ``database`` stores ``name``, or NULL on a Python error. */
static PyObject *called_key(PyObject *name, int database)
{
    uint8_t prefix[DATABASE_PREFIX];
    if (!database)
        return Py_NewRef(name);
    put_database(prefix, database);
    PyObject *key = as_bytes((Span){prefix, sizeof prefix});
    PyBytes_Concat(&key, name);
    return key;
}

/* Return ``op`` on ``key`` as a Python object, or NULL on a Python error. ``command`` is the list of all arguments. */
static PyObject *called_operation(Operation op, PyObject *key, PyObject *command)
{
    if (op.code == GET || op.code == DELETE)
        return PyObject_CallOneArg(operation_type(op.code), key);
    if (is_call(op.code)) {
        PyObject *args = PyTuple_New(PyList_GET_SIZE(command) - 2);
        for (Py_ssize_t i = 0; args != NULL && i < PyTuple_GET_SIZE(args); i++)
            PyTuple_SET_ITEM(args, i, Py_NewRef(PyList_GET_ITEM(command, i + 2)));
        PyObject *fields[] = {PyUnicode_FromString(op.name), Py_NewRef(key), args, PyBool_FromLong(op.resp2)};
        return construct(operation_type(op.code), fields, Py_ARRAY_LENGTH(fields));
    }
    Buffer record = {0};
    PyObject *encoded = finish_bytes(&record, as_key(key, &op.key) && pack_single(&record, &op, NULL));
    return construct(decode_op, &encoded, 1);
}

/* Return the result of ``overlay.evaluate`` for ``op`` on the key ``command[index]``, or NULL on a Python error. */
static PyObject *evaluate_called(PyObject *overlay, Operation op, PyObject *command, size_t index, int database)
{
    PyObject *key = called_key(PyList_GET_ITEM(command, index), database);
    PyObject *object = key == NULL ? NULL : called_operation(op, key, command);
    PyObject *result = object == NULL ? NULL : evaluate_on_overlay(overlay, object);
    Py_XDECREF(key);
    Py_XDECREF(object);
    return result;
}

/* Return the RESP reply to a script's command, or ``results`` itself if Python must render it. */
static PyObject *render_called(size_t kind, Results *results, bool resp3)
{
    static const FastPath limits = {.max_response_bytes = SIZE_MAX};
    const Command command = {.kind = (uint8_t)kind, .count = (uint16_t)results->all.count};
    ResultRef refs[MAX_CALLED_KEYS];
    Output out = {0};
    int64_t found;
    size_t size;
    for (uint32_t i = 0; i < command.count; i++)
        refs[i] = (ResultRef){results, i, 0};
    bool renders = can_render(&limits, &command, refs, &found, &size);
    if (renders && RESP_COMMANDS[kind].reply == REPLY_RAW && deref_result(refs)->object != NULL)
        return Py_NewRef(deref_result(refs)->object);
    if (!renders || size > knobs.inline_bytes)
        return Py_NewRef(results);
    bool ok = put_reply(&(Client){.resp3 = resp3}, &command, refs, found, size, &out);
    return finish_bytes(&out.text, ok);
}

PyObject *call_command(PyObject *module, PyObject *const *argv, Py_ssize_t argc)
{
    Span args[MAX_ARGS + 2];
    if (!check_arg_count(7, argc))
        return NULL;
    size_t count = PyList_Check(argv[1]) ? (size_t)PyList_GET_SIZE(argv[1]) : 0, database = PyLong_AsSize_t(argv[3]);
    size_t max_key_bytes = PyLong_AsSize_t(argv[5]), max_value_bytes = PyLong_AsSize_t(argv[6]);
    if (PyErr_Occurred())
        return NULL;
    if (count < 2 || count > MAX_ARGS + 2 || database >= DATABASES)
        Py_RETURN_NONE;
    for (size_t i = 0, bytes = 0; i < count; i++) {
        if (!as_key(PyList_GET_ITEM(argv[1], i), &args[i]))
            return NULL;
        if ((bytes += args[i].length) > MAX_CALLED_BYTES)
            Py_RETURN_NONE;
    }
    size_t kind = args[0].length > MAX_NAME_BYTES ? 0 : *command_slot(args[0]);
    if (kind-- == 0)
        Py_RETURN_NONE;
    Operation op = operation_for(kind);
    op.resp2 = argv[2] != Py_True;
    bool multi_key = RESP_COMMANDS[kind].arguments == ARGS_KEYS;
    size_t keys = multi_key ? count - 1 : 1;
    bool ok = (is_basic(op.code) || is_call(op.code)) && keys <= knobs.max_called_keys
        && (argv[4] == Py_False || reads_keys(op.code));
    for (size_t i = 1; ok && i <= keys; i++)
        ok = args[i].length <= max_key_bytes && (database || !database_of(args[i].data, args[i].length));
    for (size_t i = keys + 1; ok && i < count; i++)
        ok = args[i].length <= max_value_bytes;
    if (!ok || !(multi_key || parse_arguments(kind, args + 2, count - 2, &op)))
        Py_RETURN_NONE;
    Results *results = new_results();
    if (results == NULL)
        return NULL;
    for (size_t i = 1; ok && i <= keys; i++) {
        PyObject *result = evaluate_called(argv[0], op, argv[1], i, (int)database);
        ok = result != NULL && append_py_result(results, result);
        Py_XDECREF(result);
    }
    PyObject *reply = ok ? render_called(kind, results, !op.resp2) : NULL;
    Py_DECREF(results);
    return reply;
}
