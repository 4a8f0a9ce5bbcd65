"""``LuaRunner``: the Lua environment, and the choice between the node's process and a worker."""

import asyncio
import json
import subprocess
import sys
from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftcache.compat.redis.server.replies import bulk
from raftcache.config.memory import MAX_POOL_BYTES
from raftcache.runtime.tick import Tick
from tests.support.lua.driver import Lua
from tests.support.lua.hostile import crowd
from tests.support.paths import ROOT

both_tiers = pytest.mark.parametrize("isolated", [False, True], ids=["node", "worker"])


@pytest.fixture
async def lua(request: pytest.FixtureRequest) -> AsyncIterator[Lua]:
    driver = Lua(**getattr(request, "param", {}))
    yield driver
    driver.runtime.close()


async def test_ordinary_scripts_run_in_process(lua: Lua) -> None:
    for source, expected in {
        "return #redis.call('RANGE', 1e5)": b":100000\r\n",
        "local t = redis.call('RANGE', 5000) table.sort(t) return t[2]": b"$5\r\njob:1\r\n",
        "return redis.call('INCR', unpack(redis.call('RANGE', 7000)))": b":2\r\n",
        "for i = 1, 5e4 do redis.call('SET', KEYS[1] .. i) end": b"$-1\r\n",
        "return ('bull:mail:17'):match('.*:(.*)') + 0": b":17\r\n",
        "local n = 0 for _ in ('ab,'):rep(5e4):gmatch('[^,]+') do n = n + 1 end return n": (
            b":50000\r\n"
        ),
        "return cjson.encode(cmsgpack.unpack(cmsgpack.pack({a = {1}})))": b'$9\r\n{"a":[1]}\r\n',
        "for i = 1, 60 do setmetatable({}, {}) end": b"$-1\r\n",
        "for i = 1, 60 do setmetatable({}, nil) end": b"$-1\r\n",
        "return #table.concat(redis.call('RANGE', 3000), ',', 11)": b":25829\r\n",
        "local a return " + "a or " * 3000 + "7": b":7\r\n",
        "local function f(n) return n > 0 and 1 + f(n - 1) or 0 end return f(9e3)": b":9000\r\n",
        "local function f(n) if n > 0 then pcall(f, n - 1) end end f(90)": b"$-1\r\n",
        "local function f(a, b, c, ...) return #{...} end return f(1, 2, 3, 4)": b":1\r\n",
    }.items():
        assert await lua.run(source) == expected, source
        assert lua.workers[0].process is None, source


async def test_script_that_needs_a_worker_is_rolled_back_and_rerun(lua: Lua) -> None:
    """No way of catching errors can keep the script in the node's process."""
    for action in (
        "loadstring('')",
        "assert(rawget(_G, 'load'))",
        "collectgarbage()",
        "coroutine.wrap(function() end)()",
        "('x'):rep(5e6)",
        "(function(s) s = s" + " .. s" * 29 + " return select('#', s, s, s) end)(('x'):rep(1e5))",
        "('a'):rep(5000):find('.-.-.-a')",
        "cjson.decode(('1'):rep(3e5))",
        "('a'):rep(999):gsub('b', ('%0'):rep(6000))",
        "struct.unpack(('c1'):rep(33), ('a'):rep(33))",
        "cmsgpack.unpack(('\\161a'):rep(33))",
        "(function() for i = 1, 65 do setmetatable({}, {}) end end)()",
        f"(function() {crowd(1100)} end)()",
        "('a'):rep(2000):gsub('(a)', '%1')",
        "(''):format(unpack({}, 1, 2000))",
        "(function(g) g(g, 110) end)(function(g, n) if n > 0 then pcall(g, g, n - 1) end end)",
        "(function(g) g(g, 11e3) end)(function(g, n) if n > 0 then g(g, n - 1) end end)",
        "(function() local t = {} for i = 1, 5000 do t['k' .. i] = 1 end end)()",
    ):
        for catch in ("pcall(f)", "xpcall(f, type)", "pcall(string.gsub, 'a', '.', f)"):
            body = f"local ok local function f() local _ = {action} ok = 1 end {catch}"
            reply = await lua.run(f"redis.call('INCR') {body} return {{ok, redis.call('INCR')}}")
            assert (reply, lua.host.restarts) == (b"*2\r\n:1\r\n:2\r\n", 1), body


async def test_variadic_function_with_many_parameters_runs_in_a_worker(lua: Lua) -> None:
    source = "local x = 'a' local function g() return x, function(a, b, c, d, ...) end end return 1"
    assert (await lua.run(source), lua.host.restarts) == (b":1\r\n", 1)


async def test_library_function_with_a_large_table_runs_in_a_worker(lua: Lua) -> None:
    source = "local t = {} for i = 1, 14e4 do t[i] = true end return #cmsgpack.pack(t)"
    assert (await lua.run(source), lua.host.restarts) == (b":140005\r\n", 1)


async def test_compilation_can_be_suspended(lua: Lua, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Tick, "exhausted", True)
    lua.run("local a return " + "a or " * 100_000 + "(")
    assert lua.fiber.suspended and lua.workers[0].process is None
    lua.fiber.cancel()


