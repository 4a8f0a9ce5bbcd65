"""Lua scripts: semantics, limits and atomicity.

``test_same_as_redis`` compares their replies with those of a real Redis.
"""

import asyncio
import tracemalloc

import pytest

from raftcache.compat.redis.scripting.executor import ScriptCommands
from raftcache.compat.redis.server.backend import Backend
from tests.support.resp.server import Served

INCREMENT = "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1)"


async def test_concurrent_scripts_lose_no_updates(served: Served) -> None:
    """Each script is a read-modify-write, so they must be serialized."""
    wires = [await served.connect() for _ in range(20)]

    async def run(number: int) -> None:
        for _ in range(10):
            await wires[number].call("EVAL", INCREMENT, 1, "n")

    await asyncio.gather(*map(run, range(20)))
    assert await served.call("GET", "n") == b"$3\r\n200\r\n"


async def test_script_and_plain_writes_lose_no_updates(
    served: Served,
) -> None:
    wires = [await served.connect() for _ in range(12)]

    async def run(number: int) -> None:
        for _ in range(15):
            if number % 2:
                await wires[number].call("INCR", "n")
            else:
                await wires[number].call("EVAL", INCREMENT, 1, "n")

    await asyncio.gather(*map(run, range(12)))
    assert await served.call("GET", "n") == b"$3\r\n180\r\n"


async def test_script_updates_keys_across_groups(served: Served) -> None:
    move = """
        local amount = redis.call('INCRBY', KEYS[1], -ARGV[1]) < 0 and 0 or ARGV[1]
        return redis.call('INCRBY', KEYS[2], amount)
    """
    await served.call("MSET", "a", 10, "b", 5)
    assert await served.call("EVAL", move, 2, "a", "b", 7) == b":12\r\n"
    assert await served.call("MGET", "a", "b") == b"*2\r\n$1\r\n3\r\n$2\r\n12\r\n"
    assert await served.call("EVAL", "return #KEYS", 3, "{t}a", "{t}b", "{t}a") == b":3\r\n"


async def test_script_can_use_undeclared_keys(served: Served) -> None:
    script = "redis.call('INCR', KEYS[1]) return redis.call('INCRBY', KEYS[1] .. ':all', 5)"
    assert await served.call("EVAL", script, 1, "{t}a") == b":5\r\n"
    assert await served.call("MGET", "{t}a", "{t}a:all") == b"*2\r\n$1\r\n1\r\n$1\r\n5\r\n"
    no_keys = "return redis.call('INCR', ARGV[1])"
    assert await served.call("EVAL", no_keys, 0, "k") == b":1\r\n"
    assert await served.call("EVAL", script, 1, "plain") == b":5\r\n"
    assert await served.call("MGET", "plain", "plain:all") == b"*2\r\n$1\r\n1\r\n$1\r\n5\r\n"
    many = "for i = 1, 100 do redis.call('SET', '{t}' .. i, i) end"
    assert (
        await served.call("EVAL", many + " return redis.call('GET', '{t}77')", 0) == b"$2\r\n77\r\n"
    )
    endless = "for i = 1, 1e6 do redis.call('SET', KEYS[1] .. i, i) end"
    rejected = await served.call("EVAL", endless, 1, "{u}")
    assert rejected.startswith(b"-ERR the script used more than 5000 keys (max_script_keys)")
    assert await served.call("EXISTS", "{u}1") == b":0\r\n"


async def test_script_can_delete_matching_keys(served: Served) -> None:
    await served.call("MSET", "other", 1, *(arg for i in range(300) for arg in (f"page:{i}", i)))
    count = "return #redis.call('KEYS', ARGV[1])"
    assert await served.call("EVAL", count, 0, "page:*") == b":300\r\n"
    at_once = "return redis.call('DEL', unpack(redis.call('KEYS', ARGV[1])))"
    assert await served.call("EVAL", at_once, 0, "page:1*") == b":111\r\n"
    page_by_page = """
        local cursor, deleted = '0', 0
        repeat
            local page = redis.call('SCAN', cursor, 'MATCH', ARGV[1], 'COUNT', 100)
            cursor = page[1]
            for _, key in ipairs(page[2]) do deleted = deleted + redis.call('DEL', key) end
        until cursor == '0'
        return deleted
    """
    assert await served.call("EVAL", page_by_page, 0, "page:2*") == b":111\r\n"
    one_by_one = """
        redis.call('SET', 'page:new', 1)
        for _, key in ipairs(redis.call('KEYS', ARGV[1])) do redis.call('DEL', key) end
        return #redis.call('KEYS', ARGV[1])
    """
    assert await served.call("EVAL", one_by_one, 0, "page:*") == b":0\r\n"
    assert await served.call("KEYS", "*") == b"*1\r\n$5\r\nother\r\n"


