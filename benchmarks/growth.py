"""Measure the duration and client impact of scaling out a populated cluster.

    python benchmarks/growth.py [--megabytes 1000] [--nodes 5] [--rate 5000] [--memory]

Three nodes are preloaded with ``--megabytes`` of values. Clients then send ``--rate`` requests per
second, 50% ``GET`` and 50% ``SET``. After a baseline of ``--seconds``, all additional nodes start
at once. The load continues during rebalancing and for ``--seconds`` afterward. Latency is measured
from the scheduled send time of a request, even if no connection was idle then, to avoid coordinated
omission.
"""

import argparse
import asyncio
import bisect
import multiprocessing
import random
import sys
import tempfile
import time
from collections import deque
from collections.abc import Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple

import uvloop
from measuring import machine
from measuring.stats import format_number, text_table

from raftcache.config.memory import MB, default_overhead_bytes, resident_bound
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from raftcache.tools.loadgen.load import fill, parse_address
from raftcache.tools.loadgen.protocols import DIALECTS, resp_request
from raftcache.tools.loadgen.workload import Workload

CLIENTS = 600
REBALANCE_TIMEOUT_S = 600.0
HEADERS = ("", "seconds", "requests", "failed", "p50 ms", "p99 ms", "max ms")


class LatencySample(NamedTuple):
    """The measurement of one request.

    Attributes:
        scheduled_at: Monotonic time at which the request was scheduled to be sent.
        seconds: Latency, measured from ``scheduled_at``.
        failed: Whether the reply was an error or a cache miss.
    """

    scheduled_at: float
    seconds: float
    failed: bool


class PacedClient(asyncio.Protocol):
    """A connection with at most one request in flight. Idle connections are queued in ``idle``."""

    def __init__(self, idle: deque[PacedClient], samples: list[LatencySample]) -> None:
        self._idle = idle
        self._samples = samples
        self._scheduled_at = 0.0
        self._data = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = transport.write  # type: ignore[attr-defined]
        self._idle.append(self)

    def send(self, request: bytes, scheduled_at: float) -> None:
        """Send ``request``, measuring its latency from ``scheduled_at``."""
        self._scheduled_at = scheduled_at
        self._write(request)

    def data_received(self, data: bytes) -> None:
        self._data = data = self._data + data
        if data.count(b"\r\n") >= (2 if data[:1] == b"$" and data[:2] != b"$-" else 1):
            failed = data[:1] == b"-" or data[:2] == b"$-"
            self._samples.append(
                LatencySample(self._scheduled_at, time.monotonic() - self._scheduled_at, failed)
            )
            self._data = b""
            self._idle.append(self)


async def generate_load(
    addresses: Sequence[tuple[str, int]], workload: Workload, rate: float, parent: Connection
) -> list[LatencySample]:
    """Send ``rate`` requests per second until the parent process signals the end of the run."""
    loop = asyncio.get_running_loop()
    idle = deque[PacedClient]()
    samples = list[LatencySample]()
    for index in range(CLIENTS):
        await loop.create_connection(lambda: PacedClient(idle, samples), *addresses[index % 3])
    rng = random.Random(1)
    value = workload.value()
    scheduled_at = time.monotonic()
    ticks = 0
    while (ticks := ticks + 1) % 50 or not parent.poll():
        while idle and scheduled_at <= time.monotonic():
            op = rng.choice(("get", "set"))
            key = f"{rng.randrange(workload.keys):012d}"
            idle.popleft().send(resp_request(op, key, value), scheduled_at)
            scheduled_at += 1 / rate
        await asyncio.sleep(0.001)
    return samples


def run_clients(
    addresses: Sequence[tuple[str, int]], workload: Workload, rate: float, parent: Connection
) -> None:
    """Run the load in the client process and send the samples to the parent."""
    parent.send(sorted(uvloop.run(generate_load(addresses, workload, rate, parent))))