async def test_colliding_strings_of_earlier_scripts_are_collected(lua: Lua) -> None:
    for number in range(200):  # Lua's hash function skips the digits
        reply = await lua.run("return #ARGV[1]", b"%03d" % number + bytes(2**14 - 3))
        assert (reply, lua.host.restarts) == (b":16384\r\n", 0)


@both_tiers
async def test_table_concat_joins_long_ranges(lua: Lua, isolated: bool) -> None:
    for first, last in ((1, 1024), (1, 1025), (0, 2047), (5, 2053), (3, 2)):
        source = "local t = {} for i = 0, 3000 do t[i] = i end"
        source += f" return table.concat(t, '-', {first}, {last})"
        expected = "-".join(map(str, range(first, last + 1))).encode()
        assert await lua.run(source, isolated=isolated) == bulk(expected)


async def test_worker_sends_no_oversized_message() -> None:
    lua = Lua(max_batch_bytes=2**20, max_response_bytes=2**20, max_value_bytes=2**19)
    try:
        reply = await lua.run("return ('x'):rep(2^22)", isolated=True)
        assert b"exceeds max_response_bytes" in reply
        reply = await lua.run("redis.pcall('SET', ('x'):rep(2^22))", isolated=True)
        assert b"exceeded max_batch_bytes" in reply and not lua.host.calls
    finally:
        lua.runtime.close()


async def test_worker_is_preferred_only_while_a_script_needs_it(lua: Lua) -> None:
    async def count_restarts(*args: bytes) -> int:
        await lua.run("return ARGV[1] and loadstring('')", *args)
        return lua.host.restarts

    assert [await count_restarts(b"x") for _ in range(9)] == [1, 1, 0, 1, 0, 0, 0, 1, 0]
    for _ in range(7):
        await count_restarts()
    assert [await count_restarts(b"x") for _ in range(2)] == [1, 1]


async def test_script_isolation_sends_every_script_to_a_worker() -> None:
    lua = Lua(script_isolation="process")
    try:
        assert await lua.run("return 1") == b":1\r\n"
        assert lua.workers[0].process is not None
    finally:
        lua.runtime.close()


async def test_suspended_scripts_have_separate_interpreters(lua: Lua) -> None:
    source = "redis.call('BLOCK') return ARGV[1] + 0"
    running = [(lua.run(source, b"%d" % n), lua.host) for n in range(lua.runner.max_interpreters)]
    assert lua.workers[0].process is None
    assert await lua.run("return 1") == b":1\r\n"
    assert lua.workers[0].process is not None
    for number, (reply, host) in enumerate(running):
        host.blocked.pop()(None)
        assert await reply == b":%d\r\n" % number


@pytest.mark.parametrize(("kilobytes", "needs_worker"), [(20_000, False), (40_000, True)])
async def test_script_beside_another_may_grow_as_far_as_alone(
    lua: Lua, monkeypatch: pytest.MonkeyPatch, kilobytes: int, needs_worker: bool
) -> None:
    """A worker would be too slow for a script with 100,000 calls, such as BullMQ's drain."""
    monkeypatch.setattr("raftcache.compat.redis.scripting.lua._REPORT_INTERVAL_S", -1.0)
    first = lua.run("redis.call('BLOCK') return 1")
    first_host = lua.host
    kilobyte = "{" + "i, " * 60 + "}"
    source = f"local t = {{}} for i = 1, ARGV[1] do t[i] = {kilobyte} end return #t"
    assert await lua.run(source, b"%d" % kilobytes) == b":%d\r\n" % kilobytes
    assert (lua.workers[0].process is not None) == needs_worker
    first_host.blocked.pop()(None)
    assert await first == b":1\r\n"


async def test_canceled_script_cannot_continue(lua: Lua) -> None:
    for _ in range(lua.runner.max_interpreters + 1):
        lua.run("while true do pcall(table.sort, {1, 2}, function() while true do end end) end")
        await asyncio.sleep(0)
        assert lua.fiber.suspended
        lua.fiber.cancel()
        await asyncio.sleep(0)
        assert lua.fiber.dead
    assert await lua.run("return 1") == b":1\r\n"
    assert lua.workers[0].process is None


@both_tiers
async def test_internal_error_cannot_be_caught(lua: Lua, isolated: bool) -> None:
    with pytest.raises(KeyError):
        await lua.run("pcall(redis.pcall, 'CRASH') redis.call('INCR')", isolated=isolated)
    assert lua.host.calls == 1


@both_tiers
async def test_scripts_cannot_reach_unsafe_values(lua: Lua, isolated: bool) -> None:
    hidden = "io os debug package python require module dofile loadfile setfenv getfenv print node"
    for name in hidden.split():
        reply = await lua.run(f"return {name}", isolated=isolated)
        assert f"nonexistent global variable '{name}'".encode() in reply
    for catch in (
        "pcall(redis.call)",
        "xpcall(redis.sha1hex, function(e) return e end)",
        "load(redis.sha1hex)",
        "coroutine.resume(coroutine.create(function() redis.call() end))",
    ):
        reply = await lua.run(f"return type(select(2, {catch}))", isolated=isolated)
        assert reply in (b"$6\r\nstring\r\n", b"$5\r\ntable\r\n"), catch
    for source in (
        "\x1bLua",
        "return select(2, loadstring(string.dump(function() end)))",
        "local s = '\\27Lua' return select(2, load(function() local t = s s = nil return t end))",
    ):
        assert b"bytecode" in await lua.run(source, isolated=isolated)