async def test_script_lists_thousands_of_keys(served: Served) -> None:
    await served.call("MSET", *(arg for i in range(6000) for arg in (i, i)))
    assert await served.call("EVAL", "return #redis.call('KEYS', '*')", 0) == b":6000\r\n"
    patterns = "local n = 0 for i = 0, 9 do n = n + #redis.call('KEYS', '*' .. i) end return n"
    assert await served.call("EVAL", patterns, 0) == b":6000\r\n"


@pytest.mark.integration
async def test_runaway_script_is_aborted_without_effect(served: Served) -> None:
    other = await served.connect()
    for endless in (
        "while true do redis.call('INCR', KEYS[1]) end",
        "redis.call('SET', KEYS[1], 1) while true do end",
        "redis.call('SET', KEYS[1], 1) pcall(function() while true do end end)",
        "redis.call('SET', KEYS[1], 1) local function f() return f() end f()",
        "redis.call('SET', KEYS[1], 1) local s = 'x' while true do s = s .. s end",
        "redis.call('SET', KEYS[1], 1) local t = {} for i = 1, 50 do t = {t, t} end return t",
        "redis.call('SET', KEYS[1], 1) local s = string.rep('x', 1e6)"
        " return {s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s"
        ",s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s,s}",
    ):
        rejected, other_reply = await asyncio.gather(
            served.call("EVAL", endless, 1, "k"), other.call("SET", "other", "1")
        )
        assert rejected.startswith(b"-ERR "), endless
        assert b"it was not applied" in rejected
        assert other_reply == b"+OK\r\n"
        assert await served.call("EXISTS", "k") == b":0\r\n", endless


async def test_script_commands_count_toward_its_memory_limit(served: Served) -> None:
    keys = [f"{{t}}{number}" for number in range(150)]
    for script in (
        "for i = 1, #KEYS do redis.call('SETRANGE', KEYS[i], 99999, 'x') end",
        "for i = 1, #KEYS do redis.call('SET', KEYS[i], ARGV[1]) end",
        "local t = {} for i = 1, 150 do t[i] = redis.call('ECHO', ARGV[1]:sub(9) .. i) end",
    ):
        rejected = await served.call("EVAL", script, len(keys), *keys, "x" * 100_000)
        assert rejected.startswith(b"-ERR the script "), script
        assert b"max_memory_clients" in rejected and b"it was not applied" in rejected


async def test_lua_memory_counts_toward_the_pool(served: Served) -> None:
    source = """local t = {} for i = 1, 80 do t[i] = ARGV[1]:sub(i) end
        while true do redis.call('PING') end"""
    served.server.backend.redis.allowance.max_bytes = 4_000_000
    assert b"for all commands on the node" in await served.call("EVAL", source, 0, "x" * 100_000)
    assert await served.call("EVAL", "return 1", 0) == b":1\r\n"


async def test_arguments_for_a_worker_count_toward_the_pool(served: Served) -> None:
    served.server.backend.redis.allowance.max_bytes = 4_000_000
    source = "loadstring('') return #ARGV"
    assert await served.call("EVAL", source, 0, *["x" * 100_000] * 5) == b":5\r\n"
    assert b"max_memory_clients" in await served.call("EVAL", source, 0, *["x" * 100_000] * 11)


async def test_scripts_leave_no_garbage(served: Served) -> None:
    """Tables with reference cycles are freed only by a garbage collection."""
    tracemalloc.start()
    try:
        for source in (
            "local t = {} t.t = t t.s = string.rep('x', 1e7)",
            "local t = {} t.t = t t.s = string.rep('x', 1e7) return redis.call('GET', ARGV[1])",
        ):
            for number in range(12):
                await served.call("EVAL", source, 0, f"k{number}")
        assert tracemalloc.get_traced_memory()[0] < 80_000_000
    finally:
        tracemalloc.stop()


