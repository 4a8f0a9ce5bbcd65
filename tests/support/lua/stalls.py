"""Runs hostile scripts in this process, and measures the longest CPU time between checkpoints.

    python -m tests.support.lua.stalls                # the scripts in ``hostile``
    python -m tests.support.lua.stalls FIRST COUNT    # the scripts of ``grammar`` for these seeds

The output is a JSON object with the outcomes and the longest stalls in seconds. If the process
crashes, the last line on standard error names the script.
"""

import heapq
import json
import signal
import sys
import time
from collections import Counter
from collections.abc import Iterable

from raftcache.cache.errors import LimitError
from raftcache.compat.redis.scripting import lua
from raftcache.config.limits import Limits
from raftcache.native import core
from tests.support.lua import grammar, hostile
from tests.support.lua.driver import Host

_EXPECTED = lua.IsolationRequiredError, lua.ScriptLimitError, lua.ScriptCompileError, LimitError
_PROBE = b"return {('a'):upper(), #KEYS, cjson.encode({1/3}), tostring(redis.call('SET').ok)}"
_PROBE_REPLY = b"*4\r\n$1\r\nA\r\n:0\r\n$18\r\n[0.33333333333333]\r\n$2\r\nOK\r\n"


def measure(scripts: Iterable[tuple[str, str]], steps: int, cpu_s: float) -> dict[str, object]:
    """Run named scripts in one interpreter, and check after each that the interpreter is intact.

    Each script is limited to ``steps`` instructions, and to about ``cpu_s`` seconds of CPU time.
    """
    latest = longest = 0.0
    limits = Limits(max_command_time=cpu_s)

    def checkpoint() -> None:
        nonlocal latest, longest
        now = time.thread_time()
        longest = max(longest, now - latest)
        latest = now
        signal.setitimer(signal.ITIMER_PROF, 5)  # kills the process if it is stuck

    def run(source: bytes, keys: list[bytes], args: list[bytes]) -> bytes:
        host = Host(limits, time.thread_time)
        return interpreter.run(source, b"sha", keys, args, False, host.call)

    environment = lua.Environment(
        time.monotonic,
        checkpoint,
        lambda: 1,
        lambda level, text: None,
        lambda error: b"-ERR unknown command\r\n",
    )
    interpreter = lua.Interpreter(
        lua.ScriptLimits(steps, 2**28), "7.0.0", environment, core, in_process=True
    )
    outcomes = Counter[str]()
    stalls = []
    for name, source in scripts:
        print(name, file=sys.stderr, flush=True)
        signal.alarm(120)  # kills the process if it is deadlocked
        latest = time.thread_time()
        longest = 0.0
        checkpoint()
        try:
            reply = run(source.encode(), [b"key"], [hostile.BIG])
            assert reply.endswith(b"\r\n")
            outcomes["error" if reply.startswith(b"-") else "reply"] += 1
        except _EXPECTED as error:
            outcomes[type(error).__name__] += 1
        assert run(_PROBE, [], []) == _PROBE_REPLY
        checkpoint()
        stalls.append((round(longest, 4), name))
    signal.setitimer(signal.ITIMER_PROF, 0)
    signal.alarm(0)
    return {"outcomes": outcomes, "stalls": heapq.nlargest(10, stalls)}


def main(arguments: list[str]) -> None:
    if arguments:
        first, count = map(int, arguments)
        seeds = range(first, first + count)
        scripts: Iterable[tuple[str, str]] = ((str(n), grammar.generate(n)) for n in seeds)
        limits = 3_000_000, 0.05
    else:
        scripts = (hostile.ENDLESS | hostile.SLOW | hostile.EXPLOITS).items()
        limits = 20_000_000, 0.5
    print(json.dumps(measure(scripts, *limits)))


if __name__ == "__main__":
    main(sys.argv[1:])
