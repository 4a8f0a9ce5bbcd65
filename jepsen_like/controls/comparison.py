"""Isolate the leaders of raftcache, etcd and Redis, and count lost writes and stale reads.

Each node has a client that uses only that node, or the primary that its Sentinel names. At a fixed
rate, the client writes a new key and reads the key that was last acknowledged to any client. It
neither retries nor waits for earlier requests, so client timeouts do not delay the recovery.
"""

import argparse
import asyncio
import contextlib
import os
import re
import shlex
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected
from jepsen_like.controls import etcd, programs, redis_replicated
from jepsen_like.faults import schedule_files
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.injector import Injector
from jepsen_like.live.system import StartError, System, SystemOptions
from jepsen_like.live.systems import namespaces
from jepsen_like.live.systems.registry import create_system
from jepsen_like.live.verdict import saturation
from jepsen_like.report.record import ROOT

SCHEDULE: Final = Path(__file__).parent / "schedules" / "isolated-leader.jsonl"
SECONDS: Final = 8
WRITES: Final = 1200
"""Number of writes, and of reads, that all clients together send in ``SECONDS``."""
TIMEOUT_S: Final = 1.0
RETRY_S: Final = 30.0
"""Time limit for each request before and after the measurement."""
DETECTION_MS: Final = "300"
"""raftcache's default election timeout, which the other systems get too."""
README_BEGIN: Final = "<!-- begin: written by `make compare` -->\n"
README_END: Final = "<!-- end: written by `make compare` -->\n"


class Contender(NamedTuple):
    name: str
    configuration: str
    system: str
    settings: Mapping[str, str]


def _redis(configuration: str, **settings: str) -> Contender:
    settings["down_after_ms"] = DETECTION_MS
    return Contender("Redis {redis}", configuration, "redis-replicated", settings)


CONTENDERS: Final = (
    Contender("raftcache", "One shard", "netns", {"election_timeout": f"{DETECTION_MS}ms"}),
    Contender(
        "etcd {etcd}",
        "Tuned for fast failover",
        "etcd",
        {"election-timeout": DETECTION_MS, "heartbeat-interval": "30", "pre-vote": "true"},
    ),
    _redis("Default replication"),
    _redis("Stops writes if replicas lag 1 s", min_replicas="1"),
    _redis("Each write waits for a replica", wait="1"),
)


class Result(NamedTuple):
    acknowledged: int
    lost: int
    stale_reads: int
    """Reads that missed an acknowledged write which was not lost."""
    recovery_s: float
    """The longest time without the acknowledgment of a write which was not lost."""


def evaluate(acknowledged: Mapping[str, float], missed: Sequence[str], lost: set[str]) -> Result:
    """Count the results, given the time of each key's acknowledgment and the key of each miss."""
    times = sorted([0, SECONDS, *(at for key, at in acknowledged.items() if key not in lost)])
    gap = max(later - earlier for earlier, later in pairwise(times))
    return Result(len(acknowledged), len(lost), sum(key not in lost for key in missed), gap)


class Trial:
    """One run of the schedule against a new cluster."""

    def __init__(self, contender: Contender) -> None:
        options = SystemOptions(groups=1, settings=contender.settings)
        self._system: System = create_system(contender.system, options)
        self._idle: dict[str, list[Client]] = {node: [] for node in self._system.nodes}
        self._acknowledged: dict[str, float] = {}
        self._missed: list[str] = []
        self._origin = 0.0
        self.meter = saturation.SaturationMeter()

    async def run(self, directory: Path) -> Result:
        system = self._system
        try:
            await system.start(directory)
            for node in system.nodes:
                await self._retry(node, "set", "ready", "1")
            await self._load()
            leader = (await system.leaders() or system.nodes)[0]
            lost = {x for x in self._acknowledged if await self._retry(leader, "get", x) != x}
            return evaluate(self._acknowledged, self._missed, lost)
        finally:
            await asyncio.gather(*(x.close() for idle in self._idle.values() for x in idle))
            await asyncio.gather(*map(system.kill, system.nodes))
            await system.stop()

    def _clock(self) -> float:
        return time.monotonic() - self._origin

    async def _load(self) -> None:
        self._origin = time.monotonic()
        nodes = self._system.nodes
        faults = FaultContext(self._system, self._clock, lambda _: None, print, durable=True)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(Injector(faults, schedule_files.load(SCHEDULE)).run(0.0))
            for number in range(WRITES):
                await asyncio.sleep(number * SECONDS / WRITES - self._clock())
                self.meter.sample(self._clock())
                node = nodes[number % len(nodes)]
                tasks.create_task(self._write(node, f"k{number}"))
                if self._acknowledged:
                    tasks.create_task(self._read(node, next(reversed(self._acknowledged))))
        # Either would result in counts of 0 without testing anything.
        if not faults.leaders:
            raise StartError(f"{self._system.name} had no known leader to isolate")
        if not self._acknowledged:
            raise StartError(f"{self._system.name} acknowledged no write")

    async def _write(self, node: str, key: str) -> None:
        with contextlib.suppress(Rejected, OutcomeUnknown):
            await self._invoke(node, "set", key, key)
            self._acknowledged[key] = self._clock()

    async def _read(self, node: str, key: str) -> None:
        with contextlib.suppress(Rejected, OutcomeUnknown):
            if await self._invoke(node, "get", key) != key:
                self._missed.append(key)

    async def _retry(self, node: str, op: str, key: str, *args: str) -> Any:
        deadline = time.monotonic() + RETRY_S
        while True:
            try:
                return await self._invoke(node, op, key, *args)
            except (Rejected, OutcomeUnknown) as error:
                if time.monotonic() > deadline:
                    raise StartError(f"{self._system.name} is unavailable: {error}") from None
                await asyncio.sleep(0.05)

    async def _invoke(self, node: str, op: str, key: str, *args: str) -> Any:
        idle = self._idle[node]
        client = idle.pop() if idle else self._system.connect(node, self._system.protocols[0])
        try:
            return await client.invoke(op, key, args, TIMEOUT_S)
        finally:
            idle.append(client)


