#include "commands.h"

#include "../base/bindings.h"
#include "../base/tunables.h"
#include "hash_commands.h"
#include "list_commands.h"
#include "sorted_set_commands.h"
#include "stream_commands.h"

#define MAX_CALLS 64

static CallSpec *const FAMILIES[] = {HASH_CALLS, LIST_CALLS, SORTED_SET_CALLS, STREAM_CALLS};
const CallSpec *declared_calls[MAX_CALLS];
static int declared_count;
/* ``RedisError`` and ``LimitError``. */
static PyObject *redis_error_class, *limit_error_class;

int find_call(Span name)
{
    for (int i = 0; name.length > 0 && i < declared_count; i++)
        if (declared_calls[i]->name[0] == name.data[0] && same_spans(text_span(declared_calls[i]->name), name))
            return i;
    return -1;
}

bool begin_call(Call *call, const CallSpec *spec, PyObject *args)
{
    *call = (Call){.spec = spec, .objects = PySequence_Fast_ITEMS(args), .count = (size_t)PyTuple_GET_SIZE(args)};
    Span unused;
    for (size_t i = 0; i < call->count; i++)
        if (!as_key(call->objects[i], &unused))
            return false;
    return true;
}

/* Return ``ok``. A failure that is neither a refusal nor a Python error becomes a ``MemoryError``. */
static inline bool checked(const Call *call, bool ok)
{
    return ok || (!call->is_refused && !PyErr_Occurred() && out_of_memory());
}

static bool parse_call(Call *call)
{
    return call->spec->parse == NULL || checked(call, call->spec->parse(call));
}

bool run_call(Call *call)
{
    return parse_call(call) && checked(call, call->spec->execute(call));
}

static inline bool is_complete(const Call *call)
{
    return call->next_item == call->item_count;
}

/* Encode items until the reply has reached one of the limits. Returns false on a Python error. */
static bool put_items(Call *call, size_t max_strings, size_t max_bytes)
{
    while (!is_complete(call) && call->strings < max_strings && call->reply.used < max_bytes)
        if (!checked(call, call->put_item(call, call->next_item++)))
            return false;
    return true;
}

bool complete_reply(Call *call)
{
    return call->item_count <= knobs.max_range_elements && put_items(call, SIZE_MAX, knobs.max_range_bytes)
        && is_complete(call);
}

void end_call(Call *call)
{
    free_buffer(&call->reply);
    free_buffer(&call->parts.scratch);
}

/* -- the type ``CommandReply`` */

typedef struct {
    PyObject_HEAD
    Call call;
    /* The objects into which ``call`` points. */
    PyObject *collection, *args;
    Py_ssize_t max_strings, max_bytes;
} CommandReply;

static void command_reply_dealloc(CommandReply *self)
{
    end_call(&self->call);
    Py_XDECREF(self->collection);
    Py_XDECREF(self->args);
    Py_TYPE(self)->tp_free((PyObject *)self);
}

static PyObject *command_reply_next(CommandReply *self)
{
    Call *call = &self->call;
    if (!put_items(call, (size_t)self->max_strings, (size_t)self->max_bytes) || call->reply.used == 0)
        return NULL;
    call->strings = 0;
    return finish_bytes(&call->reply, true);
}

static PyObject *command_reply_has_items(CommandReply *self, void *unused)
{
    return PyBool_FromLong(self->call.put_item != NULL);
}

static PyObject *command_reply_events(CommandReply *self, void *unused)
{
    const char *const *events = self->call.events;
    if (events[0] == NULL)
        return PyTuple_New(0);
    return Py_BuildValue(events[1] == NULL ? "(s)" : "(ss)", events[0], events[1]);
}

static PyObject *command_reply_ranks(CommandReply *self, void *unused)
{
    return PyObject_CallFunction((PyObject *)&PyRange_Type, "nn", self->call.start, self->call.stop);
}

