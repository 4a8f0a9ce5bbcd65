"""Measure how much of a cgroup holds keys and values in raftcache, Valkey and memcached.

    python benchmarks/payload.py [--size 1gb] [--values small medium mixed]

Each server has its own cgroup, and is filled until it evicts. Under the steady writes of the
harness's large test, raftcache and Valkey then write a snapshot and send a full copy to a replica.
raftcache has no memory settings. A peer gets the highest setting with which it is neither killed
nor stalled. Requires Linux and root.
"""

import argparse
import asyncio
import contextlib
import itertools
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import redis
import uvloop
from measuring import labels
from measuring.prerequisites import program
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables
from measuring.systems import wait_for

from jepsen_like.live.large.cgroup import Cgroup
from jepsen_like.live.large.command import steady_rate
from jepsen_like.live.large.contained import ContainedRun
from jepsen_like.live.large.load import Load, Values, value_sizes
from jepsen_like.live.large.run import MB, POLL_S, Scenario
from jepsen_like.live.verdict import results
from raftcache.common.units import parse_size
from raftcache.testing.ports import HOST, free_ports

WORKLOADS = {"small": "50-byte values", "medium": "273-byte values", "mixed": "Mixed values"}
STEP_PERCENT = 2
"""The resolution of a peer's setting, as a share of the limit."""
STALL_S = 5.0
"""Just below its limit, a server can spend all its time reading its own code from disk."""
TRIAL_TIMEOUT_S = 90.0


class MemcachedValues(Values):
    acknowledgment = b"STORED"
    request = b"set item:%015x%b"

    @staticmethod
    def encode(value: bytes) -> bytes:
        return b" 0 86400 %d\r\n%b\r\n" % (len(value), value)


