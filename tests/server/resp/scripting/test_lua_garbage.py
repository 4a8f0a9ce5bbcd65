"""What a node has made for a script is freed when that ends, without Python's collector, which
looks at all objects of a node now and then and stops it meanwhile."""

from __future__ import annotations

import gc

from tests.support.resp.server import Served

TIMES = 10
SCRIPTS = {
    "a lock": "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end",
    "a counter": "return redis.call('INCR', KEYS[1])",
    "two groups": "redis.call('INCR', 'a') return redis.call('INCR', 'b')",
    "undeclared keys": "return redis.call('INCR', 'undeclared')",
    "all keys": "return redis.call('KEYS', '*')",
    "nested values": "return {1, {2, {3}}}",
    "an error": "error('x')",
    "a caught error": "return {pcall(function() error({err = 'x'}) end)}",
    "an error of a command": "return redis.call('INCR', KEYS[1], 2)",
    "no Lua": "while while",
}


async def test_a_script_leaves_nothing_to_the_collector(served: Served) -> None:
    """Neither when it runs again nor when it is new, alone and within a transaction."""
    wire = await served.connect()

    async def run(source: str) -> None:
        await wire.ask("EVAL", source, 1, "n", "v")
        for command in (["MULTI"], ["EVAL", source, 1, "n", "v"], ["EXEC"]):
            await wire.ask(*command)

    async def left_by(source: str) -> int:
        gc.collect()
        gc.disable()
        try:
            for number in range(TIMES):
                await run(source)
                await run(f"{source}\n-- {number}")
            return gc.collect() // TIMES
        finally:
            gc.enable()

    left = {}
    for name, script in SCRIPTS.items():
        await run(script)
        # What an earlier test has left may end just now, but only once.
        left[name] = await left_by(script) and await left_by(script)
    assert left == dict.fromkeys(SCRIPTS, 0)
