"""Check that the peak resident memory of real nodes stays below the documented bound.

    python benchmarks/cluster_memory.py [--max-memory 256mb] [--disk] [--hash-tag] [--plot FILE]

Three nodes are filled to twice their capacity with each kind of value in turn. A random 20% of each
kind outlives the next one, which fragments memory. While a client overwrites random keys, a
follower then falls behind and receives snapshots, a backup is taken, a node is killed and
restarted, and all replicas of one node move to a new node.

The exit status is 1 if a node's peak (VmHWM, including child processes) exceeds the bound. Linux
only.
"""

import argparse
import contextlib
import itertools
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from raftcache.common.units import format_size, parse_size
from raftcache.config import split_address
from raftcache.config.memory import (
    MIN_CONNECTION_BYTES,
    capacity_bytes,
    default_connection_bytes,
    overhead_bytes,
    resident_bound,
)
from raftcache.testing.local_cluster import PYTHON, ClusterSpec, LocalCluster, cluster_status

MB: Final = 1024**2
SAMPLE_INTERVAL_S: Final = 0.05
TIMEOUT_S: Final = 600.0
CONNECTIONS: Final = 4
PIPELINE_BYTES: Final = 128 * 1024
SURVIVORS: Final = 0.2
"""Fraction of the keys of each fill phase that is protected from eviction during the next phase."""
KEY: Final = b"#" * 12
"""Placeholder for a key in a request. All keys have this length."""


def encode(*arguments: bytes) -> bytes:
    """Encode a Redis command."""
    return b"*%d\r\n" % len(arguments) + b"".join(b"$%d\r\n%b\r\n" % (len(x), x) for x in arguments)


class Kind(NamedTuple):
    """A kind of value: the request that stores one key, and a lower bound on the memory charged for
    that key.
    """

    request: bytes
    charged: int


_ITEMS: Final = [b"%0500d" % number for number in range(100)]
_PAIRS: Final = [each for n, item in enumerate(_ITEMS) for each in (b"%d" % n, item)]
KINDS: Final = {
    "tiny strings": Kind(encode(b"SET", KEY, b"x", b"EX", b"86400"), 100),
    "5 KB strings": Kind(encode(b"SET", KEY, bytes(5_000)), 5_000),
    "tiny hashes": Kind(encode(b"HSET", KEY, b"f", b"v"), 110),
    "1 MB strings": Kind(encode(b"SET", KEY, bytes(1_000_000)), 1_000_000),
    "tiny sets": Kind(encode(b"SADD", KEY, b"m"), 110),
    "large hashes": Kind(encode(b"HSET", KEY, *_PAIRS), 50_000),
    "tiny lists": Kind(encode(b"RPUSH", KEY, b"v"), 110),
    "large sets": Kind(encode(b"SADD", KEY, *_ITEMS), 50_000),
    "tiny sorted sets": Kind(encode(b"ZADD", KEY, b"1", b"m"), 130),
    "large lists": Kind(encode(b"RPUSH", KEY, *_ITEMS), 50_000),
    "tiny streams": Kind(encode(b"XADD", KEY, b"*", b"f", b"v"), 170),
    "large sorted sets": Kind(encode(b"ZADD", KEY, *_PAIRS), 50_000),
    "large streams": Kind(encode(b"XADD", KEY, b"*", *_PAIRS), 50_000),
}
MIXTURE: Final = [
    *[Kind(encode(b"SET", KEY, bytes(size)), 100 + size) for size in (10, 100, 1000) * 8],
    *[Kind(encode(b"SET", KEY, bytes(size)), size) for size in (3_000, 10_000, 50_000)],
    Kind(encode(b"HSET", KEY, *_PAIRS[:20]), 5_000),
    Kind(encode(b"SADD", KEY, *_ITEMS[:10]), 5_000),
    Kind(encode(b"ZADD", KEY, b"1", b"a", b"2", b"b"), 130),
]
FILLS: Final = {
    **{name: [kind] for name, kind in KINDS.items()},
    "tiny mixture": [kind for name, kind in KINDS.items() if name.startswith("tiny")],
    "mixture": MIXTURE,
}
PHASES: Final = (*FILLS, "snapshots", "backup", "restart", "replica move")


