"""Compare the Python client and its near cache with redis-py on a local Redis server.

    python benchmarks/python_client.py [--rounds 9] [--holders 10] [--durable]

Three measurements alternate in rounds, so that background load affects both sides equally:

- The duration of a near cache hit, and of a ``GET`` with redis-py.
- The client's CPU time for an uncached ``get`` and ``set``, blocking and with asyncio.
- The duration of a write to a key of which other processes hold copies, and to one without copies.

Redis replies before the client has started to wait. raftcache needs a round trip between its nodes,
after which the client's CPU caches are colder, especially on a machine with few cores.

Results are medians over the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import multiprocessing
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection

import cachetools
import redis
import redis.asyncio
from measuring import machine
from measuring.stats import format_number, text_table

import raftcache
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.testing.ports import HOST, free_ports

VALUE = b"x" * 100
HELD, NOT_HELD, UNCACHED = "near:held", "near:free", "plain"
HEADERS = ("measurement", "us", "compared with", "us", "ratio")
COMPARISONS = (
    ("redis-py GET", "near cache hit"),
    ("redis-py GET, asyncio", "near cache hit, asyncio"),
    ("get CPU", "redis-py GET CPU"),
    ("set CPU", "redis-py SET CPU"),
    ("get CPU, asyncio", "redis-py GET CPU, asyncio"),
    ("set CPU, asyncio", "redis-py SET CPU, asyncio"),
    ("write with holders", "write without holders"),
)


@contextlib.contextmanager
def redis_server() -> Iterator[int]:
    """Run Redis without persistence, and yield its port."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", HOST, "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(redis.ConnectionError):
                    redis.Redis(HOST, port).ping()
                    break
                time.sleep(0.05)
            yield port
        finally:
            process.terminate()


def hold(urls: Sequence[str], pipe: Connection) -> None:
    """Read ``HELD`` on each request from ``pipe``, and reply whether the near cache has a copy."""
    copies: cachetools.LRUCache[bytes, object] = cachetools.LRUCache(10)
    client = raftcache.Client(urls, near=copies)
    with contextlib.suppress(EOFError):
        while pipe.recv():
            client.get(HELD)
            pipe.send(len(copies) > 0)


@contextlib.contextmanager
def holders(urls: list[str], count: int) -> Iterator[list[Connection]]:
    """Start ``count`` processes that run ``hold``, spread over the nodes, and yield their pipes."""
    context, pipes = multiprocessing.get_context("spawn"), []
    with contextlib.ExitStack() as stack:
        for number in range(count):
            ours, theirs = context.Pipe()
            first = number % len(urls)
            process = context.Process(target=hold, args=(urls[first:] + urls[:first], theirs))
            process.start()
            theirs.close()
            stack.callback(process.kill)
            pipes.append(ours)
        yield pipes


class Measurements:
    """The results of each measurement by name, in microseconds per operation for each round."""

    def __init__(self) -> None:
        self.rounds: dict[str, list[float]] = defaultdict(list)

    @contextlib.contextmanager
    def _timing(self, name: str, suffix: str, count: int) -> Iterator[None]:
        started, cpu = time.perf_counter(), time.process_time()
        yield
        self.rounds[f"{name} CPU{suffix}"].append((time.process_time() - cpu) / count * 1e6)
        self.rounds[name + suffix].append((time.perf_counter() - started) / count * 1e6)

    def call(self, name: str, count: int, function: Callable[[], object]) -> None:
        """Measure the duration and the CPU time of ``count`` calls."""
        function()
        with self._timing(name, "", count):
            for _ in range(count):
                function()

    async def call_async(
        self, name: str, count: int, function: Callable[[], Awaitable[object]]
    ) -> None:
        """Measure the duration and the CPU time of ``count`` awaited calls."""
        await function()
        with self._timing(name, ", asyncio", count):
            for _ in range(count):
                await function()

    def writes(self, client: raftcache.Client, pipes: list[Connection], count: int) -> None:
        """Measure writes to both keys, each after every holder has obtained a copy of ``HELD``."""
        for name, key in (("write without holders", NOT_HELD), ("write with holders", HELD)):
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
            self.rounds[name].append(statistics.median(durations) * 1e6)

    def table(self) -> str:
        """Format the comparisons. Each ratio is the median of the ratios within the rounds."""
        rows = []
        for first, second in COMPARISONS:
            left, right = self.rounds[first], self.rounds[second]
            ratio = statistics.median(a / b for a, b in zip(left, right, strict=True))
            medians = [format_number(statistics.median(each), 2) for each in (left, right)]
            rows.append((first, medians[0], second, medians[1], format_number(ratio, 2)))
        return text_table(HEADERS, rows)


async def measure(args: argparse.Namespace, urls: list[str], port: int) -> Measurements:
    """Run all rounds. Only one operation is in flight at a time."""
    plain, near = raftcache.Client(urls), raftcache.Client(urls, near=cachetools.LRUCache(10))
    other, other_async = redis.Redis(HOST, port), redis.asyncio.Redis(host=HOST, port=port)
    results, count = Measurements(), args.requests
    for key in (HELD, UNCACHED, "near:hit"):
        plain.set(key, VALUE)
    with plain, near, holders(urls, args.holders) as pipes:
        results.writes(plain, pipes, 5)  # waits until the processes have started
        results.rounds.clear()
        for _ in range(args.rounds):
            for name, scale, blocking, awaited, arguments in (
                ("set", 1, plain.set, plain.aio.set, (UNCACHED, VALUE)),
                ("redis-py SET", 1, other.set, other_async.set, (UNCACHED, VALUE)),
                ("get", 1, plain.get, plain.aio.get, (UNCACHED,)),
                ("redis-py GET", 1, other.get, other_async.get, (UNCACHED,)),
                ("near cache hit", 200, near.get, near.aio.get, ("near:hit",)),
            ):
                results.call(name, count * scale, partial(blocking, *arguments))
                await results.call_async(name, count * scale, partial(awaited, *arguments))
            results.writes(plain, pipes, max(1, count // 25))
    await other_async.aclose()
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9, help="number of rounds (default: 9)")
    parser.add_argument(
        "--requests", type=int, default=1000, help="requests per measurement (default: 1000)"
    )
    parser.add_argument("--holders", type=int, default=10, help="holder processes (default: 10)")
    parser.add_argument("--durable", action="store_true", help="sync raftcache's writes to disk")
    args = parser.parse_args()
    if shutil.which("redis-server") is None:
        sys.exit("redis-server is not installed")
    spec = ClusterSpec(port=0, memory=not args.durable, settings={"near_cache_prefixes": "near:"})
    with LocalCluster(spec) as cluster, redis_server() as port:
        cluster.wait_until_ready()
        results = asyncio.run(measure(args, cluster.urls, port))
    parser_name = "hiredis" if redis.utils.HIREDIS_AVAILABLE else "its Python parser"
    print(machine.format_description(machine.describe()))
    print(f"redis-py {redis.__version__} with {parser_name}, {args.holders} holders\n")
    print(results.table())


if __name__ == "__main__":
    main()
