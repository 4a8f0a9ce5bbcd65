"""Compare raftcache with other systems on this machine, using three nodes and identical workloads.

    python benchmarks/compare.py [--systems raftcache,etcd] [--durable] [--out DIR]
    python benchmarks/compare.py --list

The compared systems, including raftcache, are defined in ``systems/``. In each round, the script
starts, measures and stops every installed system in sequence. All systems use the same clients,
keys, values and durability. The median and range over all rounds are printed as a table and written
to DIR as ``comparison.txt``, ``.md``, ``.json`` and ``.svg``.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from measuring import machine, prerequisites, report
from measuring.servers import ServerError
from measuring.stats import summarize
from systems import (
    BenchmarkLoad,
    ComparedSystem,
    ComparedSystemError,
    RunningSystem,
    SystemSetup,
    TargetNodes,
    load_systems,
)

from raftcache.tools.loadgen.load import BenchError
from raftcache.tools.loadgen.workload import Workload

OPERATIONS = ("set", "get")


def build_loads(args: argparse.Namespace) -> list[BenchmarkLoad]:
    """Return the workloads to run against every system: all combinations of the options."""
    return [
        BenchmarkLoad(
            Workload(op, args.keys, args.value_bytes, 0.0, depth),
            clients,
            args.seconds,
            TargetNodes(args.through),
        )
        for clients in args.clients
        for op in OPERATIONS
        for depth in args.pipeline
    ]


class Comparison:
    """Benchmark driver that measures each system repeatedly and collects the results."""

    def __init__(self, systems: Sequence[ComparedSystem], args: argparse.Namespace) -> None:
        self._systems = systems
        self._args = args
        self._loads = build_loads(args)
        self._runs: dict[tuple[str, str, str], list[dict[str, Any]]] = {}
        self._machine = machine.describe()
        self.failed: dict[str, str] = {}

    def run_round(self, number: int) -> None:
        """Measure every compared system once.

        ``number`` is the index of this repetition. It selects the system that is measured first, so
        that the order rotates.
        """
        first = number % len(self._systems)
        for system in [*self._systems[first:], *self._systems[:first]]:
            directory = Path(tempfile.mkdtemp(prefix="raftcache-compare-", dir=self._args.data_dir))
            setup = SystemSetup(directory, self._args.durable, self._args.groups)
            try:
                with system.start(setup) as running:
                    for load in self._loads:
                        self._measure(system, running, load)
            except (
                ComparedSystemError,
                ServerError,
                BenchError,
                subprocess.SubprocessError,
            ) as error:
                self.failed[system.name] = str(error)
                log_progress(f"  {system.name}: {error}")
            finally:
                shutil.rmtree(directory, ignore_errors=True)

    def _measure(self, system: ComparedSystem, running: RunningSystem, load: BenchmarkLoad) -> None:
        generators = running.generators(load)
        if generators and load.workload.reads:
            running.fill(load)
        for generator in generators:
            warm_up = BenchmarkLoad(load.workload, load.clients, self._args.warm_up, load.through)
            running.run(generator, warm_up)
            with machine.CpuMonitor(running.pids) as watch:
                run = dict(running.run(generator, load))
            run["server_cpu_us_per_op"] = watch.server_cpu_s * 1e6 / max(1, run["operations"])
            run["other_cpu"] = watch.background_share
            self._runs.setdefault((load.name, system.name, generator), []).append(run)
            log_progress(f"  {system.name}: {load.name}, {generator}: {run['ops_per_s']:,.0f}/s")

    def results(self) -> dict[str, Any]:
        """Return the data from which the reports are generated."""
        args = self._args
        setup = SystemSetup(Path(), args.durable, args.groups)
        order = [load.name for load in self._loads]
        measurements = [
            {"load": load, "system": system, "generator": generator, **summarize(runs)}
            for (load, system, generator), runs in self._runs.items()
        ]
        measurements.sort(key=lambda row: (order.index(row["load"]), -row["ops_per_s"]["median"]))
        return {
            "machine": self._machine,
            "conditions": {
                "nodes": 3,
                "durable": args.durable,
                "value_bytes": args.value_bytes,
                "keys": args.keys,
                "groups": args.groups,
                "through": args.through,
                "seconds": args.seconds,
                "repeats": args.repeats,
            },
            "systems": {
                system.name: {
                    "description": system.description,
                    "version": system.version(),
                    "linearizable": system.linearizable,
                    "notes": list(system.notes(setup)),
                }
                for system in self._systems
            },
            "failed": self.failed,
            "measurements": measurements,
        }


def select_systems(known: dict[str, ComparedSystem], requested: str | None) -> list[ComparedSystem]:
    """Return the systems named in the comma-separated ``requested``, or all installed ones if None.

    Raises:
        ComparedSystemError: A requested system is unknown or not installed.
    """
    if requested is None:
        return [system for system in known.values() if not system.missing()]
    chosen = []
    for name in requested.split(","):
        system = known.get(name)
        if system is None:
            raise ComparedSystemError(f"unknown system {name!r}; known systems: {', '.join(known)}")
        if missing := system.missing():
            raise ComparedSystemError(f"{name}: {missing}; {system.how_to_install()}")
        chosen.append(system)
    return chosen


def list_systems(known: dict[str, ComparedSystem]) -> None:
    """Print every system that can be benchmarked, with its installation status (``--list``)."""
    for system in known.values():
        missing = system.missing()
        state = f"missing ({missing}): {system.how_to_install()}" if missing else system.version()
        print(f"{system.name:<20}{state}\n{'':<20}{system.description}")


def log_progress(text: str) -> None:
    """Print a progress message to standard error."""
    print(text, file=sys.stderr, flush=True)


def parse_counts(text: str) -> list[int]:
    """Parse a comma-separated list of positive integers, such as ``1,16``."""
    counts = [int(part) for part in text.split(",")]
    if min(counts) < 1:
        raise ValueError
    return counts


def build_parser() -> argparse.ArgumentParser:
    """Build the command-line parser."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument(
        "--systems",
        help="comma-separated names of the systems to measure (default: all installed systems)",
    )
    parser.add_argument(
        "--system-file",
        type=Path,
        action="append",
        default=[],
        help="Python file that defines additional systems to measure",
    )
    parser.add_argument(
        "--list", action="store_true", help="list the systems that can be measured and exit"
    )
    parser.add_argument(
        "--install",
        action="store_true",
        help="install missing systems with apt-get (requires root)",
    )
    durability = parser.add_mutually_exclusive_group()
    durability.add_argument(
        "--durable", action="store_true", help="sync writes to disk before acknowledging them"
    )
    durability.add_argument("--memory", action="store_true", help="disable persistence (default)")
    parser.add_argument("--clients", type=parse_counts, default=[50], metavar="N[,N]")
    parser.add_argument("--pipeline", type=parse_counts, default=[1, 16], metavar="N[,N]")
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument(
        "--groups",
        type=int,
        default=1,
        help="number of raftcache's groups, or 0 for the configuration of `make demo`",
    )
    parser.add_argument(
        "--through",
        choices=[each.value for each in TargetNodes],
        default=TargetNodes.LEADER.value,
        help="nodes that clients connect to: the leader (default), one follower, or all",
    )
    parser.add_argument(
        "--seconds", type=float, default=5.0, help="duration of each measurement in seconds"
    )
    parser.add_argument(
        "--warm-up", type=float, default=1.0, help="warm-up before each measurement in seconds"
    )
    parser.add_argument(
        "--repeats", type=int, default=3, help="number of times to measure each system"
    )
    parser.add_argument(
        "--data-dir",
        type=Path,
        help="parent directory for the servers' data (default: the temporary directory)",
    )
    parser.add_argument("--out", type=Path, metavar="DIR", help="output directory for the reports")
    parser.add_argument(
        "--redraw",
        type=Path,
        metavar="JSON",
        help="regenerate the reports from the JSON results of an earlier run",
    )
    return parser


