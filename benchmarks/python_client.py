"""Compare the Python client and its near cache with redis-py on a local Valkey server.

    python benchmarks/python_client.py [--rounds 9] [--holders 10] [--memory]

Three measurements alternate in rounds, so that background load affects both sides equally:

- The duration of a near cache hit, and of a ``GET`` with redis-py.
- The client's CPU time for an uncached ``get`` and ``set``, blocking and with asyncio.
- The duration of a write to a key cached by other processes, and to an uncached key.

Valkey replies before the client starts to wait. raftcache needs a round trip between its nodes,
after which the client's CPU caches are colder, especially on a machine with few cores.
"""

import argparse
import asyncio
import contextlib
import dataclasses
import multiprocessing
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection

import cachetools
import redis
import redis.asyncio
from measuring import labels, machine
from measuring.stats import RunResult, Runs, interleave, print_tables
from measuring.systems import NEAR_CACHE, start_valkey

import raftcache
from raftcache.cli.demo import NEAR_CACHE_PREFIX
from raftcache.testing.local_cluster import LocalCluster
from raftcache.testing.ports import HOST

VALUE = b"x" * 100
HELD, NOT_HELD, HIT = (NEAR_CACHE_PREFIX + name for name in ("held", "free", "hit"))
UNCACHED = "plain"
HITS_PER_REQUEST = 200
"""Number of near cache hits that are timed for each network request in the other measurements."""


def hold(urls: Sequence[str], pipe: Connection) -> None:
    """Read the key ``HELD`` on each request from ``pipe``, and reply whether the near cache has a
    copy.
    """
    copies: cachetools.LRUCache[bytes, object] = cachetools.LRUCache(10)
    client = raftcache.Client(urls, near=copies)
    with contextlib.suppress(EOFError):
        while pipe.recv():
            client.get(HELD)
            pipe.send(len(copies) > 0)


@contextlib.contextmanager
def holders(urls: list[str], count: int) -> Iterator[list[Connection]]:
    """Start ``count`` processes that run ``hold``, spread over the nodes, and yield their pipes."""
    context = multiprocessing.get_context("spawn")
    pipes = []
    with contextlib.ExitStack() as stack:
        for number in range(count):
            ours, theirs = context.Pipe()
            first = number % len(urls)
            process = context.Process(target=hold, args=(urls[first:] + urls[:first], theirs))
            process.start()
            theirs.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(ours)
        yield pipes


@contextlib.contextmanager
def timing(count: int) -> Iterator[dict[str, float]]:
    """Time a block of ``count`` calls. The yielded dictionary receives the duration and CPU time
    per call.
    """
    result: dict[str, float] = {}
    started = time.perf_counter()
    cpu = time.process_time()
    yield result
    result["cpu_us"] = (time.process_time() - cpu) / count * 1e6
    result["us"] = (time.perf_counter() - started) / count * 1e6


def time_calls(count: int, function: Callable[[], object]) -> RunResult:
    """Measure ``count`` calls."""
    function()
    with timing(count) as result:
        for _ in range(count):
            function()
    return result


async def time_awaited_calls(count: int, function: Callable[[], Awaitable[object]]) -> RunResult:
    """Measure ``count`` awaited calls."""
    await function()
    with timing(count) as result:
        for _ in range(count):
            await function()
    return result


def time_writes(
    client: raftcache.Client, pipes: list[Connection], count: int, key: str
) -> RunResult:
    """Measure writes to ``key``. Before each write, every near cache process caches ``HELD``."""
    durations = []
    for _ in range(count):
        while True:
            for pipe in pipes:
                pipe.send(True)
            if sum(pipe.recv() for pipe in pipes) == len(pipes):
                break
        started = time.perf_counter()
        client.set(key, VALUE)
        durations.append(time.perf_counter() - started)
    return {"us": statistics.median(durations) * 1e6}


def measure(args: argparse.Namespace) -> Runs:
    """Start raftcache and Valkey, and run all rounds. Only one operation is in flight at a time."""
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        cluster = enter(LocalCluster(dataclasses.replace(NEAR_CACHE, memory=args.memory)))
        cluster.wait_until_ready()
        [port] = start_valkey(stack, replicas=0).ports()
        runner = enter(asyncio.Runner())
        plain = enter(raftcache.Client(cluster.urls))
        near = enter(raftcache.Client(cluster.urls, near=cachetools.LRUCache(10)))
        other = redis.Redis(HOST, port)
        other_async = redis.asyncio.Redis(host=HOST, port=port)
        stack.callback(lambda: runner.run(other_async.aclose()))
        for key in (HELD, UNCACHED, HIT):
            plain.set(key, VALUE)
        other.set(UNCACHED, VALUE)
        pipes = enter(holders(cluster.urls, args.holders))
        time_writes(plain, pipes, 5, HELD)  # waits until the processes have started

        def time_awaited(count: int, function: Callable[[], Awaitable[object]]) -> RunResult:
            return runner.run(time_awaited_calls(count, function))

        plan = {}
        count = args.requests
        for suffix, timer, cached, uncached, redis_py in (
            ("", time_calls, near, plain, other),
            (", asyncio", time_awaited, near.aio, plain.aio, other_async),
        ):
            clients = {labels.UNCACHED: uncached, labels.REDIS_PY: redis_py}
            hits = partial(timer, count * HITS_PER_REQUEST, partial(cached.get, HIT))
            plan["Read" + suffix] = {labels.NEAR_HIT: hits} | {
                name: partial(timer, count, partial(client.get, UNCACHED))
                for name, client in clients.items()
            }
            plan["Write" + suffix] = {
                name: partial(timer, count, partial(client.set, UNCACHED, VALUE))
                for name, client in clients.items()
            }
        plan[labels.HELD_WRITE] = {
            f"raftcache, {number} holders": partial(
                time_writes, plain, pipes, max(1, count // 25), key
            )
            for number, key in ((0, NOT_HELD), (args.holders, HELD))
        }
        return interleave(plan, args.rounds)


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9, help="number of rounds (default: 9)")
    parser.add_argument(
        "--requests", type=int, default=1000, help="requests per measurement (default: 1000)"
    )
    parser.add_argument("--holders", type=int, default=10, help="holder processes (default: 10)")
    parser.add_argument("--memory", action="store_true", help="disable raftcache's persistence")
    return parser


def main() -> int:
    """Run the benchmark and return the exit status."""
    args = build_parser().parse_args()
    parser_name = "hiredis" if redis.utils.HIREDIS_AVAILABLE else "its Python parser"
    print(machine.format_description(machine.describe()))
    print(f"redis-py {redis.__version__} with {parser_name}\n")
    return print_tables(measure(args), us="Duration in µs", cpu_us="Client CPU time in µs")


if __name__ == "__main__":
    sys.exit(main())
