"""``python -m jepsen_like large``."""

import argparse
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import uvloop

from jepsen_like.live.command import report_error
from jepsen_like.live.large.cluster import NODES, LargeCluster
from jepsen_like.live.large.contained import CGROUP_STEPS, TLS_CONNECTIONS, ContainedRun
from jepsen_like.live.large.probe import proc_bytes
from jepsen_like.live.large.run import DISK_FACTOR, GB, MB, STEPS, LargeRun, Scenario
from jepsen_like.live.large.uses import SMALL_USES, USES
from jepsen_like.live.system import StartError
from jepsen_like.live.verdict import results
from raftcache.common.units import format_bytes, format_size, parse_size
from raftcache.config.memory import MIN_BOUND_BYTES
from raftcache.runtime.process import allow_open_files

RATES: Final = {"mixed": 3 * MB, "medium": MB, "small": MB // 4}


def steady_rate(values: str, size: int) -> int:
    """The default rate. Below 1 GB, it shrinks with the log, because start-up times do not."""
    return RATES[values] * min(size, GB) // GB


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--size", type=parse_size, default="2gb", help="max_memory of each node (default: 2gb)")
    add(
        "--cgroup",
        action="store_true",
        help="run each node in a cgroup of --size instead, and send large requests (needs root)",
    )
    add(
        "--small-limits",
        action="store_true",
        help="with --cgroup: lower max_clients and max_memory_clients, and scale the requests",
    )
    add("--values", nargs="+", choices=RATES, help="(default: mixed, small; mixed in cgroups)")
    add(
        "--rate",
        type=parse_size,
        help="keys and values written per second (default: 3mb if mixed, 1mb if medium, 256kb if"
        " small, and proportionally less below a size of 1gb)",
    )
    add("--keys", type=int, help="number of keys (default: as many as fit)")
    add(
        "--missed",
        type=parse_size,
        help="keys and values written in the step downtime (default: as many as in the fill)",
    )
    steps = dict.fromkeys((*STEPS, *CGROUP_STEPS))
    add("--steps", nargs="*", choices=steps, help="after the fill (default: all)")
    add("--uses", nargs="+", choices=USES, help="with --cgroup (default: all)")
    add("--directory", type=Path, default="/var/tmp", help="for data and logs (default: /var/tmp)")
    add("--keep", action="store_true", help="keep the report and the logs of a valid run too")
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Return 0 if all runs are valid, 1 on a violation, and otherwise 2."""
    if problem := _problem(arguments):
        return report_error("large", problem)
    default_values = ["mixed"] if arguments.cgroup else ["mixed", "small"]
    statuses = [_test(values, arguments) for values in arguments.values or default_values]
    return min(filter(None, statuses), default=0)


def _steps(arguments: argparse.Namespace) -> list[str]:
    available = CGROUP_STEPS if arguments.cgroup else STEPS
    return [step for step in available if arguments.steps is None or step in arguments.steps]


def _problem(arguments: argparse.Namespace) -> str | None:
    if unavailable := {*(arguments.steps or ())}.difference(_steps(arguments)):
        verb = "is not available with" if arguments.cgroup else "requires"
        return f"the step {min(unavailable)} {verb} --cgroup"
    if arguments.small_limits and not arguments.cgroup:
        return "--small-limits requires --cgroup"
    if arguments.small_limits and (large := {*(arguments.uses or ())} - SMALL_USES.keys()):
        return f"the use {min(large)} is not available with --small-limits"
    if arguments.cgroup and arguments.keys:
        return "--keys is not available with --cgroup, which needs full nodes"
    if any(x is not None and x <= 0 for x in (arguments.rate, arguments.keys, arguments.missed)):
        return "--rate, --keys and --missed must be positive"
    if not arguments.directory.is_dir():
        return f"--directory: {arguments.directory} is not a directory"
    nodes = NODES + ("join" in _steps(arguments))
    for name, per_node, free in (
        ("memory", max(arguments.size, MIN_BOUND_BYTES), proc_bytes("meminfo", "MemAvailable")),
        ("disk space", DISK_FACTOR * arguments.size, shutil.disk_usage(arguments.directory).free),
    ):
        if nodes * per_node > free:
            return (
                f"{nodes} nodes need {format_bytes(nodes * per_node)} of {name}, but"
                f" {format_bytes(free)} is free; lower --size"
            )
    return None


def _test(values: str, arguments: argparse.Namespace) -> int:
    size = arguments.size
    started = time.time()
    rate = arguments.rate or steady_rate(values, size)
    directory = Path(tempfile.mkdtemp(prefix="raftcache-large-", dir=arguments.directory.resolve()))
    steps = _steps(arguments)
    small = arguments.small_limits
    uses = arguments.uses or [*(SMALL_USES if small else USES)]
    scenario = Scenario(size, values, rate, arguments.keys, arguments.missed, steps, uses, small)
    if arguments.cgroup:
        allow_open_files((NODES + 1) * TLS_CONNECTIONS)
        run: LargeRun = ContainedRun(scenario, directory)
    else:
        run = LargeRun(scenario, directory, LargeCluster(size))
    print(
        f"{NODES} nodes of {format_size(size)}, {values} values, {rate / MB:.2f} MB/s of writes,"
        f" RSS bound {run.system.resident_bound / MB:,.0f} MB, in {directory}",
        flush=True,
    )
    try:
        outcome = uvloop.run(run.execute())
    except StartError as error:
        return report_error("large", f"{error}\nnode logs: {directory}")
    summary = results.summarize("local", run.system, run.plan, outcome, started)
    print(results.format_summary(summary), end="\n\n", flush=True)
    if (status := int(results.verdict(summary))) or arguments.keep:
        results.write(directory, summary, outcome)
        print(f"report and node logs: {directory}\n")
    else:
        shutil.rmtree(directory)
    return status
