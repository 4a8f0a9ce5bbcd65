"""Compare the CPU time of the Python client's calls with that of redis-py, on the same cluster.

    python benchmarks/client_calls.py [--rounds 5] [--seconds 0.2]

Against a faster server, a client keeps its CPU caches warm, and would seem several times cheaper.
"""

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from itertools import count, repeat
from typing import Any

import redis
import redis.asyncio
from measuring import labels, machine
from measuring.stats import RunResult, Runs, cost_table, error_messages, interleave
from measuring.systems import DEFAULTS, leader_first

import raftcache
from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import HOST
from raftcache.tools.loadgen.load import parse_address

ROUNDS = 5
SECONDS = 0.2
TASKS = 32
VALUE = b"v" * 100
KEYS = [f"key:{number}" for number in range(1000)]
TEN = KEYS[:10]
RESULT = {"id": 7, "name": "Ada", "roles": ["editor", "reviewer"]}

type Function = Callable[[], object]


def cpu_time(function: Function, seconds: float, calls: int = 1) -> RunResult:
    """Repeat ``function``, which makes ``calls`` calls, for ``seconds``."""
    function()
    end = time.monotonic() + seconds
    started = time.process_time()
    repetitions = 0
    while repetitions < 3 or time.monotonic() < end:
        function()
        repetitions += 1
    return {"cpu_us": (time.process_time() - started) / repetitions / calls * 1e6}


def hold(lock: AbstractContextManager[object]) -> None:
    with lock:
        pass


def swap(transaction: Any) -> None:
    first, second = transaction.get("key:0"), transaction.get("key:1")
    transaction.set("key:0", second)
    transaction.set("key:1", first)


def swap_with_watch(pipeline: Any) -> None:
    first, second = pipeline.get("key:0"), pipeline.get("key:1")
    pipeline.multi()
    pipeline.set("key:0", second)
    pipeline.set("key:1", first)


def cached_calls(
    own: raftcache.Client, peer: redis.Redis, numbers: Iterator[int]
) -> tuple[Function, Function]:
    """With redis-py, an application reads the key, and stores the result after a miss."""
    function = own.cached("own:{number}", ttl=600, codec=json)(lambda number: RESULT)

    def look_aside(number: int) -> object:
        if (data := peer.get(f"peer:{number}")) is not None:
            return json.loads(data)
        peer.set(f"peer:{number}", json.dumps(RESULT), ex=600)
        return RESULT

    return lambda: function(next(numbers)), lambda: look_aside(next(numbers))


def blocking_calls(
    own: raftcache.Client, peer: redis.Redis
) -> dict[str, tuple[Function, Function]]:
    def both(name: str, *arguments: object, peer_name: str = "") -> tuple[Function, Function]:
        methods = getattr(own, name), getattr(peer, peer_name or name)
        return partial(methods[0], *arguments), partial(methods[1], *arguments)

    return {
        "`get`": both("get", "key:0"),
        "`set`": both("set", "key:0", VALUE),
        "`incr`": both("incr", "counter"),
        "`expire`": both("expire", "key:2", 86_400),
        "`get_many` of 10 keys": both("get_many", TEN, peer_name="mget"),
        "`get_many` of 1,000 keys": both("get_many", KEYS, peer_name="mget"),
        "`set_many` of 10 keys": both("set_many", dict.fromkeys(TEN, VALUE), peer_name="mset"),
        "`set_many` of 1,000 keys": both("set_many", dict.fromkeys(KEYS, VALUE), peer_name="mset"),
        "Cached function, hit": cached_calls(own, peer, repeat(0)),
        "Cached function, miss": cached_calls(own, peer, count(1)),
        "Acquire and release a lock": (
            lambda: hold(own.lock("own")),
            lambda: hold(peer.lock("lock:peer", timeout=30)),
        ),
        "Transaction that swaps 2 values": (
            own.transaction(swap),
            partial(peer.transaction, swap_with_watch, "key:0", "key:1"),
        ),
    }


def in_tasks(runner: asyncio.Runner, call: Callable[[], Awaitable[object]]) -> None:
    """Make ``TASKS`` calls in each of ``TASKS`` tasks, so that starting a task costs little."""

    async def task() -> None:
        for _ in range(TASKS):
            await call()

    async def all_tasks() -> None:
        await asyncio.gather(*(task() for _ in range(TASKS)))

    runner.run(all_tasks())


def measure(rounds: int, seconds: float) -> Runs:
    names = labels.CLIENT, labels.REDIS_PY_ON_RAFTCACHE
    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(DEFAULTS))
        stack.callback(cluster.kill)
        cluster.wait_until_ready()
        _, port = parse_address(leader_first(cluster)[0].resp)
        runner = stack.enter_context(asyncio.Runner())
        own = stack.enter_context(raftcache.Client(cluster.urls))
        peer = stack.enter_context(redis.Redis(HOST, port))
        async_peer = redis.asyncio.Redis(host=HOST, port=port)
        stack.callback(lambda: runner.run(async_peer.aclose()))
        own.set_many(dict.fromkeys(KEYS, VALUE))
        for key in KEYS[:100]:  # the client finds the leader after its first requests
            own.get(key)
        plan = {
            name: {x: partial(cpu_time, call, seconds) for x, call in zip(names, pair, strict=True)}
            for name, pair in blocking_calls(own, peer).items()
        }
        for method, key in ("get", "key:0"), ("incr", "counter"):
            calls = (partial(getattr(client, method), key) for client in (own.aio, async_peer))
            plan[f"`{method}` with asyncio"] = {
                name: partial(cpu_time, partial(in_tasks, runner, call), seconds, TASKS * TASKS)
                for name, call in zip(names, calls, strict=True)
            }
        return interleave(plan, rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="number of rounds")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="duration of a run")
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    runs = measure(args.rounds, args.seconds)
    errors = error_messages(runs)
    print(cost_table(runs, "cpu_us", "Client CPU per call in µs"), *errors, sep="\n\n")
    return int(bool(errors))


if __name__ == "__main__":
    sys.exit(main())
