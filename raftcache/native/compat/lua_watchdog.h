/* A watchdog for a Lua 5.1 state that runs scripts in the node's process.
 *
 * Lua's count hook alone cannot bound a stall, because one instruction can compare two long strings
 * or rehash a table whose keys all collide. The watchdog replaces the state's allocator and hook:
 *
 * - The allocator limits the heap, the size of each string and table, and the length of the hash
 *   chains in which Lua looks up every string that it creates. This bounds the cost of one
 *   instruction. It also interrupts a library function that allocates for too long.
 * - The hook reads a coarse clock, and calls the hook that was set with ``debug.sethook`` whenever
 *   the clock has advanced, a number of instructions have run, or a limit has been exceeded.
 *
 * docs/development/lua.md derives the longest stall from these limits.
 *
 * There is no Python equivalent. Without the C extension, all scripts run in worker processes. The
 * Lua functions are looked up in the ``lupa`` extension module, which contains the interpreter. */

#pragma once

#include "../base/common.h"

#include <dlfcn.h>
#include <time.h>

#ifdef CLOCK_MONOTONIC_COARSE
#define WATCHDOG_CLOCK CLOCK_MONOTONIC_COARSE
#else
#define WATCHDOG_CLOCK CLOCK_MONOTONIC
#endif

enum {
    WATCHDOG_POLL_STEPS = 10000, /* instructions between calls of the Lua hook */
    WATCHDOG_STRIDE = 8, /* instructions between readings of the clock */
    WATCHDOG_LARGE_BYTES = 128 * 1024, /* see ``has_slow_block`` */
    WATCHDOG_MAX_BLOCK_BYTES = 4 * 1024 * 1024, /* one string, or an array of 262,144 elements */
    WATCHDOG_MAX_NODES = 4096, /* hash keys of one table; a rehash can be quadratic */
    WATCHDOG_MAX_CHAIN = 1024, /* see watchdog_weigh_chain */
    WATCHDOG_MAX_GARBAGE_BYTES = 4 * 1024 * 1024, /* see watchdog_needs_collection */
    WATCHDOG_MAX_ARGUMENTS = 16384, /* of one function call */
    WATCHDOG_MAX_ARGUMENT_BYTES = 8 * 1024 * 1024,
    WATCHDOG_MAX_C_CALLS = 100, /* see watchdog_calls_too_deep */
    WATCHDOG_MAX_CALLS = 10000,
    WATCHDOG_DIRECT_ARGUMENTS = 64, /* see watchdog_dispatch */
    WATCHDOG_MAX_BUSY_NS = 25 * 1000 * 1000, /* CPU time of one library function that allocates */
};

/* Definitions from Lua 5.1's lua.h, lobject.h and lstate.h, for 64-bit platforms. */
enum { LUA_HOOKCALL = 0, LUA_MASKCALL = 1, LUA_MASKCOUNT = 8, LUA_TSTRING = 4, LUA_GLOBALSINDEX = -10002 };
enum { LUA_MULTRET = -1, LUA_NODE_BYTES = 40, LUA_CALL_BYTES = 40 };
typedef struct lua_State lua_State;
typedef struct {
    int event; /* the other fields are not used */
} lua_Debug;
typedef void (*lua_Hook)(lua_State *, lua_Debug *);
typedef int (*lua_CFunction)(lua_State *);
typedef void *(*lua_Alloc)(void *, void *, size_t, size_t);
typedef struct LuaString {
    struct LuaString *next; /* in the hash chain, which starts with the newest string */
    uint8_t type, marked, reserved;
    uint32_t hash;
    size_t length;
} LuaString;
typedef struct { /* the start of global_State */
    LuaString **chains;
    uint32_t string_count;
    int chain_count;
    lua_Alloc allocate;
} LuaGlobals;
struct lua_State { /* the start of it */
    void *next;
    uint8_t type, marked, status;
    void *top, *base;
    const LuaGlobals *globals;
    const char *call, *instruction, *stack_end, *stack, *calls_end, *calls;
    int stack_size, calls_size;
    unsigned short c_calls;
};

