"""Measure the CPU cost per operation of three nodes that run in one process, without sockets.

    python benchmarks/in_process.py [--groups 8] [--op set|get] [--pipeline 16] [--spread]
    python benchmarks/in_process.py --protocol resp|http [...]
    python benchmarks/in_process.py --instructions 20000 [...]

All nodes share one event loop and exchange frames in memory, so only raftcache's own code is
measured. The result is the CPU time per operation in the best 0.5 s interval. Each client keeps one
request in flight to the first node. That node leads all groups or, with ``--spread``, about a third
of them. With ``--protocol``, the clients are ``raftcache bench`` connections in the same process,
and their cost is included.

``--instructions N`` uses valgrind to count the instructions of N operations per function, and
prints the command that displays the profile. Instruction counts are not affected by background
load. C functions appear by name, and all Python code appears as a single function.
"""

import argparse
import asyncio
import atexit
import gc
import itertools
import logging
import operator
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, cast

import structlog
import uvloop

from raftcache.cache.ops import Get, Result, Set
from raftcache.cli.serve import GC_THRESHOLDS
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.install import install
from raftcache.config import Member, Settings
from raftcache.node import Node
from raftcache.runtime.effects import AsyncioRuntime, Listener
from raftcache.server.frontends import FrontEnds
from raftcache.tools.loadgen.protocols import DIALECTS, LoadRun
from raftcache.tools.loadgen.workload import Workload, requests

VALGRIND_SLOWDOWN = 40
"""Slowdown factor under valgrind. Node clocks are slowed by the same factor, because timers would
otherwise fire continuously.
"""
UNDER_VALGRIND_ENV = "RAFTCACHE_COUNTED"
HOST = "127.0.0.1"
KEYS = [b"key:%012d" % i for i in range(10_000)]
VALUE = bytes(100)


class Pipe:
    """One end of an in-memory connection."""

    frames = 0

    def __init__(self, protocol: asyncio.Protocol) -> None:
        self.peer: Pipe | None = None
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()

    def write(self, data: bytes) -> None:
        if self.peer is not None:
            Pipe.frames += 1
            self._loop.call_soon(self.peer._protocol.data_received, data)

    def writelines(self, parts: Iterable[bytes]) -> None:
        self.write(b"".join(parts))

    def set_write_buffer_limits(self, high: int) -> None:
        """Do nothing: the buffer never fills."""

    def get_extra_info(self, name: str) -> None:
        """Return None: a pipe has no socket or address."""

    def close(self) -> None:
        """Close both ends of the connection.

        This is needed when two nodes dial each other simultaneously and drop the duplicate
        connection.
        """
        for end in (self, self.peer) if self.peer is not None else ():
            end.peer = None
            self._loop.call_soon(end._protocol.connection_lost, None)

    abort = close


class _InProcessListener:
    def __init__(self, port: int) -> None:
        self.port = port

    def close(self) -> None:
        """Do nothing: the listener lasts until the process exits."""