class Peer(ExitStack):
    """The servers of one trial. ``setting`` is their own memory limit in bytes."""

    values_type = Values

    def __init__(self, limit: int, setting: int) -> None:
        super().__init__()
        self.limit = limit
        self.setting = setting
        self.cgroups: list[Cgroup] = []
        self.port = 0

    def start(self) -> None:
        raise NotImplementedError

    def evictions(self) -> int:
        raise NotImplementedError

    def payload_bytes(self, values: Values) -> float:
        raise NotImplementedError

    async def operate(self) -> None:
        """Do the work that needs memory beside the data."""

    def spawn(self, name: str, options: str) -> int:
        """Start a server in a new cgroup, and return its port."""
        (port,) = free_ports(1)
        cgroup = Cgroup(f"raftcache-payload-{os.getpid()}-{port}")
        cgroup.create(self.limit)
        self.callback(wait_for, "the cgroup to be empty", cgroup.remove)
        self.cgroups.append(cgroup)
        process = subprocess.Popen(
            cgroup.command([program(name), "--port", str(port), *options.split()]),
            cwd=self.enter_context(tempfile.TemporaryDirectory()),
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.enter_context(process)
        self.callback(os.killpg, process.pid, signal.SIGKILL)  # includes its forks
        wait_for(name, lambda: socket.create_connection((HOST, port)).close() is None)
        return port

    @property
    def was_killed(self) -> bool:
        return any(cgroup.kills for cgroup in self.cgroups)


class Valkey(Peer):
    """Has an append-only file. A rewrite during the fill would need more memory, so it is off."""

    def start(self) -> None:
        self._primary = self._start_server()

    def _start_server(self, options: str = "") -> redis.Redis:
        options += f""" --bind {HOST} --save --appendonly yes --auto-aof-rewrite-percentage 0
            --maxmemory {self.setting} --maxmemory-policy allkeys-lru --rdbcompression no
            --repl-diskless-sync-delay 0"""
        port = self.spawn("valkey-server", options)
        self.port = self.port or port
        return self.enter_context(redis.Redis(HOST, port, socket_timeout=STALL_S, retry=None))

    def evictions(self) -> int:
        return self._primary.info()["evicted_keys"]

    def payload_bytes(self, values: Values) -> float:
        return self._primary.dbsize() * values.mean_payload

    async def operate(self) -> None:
        self._primary.bgrewriteaof()
        await _until(lambda: not self._primary.info()["aof_rewrite_in_progress"])
        replica = self._start_server(f"--replicaof {HOST} {self.port}")
        await _until(lambda: replica.info()["master_link_status"] == "up")
        await _until(lambda: not replica.info()["aof_rewrite_in_progress"])


class Memcached(Peer):
    """Has finer size classes than by default."""

    values_type = MemcachedValues
    ITEM_OVERHEAD_BYTES = 59
    """The header, the CAS number and the terminators, which ``bytes`` includes."""

    def start(self) -> None:
        options = f"--user root --listen {HOST} --threads 1 --slab-growth-factor 1.15"
        self.port = self.spawn("memcached", f"{options} --memory-limit {self.setting // MB}")

    def _statistic(self, name: str) -> int:
        with socket.create_connection((HOST, self.port), STALL_S) as connection:
            connection.sendall(b"stats\r\nquit\r\n")
            words = connection.makefile().read().split()
        if name not in words:
            raise ConnectionError("memcached closed the connection")
        return int(words[words.index(name) + 1])

    def evictions(self) -> int:
        return self._statistic("evictions")

    def payload_bytes(self, values: Values) -> float:
        """Each size class evicts separately, so the mean size of the stored values can differ."""
        return self._statistic("bytes") - self.ITEM_OVERHEAD_BYTES * self._statistic("curr_items")


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(POLL_S)


async def _exercise(peer: Peer, load: Load, values: Values, rate: int) -> float:
    """Return the payload in bytes."""
    keys = itertools.count()
    while not peer.evictions():
        await load.write(itertools.islice(keys, 32 * values.pipeline_keys), values)
    steady_keys = range(load.written_keys * 5 // 4)
    steady = asyncio.create_task(load.sustain(steady_keys, values, rate))
    try:
        await peer.operate()
    finally:
        steady.cancel()
    return peer.payload_bytes(values)


async def _trial(peer: Peer, values: Values, rate: int) -> float:
    """Return the payload in bytes, or 0 if the peer does not survive."""
    load = Load("peer", lambda *_: (HOST, peer.port))
    work = asyncio.create_task(_exercise(peer, load, values, rate))
    with contextlib.suppress(OSError, redis.ConnectionError, redis.TimeoutError):
        async with asyncio.timeout(TRIAL_TIMEOUT_S):
            while not (work.done() or peer.was_killed or load.outage_s > STALL_S):
                await asyncio.wait([work], timeout=POLL_S)
        if work.done():
            payload_bytes = work.result()
            return 0.0 if peer.was_killed else payload_bytes
    return 0.0


def measure_peer(peer_type: type[Peer], size: int, data_set: str) -> RunResult:
    """Bisect the setting. The highest one is tried first, because it suits memcached."""
    values = peer_type.values_type(value_sizes(data_set))
    candidates = range(50, 100, STEP_PERCENT)
    index = len(candidates) - 1
    best = None
    while candidates:
        percent = candidates[index]
        with peer_type(size, size * percent // 100) as peer:
            peer.start()
            payload_bytes = uvloop.run(_trial(peer, values, steady_rate(data_set, size)))
        verdict = "survived" if payload_bytes else "failed"
        print(f"    {peer_type.__name__} at {percent}%: {verdict}", file=sys.stderr, flush=True)
        if payload_bytes:
            best = {"payload_percent": 100 * payload_bytes / size, "setting_percent": percent}
        candidates = candidates[index + 1 :] if payload_bytes else candidates[:index]
        index = len(candidates) // 2
    if best is None:
        raise BenchmarkError("no setting survived")
    return best


def measure_raftcache(size: int, data_set: str) -> RunResult:
    scenario = Scenario(size, data_set, steady_rate(data_set, size), None, None, ("backup", "wipe"))
    started = time.time()
    with tempfile.TemporaryDirectory() as directory, contextlib.redirect_stdout(sys.stderr):
        run = ContainedRun(scenario, Path(directory))
        outcome = uvloop.run(run.execute())
    summary = results.summarize("local", run.system, run.plan, outcome, started)
    if results.verdict(summary):
        raise BenchmarkError(results.format_summary(summary))
    return {"payload_percent": 100 * run.payload_bytes / size}


def measure(size: int, data_sets: Sequence[str]) -> Runs:
    plan = {
        WORKLOADS[data_set]: {
            labels.RAFTCACHE: partial(measure_raftcache, size, data_set),
            labels.VALKEY: partial(measure_peer, Valkey, size, data_set),
            labels.MEMCACHED: partial(measure_peer, Memcached, size, data_set),
        }
        for data_set in data_sets
    }
    return interleave(plan, rounds=1)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--size", type=parse_size, default="1gb", help="limit of each cgroup")
    parser.add_argument("--values", nargs="+", choices=WORKLOADS, default=[*WORKLOADS])
    args = parser.parse_args()
    runs = measure(args.size, args.values)
    return print_tables(runs, payload_percent="Payload in %", setting_percent="Setting in %")


if __name__ == "__main__":
    sys.exit(main())