def render_table(results: Sequence[Sequence[Result]], versions: Mapping[str, str]) -> str:
    """Render the trials of each contender as Markdown that is also aligned on a terminal."""
    counts = ["Acknowledged writes", "Lost writes", "Stale reads"]
    rows = [["System", "Configuration", *counts, "Time to recover"]]
    for contender, trials in zip(CONTENDERS, results, strict=True):
        *totals, times = zip(*trials, strict=True)
        cells = [*(f"{sum(x):,}" for x in totals), f"{statistics.median(times):.1f} s"]
        rows.append([contender.name.format_map(versions), contender.configuration, *cells])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    rows.insert(1, ["-" * width for width in widths])
    table = "".join(f"| {' | '.join(map(str.ljust, row, widths))} |\n" for row in rows)
    return (
        f"{table}\nEach system has 3 nodes, syncs every write to disk, and has a failure timeout of"
        f" {DETECTION_MS} ms.\nCounts are totals of {len(results[0])} runs with {WRITES:,} writes"
        " each, and times are medians.\n"
    )


def render_readme(readme: str, table: str) -> str:
    start, end = readme.index(README_BEGIN), readme.index(README_END)
    return f"{readme[:start]}{README_BEGIN}\n{table}{readme[end:]}"


def _version(program: str) -> str:
    output = subprocess.check_output([program, "--version"], text=True)
    return str(re.findall(r"\d+\.\d+\.\d+", output)[0])


def _compare(runs: int, write: bool) -> None:
    versions = {"etcd": _version("etcd"), "redis": _version("redis-server")}
    results: list[list[Result]] = [[] for _ in CONTENDERS]
    saturated_s = 0.0
    for run in range(1, runs + 1):
        for contender, trials in zip(CONTENDERS, results, strict=True):
            trial = Trial(contender)
            # /tmp may be in memory, where a sync does nothing.
            with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
                trials.append(result := uvloop.run(trial.run(Path(directory))))
            saturated_s += trial.meter.saturated_s
            print(
                f"run {run}/{runs}: {contender.name.format_map(versions)}"
                f" ({contender.configuration}) lost {result.lost} of {result.acknowledged} writes,"
                f" and recovered in {result.recovery_s:.2f} s",
                file=sys.stderr,
            )
    print(table := render_table(results, versions), end="")
    if warning := saturation.warning(saturated_s, runs * len(CONTENDERS) * SECONDS):
        print(f"warning: these figures are distorted, because {warning}")
    if write:
        if warning:
            sys.exit("README.md was not updated")
        readme = ROOT / "README.md"
        readme.write_text(render_readme(readme.read_text("utf-8"), table), "utf-8")


def _restart_in_namespace() -> int:
    """Download missing programs, and run this command as root of a private network."""
    unshare = ["unshare", "--net", "--mount", *["--map-root-user"] * (os.geteuid() != 0)]
    if subprocess.call([*unshare, "true"]):
        raise StartError("cannot create namespaces; run as root, or in a privileged container")
    required = namespaces.PROGRAMS | etcd.PROGRAMS | redis_replicated.PROGRAMS
    with tempfile.TemporaryDirectory() as directory:
        for name, package in required.items():
            path = Path(directory, name)
            path.write_text(f'#!/bin/sh\nexec {shlex.join(programs.command(name, package))} "$@"\n')
            path.chmod(0o755)
        script = 'mount -t tmpfs tmpfs /run && PATH="$0:$PATH" exec "$@" --in-namespace'
        command = [*unshare, "sh", "-c", script, directory, sys.executable, *sys.orig_argv[1:]]
        with subprocess.Popen(command) as process:
            try:
                return process.wait()
            except KeyboardInterrupt:
                return process.wait()  # it needs the programs to clean up


def main() -> None:
    parser = argparse.ArgumentParser(prog="make compare", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="runs per system (default: 3)")
    parser.add_argument("--write", action="store_true", help="update the table in README.md")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.runs < 1:
        parser.error("--runs must be positive")
    try:
        if not arguments.in_namespace:
            sys.exit(_restart_in_namespace())
        _compare(arguments.runs, arguments.write)
    except (StartError, programs.ProgramError) as error:
        sys.exit(f"{parser.prog}: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