static PyGetSetDef command_reply_properties[] = {
    {"has_items", (getter)command_reply_has_items, NULL, NULL, NULL},
    {"events", (getter)command_reply_events, NULL, NULL, NULL},
    {"ranks", (getter)command_reply_ranks, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

PyTypeObject CommandReplyType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.CommandReply",
    .tp_basicsize = sizeof(CommandReply),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "An iterator over the chunks of a command's encoded reply.",
    .tp_dealloc = (destructor)command_reply_dealloc,
    .tp_iter = PyObject_SelfIter,
    .tp_iternext = (iternextfunc)command_reply_next,
    .tp_getset = command_reply_properties,
};

/* -- functions for Python */

PyObject *set_command_errors(PyObject *module, PyObject *args)
{
    PyObject *redis, *limit;
    if (!PyArg_ParseTuple(args, "O!O!", &PyType_Type, &redis, &PyType_Type, &limit))
        return NULL;
    Py_XSETREF(redis_error_class, Py_NewRef(redis));
    Py_XSETREF(limit_error_class, Py_NewRef(limit));
    Py_RETURN_NONE;
}

/* An ``O&`` converter from a command's name to its ``CallSpec``. */
static int as_spec(PyObject *object, void *out)
{
    const char *name = PyUnicode_AsUTF8(object);
    for (size_t i = 0; name != NULL && i < Py_ARRAY_LENGTH(FAMILIES); i++)
        for (CallSpec *spec = FAMILIES[i]; spec->name != NULL; spec++)
            if (strcmp(spec->name, name) == 0) {
                *(CallSpec **)out = spec;
                return true;
            }
    if (name != NULL)
        PyErr_Format(PyExc_LookupError, "the command %s is not written in C", name);
    return false;
}

PyObject *bind_command(PyObject *module, PyObject *args)
{
    CallSpec *spec;
    PyObject *kind;
    int arity, writes, needs_memory;
    if (!PyArg_ParseTuple(args, "O&Oipp", as_spec, &spec, &kind, &arity, &writes, &needs_memory))
        return NULL;
    if (kind != (PyObject *)collection_types[spec->type].type || writes != (spec->access == WRITES) || abs(arity) < 2
        || declared_count == MAX_CALLS)
        return PyErr_Format(PyExc_ValueError, "the declaration of %s does not match its CallSpec", spec->name);
    if (spec->arity == 0)
        declared_calls[declared_count++] = spec;
    spec->arity = arity;
    spec->needs_memory = needs_memory;
    Py_RETURN_NONE;
}

/* Raise the error of a call that has failed, and return NULL. */
static PyObject *raise_refusal(const Call *call)
{
    PyObject *message = PyErr_Occurred() ? NULL
                                         : PyUnicode_FromStringAndSize(call->reply.bytes, (Py_ssize_t)call->reply.used);
    if (message != NULL)
        PyErr_SetObject(call->exceeds_limit ? limit_error_class : redis_error_class, message);
    Py_XDECREF(message);
    return NULL;
}

PyObject *check_command(PyObject *module, PyObject *args)
{
    CallSpec *spec;
    PyObject *argv;
    Call call;
    if (!PyArg_ParseTuple(args, "O&O", as_spec, &spec, &argv) || (argv = PySequence_Tuple(argv)) == NULL)
        return NULL;
    PyObject *result = begin_call(&call, spec, argv) && parse_call(&call) ? Py_NewRef(Py_None) : raise_refusal(&call);
    end_call(&call);
    Py_DECREF(argv);
    return result;
}

PyObject *run_command(PyObject *module, PyObject *args)
{
    CallSpec *spec;
    PyObject *collection, *argv;
    int found, resp3;
    long long now_ms;
    Py_ssize_t max_strings, max_bytes;
    if (!PyArg_ParseTuple(args, "O&OOppLnn", as_spec, &spec, &collection, &argv, &found, &resp3, &now_ms, &max_strings,
                          &max_bytes))
        return NULL;
    const CollectionType *kind = kind_of(collection);
    if (kind != &collection_types[spec->type] || max_strings < 1 || max_bytes < 1)
        return PyErr_Format(PyExc_TypeError, "expected the command's type of collection and a positive chunk size");
    CommandReply *self = (CommandReply *)CommandReplyType.tp_alloc(&CommandReplyType, 0);
    if (self == NULL)
        return NULL;
    Call *call = &self->call;
    self->max_strings = max_strings;
    self->max_bytes = max_bytes;
    /* A read gets a copy, so that its reply reflects this point in time. */
    bool ok = (self->args = PySequence_Tuple(argv)) != NULL && begin_call(call, spec, self->args)
        && (self->collection = spec->access == WRITES ? Py_NewRef(collection) : copy_parts(kind, collection, NULL))
            != NULL;
    if (ok) {
        open_parts(&call->parts, self->collection);
        call->found = found;
        call->resp2 = !resp3;
        call->now_ms = (uint64_t)now_ms;
        if (run_call(call))
            return (PyObject *)self;
    }
    raise_refusal(call);
    Py_DECREF(self);
    return NULL;
}
