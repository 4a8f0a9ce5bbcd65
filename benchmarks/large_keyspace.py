"""Measure whether latency depends on the amount of stored data.

    python benchmarks/large_keyspace.py [--strings 10000000] [--hashes 2000000] [--cases check]

Each data set gets a new cluster of three nodes, which is measured while empty and again when it is
full. The load is 50% ``GET`` and 50% ``PUT`` at a constant rate, and latency is measured from each
request's scheduled time. A case lasts until its background work ends, but at most ``--seconds``.
Only ``split``, which doubles the groups, has no such limit, because its pauses come last. It takes
minutes, so it runs only if ``--cases`` names it. It makes the cache full, and mixes value sizes.
"""

import argparse
import asyncio
import itertools
import os
import random
import statistics
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import uvloop
from measuring.stats import RunResult, Runs, print_tables

from raftcache.testing import local_cluster
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster

LOADS = {
    "empty": "Empty cluster",
    "steady": "Steady state",
    "check": "State check",
    "snapshot": "Snapshot",
    "expiry": "Mass expiration",
    "split": "Split",
}
CASES = ("prefix", "steady", "check", "snapshot", "expiry", "split")
COMMANDS = {"strings": "SET {} 0123456789abcdef", "hashes": "HSET {} a 1 b v"}
KEY = "key:{%06d}:%03d"
PIPELINE = 1000
"""The keys of a pipeline share a hash tag, so that they need only one log entry."""
CONNECTIONS = 6
FULL_BYTES_PER_KEY = 96
"""Slightly less than a string uses."""
SPLIT_SIZES = {4000: 8 * 2**20, 1000: 2**20, 40: 10_000}
"""Maps n to the value size of every nth request during a split."""
NODE = Path(__file__).parent / "measuring" / "triggered_node.py"


