#include "lua_watchdog.h"

#include <dlfcn.h>
#include <time.h>

enum {
    WATCHDOG_POLL_STEPS = 10000, /* instructions between calls of the Lua hook */
    WATCHDOG_STRIDE = 8, /* instructions between readings of the clock */
    WATCHDOG_LARGE_BYTES = 128 * 1024, /* see ``has_slow_block`` */
    WATCHDOG_MAX_NODES = 4096, /* hash keys of one table; a rehash can be quadratic */
    WATCHDOG_MAX_CHAIN = 1024, /* see watchdog_weigh_chain */
    WATCHDOG_MAX_GARBAGE_BYTES = 4 * 1024 * 1024, /* see watchdog_needs_collection */
    WATCHDOG_MAX_ARGUMENTS = 16384, /* of one function call */
    WATCHDOG_MAX_ARGUMENT_BYTES = 8 * 1024 * 1024,
    WATCHDOG_MAX_C_CALLS = 100, /* see watchdog_calls_too_deep */
    WATCHDOG_MAX_CALLS = 10000,
    WATCHDOG_MAX_BUSY_NS = 25 * 1000 * 1000, /* CPU time of one library function that allocates */
};

#ifdef CLOCK_MONOTONIC_COARSE
#define WATCHDOG_CLOCK CLOCK_MONOTONIC_COARSE
#else
#define WATCHDOG_CLOCK CLOCK_MONOTONIC
#endif

LuaApi lua;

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

int watchdog_dispatch(lua_State *state)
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

lua_State *watchdog_thread(const char *path, unsigned long long address)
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

PyTypeObject LuaWatchdogType = {
    PyVarObject_HEAD_INIT(NULL, 0).tp_name = "raftcache.native._core.LuaWatchdog",
    .tp_basicsize = sizeof(LuaWatchdog),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_doc = "Limits the memory of a Lua state, and the time between calls of its hook.",
    .tp_new = watchdog_new,
    .tp_methods = watchdog_methods,
    .tp_members = watchdog_members,
    .tp_getset = watchdog_getters,
};