/* X macro that lists the functions of the Lua API, with their result types and their parameters after the state. */
#define LUA_FUNCTIONS(FUNCTION) \
    FUNCTION(void, call, int, int) \
    FUNCTION(int, checkstack, int) \
    FUNCTION(void, createtable, int, int) \
    FUNCTION(int, error) \
    FUNCTION(lua_Alloc, getallocf, void **) \
    FUNCTION(void, getfield, int, const char *) \
    FUNCTION(lua_Hook, gethook) \
    FUNCTION(int, getmetatable, int) \
    FUNCTION(int, gettop) \
    FUNCTION(void, insert, int) \
    FUNCTION(size_t, objlen, int) \
    FUNCTION(void, pushboolean, int) \
    FUNCTION(void, pushcclosure, lua_CFunction, int) \
    FUNCTION(void, pushlightuserdata, void *) \
    FUNCTION(void, pushlstring, const char *, size_t) \
    FUNCTION(void, pushnumber, double) \
    FUNCTION(void, pushvalue, int) \
    FUNCTION(void, rawgeti, int, int) \
    FUNCTION(void, rawset, int) \
    FUNCTION(void, rawseti, int, int) \
    FUNCTION(void, setallocf, lua_Alloc, void *) \
    FUNCTION(void, setfield, int, const char *) \
    FUNCTION(int, sethook, lua_Hook, int, int) \
    FUNCTION(void, settop, int) \
    FUNCTION(int, toboolean, int) \
    FUNCTION(const char *, tolstring, int, size_t *) \
    FUNCTION(double, tonumber, int) \
    FUNCTION(void *, touserdata, int) \
    FUNCTION(int, type, int)

#define FIELD(result, name, ...) result (*name)(lua_State *, ##__VA_ARGS__);
typedef struct {
    LUA_FUNCTIONS(FIELD)
} LuaApi;
#undef FIELD

/* Valid after the first successful ``watchdog_thread``. */
static LuaApi lua;

typedef struct {
    PyObject_HEAD
    lua_State *state; /* the main thread, or NULL before it is attached and after it is closed */
    lua_Alloc allocate;
    void *allocator_data;
    lua_Hook poll;
    Py_ssize_t used, limit; /* bytes allocated since the watchdog was created */
    Py_ssize_t collected; /* ``used`` after the latest full collection */
    Py_ssize_t large_blocks;
    /* Whether a large block may be a string or the hash part of a table, which makes the stride 1. A large array does
     * not, because an instruction passes over it in about 1 ms. */
    bool has_slow_block;
    const LuaGlobals *globals;
    const LuaString *newest; /* the block that the previous call allocated, if it may be a string */
    int chain_count, longest_chain; /* the latter since the latest full collection */
    long long steps, next_poll;
    int stride;
    int64_t hook_tick, allocator_tick; /* latest readings of the clock */
    int64_t busy_since; /* CPU time when the allocator found the hook overdue, or 0 */
    bool timed, armed, exceeded;
} LuaWatchdog;

static int64_t watchdog_read(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return (int64_t)now.tv_sec * 1000000000 + now.tv_nsec;
}

/* Read a coarse clock, whose value changes every 2 to 4 ms. In the simulator, the value is constant. */
static int64_t watchdog_tick(const LuaWatchdog *watchdog)
{
    return watchdog->timed ? watchdog_read(WATCHDOG_CLOCK) >> 21 : 0;
}

static void watchdog_hook(lua_State *state, lua_Debug *event);
static void watchdog_weigh_chains(LuaWatchdog *watchdog);

static void watchdog_set_stride(LuaWatchdog *watchdog, int stride)
{
    watchdog->stride = stride;
    if (watchdog->state != NULL)
        lua.sethook(watchdog->state, watchdog_hook, LUA_MASKCALL | LUA_MASKCOUNT, stride);
}

/* Return whether the arguments of the function being called are too large. lupa copies every
 * argument of a Python function, even if all of them are the same long string. */
static bool watchdog_arguments_too_large(const LuaWatchdog *watchdog, lua_State *state)
{
    int count = lua.gettop(state);
    if (count <= WATCHDOG_MAX_ARGUMENT_BYTES / WATCHDOG_LARGE_BYTES && !watchdog->has_slow_block)
        return false;
    if (count > WATCHDOG_MAX_ARGUMENTS)
        return true;
    size_t bytes = 0;
    for (int i = 1; i <= count; i++)
        if (lua.type(state, i) == LUA_TSTRING)
            bytes += lua.objlen(state, i);
    return bytes > WATCHDOG_MAX_ARGUMENT_BYTES;
}

/* Return whether calls are nested so deeply that Lua could soon report a stack overflow, at 200 C calls or 16,384
 * calls. The garbage collector calls lupa's finalizers whenever Python creates a Lua value. If such a call overflowed,
 * Lua's longjmp would cross Python's frames, and the process would deadlock or crash. */