class Writer:
    """Pipelined connections to one node, which count the error replies."""

    def __init__(self, address: str) -> None:
        self._address = split_address(address)
        self.errors = 0
        self.last_error = b""

    def send(self, requests: Iterable[bytes]) -> None:
        """Send ``requests`` and wait for their replies."""
        with contextlib.ExitStack() as stack:
            connections = [
                stack.enter_context(socket.create_connection(self._address, TIMEOUT_S))
                for _ in range(CONNECTIONS)
            ]
            busy: list[socket.socket] = []
            for pipeline, connection in zip(_pipelines(requests), itertools.cycle(connections)):
                if connection in busy:
                    self._receive(busy.pop(0))
                connection.sendall(pipeline + encode(b"PING"))
                busy.append(connection)
            for connection in busy:
                self._receive(connection)

    def _receive(self, connection: socket.socket) -> None:
        replies = b"\n"
        while not replies.endswith(b"+PONG\r\n"):
            if not (data := connection.recv(MB)):
                raise ConnectionError(f"the node disconnected after {replies[-200:]!r}")
            replies += data
        if errors := replies.count(b"\n-"):
            self.errors += errors
            self.last_error = replies[replies.rindex(b"\n-") :].split(b"\r")[0].strip()


def _pipelines(requests: Iterable[bytes]) -> Iterator[bytearray]:
    pipeline = bytearray()
    for request in requests:
        pipeline += request
        if len(pipeline) >= PIPELINE_BYTES:
            yield pipeline
            pipeline = bytearray()
    yield pipeline


class Sampler(threading.Thread):
    """A thread that records the resident memory of the nodes, including their child processes."""

    def __init__(self, cluster: LocalCluster) -> None:
        super().__init__(daemon=True)
        self._cluster = cluster
        self._started_at = time.monotonic()
        self.samples: dict[str, list[tuple[float, int]]] = defaultdict(list)
        """Elapsed seconds and resident bytes, by node."""
        self.peak = 0
        """The highest VmHWM of any node since this attribute was last reset."""
        self.stopped = threading.Event()

    @property
    def elapsed_s(self) -> float:
        """Seconds since sampling began."""
        return time.monotonic() - self._started_at

    def run(self) -> None:
        """Take samples until ``stopped`` is set."""
        while not self.stopped.wait(SAMPLE_INTERVAL_S):
            self.sample()

    def sample(self) -> None:
        """Record the current and peak memory of each running node."""
        for node in [*self._cluster.nodes]:
            pid = node.process.pid
            with contextlib.suppress(OSError):  # a process has exited
                tasks = Path(f"/proc/{pid}/task").glob("*/children")
                pids = [str(pid), *(child for each in tasks for child in each.read_text().split())]
                status = "".join(Path(f"/proc/{each}/status").read_text() for each in pids)
                current, peak = (
                    1024 * sum(map(int, re.findall(rf"{name}:\s*(\d+)", status)))
                    for name in ("VmRSS", "VmHWM")
                )
                self.samples[node.id].append((self.elapsed_s, current))
                self.peak = max(self.peak, peak)

    def take_peak(self) -> int:
        """Return the peak since the last call, and reset the VmHWM of the nodes."""
        self.sample()
        for pid in self._cluster.pids:
            with contextlib.suppress(OSError):
                Path(f"/proc/{pid}/clear_refs").write_text("5")
        time.sleep(2 * SAMPLE_INTERVAL_S)  # a sample in progress belongs to this phase
        peak, self.peak = self.peak, 0
        return peak


