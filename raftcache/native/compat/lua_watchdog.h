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
 * compat/redis/scripting/lua.py derives the longest stall from these limits.
 *
 * The Lua functions are looked up in the ``lupa`` extension module, which contains the interpreter. */

#pragma once

#include "../base/common.h"

enum {
    WATCHDOG_MAX_BLOCK_BYTES = 4 * 1024 * 1024, /* one string, or an array of 262,144 elements */
    WATCHDOG_DIRECT_ARGUMENTS = 64, /* see watchdog_dispatch */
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
extern LuaApi lua;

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

/* Forward a Lua call to one of two Python functions: the first upvalue if there are few arguments, otherwise the
 * second, which receives them in chunks. lupa needs quadratic time to pass a long argument list. This is not written in
 * Lua, because a tail call of a Lua function would lose the caller's line number. */
int watchdog_dispatch(lua_State *state);

/* Return the Lua thread at ``address``, or raise ``OSError`` if the Lua API is not in ``path``. */
lua_State *watchdog_thread(const char *path, unsigned long long address);

extern PyTypeObject LuaWatchdogType;
