#include "lua_bridge.h"

#include "../base/decimal.h"
#include "../base/msgpack.h"
#include "lua_watchdog.h"

enum {
    BRIDGE_CALL_STEPS = 100, /* must match ``CALL_STEPS`` in ``lua.py`` */
    BRIDGE_VALUE_STEPS = 10,
    BRIDGE_VALUES_PER_HOOK = 32, /* see ``IN_PROCESS_VALUES`` in ``lua_libraries.py`` */
    /* Limits on the result of ``cmsgpack.unpack`` and on the reply of a script. */
    BRIDGE_MAX_VALUES = 256,
    BRIDGE_MAX_DEPTH = 8,
    BRIDGE_MAX_BYTES = 16384,
};

/* The Lua type tags that ``compat/lua_watchdog.h`` does not define. */
enum { BRIDGE_NIL = 0, BRIDGE_BOOLEAN = 1, BRIDGE_NUMBER = 3, BRIDGE_TABLE = 5 };

typedef struct {
    PyObject_HEAD
    LuaWatchdog *watchdog;
    /* The arguments of ``begin``, or NULL if no script is running. */
    PyObject *call_node, *on_error;
    /* The reply that is being converted to Lua values. */
    PyObject *reply;
    /* Whether the client uses RESP3, and whether the script has selected it with ``redis.setresp``. */
    bool client_resp3, script_resp3;
} LuaBridge;

/* Return the closure's third upvalue. The first two are the Python fallbacks for ``watchdog_dispatch``. */
static LuaBridge *bridge_of(lua_State *state)
{
    return lua.touserdata(state, LUA_GLOBALSINDEX - 3);
}

static Span bridge_string(lua_State *state, int index)
{
    Span text;
    text.data = (const uint8_t *)lua.tolstring(state, index, &text.length);
    return text;
}

static void bridge_push_string(lua_State *state, const uint8_t *data, size_t length)
{
    lua.pushlstring(state, (const char *)data, length);
}

/* Return the decimal text of a number, which is stored in ``out``. */
static Span bridge_format(int64_t number, char out[24])
{
    char *first = out + 24;
    uint64_t rest = number < 0 ? 0 - (uint64_t)number : (uint64_t)number;
    do
        *--first = (char)('0' + rest % 10);
    while ((rest /= 10) > 0);
    if (number < 0)
        *--first = '-';
    return (Span){(const uint8_t *)first, (size_t)(out + 24 - first)};
}

/* -- ``redis.call`` and ``redis.pcall`` */

static int bridge_do_nothing(lua_State *state)
{
    return 0;
}

/* Raise a Lua error that aborts the script, so that it is run again in a worker process. */
static int bridge_isolate(lua_State *state, LuaWatchdog *watchdog)
{
    watchdog->exceeded = true;
    return lua.error(state);
}

/* Push the next RESP2 value of ``input``, like ``Interpreter._to_lua``. ``pushed`` counts the values. */
static void bridge_push_reply(lua_State *state, LuaWatchdog *watchdog, Input *input, size_t *pushed)
{
    const uint8_t *line = input->pos, *end = memchr(line, '\r', (size_t)(input->end - line));
    int64_t number = 0;
    if (end == NULL || end == line || input->end - end < 2 || !lua.checkstack(state, 4))
        goto invalid;
    if (++*pushed % BRIDGE_VALUES_PER_HOOK == 0) { /* any call runs the hook */
        lua.pushcclosure(state, bridge_do_nothing, 0);
        lua.call(state, 0, 0);
    }
    Span head = {line + 1, (size_t)(end - line - 1)};
    input->pos = end + 2;
    if (*line == '+' || *line == '-') {
        lua.createtable(state, 0, 0);
        bridge_push_string(state, head.data, head.length);
        lua.setfield(state, -2, *line == '+' ? "ok" : "err");
    } else if (!parse_int64(head, &number))
        goto invalid;
    else if (*line == ':')
        lua.pushnumber(state, (double)number);
    else if (number < 0)
        lua.pushboolean(state, 0);
    else if (*line == '$' && number <= input->end - input->pos - 2) {
        bridge_push_string(state, input->pos, (size_t)number);
        input->pos += number + 2;
    } else if (*line == '*' && number <= INT_MAX) {
        /* The table grows as in Redis, because its capacity affects the length of a table with holes. */
        lua.createtable(state, 0, 0);
        for (int index = 1; index <= number; index++) {
            bridge_push_reply(state, watchdog, input, pushed);
            lua.rawseti(state, -2, index);
            watchdog->steps += BRIDGE_VALUE_STEPS;
        }
    } else
        goto invalid;
    return;
invalid:
    bridge_isolate(state, watchdog);
}

