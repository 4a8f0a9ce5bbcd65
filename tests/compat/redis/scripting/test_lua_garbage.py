"""Running a script creates no reference cycles on the node.

Cycles would have to be freed by Python's garbage collector, which pauses the node while it scans
all objects.
"""

import gc

from tests.support.resp.server import Served

TIMES = 10
SCRIPTS = {
    "lock": "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end",
    "counter": "return redis.call('INCR', KEYS[1])",
    "two groups": "redis.call('INCR', 'a') return redis.call('INCR', 'b')",
    "undeclared keys": "return redis.call('INCR', 'undeclared')",
    "all keys": "return redis.call('KEYS', '*')",
    "nested values": "return {1, {2, {3}}}",
    "error": "error('x')",
    "caught error": "return {pcall(function() error({err = 'x'}) end)}",
    "command error": "return redis.call('INCR', KEYS[1], 2)",
    "syntax error": "while while",
}


async def test_script_creates_no_reference_cycles(served: Served) -> None:
    """Covers cached and new scripts, both alone and in a transaction."""
    wire = await served.connect()

    async def run(source: str) -> None:
        await wire.call("EVAL", source, 1, "n", "v")
        for command in (["MULTI"], ["EVAL", source, 1, "n", "v"], ["EXEC"]):
            await wire.call(*command)

    async def count_garbage(source: str) -> int:
        gc.collect()
        gc.disable()
        try:
            for number in range(TIMES):
                await run(source)
                await run(f"{source}\n-- {number}")
            return gc.collect() // TIMES
        finally:
            gc.enable()

    garbage = {}
    for name, script in SCRIPTS.items():
        await run(script)
        # Measure twice, because objects from an earlier test may be freed during the first run.
        garbage[name] = await count_garbage(script) and await count_garbage(script)
    assert garbage == dict.fromkeys(SCRIPTS, 0)