class Run:
    """The phases of one run. The first node leads all groups and receives all requests."""

    def __init__(self, cluster: LocalCluster, capacity: int, hash_tag: bool) -> None:
        self._cluster = cluster
        self._capacity = capacity
        self._tag = b"{t}" if hash_tag else b"key"
        self._random = random.Random(1)
        self._next_key = 0
        self._survivors: list[list[bytes]] = []
        """The keys of the last two fill phases that are protected from eviction."""
        self.writer = Writer(cluster.resp[0])

    def run(self, phase: str) -> None:
        """Run one of ``PHASES``."""
        if phase in FILLS:
            self._fill(FILLS[phase])
            return
        self._delete_survivors(keep=0)
        actions = {
            "snapshots": self._pause_follower,
            "backup": self._back_up,
            "restart": self._restart,
            "replica move": self._replace_node,
        }
        self._while_overwriting(actions[phase])

    def _count(self, kinds: list[Kind]) -> int:
        """Return the number of keys of ``kinds`` needed to fill the cache."""
        return self._capacity * len(kinds) // sum(kind.charged for kind in kinds)

    def _request(self, kinds: list[Kind], number: int, prefix: bytes = b"e") -> tuple[bytes, bytes]:
        key = b"%b%b%08x" % (prefix, self._tag, number)
        return key, kinds[number % len(kinds)].request.replace(KEY, key, 1)

    def _fill(self, kinds: list[Kind]) -> None:
        self._delete_survivors(keep=1)
        count = self._count(kinds)
        start = self._next_key
        survivors = list[bytes]()

        def requests() -> Iterator[bytes]:
            for number in range(start, start + 2 * count):
                survives = number >= start + count and self._random.random() < SURVIVORS
                key, request = self._request(kinds, number, b"s" if survives else b"e")
                if survives:
                    survivors.append(key)
                yield request

        self.writer.send(requests())
        self._next_key += 2 * count
        self._survivors.append(survivors)

    def _delete_survivors(self, keep: int) -> None:
        while len(self._survivors) > keep:
            self.writer.send(encode(b"DEL", key) for key in self._survivors.pop(0))

    def _while_overwriting(self, action: Callable[[], None]) -> None:
        """Call ``action`` while random keys of all kinds are overwritten as fast as possible."""
        count = self._count(MIXTURE)
        done = threading.Event()
        self._written = 0

        def requests() -> Iterator[bytes]:
            while not done.is_set():
                self._written += 1
                yield self._request(MIXTURE, 2**31 + self._random.randrange(2 * count))[1]

        self._writing = threading.Thread(target=self.writer.send, args=[requests()])
        self._writing.start()
        try:
            action()
        finally:
            done.set()
            self._writing.join()

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not condition():
            if time.monotonic() > deadline or not self._writing.is_alive():
                raise RuntimeError("the phase timed out, or the client was disconnected")
            time.sleep(0.1)

    def _wait_for_writes(self, capacities: float) -> None:
        target = self._written + capacities * self._count(MIXTURE)
        self._wait(lambda: self._written > target)

    def _wait_for_follower(self, index: int) -> None:
        """Wait until a node is ready and has caught up with the leader's current log."""
        self._cluster.wait_until_ready(TIMEOUT_S)
        target = self._applied(0)

        def caught_up() -> bool:
            applied = self._applied(index)
            return all(applied.get(group, 0) >= each for group, each in target.items())

        self._wait(caught_up)

    def _applied(self, index: int) -> dict[int, int]:
        status = cluster_status(self._cluster.urls[index]) or {"groups": []}
        return {group["id"]: group["applied_index"] for group in status["groups"]}

    def _pause_follower(self) -> None:
        process = self._cluster.nodes[1].process
        self._wait_for_writes(0.5)
        process.send_signal(signal.SIGSTOP)
        self._wait_for_writes(3)  # the WAL keeps 2 capacities for a lagging replica
        process.send_signal(signal.SIGCONT)
        self._wait_for_follower(1)

    def _back_up(self) -> None:
        self._command("backup", str(self._cluster.directory / "backup"))

    def _restart(self) -> None:
        process = self._cluster.nodes[1].process
        self._wait_for_writes(1)
        process.kill()
        process.wait()
        self._cluster.restart(1)
        self._wait_for_follower(1)

    def _replace_node(self) -> None:
        self._cluster.add_node()
        self._cluster.wait_until_ready(TIMEOUT_S)
        self._command("remove-node", "n3", "--wait", str(TIMEOUT_S))

    def _command(self, *arguments: str) -> None:
        command = [*PYTHON, "-m", "raftcache", *arguments, "--url", self._cluster.urls[0]]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(f"raftcache {arguments[0]} failed: {result.stderr}")

    def stored_bytes(self) -> int:
        """Return the total bytes charged to the memory budgets of all groups."""
        status = cluster_status(self._cluster.urls[0]) or {"placement": []}
        return sum(group["bytes"] for group in status["placement"])

    def count_events(self, event: str) -> int:
        """Return how often the nodes have logged ``event``."""
        return sum(node.log.read_text().count(event) for node in self._cluster.nodes)