/* Run a command through ``call_node``. ``bridge->reply`` becomes its reply, or NULL if the script must stop. */
static void bridge_run_command(LuaBridge *bridge, const Span *args, int count)
{
    PyGILState_STATE gil = PyGILState_Ensure();
    PyObject *version = PyLong_FromLong(2), *list = PyList_New(count), *reply = NULL;
    for (int i = 0; list != NULL && i < count; i++) {
        PyObject *arg = PyBytes_FromStringAndSize((const char *)args[i].data, (Py_ssize_t)args[i].length);
        PyList_SET_ITEM(list, i, arg);
        if (arg == NULL)
            Py_CLEAR(list);
    }
    if (list != NULL)
        reply = PyObject_Vectorcall(bridge->call_node, (PyObject *[]){version, list}, 2, NULL);
    if (reply == NULL) {
        PyObject *type, *error, *traceback;
        PyErr_Fetch(&type, &error, &traceback);
        PyErr_NormalizeException(&type, &error, &traceback);
        if (traceback != NULL)
            PyException_SetTraceback(error, traceback);
        reply = PyObject_CallOneArg(bridge->on_error, error);
        Py_XDECREF(type);
        Py_XDECREF(error);
        Py_XDECREF(traceback);
    }
    if (reply == NULL || !PyBytes_Check(reply)) {
        bridge->watchdog->exceeded |= reply == NULL;
        PyErr_Clear();
        Py_CLEAR(reply);
    }
    Py_XDECREF(version);
    Py_XDECREF(list);
    Py_XSETREF(bridge->reply, reply);
    PyGILState_Release(gil);
}

static int bridge_command(lua_State *state, bool raises)
{
    LuaBridge *bridge = bridge_of(state);
    Span args[WATCHDOG_DIRECT_ARGUMENTS];
    char digits[WATCHDOG_DIRECT_ARGUMENTS][24];
    int count = lua.gettop(state);
    if (count == 0 || count > WATCHDOG_DIRECT_ARGUMENTS || bridge->call_node == NULL || bridge->script_resp3)
        return watchdog_dispatch(state);
    for (int i = 0; i < count; i++) {
        int type = lua.type(state, i + 1);
        double number = type == BRIDGE_NUMBER ? lua.tonumber(state, i + 1) : 0.5;
        if (type == LUA_TSTRING)
            args[i] = bridge_string(state, i + 1);
        else if (number >= -0x1p62 && number <= 0x1p62 && number == (double)(int64_t)number)
            args[i] = bridge_format((int64_t)number, digits[i]);
        else
            return watchdog_dispatch(state);
    }
    bridge_run_command(bridge, args, count);
    if (bridge->reply == NULL)
        return lua.error(state); /* the script cannot catch it (see ``resolve_error`` in ``sandbox.lua``) */
    const uint8_t *reply = (const uint8_t *)PyBytes_AS_STRING(bridge->reply);
    Py_ssize_t size = PyBytes_GET_SIZE(bridge->reply);
    bridge->watchdog->steps += BRIDGE_CALL_STEPS + size / 64;
    if (size > 2 * WATCHDOG_MAX_BLOCK_BYTES) /* each long string may be compared with several others */
        return bridge_isolate(state, bridge->watchdog);
    bridge_push_reply(state, bridge->watchdog, &(Input){reply, reply + size}, &(size_t){0});
    return raises && *reply == '-' ? lua.error(state) : 1;
}

static int bridge_call(lua_State *state)
{
    return bridge_command(state, true);
}

static int bridge_pcall(lua_State *state)
{
    return bridge_command(state, false);
}

/* -- ``cmsgpack.unpack`` */

/* Push the next MessagePack value, and subtract the number of values from ``budget``. Returns false if it is
 * invalid, unsupported or too large. Values may then remain on the stack. */