class Benchmark:
    """The measurements on one cluster."""

    def __init__(
        self, cluster: LocalCluster, session: aiohttp.ClientSession, options: argparse.Namespace
    ) -> None:
        self._cluster = cluster
        self._session = session
        self._options = options
        self._sizes: dict[int, int] = {}
        self.results: dict[str, list[RunResult]] = {}

    async def run(self, kind: str, count: int) -> None:
        cases = self._options.cases
        seconds = self._options.seconds
        expiring = self._options.expiring
        await asyncio.sleep(min(3, seconds))  # for the leaders to move
        await self._probe("empty", asyncio.sleep(seconds))
        if "prefix" in cases:
            await self._prefix("empty cluster")
        await self._fill(COMMANDS[kind], 0, count)
        await self._trigger("settle")
        for case in (each for each in CASES if each in cases):
            if case == "prefix":
                await self._prefix("full cluster")
            elif case == "steady":
                await self._probe(case, asyncio.sleep(seconds))
            elif case == "expiry":
                # Time a sample, so that the keys expire soon after the last one is written.
                sample_s = await self._fill("SET {} v EX 3600", count, expiring // 10)
                deadline = time.monotonic() + 1 + 13 * sample_s
                await self._fill("SET {} v PX TTL", count, expiring, deadline)
                if (remaining_s := deadline - time.monotonic()) < 0:
                    print(f"  the expiry began {-remaining_s:.1f} s before the measurement")
                await asyncio.sleep(remaining_s)
                await self._probe(case, self._trigger(case))
            else:
                if case == "split":
                    await self._limit_memory(count * FULL_BYTES_PER_KEY)
                await self._probe(case, self._trigger(case))

    async def _limit_memory(self, size: int) -> None:
        host, port = self._cluster.nodes[0].resp.split(":")
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(b"CONFIG SET maxmemory %d\r\n" % size)
        if (reply := await reader.readline()) != b"+OK\r\n":
            sys.exit(reply.decode())
        writer.close()
        self._sizes = {n: min(each, size // 8) for n, each in SPLIT_SIZES.items()}

    async def _trigger(self, work: str) -> None:
        """Start ``work`` on all nodes, and wait until it has ended."""

        async def on_node(config: Path) -> None:
            reader, writer = await asyncio.open_unix_connection(config.with_suffix(".sock"))
            writer.write(f"{work}\n".encode())
            await reader.readexactly(1)
            writer.close()

        await asyncio.gather(*(on_node(node.config) for node in self._cluster.nodes))

    async def _fill(self, command: str, first: int, count: int, deadline: float = 0) -> float:
        """Send ``command`` for ``count`` keys and return the duration. TTLs end at ``deadline``."""
        requests = [command.format(KEY % (0, number)).split() for number in range(PIPELINE)]
        template = "".join(
            f"*{len(args)}\r\n" + "".join(f"${len(arg)}\r\n{arg}\r\n" for arg in args)
            for args in requests
        ).encode()
        tags = iter(range(first // PIPELINE, (first + count) // PIPELINE))
        started = time.monotonic()

        async def send() -> None:
            host, port = self._cluster.nodes[0].resp.split(":")
            reader, writer = await asyncio.open_connection(host, port)
            for tag in tags:
                while True:
                    ttl = b"%d" % max(1, int(1000 * (deadline - time.monotonic())))
                    data = template.replace(b"$3\r\nTTL", b"$%d\r\n%s" % (len(ttl), ttl))
                    writer.write(data.replace(b"{000000}", b"{%06d}" % tag))
                    replies = b""
                    while replies.count(b"\n") < PIPELINE:
                        replies += await reader.readexactly(1) + await reader.read(2**16)
                    if b"-" not in replies:
                        break
                    error = replies[replies.index(b"-") :].splitlines()[0].decode()
                    if error.startswith(("-ERR", "-OOM")):
                        sys.exit(error)
                    print(f"  retrying after {error}", file=sys.stderr)
                if (written := (tag + 1) * PIPELINE - first) % 1_000_000 == 0:
                    elapsed = time.monotonic() - started
                    print(f"  wrote {written:,} keys in {elapsed:.0f} s", file=sys.stderr)
            writer.close()

        await asyncio.gather(*(send() for _ in range(CONNECTIONS)))
        return time.monotonic() - started

    async def _probe(self, case: str, work: Awaitable[None]) -> None:
        """Measure the latency while ``work`` runs, and then wait for its end."""
        print(f"  {LOADS[case]}", file=sys.stderr, flush=True)
        working = asyncio.ensure_future(work)
        started = time.perf_counter()
        latencies: list[float] = []
        failures: list[int] = []

        async def request(number: int, due: float) -> None:
            url = f"{self._cluster.urls[number % 3]}/v1/keys/probe{random.randrange(10_000)}"
            size = next((each for n, each in self._sizes.items() if number % n == 0), 100)
            method, body = ("GET", None) if number % 2 else ("PUT", bytes(size))
            async with self._session.request(method, url, data=body) as response:
                await response.read()
                if not response.ok and response.status != 404:
                    failures.append(response.status)
            latencies.append((time.perf_counter() - due) * 1000)

        limit = int(self._options.seconds * self._options.rate)
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count() if case == "split" else range(limit):
                due = started + number / self._options.rate
                await asyncio.sleep(due - time.perf_counter())
                tasks.create_task(request(number, min(due, time.perf_counter())))
                if working.done() and number:
                    break
        await working
        percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
        result = {
            "p50_ms": percentiles[49],
            "p99_ms": percentiles[98],
            "max_ms": max(latencies),
            "seconds": time.perf_counter() - started,
            "errors": len(failures),
            "first_error": f"status {failures[0]}" if failures else "",
        }
        self.results[LOADS[case]] = [result]

    async def _prefix(self, case: str) -> None:
        """Measure the time to list 10 keys, and to delete them."""
        url = f"{self._cluster.urls[0]}/v1/keys"
        for _ in range(9):
            for number in range(10):
                await self._session.put(f"{url}/tenant:{number}", data=b"x")
            for method, name in {"GET": "List", "DELETE": "Delete"}.items():
                started = time.perf_counter()
                query = {"prefix": "tenant:"}
                found = 0
                while query.get("cursor", True):
                    response = await self._session.request(method, url, params=query)
                    response.raise_for_status()
                    page: dict[str, Any] = await response.json()
                    found += len(page["keys"]) if method == "GET" else page["deleted"]
                    query["cursor"] = page.get("cursor", "")
                result: dict[str, Any] = {"ms": (time.perf_counter() - started) * 1000}
                if found != 10:
                    result |= {"errors": 1, "first_error": f"{found} keys instead of 10"}
                self.results.setdefault(f"{name} 10 keys, {case}", []).append(result)


async def run_cases(
    cluster: LocalCluster, kind: str, options: argparse.Namespace
) -> dict[str, list[RunResult]]:
    async with aiohttp.ClientSession() as session:
        benchmark = Benchmark(cluster, session, options)
        await benchmark.run(kind, getattr(options, kind))
        return benchmark.results


def serve_command(config: Path, *flags: str) -> list[str]:
    return [sys.executable, "-P", str(NODE), "serve", "--config", str(config), *flags]


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--strings", type=int, default=10_000_000, help="0 skips this data set")
    parser.add_argument("--hashes", type=int, default=2_000_000, help="0 skips this data set")
    parser.add_argument("--expiring", type=int, default=1_000_000, help="keys that expire at once")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES[:-1])
    parser.add_argument("--seconds", type=float, default=10, help="maximum duration of each load")
    parser.add_argument("--rate", type=int, default=400, help="requests per second")
    parser.add_argument("--groups", type=int, help="number of groups")
    parser.add_argument("--max-memory", default="4gb", help="per node")
    return parser


def measure(options: argparse.Namespace) -> Runs:
    """Return the results by case and data set."""
    runs: Runs = {}
    settings = {"max_memory": options.max_memory}
    environment = {"RAFTCACHE_TUNING": "state_check_interval=24h"}
    spec = ClusterSpec(3, options.groups, port=0, settings=settings, environment=environment)
    for kind in COMMANDS:
        if count := getattr(options, kind):
            print(label := f"{count:,} {kind}", file=sys.stderr, flush=True)
            os.sync()  # the previous cluster's files
            with (
                patch.object(local_cluster, "serve_command", serve_command),
                LocalCluster(spec) as cluster,
            ):
                cluster.wait_until_ready()
                for case, results in uvloop.run(run_cases(cluster, kind, options)).items():
                    runs.setdefault(case, {})[label] = results
    return runs


def main() -> int:
    runs = measure(build_parser().parse_args())
    loads = {case: runs.pop(case) for case in LOADS.values() if case in runs}
    units = {"p50_ms": "p50 in ms", "p99_ms": "p99 in ms", "max_ms": "Maximum in ms"}
    status = print_tables(loads, **units, seconds="Duration in s")
    print()
    return print_tables(runs, ms="Duration in ms") or status


if __name__ == "__main__":
    sys.exit(main())
