/* Definition of the ``_core`` module: its function table, the fast-path types, and initialization. */

#define _GNU_SOURCE 1 /* for memmem */

#include "storage/elements.h"
#include "dispatch.h"
#include "compat/overlay.h"
#include "compat/script_calls.h"
#include "batches/prefixes.h"
#include "storage/table_type.h"
#include "storage/glob.h"
#include "compat/bitops.h"
#include "compat/replies.h"
#include "compat/lua_bridge.h"
#include "storage/wal_writer.h"

/* Defined by ``setup.py``, so that ``raftcache.native`` can detect a stale build. */
#ifndef SOURCE_CHECKSUM
#define SOURCE_CHECKSUM 0
#endif

static PySequenceMethods callers_as_sequence = {.sq_length = (lenfunc)callers_length};

static PyMemberDef callers_members[] = {
    {"routed", T_UINT, offsetof(Callers, routed), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyMethodDef callers_methods[] = {
    {"clients", (PyCFunction)callers_clients, METH_NOARGS, NULL},
    {"pipeline_lengths", (PyCFunction)callers_pipeline_lengths, METH_NOARGS, NULL},
    {"select", (PyCFunction)callers_select, METH_O, NULL},
    {"pipelines", (PyCFunction)callers_pipelines, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyTypeObject CallersType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Callers",
    .tp_basicsize = sizeof(Callers),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION | Py_TPFLAGS_HAVE_GC,
    .tp_doc = "The clients waiting for the results of a batch.",
    .tp_dealloc = (destructor)callers_dealloc,
    .tp_traverse = (traverseproc)callers_traverse,
    .tp_methods = callers_methods,
    .tp_members = callers_members,
    .tp_as_sequence = &callers_as_sequence,
};

static PyMethodDef client_methods[] = {
    {"data_received", (PyCFunction)client_data_received, METH_O, NULL},
    {"release_input", (PyCFunction)client_release_input, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef client_members[] = {
    {"fastpath", T_OBJECT, offsetof(Client, fastpath), 0, NULL},
    {"write", T_OBJECT, offsetof(Client, write), 0, NULL},
    {"writelines", T_OBJECT, offsetof(Client, writelines), 0, NULL},
    {"unparsed", T_OBJECT, offsetof(Client, unparsed), READONLY, NULL},
    {"fastpath_eligible", T_BOOL, offsetof(Client, fastpath_eligible), 0, NULL},
    {"readable", T_OBJECT, offsetof(Client, readable), 0, NULL},
    {"writable", T_OBJECT, offsetof(Client, writable), 0, NULL},
    {"authorization", T_OBJECT, offsetof(Client, authorization), 0, NULL},
    {"session_scope", T_OBJECT, offsetof(Client, session_scope), 0, NULL},
    {"denied", T_OBJECT, offsetof(Client, denied), 0, NULL},
    {"protocol", T_UBYTE, offsetof(Client, protocol), 0, NULL},
    {"received_commands", T_BOOL, offsetof(Client, received_commands), 0, NULL},
    {"resp3", T_BOOL, offsetof(Client, resp3), 0, NULL},
    {"cluster_aware", T_BOOL, offsetof(Client, cluster_aware), 0, NULL},
    {"database", T_UBYTE, offsetof(Client, database), 0, NULL},
    {"last_command", T_UBYTE, offsetof(Client, last_command), READONLY, NULL},
    {"python_has_input", T_BOOL, offsetof(Client, python_has_input), 0, NULL},
    {"disconnected", T_BOOL, offsetof(Client, disconnected), 0, NULL},
    {"pending_operations", T_UINT, offsetof(Client, pending_operations), READONLY, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject ClientType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.Client",
    .tp_basicsize = sizeof(Client),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .tp_doc = "A client connection whose common commands are served by the C fast path.",
    .tp_new = PyType_GenericNew,
    .tp_dealloc = (destructor)client_dealloc,
    .tp_traverse = (traverseproc)client_traverse,
    .tp_clear = (inquiry)client_clear,
    .tp_methods = client_methods,
    .tp_members = client_members,
};

static PyObject *fastpath_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    static char *names[] = {"submit",        "render_reply",    "at_end_of_tick",     "now",
                            "max_key_bytes", "max_value_bytes", "max_response_bytes", NULL};
    PyObject *submit, *render_reply, *at_end_of_tick, *now;
    Py_ssize_t max_key_bytes, max_value_bytes, max_response_bytes;
    if (!PyArg_ParseTupleAndKeywords(args, keywords, "OOOOnnn", names, &submit, &render_reply, &at_end_of_tick, &now,
                                     &max_key_bytes, &max_value_bytes, &max_response_bytes))
        return NULL;
    FastPath *fastpath = (FastPath *)type->tp_alloc(type, 0);
    if (fastpath == NULL)
        return NULL;
    for (int i = 0; i < FASTPATH_OBJECTS; i++)
        fastpath->objects[i] = Py_NewRef(Py_None);
    Py_SETREF(fastpath->submit, Py_NewRef(submit));
    Py_SETREF(fastpath->render_reply, Py_NewRef(render_reply));
    Py_SETREF(fastpath->at_end_of_tick, Py_NewRef(at_end_of_tick));
    Py_SETREF(fastpath->now, Py_NewRef(now));
    Py_SETREF(fastpath->hosts, PySet_New(NULL));
    Py_SETREF(fastpath->date, PyBytes_FromString(""));
    Py_SETREF(fastpath->led_groups, PyByteArray_FromStringAndSize(NULL, MAX_GROUPS));
    fastpath->groups = 1;
    fastpath->max_key_bytes = (size_t)max_key_bytes, fastpath->max_value_bytes = (size_t)max_value_bytes;
    fastpath->max_response_bytes = (size_t)max_response_bytes;
    fastpath->open_batches = raw_calloc(BATCH_KINDS * MAX_GROUPS, sizeof *fastpath->open_batches);
    if (fastpath->open_batches == NULL || fastpath->led_groups == NULL || fastpath->hosts == NULL) {
        Py_DECREF(fastpath);
        return PyErr_NoMemory();
    }
    memset(PyByteArray_AS_STRING(fastpath->led_groups), 0, MAX_GROUPS);
    return (PyObject *)fastpath;
}

/* ``set_slots(group_of_slot, groups)``: submit the open batches, and then switch to another slot map. */
static PyObject *fastpath_set_slots(FastPath *fastpath, PyObject *args)
{
    PyObject *group_of_slot;
    unsigned int groups;
    if (!PyArg_ParseTuple(args, "OI", &group_of_slot, &groups))
        return NULL;
    if (groups < 1 || groups > MAX_GROUPS || (groups > 1 && !is_slot_map(group_of_slot))) {
        PyErr_SetString(PyExc_ValueError, "invalid group count or slot map");
        return NULL;
    }
    for (Py_ssize_t slot = 0; groups > 1 && slot < HASH_SLOTS; slot++)
        if ((uint8_t)PyBytes_AS_STRING(group_of_slot)[slot] >= groups) {
            PyErr_SetString(PyExc_ValueError, "the slot map assigns a slot to a nonexistent group");
            return NULL;
        }
    for (uint32_t batch_index = 0; batch_index < BATCH_KINDS * fastpath->groups;)
        if (fastpath->open_batches[batch_index].batch == NULL)
            batch_index++;
        else if (submit_batch(fastpath, batch_index))
            batch_index = 0; /* an immediate reply may have let a client open another batch */
        else
            return NULL;
    Py_SETREF(fastpath->group_of_slot, Py_NewRef(groups > 1 ? group_of_slot : Py_None));
    Py_CLEAR(fastpath->versions);
    fastpath->groups = groups;
    Py_RETURN_NONE;
}

static int fastpath_traverse(FastPath *fastpath, visitproc visit, void *arg)
{
    for (int i = 0; i < FASTPATH_OBJECTS; i++)
        Py_VISIT(fastpath->objects[i]);
    Py_VISIT(fastpath->resumed);
    for (uint32_t batch_index = 0; fastpath->open_batches != NULL && batch_index < BATCH_KINDS * fastpath->groups;
         batch_index++)
        Py_VISIT(fastpath->open_batches[batch_index].callers);
    return 0;
}

static int fastpath_clear(FastPath *fastpath)
{
    for (int i = 0; i < FASTPATH_OBJECTS; i++)
        Py_CLEAR(fastpath->objects[i]);
    Py_CLEAR(fastpath->resumed);
    Py_CLEAR(fastpath->versions);
    return 0;
}

static void fastpath_dealloc(FastPath *fastpath)
{
    PyObject_GC_UnTrack(fastpath);
    fastpath_clear(fastpath);
    for (uint32_t batch_index = 0; fastpath->open_batches != NULL && batch_index < BATCH_KINDS * fastpath->groups;
         batch_index++) {
        Py_XDECREF(fastpath->open_batches[batch_index].batch);
        Py_XDECREF(fastpath->open_batches[batch_index].callers);
    }
    raw_free(fastpath->open_batches);
    Py_TYPE(fastpath)->tp_free((PyObject *)fastpath);
}

static PyMethodDef fastpath_methods[] = {
    {"set_slots", (PyCFunction)fastpath_set_slots, METH_VARARGS, NULL},
    {"end_tick", (PyCFunction)fastpath_end_tick, METH_NOARGS, NULL},
    {"finish", (PyCFunction)fastpath_finish, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef fastpath_members[] = {
    {"led_groups", T_OBJECT, offsetof(FastPath, led_groups), READONLY, NULL},
    {"traces", T_BOOL, offsetof(FastPath, traces), 0, NULL},
    {"max_idempotency_key_bytes", T_PYSSIZET, offsetof(FastPath, max_idempotency_key_bytes), 0, NULL},
    {"lease_until", T_DOUBLE, offsetof(FastPath, lease_until), 0, NULL},
    {"hosts", T_OBJECT, offsetof(FastPath, hosts), 0, NULL},
    {"date", T_OBJECT, offsetof(FastPath, date), 0, NULL},
    {"errors", T_OBJECT, offsetof(FastPath, errors), 0, NULL},
    {"plan", T_OBJECT, offsetof(FastPath, plan), 0, NULL},
    {"render", T_OBJECT, offsetof(FastPath, render), 0, NULL},
    {"needs_evaluation", T_OBJECT, offsetof(FastPath, needs_evaluation), 0, NULL},
    {"known_versions", T_OBJECT, offsetof(FastPath, known_versions), 0, NULL},
    {"fall_back", T_OBJECT, offsetof(FastPath, fall_back), 0, NULL},
    {"received_bytes", T_ULONGLONG, offsetof(FastPath, received_bytes), 0, NULL},
    {"sent_bytes", T_ULONGLONG, offsetof(FastPath, sent_bytes), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject FastPathType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.FastPath",
    .tp_basicsize = sizeof(FastPath),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_doc = "Batches the commands from all connections of a listener.",
    .tp_new = fastpath_new,
    .tp_dealloc = (destructor)fastpath_dealloc,
    .tp_traverse = (traverseproc)fastpath_traverse,
    .tp_clear = (inquiry)fastpath_clear,
    .tp_methods = fastpath_methods,
    .tp_members = fastpath_members,
};

static PyObject *set_operations(PyObject *module, PyObject *args)
{
    PyObject **targets[] = {&encode,    &get_type,       &read_unchanged_type, &query_type, &light_types,
                            &decode_op, &decode_request, &result_type,         &statuses,   &decode_result};
    enum { COUNT = sizeof targets / sizeof *targets };
    if (PyTuple_GET_SIZE(args) != COUNT || !PyFrozenSet_Check(PyTuple_GET_ITEM(args, 4))
        || !PyTuple_Check(PyTuple_GET_ITEM(args, 8)))
        return PyErr_Format(PyExc_TypeError, "expected %d types and functions", COUNT);
    for (int i = 0; i < COUNT; i++)
        Py_XSETREF(*targets[i], Py_NewRef(PyTuple_GET_ITEM(args, i)));
    return find_result_offsets() ? Py_NewRef(Py_None) : NULL;
}

static PyMethodDef functions[] = {
    {"group_of", FAST(group_of), NULL},
    {"is_in_group", FAST(is_in_group), NULL},
    {"groups_of", FAST(groups_of), NULL},
    {"glob_matches", FAST(glob_matches), NULL},
    {"encode_entry", encode_entry, METH_VARARGS, NULL},
    {"decode_entry", decode_entry, METH_VARARGS, NULL},
    {"decode_commands", decode_commands, METH_O, NULL},
    {"decode_results", decode_results, METH_O, NULL},
    {"find_locked", find_locked, METH_VARARGS, NULL},
    {"find_prefixed_writes", find_prefixed_writes, METH_VARARGS, NULL},
    {"set_operations", set_operations, METH_VARARGS, NULL},
    {"declare_command", declare_command, METH_VARARGS, NULL},
    {"call_command", FAST(call_command), NULL},
    {"set_change_type", set_change_type, METH_O, NULL},
    {"set_overlay_types", set_overlay_types, METH_VARARGS, NULL},
    {"evaluate", FAST(evaluate_on_overlay), NULL},
    {"change_of", FAST(change_of), NULL},
    {"declare_collection", declare_collection, METH_VARARGS, NULL},
    {"inline_form", inline_form, METH_O, NULL},
    {"from_inline_form", from_inline_form, METH_O, NULL},
    {"set_limit_error", set_limit_error, METH_O, NULL},
    {"charge", FAST(charge_function), NULL},
    {"set_knob", set_knob, METH_VARARGS, NULL},
    {"combine", combine, METH_VARARGS, NULL},
    {"count_bits", count_bits, METH_VARARGS, NULL},
    {"crc64", crc64, METH_VARARGS, NULL},
    {"count_blocks", count_blocks, METH_NOARGS, NULL},
    {"allocated_bytes", allocated_bytes, METH_NOARGS, NULL},
    {"slab_block_bytes", slab_block_bytes, METH_NOARGS, NULL},
    {"fragmented_bytes", fragmented_bytes, METH_NOARGS, NULL},
    {"drain_slabs", drain_slabs, METH_O, NULL},
    {"release_slabs", release_slabs, METH_O, NULL},
    {"free_elements", free_elements, METH_O, NULL},
    {"expand", expand, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    "_core",
    "Performance-critical parts of raftcache, implemented in C.",
    -1,
    functions,
    NULL,
    NULL,
    NULL,
    NULL,
};

PyMODINIT_FUNC PyInit__core(void)
{
    fill_crc_tables();
    fill_crc64_table();
    index_commands();
    init_size_classes();
    PyTypeObject *internal_types[] = {&FrozenType, &CallersType};
    const struct {
        const char *name;
        PyTypeObject *type;
    } types[] = {
        {"Table", &TableType},
        {"CommandBatch", &CommandBatchType},
        {"Results", &ResultsType},
        {"Client", &ClientType},
        {"FastPath", &FastPathType},
        {"BlockWriter", &BlockWriterType},
        {"Elements", &ElementsType},
        {"Meter", &MeterType},
        {"LuaWatchdog", &LuaWatchdogType},
        {"LuaBridge", &LuaBridgeType},
        {"ReplyEncoder", &ReplyEncoderType},
    };
    PyObject *module = PyModule_Create(&definition), *redis = PyList_New(0), *memcached = PyList_New(0);
    int ok = module != NULL && redis != NULL && memcached != NULL && PyType_Ready(internal_types[0]) == 0
        && PyType_Ready(internal_types[1]) == 0;
    for (size_t i = 0; ok && i < sizeof types / sizeof *types; i++)
        ok = PyType_Ready(types[i].type) == 0
            && PyModule_AddObjectRef(module, types[i].name, (PyObject *)types[i].type) == 0;
    for (size_t i = 0; ok && i < resp_command_count; i++)
        ok = append(redis, PyUnicode_FromString(RESP_COMMANDS[i].name));
    for (size_t i = 0; ok && i < MEMCACHED_COMMANDS; i++)
        ok = append(memcached, Py_BuildValue("si", VERBS[i].name, VERBS[i].code));
    ok = ok && PyModule_AddObjectRef(module, "REDIS_COMMANDS", redis) == 0
        && PyModule_AddObjectRef(module, "MEMCACHED_COMMANDS", memcached) == 0
        && (EntryType.tp_name != NULL || PyStructSequence_InitType2(&EntryType, &entry_description) == 0)
        && PyModule_AddObjectRef(module, "Entry", (PyObject *)&EntryType) == 0
        && PyModule_AddIntConstant(module, "MAX_CALL_ARGS", MAX_ARGS) == 0
        && PyModule_AddIntConstant(module, "SOURCE_CHECKSUM", SOURCE_CHECKSUM) == 0;
    Py_XDECREF(redis);
    Py_XDECREF(memcached);
    if (!ok)
        Py_CLEAR(module);
    return module;
}