def plot(sampler: Sampler, phases: list[tuple[str, float]], args: argparse.Namespace) -> None:
    """Draw the resident memory of each node. ``phases`` holds the name and end time of each phase.

    All phases are drawn with the same width.
    """
    import numpy
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 5), layout="constrained", facecolor="white")
    axes = figure.subplots()
    ends = [0.0, *(end for _, end in phases)]
    for node, samples in sampler.samples.items():
        running = numpy.array([each for each in samples if each[1]])
        positions = numpy.interp(running[:, 0], ends, range(len(ends)))
        axes.plot(positions, running[:, 1] / MB, label=node, linewidth=1)
    bound = _bound(args)
    for size, text, color in (
        (bound, "bound", "firebrick"),
        (args.max_memory, "max_memory", "dimgray"),
        (_capacity(args), "capacity", "dimgray"),
    ):
        axes.axhline(size / MB, color=color, linestyle="--", linewidth=1)
        axes.text(
            len(phases) + 0.1, size / MB, f"{text}\n{size // MB} MB", color=color, va="center"
        )
    axes.set_xticks(range(len(ends)), minor=True)
    names = [name for name, _ in phases]
    axes.set_xticks([n + 0.5 for n in range(len(names))], names, rotation=35, ha="right")
    axes.tick_params(axis="x", length=0)
    axes.grid(axis="x", which="minor", color="gainsboro")
    axes.set(xlim=(0, len(phases)), ylim=(0, 1.08 * bound / MB), ylabel="Resident memory (MB)")
    axes.set_title(_describe(args), loc="left")
    axes.legend(loc="lower right", ncols=4, frameon=False)
    figure.savefig(args.plot, dpi=110)


def _overhead(args: argparse.Namespace) -> int:
    return overhead_bytes(args.max_memory_clients, default_connection_bytes(args.max_memory))


def _capacity(args: argparse.Namespace) -> int:
    return capacity_bytes(args.max_memory, _overhead(args))


def _bound(args: argparse.Namespace) -> int:
    """Return the node's bound, without the part for connections that are not opened."""
    return resident_bound(_capacity(args), _overhead(args)) - MIN_CONNECTION_BYTES


def _describe(args: argparse.Namespace) -> str:
    return (
        f"max_memory = {format_size(args.max_memory)},"
        f" max_memory_clients = {format_size(args.max_memory_clients)},"
        f" {'on disk' if args.disk else 'in memory'},"
        f" {'one hash tag' if args.hash_tag else 'keys spread'} in {args.groups} groups"
    )


def parse_arguments() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--max-memory", type=parse_size, default="256mb")
    parser.add_argument("--max-memory-clients", type=parse_size, default="16mb")
    parser.add_argument("--groups", type=int, default=6)
    parser.add_argument("--policy", default="allkeys-lru")
    parser.add_argument("--disk", action="store_true", help="give the nodes data directories")
    parser.add_argument("--hash-tag", action="store_true", help="put all keys into one group")
    parser.add_argument("--phases", nargs="+", choices=PHASES, default=PHASES, metavar="PHASE")
    parser.add_argument("--plot", type=Path, help="image file for a plot of resident memory")
    return parser.parse_args()


def main() -> int:
    """Run the benchmark, print the peak of each phase, and return the exit status."""
    args = parse_arguments()
    settings = {
        "max_memory": args.max_memory,
        "max_memory_clients": args.max_memory_clients,
        "max_batch_bytes": min(args.max_memory_clients // 4, 4 * MB),
        "max_response_bytes": args.max_memory_clients // 2,
        "max_value_bytes": 2 * MB,
        "policy": args.policy,
        "no_evict_prefixes": ["s"],
    }
    capacity = _capacity(args)
    bound = _bound(args)
    print(f"{_describe(args)}; capacity {capacity // MB} MB, bound {bound // MB} MB")
    print(
        f"{'phase':<18}{'seconds':>8}{'stored MB':>11}{'peak MB':>9}{'snapshots':>11}{'errors':>8}"
    )
    spec = ClusterSpec(nodes=3, groups=args.groups, port=0, memory=not args.disk, settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        run = Run(cluster, capacity, args.hash_tag)
        sampler = Sampler(cluster)
        sampler.start()
        phases = list[tuple[str, float]]()
        highest = 0
        transfers = 0
        for phase in args.phases:
            started_s = sampler.elapsed_s
            run.writer.errors = 0
            run.run(phase)
            peak = sampler.take_peak()
            phases.append((phase, sampler.elapsed_s))
            before, transfers = transfers, run.count_events("snapshot transfer started")
            if phase == "snapshots" and transfers == before:
                raise RuntimeError("the follower caught up without a snapshot")
            highest = max(highest, peak)
            print(
                f"{phase:<18}{sampler.elapsed_s - started_s:>8.0f}{run.stored_bytes() / MB:>11.0f}"
                f"{peak / MB:>9.0f}{transfers - before:>11}{run.writer.errors:>8}",
                run.writer.last_error.decode()[:80] if run.writer.errors else "",
                flush=True,
            )
        sampler.stopped.set()
        sampler.join()
    if args.plot:
        plot(sampler, phases, args)
    print(f"Peak: {highest / MB:.0f} MB, {highest / bound:.0%} of the bound")
    return int(highest > bound)


if __name__ == "__main__":
    sys.exit(main())