async def test_slow_scripts_do_not_starve_writes(served: Served) -> None:
    """A write takes several event-loop iterations, but must wait for only a few of the scripts."""
    wires = [await served.connect() for _ in range(10)]
    other = await served.connect()
    finished = list[str]()

    async def endless(number: int) -> None:
        script = "while true do end" if number % 2 else f"local n = {number} " + "x=x+1 " * 2500
        assert (await wires[number].call("EVAL", script, 0))[:1] == b"-"
        finished.append("endless")

    async def write_keys() -> None:
        for _ in range(3):
            assert await other.call("SET", "k", "1") == b"+OK\r\n"
        finished.append("quick")

    await asyncio.gather(*map(endless, range(10)), write_keys())
    assert finished.index("quick") <= 3 * 2  # the running script, and one that is promoted


async def test_internal_error_in_script_does_not_affect_next(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object) -> None:
        raise KeyError("injected bug")

    with monkeypatch.context() as patched:
        patched.setattr(ScriptCommands, "call", broken)
        output = await served.call("EVAL", "return redis.call('INCR', KEYS[1])", 1, "k")
        assert output.startswith(b"-ERR internal error")
    assert await served.call("EVAL", "return redis.call('INCR', KEYS[1])", 1, "k") == b":1\r\n"


async def test_transaction_accepts_many_float_increments(served: Served) -> None:
    wire = await served.connect()
    output = await wire.pipeline(("MULTI",), *[("INCRBYFLOAT", "k", "1")] * 300, ("EXEC",))
    assert output[-1].endswith(b"$3\r\n300\r\n")


async def test_transaction_accepts_thousands_of_setbit(served: Served) -> None:
    """Some client libraries wrap every pipeline in a transaction by default."""
    wire = await served.connect()
    bits = [("SETBIT", "k", 3 * number, 1) for number in range(4_000)]
    output = await wire.pipeline(("MULTI",), *bits, ("EXEC",), ("BITCOUNT", "k"))
    assert output[-2] == b"*4000\r\n" + b":0\r\n" * 4000 and output[-1] == b":4000\r\n"


async def test_cluster_slots_in_script_does_not_affect_later_scripts(served: Served) -> None:
    assert (await served.call("EVAL", "return redis.call('CLUSTER', 'SLOTS')", 0))[:1] == b"*"
    script = "redis.call('SET', '{t}a', 1) return redis.call('MGET', '{t}a', '{t}b')"
    assert await served.call("EVAL", script, 0) == b"*2\r\n$1\r\n1\r\n$-1\r\n"


async def test_oversized_script_is_rejected_before_compilation(served: Served) -> None:
    rejected = await served.call("EVAL", "return 1 --" + "x" * 70_000, 0)
    assert rejected == b"-ERR script of 70011 bytes exceeds max_script_bytes (65536)\r\n"


async def test_key_and_value_limits_apply_in_scripts(served: Served) -> None:
    script = "return redis.call('SET', KEYS[1], string.rep('x', 100001))"
    assert b"exceeds max_value_bytes (100000)" in await served.call("EVAL", script, 1, "k")
    assert b"exceeds max_key_bytes (200)" in await served.call(
        "EVAL", "return redis.call('GET', string.rep('k', 201))", 0
    )


async def test_script_cache_evicts_least_recently_used(served: Served) -> None:
    first = (await served.call("SCRIPT", "LOAD", "return 1")).split(b"\r\n")[1]
    second = (await served.call("SCRIPT", "LOAD", "return 2")).split(b"\r\n")[1]
    for number in range(14):
        await served.call("SCRIPT", "LOAD", f"return {number} --" + "x" * 60_000)
        assert await served.call("EVALSHA", first, 0) == b":1\r\n"
    assert await served.call("SCRIPT", "EXISTS", first, second) == b"*2\r\n:1\r\n:0\r\n"
    assert (await served.call("EVALSHA", second, 0)).startswith(b"-NOSCRIPT")


async def test_pipeline_with_scripts_preserves_order(served: Served) -> None:
    wire = await served.connect()
    commands = [
        ("SET", "n", "1"),
        ("EVAL", INCREMENT + " return redis.call('GET', KEYS[1])", "1", "n"),
        ("INCR", "n"),
        ("EVAL", "return redis.call('GET', KEYS[1])", "1", "n"),
        ("GET", "n"),
    ]
    replies = [await wire.call(*each) for each in commands]
    expected = [b"+OK\r\n", b"$1\r\n2\r\n", b":3\r\n", b"$1\r\n3\r\n", b"$1\r\n3\r\n"]
    assert replies == expected
    assert await wire.pipeline(*commands) == expected