def main() -> int:
    """Run the comparison, print the table and write the reports."""
    args = build_parser().parse_args()
    # Turn SIGTERM into an exception, so that servers are stopped and their data is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        if args.redraw is not None:
            print(report.write(json.loads(args.redraw.read_text()), args.out))
            return 0
        known = load_systems(args.system_file)
        if args.install:
            missing = [system for system in known.values() if system.missing()]
            prerequisites.install_packages(name for each in missing for name in each.packages)
        if args.list:
            list_systems(known)
            return 0
        comparison = Comparison(select_systems(known, args.systems), args)
    except (ComparedSystemError, prerequisites.PrerequisiteError) as error:
        log_progress(f"compare.py: {error}")
        return 2
    for name, system in known.items():
        if missing := system.missing():
            log_progress(f"skipping {name}: {missing}; {system.how_to_install()}")
    if os.getloadavg()[0] > machine.MAX_IDLE_LOAD_AVERAGE:
        log_progress(
            f"warning: load average is {os.getloadavg()[0]:.1f}; background load will skew the"
            " results"
        )
    for number in range(args.repeats):
        log_progress(f"round {number + 1} of {args.repeats}")
        comparison.run_round(number)
        if args.out is not None:
            report.write_json(comparison.results(), args.out)
    print(report.write(comparison.results(), args.out))
    return 1 if comparison.failed else 0


if __name__ == "__main__":
    sys.exit(main())