static bool bridge_push_packed(lua_State *state, Input *input, int depth, int *budget)
{
    static const uint8_t STRING_MARKERS[] = {0xd9, 0xda, 0, 0}, MAP_MARKERS[] = {0, 0xde, 0, 0};
    uint64_t size;
    int64_t integer;
    if (input->pos == input->end || --*budget < 0 || depth > BRIDGE_MAX_DEPTH || !lua.checkstack(state, 4))
        return false;
    uint8_t first = *input->pos;
    if (consume_byte(input, NIL))
        lua.settop(state, lua.gettop(state) + 1);
    else if (consume_byte(input, FALSE_) || consume_byte(input, FALSE_ + 1))
        lua.pushboolean(state, first != FALSE_);
    else if (first == 0xcb && input->end - input->pos > 8) {
        double number;
        size = 0;
        for (int i = 1; i <= 8; i++)
            size = size << 8 | input->pos[i];
        input->pos += 9;
        memcpy(&number, &size, sizeof number);
        lua.pushnumber(state, number);
    } else if (unpack_header(input, &size, FIXSTR, 32, STRING_MARKERS)) {
        if (size > (uint64_t)(input->end - input->pos))
            return false;
        bridge_push_string(state, input->pos, (size_t)size);
        input->pos += size;
    } else if (unpack_array(input, &size)) {
        lua.createtable(state, 0, 0);
        for (uint64_t index = 1; index <= size; index++) {
            if (!bridge_push_packed(state, input, depth + 1, budget))
                return false;
            lua.rawseti(state, -2, (int)index);
        }
    } else if (unpack_header(input, &size, 0x80, 16, MAP_MARKERS)) {
        for (lua.createtable(state, 0, 0); size > 0; size--) {
            if (!bridge_push_packed(state, input, depth + 1, budget) || lua.type(state, -1) != LUA_TSTRING
                || !bridge_push_packed(state, input, depth + 1, budget))
                return false;
            lua.rawset(state, -3);
        }
    } else if (unpack_int(input, &integer))
        lua.pushnumber(state, (double)integer);
    else
        return false;
    return true;
}

static int bridge_unpack(lua_State *state)
{
    int budget = BRIDGE_MAX_VALUES;
    if (lua.gettop(state) != 1 || lua.type(state, 1) != LUA_TSTRING)
        return watchdog_dispatch(state);
    Span data = bridge_string(state, 1);
    Input input = {data.data, data.data + data.length};
    bool done = data.length <= BRIDGE_MAX_BYTES && bridge_push_packed(state, &input, 0, &budget);
    bridge_of(state)->watchdog->steps += BRIDGE_VALUE_STEPS * (BRIDGE_MAX_VALUES - budget);
    if (done && input.pos == input.end)
        return 1;
    lua.settop(state, 1);
    return watchdog_dispatch(state);
}

/* -- the reply of a script */

typedef struct {
    int budget;
    bool resp3;
    size_t used;
    char bytes[BRIDGE_MAX_BYTES];
} BridgeReply;

/* Append ``marker``, ``text`` and CRLF. Returns false if the reply is too long. */
static bool bridge_put_line(BridgeReply *out, const char *marker, const void *text, size_t length)
{
    size_t prefix = strlen(marker);
    if (length > BRIDGE_MAX_BYTES || out->used + prefix + length + 2 > BRIDGE_MAX_BYTES)
        return false;
    char *end = out->bytes + out->used;
    memcpy(end, marker, prefix);
    memcpy(end + prefix, text, length);
    memcpy(end + prefix + length, "\r\n", 2);
    out->used += prefix + length + 2;
    return true;
}

static bool bridge_put_number(BridgeReply *out, const char *marker, int64_t number)
{
    char digits[24];
    Span text = bridge_format(number, digits);
    return bridge_put_line(out, marker, text.data, text.length);
}

/* Return whether the table on top of the stack, which has no metatable, has the field ``name``. */
static bool bridge_has_field(lua_State *state, const char *name)
{
    lua.getfield(state, -1, name);
    bool found = lua.type(state, -1) != BRIDGE_NIL;
    lua.settop(state, -2);
    return found;
}

/* Append the value on top of the Lua stack to the script's RESP reply. Returns false if the value is unsupported or too
 * large. Values may then remain on the stack. ``flatten`` in ``sandbox.lua`` defines the conversion. */
static bool bridge_put_value(lua_State *state, BridgeReply *out, int depth)
{
    static const char *const TYPED[] = {"err", "ok", "double", "big_number", "verbatim_string", "map", "set"};
    int type = lua.type(state, -1), length = 0;
    if (type == LUA_TSTRING) {
        Span text = bridge_string(state, -1);
        return bridge_put_number(out, "$", (int64_t)text.length) && bridge_put_line(out, "", text.data, text.length);
    }
    if (type == BRIDGE_NUMBER) {
        double number = lua.tonumber(state, -1);
        return number >= -0x1p62 && number <= 0x1p62 && bridge_put_number(out, ":", (int64_t)number);
    }
    if (type == BRIDGE_BOOLEAN) {
        const char *null = out->resp3 ? "_" : "$-1";
        return bridge_put_line(out, lua.toboolean(state, -1) ? ":1" : null, "", 0);
    }
    if (type != BRIDGE_TABLE || depth == BRIDGE_MAX_DEPTH || lua.getmetatable(state, -1))
        return false;
    for (size_t i = 0; i < Py_ARRAY_LENGTH(TYPED); i++)
        if (--out->budget < 0 || bridge_has_field(state, TYPED[i]))
            return false;
    for (bool found = true; found; length += found) {
        if (--out->budget < 0)
            return false;
        lua.rawgeti(state, -1, length + 1);
        found = lua.type(state, -1) != BRIDGE_NIL;
        lua.settop(state, -2);
    }
    if (!bridge_put_number(out, "*", length))
        return false;
    for (int index = 1; index <= length; index++) {
        lua.rawgeti(state, -1, index);
        if (!bridge_put_value(state, out, depth + 1))
            return false;
        lua.settop(state, -2);
    }
    return true;
}