static bool watchdog_calls_too_deep(const lua_State *state)
{
    return state->c_calls > WATCHDOG_MAX_C_CALLS || state->call - state->calls > WATCHDOG_MAX_CALLS * LUA_CALL_BYTES;
}

static void watchdog_hook(lua_State *state, lua_Debug *event)
{
    void *data;
    lua.getallocf(state, &data);
    LuaWatchdog *watchdog = data;
    if (!watchdog->armed)
        return;
    if (watchdog->stride == 1 && !watchdog->has_slow_block) /* the newest block may have become a long string */
        watchdog_weigh_chains(watchdog);
    if (event->event == LUA_HOOKCALL) {
        watchdog->steps++;
        watchdog->exceeded |= watchdog_calls_too_deep(state) || watchdog_arguments_too_large(watchdog, state);
    } else {
        watchdog->steps += watchdog->stride;
        int stride = watchdog->has_slow_block ? 1 : WATCHDOG_STRIDE;
        if (stride != watchdog->stride)
            watchdog_set_stride(watchdog, stride);
    }
    int64_t tick = watchdog_tick(watchdog);
    if (tick == watchdog->hook_tick && watchdog->steps < watchdog->next_poll && !watchdog->exceeded)
        return;
    watchdog->next_poll = watchdog->steps + WATCHDOG_POLL_STEPS;
    watchdog->busy_since = 0;
    watchdog->poll(state, event); /* may suspend the fiber, or raise a Lua error */
    watchdog->hook_tick = watchdog->allocator_tick = watchdog_tick(watchdog);
    watchdog->busy_since = 0;
}

/* Return whether too much CPU time has passed since the hook last ran, as in a slow library function. */
static bool watchdog_busy_too_long(LuaWatchdog *watchdog)
{
    int64_t tick = watchdog_tick(watchdog);
    if (tick == watchdog->allocator_tick || PyGILState_Check())
        return false;
    watchdog->allocator_tick = tick;
    int64_t now = watchdog_read(CLOCK_THREAD_CPUTIME_ID);
    if (!watchdog->busy_since) {
        watchdog->busy_since = now;
        watchdog_set_stride(watchdog, 1); /* the next instruction, if there is one, clears the mark */
    }
    return now - watchdog->busy_since > WATCHDOG_MAX_BUSY_NS;
}

/* Return whether an allocation of this size could be the hash part of a Lua table with too many keys. */
static bool watchdog_is_large_hash(size_t size)
{
    size_t nodes = size / LUA_NODE_BYTES;
    return nodes > WATCHDOG_MAX_NODES && size % LUA_NODE_BYTES == 0 && (nodes & (nodes - 1)) == 0;
}

/* Measure one hash chain of Lua's string table, and record its lookup cost if that is the highest so far. The cost is 1
 * per string, plus 1 per KB that may have to be compared. Chains can be long because Lua's hash function has no seed
 * and skips most bytes of a long string. */
static void watchdog_weigh_chain(LuaWatchdog *watchdog, const LuaString *string)
{
    int weight = 0;
    for (; string != NULL; string = string->next)
        weight += 1 + (int)(Py_MIN(string->length, (size_t)WATCHDOG_LARGE_BYTES) / 1024);
    watchdog->longest_chain = Py_MAX(watchdog->longest_chain, weight);
}

/* Measure the hash chains of Lua's string table that have grown since the previous call of the allocator. */
static void watchdog_weigh_chains(LuaWatchdog *watchdog)
{
    const LuaGlobals *globals = watchdog->globals;
    const LuaString *newest = watchdog->newest;
    if (newest != NULL && globals->chains[newest->hash & (uint32_t)(globals->chain_count - 1)] == newest) {
        watchdog_weigh_chain(watchdog, newest);
        watchdog->has_slow_block |= newest->length >= WATCHDOG_LARGE_BYTES;
    }
    if (globals->chain_count < watchdog->chain_count) /* the collector has merged pairs of chains */
        for (int i = 0; i < globals->chain_count; i++)
            watchdog_weigh_chain(watchdog, globals->chains[i]);
    watchdog->chain_count = globals->chain_count;
}