class InProcessRuntime(AsyncioRuntime):
    """The asyncio runtime with an in-memory network and clocks slowed by the factor
    ``slowdown``.
    """

    ports: dict[int, Callable[[], asyncio.Protocol]] = {}  # noqa: RUF012

    def __init__(self, slowdown: int) -> None:
        super().__init__()
        if slowdown > 1:
            call_later = self.call_later
            # Composed of C functions, because a Python function would inflate the instruction
            # count.
            clock = iter(time.monotonic, None)
            self.now = map(operator.truediv, clock, itertools.repeat(slowdown)).__next__
            self.boottime = self.now
            self.call_later = lambda delay, *call: call_later(delay * slowdown, *call)

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> Listener:
        self.ports[port] = factory
        return _InProcessListener(port)

    async def connect(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        if port not in self.ports:
            raise ConnectionRefusedError
        ends = [Pipe(factory()), Pipe(self.ports[port]())]
        ends[0].peer = ends[1]
        ends[1].peer = ends[0]
        for end in reversed(ends):
            end._protocol.connection_made(cast(asyncio.Transport, end))
        return cast(asyncio.Transport, ends[0])


class BenchmarkNode(Node):
    """A node whose servers are not bound to any address."""

    def __init__(self, settings: Settings, runtime: InProcessRuntime) -> None:
        super().__init__(settings, runtime)
        front_ends = FrontEnds(self, settings, self.metrics, native=self.native)
        install(self, front_ends)
        self.servers = front_ends.context.servers
        self.open()


async def start(groups: int, spread: bool, slowdown: int, data: Path | None) -> list[BenchmarkNode]:
    """Start three nodes and return them once leaders are in place.

    Args:
        spread: Distribute leaders across the nodes. Otherwise the first node leads all groups.
        slowdown: Factor by which to slow the clocks.
        data: Parent of the data directories, or None to run in memory.
    """
    members = [
        Member(id=f"n{i}", peer=f"127.0.0.1:{i}", http=f"127.0.0.1:{i + 10}") for i in (1, 2, 3)
    ]
    nodes = [
        BenchmarkNode(
            Settings(
                node=member.id,
                members=members,
                memory=data is None,
                data_dir=None if data is None else data / member.id,
                groups=groups,
                fixed_membership=True,
                secret="x" * 32,
            ),
            InProcessRuntime(slowdown),
        )
        for member in members
    ]
    for node in nodes:
        # Disable leader balancing, so that leaders stay where they are placed.
        node.balancer._next_interval_at = float("inf")
        await node.start()
    while any(node.not_ready_reason() for node in nodes):  # noqa: ASYNC110  (no event to wait on)
        await asyncio.sleep(0.05)
    first = nodes[0]
    for group in range(groups):
        leader = first.topology.placement[group][0] if spread else first.name
        while first.topology.leaders[group] != leader:
            await first.balancer.transfer(group, leader, first.now() + 5.0)
            await asyncio.sleep(0.02)
    return nodes


def apply_lag(nodes: Iterable[Node]) -> int:
    """Return the number of log entries not yet applied, summed over all replicas.

    The benchmark waits until this is 0, because applying a backlog would distort the measurement.
    """
    return sum(
        max(replica.raft.log.last_index for replica in replicas) - replica.raft.applied_index
        for replicas in zip(*(node.replicas.values() for node in nodes), strict=True)
        for replica in replicas
    )


class DirectClients:
    """Closed-loop clients that call ``node`` directly."""

    def __init__(self, node: Node, op: str, pipeline: int, clients: int) -> None:
        self.completed = 0
        self._node = node
        self._make_op: Callable[[bytes], Any] = Get if op == "get" else lambda key: Set(key, VALUE)
        self._pipeline = pipeline
        self._choose = random.Random(1).choice
        for _ in range(clients):
            self._submit()

    def _submit(self) -> None:
        ops = [self._make_op(self._choose(KEYS)) for _ in range(self._pipeline)]
        self._node.submit(RequestContext(self._node.now() + 5.0), ops, self._on_results)

    def _on_results(self, results: Sequence[Result]) -> None:
        self.completed += len(results)
        self._node.runtime.call_soon(self._submit)


class SocketClients:
    """Closed-loop clients that connect to a protocol server of the node over sockets."""

    def __init__(self, protocol: str, op: str, pipeline: int) -> None:
        self._dialect = DIALECTS[protocol]
        workload = Workload(op, len(KEYS), len(VALUE), 0.0, pipeline)
        self._run = LoadRun(requests(workload, self._dialect.request), pipeline, pipeline)
        self._run.recording = True

    @property
    def completed(self) -> int:
        """Number of completed operations."""
        return self._run.report.latencies.count

    async def start(self, port: int, clients: int) -> None:
        """Connect the clients, which start sending immediately."""
        loop = asyncio.get_running_loop()
        for _ in range(clients):
            await loop.create_connection(lambda: self._dialect.client(self._run), HOST, port)


async def start_load(
    node: BenchmarkNode, args: argparse.Namespace
) -> DirectClients | SocketClients:
    """Start the clients that the command-line options select."""
    if args.protocol == "none":
        return DirectClients(node, args.op, args.pipeline, args.clients)
    load = SocketClients(args.protocol, args.op, args.pipeline)
    await load.start(await node.servers[args.protocol].start(HOST, 0), args.clients)
    return load


async def run(args: argparse.Namespace) -> None:
    """Run the measurement and print the result."""
    under_valgrind = UNDER_VALGRIND_ENV in os.environ
    gc.set_threshold(*GC_THRESHOLDS)
    data = Path(tempfile.mkdtemp(dir=args.durable)) if args.durable else None
    if data is not None:
        atexit.register(shutil.rmtree, data)
    nodes = await start(args.groups, args.spread, VALGRIND_SLOWDOWN if under_valgrind else 1, data)
    node = nodes[0]
    await node.batch(RequestContext(node.now() + 30.0), [Set(key, VALUE) for key in KEYS])
    while apply_lag(nodes):  # noqa: ASYNC110  (no event to wait on)
        await asyncio.sleep(0.02)
    gc.collect()
    gc.freeze()
    load = await start_load(node, args)
    await asyncio.sleep(0.5)

    def read_counters() -> tuple[int, float, int, int]:
        entries = sum(replica.raft.log.last_index for replica in node.replicas.values())
        return load.completed, time.process_time(), entries, Pipe.frames

    best = float("inf")
    if under_valgrind:
        callgrind("on")
    before = first = read_counters()
    end = time.monotonic() + args.seconds
    while (
        load.completed - first[0] < args.instructions if under_valgrind else time.monotonic() < end
    ):
        await asyncio.sleep(0.02 if under_valgrind else 0.5)
        now = read_counters()
        best = min(best, (now[1] - before[1]) / max(1, now[0] - before[0]))
        before = now
    if under_valgrind:
        callgrind("off")
    completed, _, entries, frames = (
        now - initial for now, initial in zip(before, first, strict=True)
    )
    cost = f"{completed} operations" if under_valgrind else f"{best * 1e6:.2f} us per operation"
    print(
        f"{cost}, {completed / max(1, entries):.1f} ops per log entry, {completed / frames:.1f}"
        " ops per network frame"
    )


def callgrind(state: str) -> None:
    """Turn callgrind instrumentation of this process on or off."""
    command = ["callgrind_control", "-i", state, str(os.getpid())]
    subprocess.run(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)


def count_instructions(args: argparse.Namespace) -> int:
    """Rerun this script under valgrind and print the instructions per operation."""
    if shutil.which("valgrind") is None:
        print("in_process.py: valgrind not found (on Debian: apt-get install valgrind)")
        return 2
    out = f"callgrind.{args.protocol}-{args.op}{args.pipeline}-{args.groups}"
    command = ["valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no"]
    command += [f"--callgrind-out-file={out}", sys.executable, *sys.argv]
    result = subprocess.run(
        command,
        env=os.environ | {UNDER_VALGRIND_ENV: "1"},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    print(result.stdout, end="")
    if result.returncode == 0:
        operations = int(result.stdout.split()[0])
        with Path(out).open() as counts:
            total = next(int(line.split()[1]) for line in counts if line.startswith("totals:"))
        print(f"{total / operations:,.0f} instructions per operation")
        print(f"callgrind_annotate --inclusive=yes {out}")
    return result.returncode


def main() -> int:
    """Parse the options and run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--groups", type=int, default=1)
    parser.add_argument("--protocol", choices=["none", "resp", "http"], default="none")
    parser.add_argument("--op", choices=["set", "get"], default="set")
    parser.add_argument("--pipeline", type=int, default=1)
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument(
        "--durable", metavar="DIR", help="persist data in a temporary directory under DIR"
    )
    parser.add_argument("--spread", action="store_true", help="distribute leaders across all nodes")
    parser.add_argument(
        "--instructions",
        type=int,
        default=0,
        metavar="N",
        help="count the instructions of N operations",
    )
    args = parser.parse_args()
    if args.protocol == "http" and args.pipeline > 1:
        parser.error("--protocol http does not support pipelining")
    if args.instructions and UNDER_VALGRIND_ENV not in os.environ:
        return count_instructions(args)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    uvloop.run(run(args))
    return 0


if __name__ == "__main__":
    sys.exit(main())