@both_tiers
async def test_no_state_leaks_between_scripts(lua: Lua, isolated: bool) -> None:
    probe = """return {rawget(_G, 'left') or 0, string.left or 0, #math, #KEYS, redis.call ~= nil,
        cjson.encode(1/3), math.random(1000), redis.call('ECHO', 'x')}"""
    expected = await lua.run(probe, isolated=isolated)
    assert expected.startswith(b"*8\r\n:0\r\n:0\r\n:0\r\n:1\r\n:1\r\n")
    for change in (
        "rawset(_G, 'left', 1)",
        "rawset(string, 'left', 1)",
        "table.insert(math, 1)",
        "loadstring('left = 1')()",
        "string.left = 1",
        "select(2, pairs(string)).left = 1",
        "getmetatable('').__index.left = 1",
        "setmetatable(_G, {})",
        "KEYS[2] = 'left'",
        "cjson.encode_number_precision(2)",
        "math.randomseed(7)",
    ):
        await lua.run(change, isolated=isolated)
        assert await lua.run(probe, isolated=isolated) == expected, change
    assert b"failed" in await lua.run("error('failed')", isolated=isolated)
    assert await lua.run(probe, isolated=isolated) == expected


@pytest.mark.parametrize("isolated", [False, True])
async def test_tostring_numbers_the_objects_of_each_run(lua: Lua, isolated: bool) -> None:
    source = "local t = {} return tostring(t) .. tostring({}) .. tostring(type) .. tostring(t)"
    expected = b"table: 0x00000001table: 0x00000002function: 0x00000003table: 0x00000001"
    for _ in range(2):
        assert expected in await lua.run(source, isolated=isolated)


@pytest.mark.parametrize("isolated", [False, True])
@pytest.mark.parametrize(
    "value", ["t", "cjson.decode(cjson.encode(t))", r"cmsgpack.unpack(('\145'):rep(128) .. '\1')"]
)
async def test_values_can_be_nested_128_levels(lua: Lua, isolated: bool, value: str) -> None:
    source = f"local t = 1 for i = 1, 128 do t = {{t}} end return {value}"
    assert await lua.run(source, isolated=isolated) == b"*1\r\n" * 128 + b":1\r\n"


async def test_deeply_nested_values_return_error(lua: Lua) -> None:
    reply = await lua.run("local t = 1 for i = 1, 500 do t = {t} end return t")
    assert reply.endswith(b"-ERR reached lua stack limit\r\n")
    reply = await lua.run("local t = 1 for i = 1, 500 do t = {t} end return cjson.encode(t)")
    assert b"excessive nesting" in reply
    reply = await lua.run("return cjson.decode(('['):rep(100000))")
    assert b"too many nested data structures" in reply


@pytest.mark.nightly
@both_tiers
@pytest.mark.parametrize(
    "lua", [{"max_command_time": 600, "max_memory_clients": MAX_POOL_BYTES}], indirect=True
)
async def test_largest_pool_allows_a_million_elements(lua: Lua, isolated: bool) -> None:
    args = [b"bull:mail:%d" % number for number in range(10**6)]
    for source in ("return ARGV", "return redis.call('RANGE', 1e6)"):
        assert (await lua.run(source, *args, isolated=isolated)).startswith(b"*1000000\r\n")
    source = "for i = 1, 994e3, 7e3 do redis.call('SET', unpack(ARGV, i, i + 6999)) end return 1"
    assert await lua.run(source, *args, isolated=isolated) == b":1\r\n"
    source = "for _, key in ipairs(ARGV) do redis.call('SET', key .. ':logs') end return #ARGV"
    assert await lua.run(source, *args, isolated=isolated) == b":1000000\r\n"


def measure_stalls(*seeds: int) -> Any:
    """Return the report of ``tests.support.lua.stalls``, which must not crash."""
    command = [sys.executable, "-m", "tests.support.lua.stalls", *map(str, seeds)]
    completed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert completed.returncode == 0, completed.stderr[-2000:]
    return json.loads(completed.stdout)


def test_generated_scripts_do_not_crash_the_node() -> None:
    outcomes = measure_stalls(0, 60)["outcomes"]
    assert outcomes["reply"] and outcomes["IsolationRequiredError"]


@pytest.mark.nightly
@pytest.mark.parametrize("seeds", [(), (0, 3000)], ids=["known", "generated"])
def test_hostile_scripts_do_not_stall_the_node(seeds: tuple[int, ...]) -> None:
    stalls = measure_stalls(*seeds)["stalls"]
    assert stalls[0][0] < 0.2, stalls