def scale_out(cluster: LocalCluster, nodes: int) -> int:
    """Add nodes up to a total of ``nodes`` and wait for rebalancing to finish.

    Returns:
        The number of replica moves that rebalancing required.
    """
    started_at = time.monotonic()
    moves = 0
    while len(cluster.nodes) < nodes:
        cluster.add_node()
    while time.monotonic() - started_at < REBALANCE_TIMEOUT_S:
        time.sleep(0.5)
        status = cluster_status(cluster.urls[0])
        if status is None:
            continue
        if move := status["move"]:
            moves = max(moves, move["total_moves"])
            print(f"{move['moves_left']} of {moves} moves remaining", end="\r", file=sys.stderr)
        elif len({node for group in status["placement"] for node in group["replicas"]}) == nodes:
            return moves
    raise SystemExit(f"growth.py: rebalancing did not finish within {REBALANCE_TIMEOUT_S:.0f} s")


def row(name: str, samples: Sequence[LatencySample], start: float, end: float) -> list[str]:
    """Return the table row for the requests scheduled between ``start`` and ``end``."""
    window = samples[bisect.bisect(samples, (start,)) : bisect.bisect(samples, (end,))]
    latencies_ms = sorted(1000 * each.seconds for each in window)
    quantiles = (
        latencies_ms[int(quantile * (len(latencies_ms) - 1))] for quantile in (0.5, 0.99, 1.0)
    )
    counts = len(window), sum(each.failed for each in window)
    return [
        name,
        format_number(end - start, 1),
        *map(format_number, counts),
        *(format_number(x, 1) for x in quantiles),
    ]


def measure(cluster: LocalCluster, args: argparse.Namespace) -> None:
    """Preload the cluster, scale it out under load and print the results."""
    workload = Workload("get", int(args.megabytes * 1e6 / args.value_bytes), args.value_bytes)
    addresses = [parse_address(each) for each in cluster.resp]
    print(f"preloading {workload.keys:,} values of {args.value_bytes:,} bytes", file=sys.stderr)
    uvloop.run(fill(DIALECTS["resp"], addresses, workload))
    parent_end, child_end = multiprocessing.Pipe()
    process = multiprocessing.get_context("fork").Process(
        target=run_clients, args=(addresses, workload, args.rate, child_end), daemon=True
    )
    process.start()
    time.sleep(args.seconds / 4)  # let the snapshots triggered by the preload finish
    times = [time.monotonic()]
    time.sleep(args.seconds)
    times.append(time.monotonic())
    moves = scale_out(cluster, args.nodes)
    times.append(time.monotonic())
    time.sleep(args.seconds)
    times.append(time.monotonic())
    parent_end.send(None)
    samples = parent_end.recv()
    names = ("3 nodes", f"{moves} moves", f"{args.nodes} nodes")
    print(
        text_table(HEADERS, [row(name, samples, *times[i : i + 2]) for i, name in enumerate(names)])
    )


def main() -> int:
    """Parse the options, start a cluster and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--megabytes", type=float, default=1000.0)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--nodes", type=int, default=5, help="final number of nodes")
    parser.add_argument("--rate", type=float, default=5000.0, help="requests per second")
    parser.add_argument(
        "--seconds", type=float, default=30.0, help="measurement time before and after rebalancing"
    )
    parser.add_argument("--memory", action="store_true", help="disable persistence")
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    overhead_factor = (
        1.2 + 150 / args.value_bytes
    )  # Allow for uneven groups and per-entry overhead.
    capacity = int(args.megabytes * overhead_factor) * MB
    settings = {
        "max_memory": resident_bound(capacity, default_overhead_bytes(2**40)),
        "leader_placement": "spread",
    }
    with tempfile.TemporaryDirectory(prefix="raftcache-growth-") as directory:
        plan = ClusterSpec(port=0, directory=Path(directory), memory=args.memory, settings=settings)
        with LocalCluster(plan) as cluster:
            cluster.wait_until_ready()
            measure(cluster, args)
    return 0


if __name__ == "__main__":
    sys.exit(main())