async def test_transaction_mixes_scripts_and_commands(served: Served) -> None:
    wire = await served.connect()
    commands = [
        ("MULTI",),
        ("SET", "{t}n", "1"),
        ("EVAL", INCREMENT + " return redis.call('INCR', KEYS[2])", "2", "{t}n", "{t}m"),
        ("INCR", "{t}n"),
        ("EVAL", "return foo", "0"),
        ("APPEND", "{t}m", "x"),
        ("INCR", "{t}m"),
        ("MGET", "{t}n", "{t}m"),
    ]
    *queued, done = await wire.pipeline(*commands, ("EXEC",))
    assert queued == [b"+OK\r\n"] + [b"+QUEUED\r\n"] * 7
    output = done.split(b"\r\n")
    assert output[:4] == [b"*7", b"+OK", b":1", b":3"]
    assert output[4].startswith(b"-ERR user_script:1: Script attempted") and output[5] == b":2"
    assert output[6].startswith(b"-ERR value is not an integer")
    assert output[7:] == [b"*2", b"$1", b"3", b"$2", b"1x", b""]
    assert await wire.call("MGET", "{t}n", "{t}m") == b"*2\r\n$1\r\n3\r\n$2\r\n1x\r\n"


async def test_transaction_with_script_honors_watch(served: Served) -> None:
    wire = await served.connect()
    other = await served.connect()
    for changed in (False, True):
        await wire.call("WATCH", "n")
        await other.call("INCR", "n" if changed else "another")
        await wire.call("MULTI")
        await wire.call("EVAL", "return redis.call('APPEND', KEYS[1], 'x')", 1, "n")
        assert await wire.call("EXEC") == (b"*-1\r\n" if changed else b"*1\r\n:1\r\n")
        await other.call("SET", "n", "7")
    await wire.call("MULTI")
    await wire.call("SET", "a", "1")
    await wire.call("EVAL", "return 1", 1, "b")
    assert await wire.call("EXEC") == b"*2\r\n+OK\r\n:1\r\n"


@pytest.mark.parametrize("skipped", ["EVAL", "SCAN"])
async def test_client_reply_skip_applies_to_exclusive_commands(
    served: Served, skipped: str
) -> None:
    wire = await served.connect()
    command = ("EVAL", "return 1", "0") if skipped == "EVAL" else ("SCAN", "0")
    assert await wire.pipeline(("CLIENT", "REPLY", "SKIP"), command, ("PING",), replies=1) == [
        b"+PONG\r\n"
    ]


async def test_errorstats_bound_script_error_codes(served: Served) -> None:
    wire = await served.connect()
    for number in range(80):
        code = "ABCDEFGH"[number % 8] * (number // 8 + 1)
        await wire.call("EVAL", f"return {{err = '{code} x'}}", 0)
    await wire.call("EVAL", "return {err = ''}", 0)
    await wire.call("EVAL", "return {err = 'lower case'}", 0)
    errors = served.server.counters.errors
    assert len(errors) <= 65
    assert sum(errors.values()) == 82
    assert errors["OTHER"] >= 2


async def test_undeclared_keys_are_counted_per_script(served: Served) -> None:
    """Scripts with the same ``KEYS`` may share a log entry."""
    wires = [await served.connect() for _ in range(40)]
    script = "return redis.call('SET', KEYS[1] .. ARGV[1], 'x')"
    calls = (wire.call("EVAL", script, 1, "{u}", n) for n, wire in enumerate(wires))
    assert await asyncio.gather(*calls) == [b"+OK\r\n"] * 40


async def test_script_waits_for_cluster_version(served: Served) -> None:
    queries = 0

    def unknown(_: Backend) -> int:
        nonlocal queries
        queries += 1
        return 0

    with pytest.MonkeyPatch.context() as starting:
        starting.setattr(Backend, "cluster_version", property(unknown))
        script = "return redis.call('PUBLISH', 'channel', 'message')"
        reply = asyncio.ensure_future(served.call("EVAL", script, 0))
        while queries < 5 and not reply.done():
            await asyncio.sleep(0.001)
    assert await reply == b":0\r\n"


async def test_script_that_moves_to_a_worker_publishes_once(served: Served) -> None:
    listener = await served.connect()
    await listener.call("SUBSCRIBE", "news")
    await served.call("EVAL", "redis.call('PUBLISH', 'news', 'first') collectgarbage()", 0)
    await served.call("PUBLISH", "news", "last")
    assert [(await listener.reply()).split()[-1] for _ in range(2)] == [b"first", b"last"]