/* The Lua function ``encode_reply(value)``, which returns the RESP reply, or nothing if Python must encode it. */
static int bridge_encode_reply(lua_State *state)
{
    const LuaBridge *bridge = bridge_of(state);
    BridgeReply out;
    out.budget = BRIDGE_MAX_VALUES;
    out.resp3 = bridge->client_resp3;
    out.used = 0;
    lua.settop(state, 1);
    if (bridge->script_resp3 || !bridge_put_value(state, &out, 0))
        return 0;
    lua.pushlstring(state, out.bytes, out.used);
    return 1;
}

/* -- the Python type */

static const struct {
    const char *name;
    lua_CFunction function;
} BRIDGE_FUNCTIONS[] = {
    {"redis.call", bridge_call},
    {"redis.pcall", bridge_pcall},
    {"cmsgpack.unpack", bridge_unpack},
    {"encode_reply", bridge_encode_reply},
};

/* Create a Lua closure for one of ``BRIDGE_FUNCTIONS``. The two Lua arguments are the Python fallbacks for short and
 * for long argument lists. This function's own upvalues are the bridge and the index in ``BRIDGE_FUNCTIONS``. */
static int bridge_new_closure(lua_State *state)
{
    lua.settop(state, 2);
    lua.pushvalue(state, LUA_GLOBALSINDEX - 1);
    lua.pushcclosure(state, BRIDGE_FUNCTIONS[(size_t)lua.tonumber(state, LUA_GLOBALSINDEX - 2)].function, 3);
    return 1;
}

static PyObject *bridge_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    const char *path;
    unsigned long long address;
    PyObject *watchdog;
    lua_State *thread;
    if (!PyArg_ParseTuple(args, "sKO!", &path, &address, &LuaWatchdogType, &watchdog)
        || (thread = watchdog_thread(path, address)) == NULL)
        return NULL;
    LuaBridge *bridge = (LuaBridge *)type->tp_alloc(type, 0);
    if (bridge == NULL)
        return NULL;
    bridge->watchdog = (LuaWatchdog *)Py_NewRef(watchdog);
    lua.createtable(thread, 0, 0);
    for (size_t i = 0; i < Py_ARRAY_LENGTH(BRIDGE_FUNCTIONS); i++) {
        lua.pushlightuserdata(thread, bridge);
        lua.pushnumber(thread, (double)i);
        lua.pushcclosure(thread, bridge_new_closure, 2);
        lua.setfield(thread, -2, BRIDGE_FUNCTIONS[i].name);
    }
    lua.setfield(thread, LUA_GLOBALSINDEX, "bridge");
    return (PyObject *)bridge;
}

static PyObject *bridge_begin(LuaBridge *bridge, PyObject *const *args, Py_ssize_t count)
{
    if (count != 3)
        return PyErr_Format(PyExc_TypeError, "expected 3 arguments");
    Py_XSETREF(bridge->call_node, Py_NewRef(args[0]));
    Py_XSETREF(bridge->on_error, Py_NewRef(args[1]));
    bridge->client_resp3 = args[2] == Py_True;
    bridge->script_resp3 = false;
    Py_RETURN_NONE;
}

static PyObject *bridge_end(LuaBridge *bridge, PyObject *unused)
{
    Py_CLEAR(bridge->call_node);
    Py_CLEAR(bridge->on_error);
    Py_CLEAR(bridge->reply);
    Py_RETURN_NONE;
}

static void bridge_dealloc(LuaBridge *bridge)
{
    Py_XDECREF(bridge_end(bridge, NULL));
    Py_XDECREF(bridge->watchdog);
    Py_TYPE(bridge)->tp_free((PyObject *)bridge);
}

static PyMethodDef bridge_methods[] = {
    {"begin", (PyCFunction)(void (*)(void))bridge_begin, METH_FASTCALL, NULL},
    {"end", (PyCFunction)bridge_end, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef bridge_members[] = {
    {"script_resp3", T_BOOL, offsetof(LuaBridge, script_resp3), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

PyTypeObject LuaBridgeType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.LuaBridge",
    .tp_basicsize = sizeof(LuaBridge),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "Defines C versions of the most frequently called Lua functions.",
    .tp_new = bridge_new,
    .tp_dealloc = (destructor)bridge_dealloc,
    .tp_methods = bridge_methods,
    .tp_members = bridge_members,
};
