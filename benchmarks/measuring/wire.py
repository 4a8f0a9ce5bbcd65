"""Measurement of a running system over sockets, with ``raftcache bench`` and redis-benchmark."""

from __future__ import annotations

import asyncio
import csv
import shutil
import subprocess
from collections.abc import Callable, Collection, Sequence
from typing import Any

import uvloop
from systems import BenchmarkLoad, ComparedSystemError, RunningSystem, TargetNodes

from raftcache.tools.loadgen.load import fill, measure
from raftcache.tools.loadgen.protocols import Dialect

BENCH = "raftcache bench"
REDIS_BENCHMARK = "redis-benchmark"
_CALIBRATION_REQUESTS = 5_000
_CALIBRATION_BYTES = 200_000_000
_TIMEOUT_S = 600

Address = tuple[str, int]


class SocketSystem(RunningSystem):
    """A running system that is measured over sockets.

    Args:
        addresses: Returns the addresses of the nodes that can serve both reads and writes, leader
            (or primary) first. Called before every measurement.
        pipelines: Whether the protocol supports pipelining.
        redis_benchmark: Workloads that can also be run with redis-benchmark.
    """

    def __init__(
        self,
        pids: Sequence[int],
        addresses: Callable[[], Sequence[Address]],
        dialect: Dialect,
        *,
        pipelines: bool = True,
        redis_benchmark: Collection[str] = (),
    ) -> None:
        self.pids = pids
        self._addresses = addresses
        self._dialect = dialect
        self._pipelines = pipelines
        self._redis_benchmark = redis_benchmark if shutil.which(REDIS_BENCHMARK) else ()
        self._rates: dict[tuple[str, int], float] = {}

    def generators(self, load: BenchmarkLoad) -> Sequence[str]:
        if (load.workload.pipeline > 1 and not self._pipelines) or not self.addresses(load.through):
            return ()
        if load.workload.name in self._redis_benchmark and load.through is not TargetNodes.ALL:
            return (BENCH, REDIS_BENCHMARK)
        return (BENCH,)

    def fill(self, load: BenchmarkLoad) -> None:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(fill(self._dialect, self.addresses(load.through), load.workload))

    def run(self, generator: str, load: BenchmarkLoad) -> dict[str, Any]:
        addresses = self.addresses(load.through)
        if generator == REDIS_BENCHMARK:
            return self._run_redis_benchmark(load, addresses[0])
        measurement = measure(
            self._dialect,
            addresses,
            load.workload,
            load.clients,
            load.seconds,
            warm_up=0.0,
            fill_first=False,
        )
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(measurement).summary()

    def addresses(self, through: TargetNodes) -> Sequence[Address]:
        """Return the current addresses of the nodes that ``through`` selects."""
        addresses = self._addresses()
        return {
            TargetNodes.LEADER: addresses[:1],
            TargetNodes.FOLLOWER: addresses[1:2],
            TargetNodes.ALL: addresses,
        }[through]

    def _run_redis_benchmark(self, load: BenchmarkLoad, address: Address) -> dict[str, Any]:
        """Run a workload with redis-benchmark.

        redis-benchmark takes a request count instead of a duration, so the count is estimated from
        the throughput of the previous run.
        """
        workload = load.workload
        rate_key = workload.name, workload.pipeline
        rate = self._rates.get(rate_key)
        calibration = min(
            _CALIBRATION_REQUESTS * workload.pipeline,
            _CALIBRATION_BYTES // max(1, workload.value_bytes),
        )
        count = calibration if rate is None else int(rate * load.seconds)
        count = max(count, load.clients * workload.pipeline)
        result = redis_benchmark(address, load, count)
        self._rates[rate_key] = result["ops_per_s"]
        return result


def redis_benchmark(address: Address, load: BenchmarkLoad, count: int) -> dict[str, Any]:
    """Run ``count`` requests with redis-benchmark, which uses the same keys as ``raftcache
    bench``.
    """
    workload = load.workload
    command = [REDIS_BENCHMARK, "-h", address[0], "-p", str(address[1]), "-t", workload.name]
    options = {
        "-c": load.clients,
        "-P": workload.pipeline,
        "-d": workload.value_bytes,
        "-r": workload.keys,
        "-n": count,
    }
    command += [str(each) for option in options.items() for each in option] + ["--csv"]
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
    )
    if result.returncode != 0:
        raise ComparedSystemError(
            f"redis-benchmark failed: {result.stderr.strip() or result.stdout.strip()}"
        )
    rows = list(csv.DictReader(result.stdout.splitlines()))
    if len(rows) != 1 or "p99_latency_ms" not in rows[0]:
        raise ComparedSystemError(f"cannot parse redis-benchmark output: {result.stdout[:200]!r}")
    row = rows[0]
    return {
        "ops_per_s": float(row["rps"]),
        "operations": count,
        "p50_ms": float(row["p50_latency_ms"]),
        "p99_ms": float(row["p99_latency_ms"]),
        "max_ms": float(row["max_latency_ms"]),
        "errors": 0,
    }