/* Return whether the garbage of earlier scripts could make the next one exceed a limit. */
static bool watchdog_needs_collection(const LuaWatchdog *watchdog)
{
    return watchdog->used > watchdog->collected + WATCHDOG_MAX_GARBAGE_BYTES
        || watchdog->longest_chain > WATCHDOG_MAX_CHAIN / 2;
}

static void *watchdog_allocate(void *data, void *block, size_t old_size, size_t size)
{
    LuaWatchdog *watchdog = data;
    Py_ssize_t growth = (Py_ssize_t)size - (Py_ssize_t)old_size;
    watchdog_weigh_chains(watchdog);
    watchdog->newest = NULL;
    if (size > old_size && watchdog->armed
        && (size > WATCHDOG_MAX_BLOCK_BYTES || watchdog->used + growth > watchdog->limit
            || watchdog->longest_chain > WATCHDOG_MAX_CHAIN || (block == NULL && watchdog_is_large_hash(size))
            || watchdog_busy_too_long(watchdog))) {
        watchdog->exceeded = true;
        watchdog_set_stride(watchdog, 1);
        /* Lua reports a failed allocation with longjmp, which must not cross Python's frames. lupa
         * holds the GIL exactly while its own code runs. The hook stops the script in that case. */
        if (!PyGILState_Check())
            return NULL;
    }
    bool closing = block != NULL && block == (void *)watchdog->state;
    void *result = watchdog->allocate(watchdog->allocator_data, block, old_size, size);
    if (closing) { /* lua_close frees the main thread last, and lupa calls it with the GIL */
        watchdog->state = NULL;
        Py_DECREF(watchdog);
    } else if (result != NULL || size == 0) {
        watchdog->used += growth;
        if (block == NULL && size > sizeof(LuaString))
            watchdog->newest = result;
        watchdog->large_blocks += (size >= WATCHDOG_LARGE_BYTES) - (old_size >= WATCHDOG_LARGE_BYTES);
        watchdog->has_slow_block |= size == WATCHDOG_MAX_NODES * LUA_NODE_BYTES;
        watchdog->has_slow_block &= watchdog->large_blocks != 0;
        if (size >= WATCHDOG_LARGE_BYTES && watchdog->stride != 1)
            watchdog_set_stride(watchdog, 1);
    }
    return result;
}

/* The Lua function ``attach_watchdog``, which wraps the hook of the main thread. */
static int watchdog_attach(lua_State *state)
{
    void *data;
    lua.getallocf(state, &data);
    LuaWatchdog *watchdog = data;
    watchdog->state = state;
    watchdog->poll = lua.gethook(state);
    watchdog_set_stride(watchdog, WATCHDOG_STRIDE);
    return 0;
}

/* Forward a Lua call to one of two Python functions: the first upvalue if there are few arguments, otherwise the
 * second, which receives them in chunks. lupa needs quadratic time to pass a long argument list. This is not written in
 * Lua, because a tail call of a Lua function would lose the caller's line number. */
static int watchdog_dispatch(lua_State *state)
{
    int count = lua.gettop(state);
    lua.pushvalue(state, LUA_GLOBALSINDEX - (count <= WATCHDOG_DIRECT_ARGUMENTS ? 1 : 2));
    lua.insert(state, 1);
    lua.call(state, count, LUA_MULTRET);
    return lua.gettop(state);
}

/* The Lua function ``dispatch_by_count(few, many)``, which returns a closure of ``watchdog_dispatch``. */
static int watchdog_new_dispatch(lua_State *state)
{
    lua.pushcclosure(state, watchdog_dispatch, 2);
    return 1;
}

static bool watchdog_find_functions(const char *path)
{
    void *library = sizeof(void *) == 8 ? dlopen(path, RTLD_NOW | RTLD_NOLOAD) : NULL;
#define FIND(result, name, ...) &&(*(void **)&lua.name = dlsym(library, "lua_" #name))
    return library != NULL LUA_FUNCTIONS(FIND);
#undef FIND
}

/* Return the Lua thread at ``address``, or raise ``OSError`` if the Lua API is not in ``path``. */
static lua_State *watchdog_thread(const char *path, unsigned long long address)
{
    if (lua.type != NULL || watchdog_find_functions(path)) /* ``type`` is looked up last */
        return (lua_State *)(uintptr_t)address;
    PyErr_Format(PyExc_OSError, "%s does not export the Lua API for a 64-bit platform", path);
    return NULL;
}

