"""Measures how long a cluster with data takes to grow, and what its clients notice.

    python benchmarks/growth.py [--megabytes 1000] [--nodes 5] [--rate 5000] [--memory]

Three nodes get that many megabytes of values. Clients then ask ``--rate`` requests a second of
them, half ``GET`` and half ``SET``, first for ``--seconds`` without a move. Then the further nodes
are started at once, and the clients go on until all moves have ended, and for ``--seconds`` more. A
request counts from the time at which it was due, whether or not a connection was free for it.
"""

from __future__ import annotations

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
from measuring.figures import number, text_table

from raftcache.testing.local_cluster import Cluster, Plan, cluster_status
from raftcache.tools.loadgen.load import address, fill
from raftcache.tools.loadgen.protocols import DIALECTS, resp_request
from raftcache.tools.loadgen.workload import Workload

CLIENTS = 600
LONGEST_S = 600.0
HEADS = ("", "seconds", "requests", "failed", "p50 ms", "p99 ms", "longest ms")


class Answer(NamedTuple):
    """A request that was ``due`` at this time of the monotonic clock. A miss has ``failed``."""

    due: float
    seconds: float
    failed: bool


class Client(asyncio.Protocol):
    """A connection with one request at a time. ``free``: those that have none."""

    def __init__(self, free: deque[Client], answers: list[Answer]) -> None:
        self._free, self._answers = free, answers
        self._due, self._data = 0.0, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._write = transport.write  # type: ignore[attr-defined]
        self._free.append(self)

    def ask(self, request: bytes, due: float) -> None:
        self._due = due
        self._write(request)

    def data_received(self, data: bytes) -> None:
        self._data = data = self._data + data
        if data.count(b"\r\n") >= (2 if data[:1] == b"$" and data[:2] != b"$-" else 1):
            failed = data[:1] == b"-" or data[:2] == b"$-"
            self._answers.append(Answer(self._due, time.monotonic() - self._due, failed))
            self._data = b""
            self._free.append(self)


async def ask(
    addresses: Sequence[tuple[str, int]], workload: Workload, rate: float, parent: Connection
) -> list[Answer]:
    """Ask at a steady ``rate`` until the ``parent`` says something."""
    loop, free, answers = asyncio.get_running_loop(), deque[Client](), list[Answer]()
    for place in range(CLIENTS):
        await loop.create_connection(lambda: Client(free, answers), *addresses[place % 3])
    draw, value, due, ticks = random.Random(1), workload.value(), time.monotonic(), 0
    while (ticks := ticks + 1) % 50 or not parent.poll():
        while free and due <= time.monotonic():
            op, key = draw.choice(("get", "set")), f"{draw.randrange(workload.keys):012d}"
            free.popleft().ask(resp_request(op, key, value), due)
            due += 1 / rate
        await asyncio.sleep(0.001)
    return answers


def clients(
    addresses: Sequence[tuple[str, int]], workload: Workload, rate: float, parent: Connection
) -> None:
    """The process of the clients."""
    parent.send(sorted(uvloop.run(ask(addresses, workload, rate, parent))))


def grow(cluster: Cluster, nodes: int) -> int:
    """Start further nodes, and wait until all have their groups. Returns the number of moves."""
    began, moves = time.monotonic(), 0
    while len(cluster.nodes) < nodes:
        cluster.add_node()
    while time.monotonic() - began < LONGEST_S:
        time.sleep(0.5)
        status = cluster_status(cluster.urls[0])
        if status is None:
            continue
        if move := status["move"]:
            moves = max(moves, move["moves"])
            print(f"{move['moves_left']} of {moves} moves left", end="\r", file=sys.stderr)
        elif len({node for group in status["placement"] for node in group["replicas"]}) == nodes:
            return moves
    raise SystemExit(f"growth.py: not done after {LONGEST_S:.0f} s")


def row(name: str, answers: Sequence[Answer], start: float, end: float) -> list[str]:
    """The line of the table for the requests that were due in this time."""
    those = answers[bisect.bisect(answers, (start,)) : bisect.bisect(answers, (end,))]
    times = sorted(1000 * each.seconds for each in those)
    quantiles = (times[int(share * (len(times) - 1))] for share in (0.5, 0.99, 1.0))
    counts = len(those), sum(each.failed for each in those)
    return [name, number(end - start, 1), *map(number, counts), *(number(x, 1) for x in quantiles)]


def measure(cluster: Cluster, args: argparse.Namespace) -> None:
    """Fill the cluster, let it grow under load, and print the table."""
    workload = Workload("get", int(args.megabytes * 1e6 / args.value_bytes), args.value_bytes)
    addresses = [address(each) for each in cluster.resp]
    print(f"storing {workload.keys:,} values of {args.value_bytes:,} bytes", file=sys.stderr)
    uvloop.run(fill(DIALECTS["resp"], addresses, workload))
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.Process(
        target=clients, args=(addresses, workload, args.rate, theirs), daemon=True
    )
    process.start()
    time.sleep(args.seconds / 4)  # snapshots of what was stored are still being written
    times = [time.monotonic()]
    time.sleep(args.seconds)
    times.append(time.monotonic())
    moves = grow(cluster, args.nodes)
    times.append(time.monotonic())
    time.sleep(args.seconds)
    times.append(time.monotonic())
    ours.send(None)
    answers = ours.recv()
    names = ("three nodes", f"{moves} moves", f"{args.nodes} nodes")
    print(
        text_table(HEADS, [row(name, answers, *times[i : i + 2]) for i, name in enumerate(names)])
    )


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--megabytes", type=float, default=1000.0)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--nodes", type=int, default=5, help="at the end")
    parser.add_argument("--rate", type=float, default=5000.0, help="requests a second")
    parser.add_argument("--seconds", type=float, default=30.0, help="before and after the moves")
    parser.add_argument("--memory", action="store_true", help="keep nothing on disk")
    args = parser.parse_args()
    print(machine.in_words(machine.describe()))
    per_value = 1.2 + 150 / args.value_bytes  # groups differ, and entries cost more than values
    settings = {"max_memory": f"{int(args.megabytes * per_value) + 128}mb", "leaders": "spread"}
    with tempfile.TemporaryDirectory(prefix="raftcache-growth-") as directory:
        plan = Plan(port=0, directory=Path(directory), memory=args.memory, settings=settings)
        with Cluster(plan) as cluster:
            cluster.wait_until_ready()
            measure(cluster, args)
    return 0


if __name__ == "__main__":
    sys.exit(main())