static PyObject *watchdog_define_dispatch(PyObject *unused, PyObject *args)
{
    const char *path;
    unsigned long long address;
    lua_State *thread;
    if (!PyArg_ParseTuple(args, "sK", &path, &address) || (thread = watchdog_thread(path, address)) == NULL)
        return NULL;
    lua.pushcclosure(thread, watchdog_new_dispatch, 0);
    lua.setfield(thread, LUA_GLOBALSINDEX, "dispatch_by_count");
    Py_RETURN_NONE;
}

static PyObject *watchdog_new(PyTypeObject *type, PyObject *args, PyObject *keywords)
{
    const char *path;
    unsigned long long address;
    int timed;
    lua_State *thread;
    if (!PyArg_ParseTuple(args, "sKp", &path, &address, &timed) || (thread = watchdog_thread(path, address)) == NULL)
        return NULL;
    if (thread->globals->allocate != lua.getallocf(thread, NULL)
        || thread->calls_end - thread->calls != (thread->calls_size - 1) * LUA_CALL_BYTES)
        return PyErr_Format(PyExc_OSError, "%s does not have the data structures of Lua 5.1", path);
    LuaWatchdog *watchdog = (LuaWatchdog *)type->tp_alloc(type, 0);
    if (watchdog == NULL)
        return NULL;
    watchdog->timed = timed;
    watchdog->globals = thread->globals;
    watchdog->allocate = lua.getallocf(thread, &watchdog->allocator_data);
    lua.setallocf(thread, watchdog_allocate, Py_NewRef(watchdog));
    lua.pushcclosure(thread, watchdog_attach, 0);
    lua.setfield(thread, LUA_GLOBALSINDEX, "attach_watchdog");
    return (PyObject *)watchdog;
}

static PyObject *watchdog_arm(LuaWatchdog *watchdog, PyObject *max_bytes)
{
    Py_ssize_t allowance = PyLong_AsSsize_t(max_bytes);
    if (allowance == -1 && PyErr_Occurred())
        return NULL;
    watchdog->limit = watchdog->used + allowance;
    watchdog->steps = watchdog->busy_since = 0;
    watchdog->next_poll = WATCHDOG_POLL_STEPS;
    watchdog->hook_tick = watchdog->allocator_tick = watchdog_tick(watchdog);
    watchdog->armed = true;
    watchdog->exceeded = false;
    watchdog_set_stride(watchdog, watchdog->large_blocks ? 1 : WATCHDOG_STRIDE);
    Py_RETURN_NONE;
}

static PyObject *watchdog_note_collection(LuaWatchdog *watchdog, PyObject *unused)
{
    watchdog->collected = watchdog->used;
    watchdog->longest_chain = 0;
    Py_RETURN_NONE;
}

static PyObject *watchdog_get_needs_collection(PyObject *watchdog, void *unused)
{
    return PyBool_FromLong(watchdog_needs_collection((LuaWatchdog *)watchdog));
}

static PyGetSetDef watchdog_getters[] = {
    {"needs_collection", watchdog_get_needs_collection, NULL, NULL, NULL},
    {NULL, NULL, NULL, NULL, NULL},
};

static PyMethodDef watchdog_methods[] = {
    {"note_collection", (PyCFunction)watchdog_note_collection, METH_NOARGS, NULL},
    {"arm", (PyCFunction)watchdog_arm, METH_O, NULL},
    {"define_dispatch", watchdog_define_dispatch, METH_VARARGS | METH_STATIC, NULL},
    {NULL, NULL, 0, NULL},
};

static PyMemberDef watchdog_members[] = {
    {"steps", T_LONGLONG, offsetof(LuaWatchdog, steps), READONLY, NULL},
    {"used", T_PYSSIZET, offsetof(LuaWatchdog, used), READONLY, NULL},
    {"limit", T_PYSSIZET, offsetof(LuaWatchdog, limit), 0, NULL},
    {"exceeded", T_BOOL, offsetof(LuaWatchdog, exceeded), READONLY, NULL},
    {"armed", T_BOOL, offsetof(LuaWatchdog, armed), 0, NULL},
    {NULL, 0, 0, 0, NULL},
};

static PyTypeObject LuaWatchdogType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.LuaWatchdog",
    .tp_basicsize = sizeof(LuaWatchdog),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "Limits the memory of a Lua state, and the time between calls of its hook.",
    .tp_new = watchdog_new,
    .tp_methods = watchdog_methods,
    .tp_members = watchdog_members,
    .tp_getset = watchdog_getters,
};
