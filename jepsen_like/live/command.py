"""``python -m jepsen_like run``: test a system of real processes with real faults."""

from __future__ import annotations

import argparse
import asyncio
import gc
import itertools
import math
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import uvloop

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.clients import workloads
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import Fault, expand
from jepsen_like.live import nemeses
from jepsen_like.live.run import Run, faults_of
from jepsen_like.live.system import FaultKind, Options, StartError, System
from jepsen_like.live.systems.registry import SYSTEMS, make
from jepsen_like.live.verdict import results
from jepsen_like.live.verdict.outcome import Outcome, Plan
from jepsen_like.report.progress import ProgressLine
from raftcache.config.limits import MAX_GROUPS

NODES: Final = (1, 3, 5)
WITHOUT_FAULTS_S: Final = 3.0
"""Time for which our clients go on after the last fault."""
COLLECT_EVERY_S: Final = 0.2
PROGRESS_S: Final = 0.5
"""Interval at which progress is shown on a terminal."""
PROGRESS_LINES_S: Final = 10.0
"""The same without a terminal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "--system",
        default="local",
        help=f"what is tested: {', '.join(sorted(SYSTEMS))}, or package.module:function for a"
        " system of your own (see live/system.py); default local",
    )
    parser.add_argument(
        "--command",
        dest="program",
        metavar="CMD",
        help="run this shell command while the cluster is broken, such as 'pytest my_app'. It ends"
        " the run, or is asked to stop after --seconds. RAFTCACHE_URLS, RAFTCACHE_RESP"
        " and RAFTCACHE_MEMCACHED (host:port) name all nodes. Exit status: the command's if it"
        " fails",
    )
    parser.add_argument("--nodes", type=int, default=3, choices=NODES)
    parser.add_argument(
        "--groups",
        type=int,
        help="number of Raft groups, if the system has them; eviction needs at least two",
    )
    parser.add_argument(
        "--seconds", type=float, default=60.0, help="duration of the faults (default 60)"
    )
    parser.add_argument(
        "--rate",
        type=float,
        default=1000.0,
        help="operations per second (default 1000); 0: as many as possible",
    )
    parser.add_argument(
        "--concurrency", type=int, default=24, help="number of clients (default 24)"
    )
    parser.add_argument(
        "--seed", type=int, default=0, help="decides faults and operations (default 0)"
    )
    parser.add_argument(
        "--faults",
        default="all",
        help="all that the system supports, none, or some families; the part of a name before the"
        f" first dash stands for all that begin so: {', '.join(nemeses.FAMILIES)}. Full disks"
        " and members only come when they are named, as in all,members",
    )
    parser.add_argument(
        "--old",
        type=Path,
        metavar="DIR",
        help="a checkout of another release, for --faults upgrade; all nodes begin with it",
    )
    parser.add_argument(
        "--workloads",
        help="requests of our own clients: all that the system supports (default), none (default"
        f" with --command), or some of: {', '.join(workloads.NAMES)}",
    )
    parser.add_argument("--schedule", type=Path, help="take the faults from this file")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--durable",
        dest="durable",
        action="store_true",
        default=True,
        help="acknowledged writes are on disk (default)",
    )
    mode.add_argument("--memory", dest="durable", action="store_false", help="nothing is on disk")
    parser.add_argument(
        "--tls",
        action="store_true",
        help="clients speak TLS, with certificates made for the run (--system local and netns)."
        " --command gets RAFTCACHE_TLS_CA_FILE, _CERT_FILE and _KEY_FILE",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=3.0,
        help="time limit of an operation in seconds (default 3)",
    )
    parser.add_argument(
        "--attempt-timeout",
        type=float,
        default=1.0,
        help="time limit of each attempt at one node in seconds (default 1)",
    )
    parser.add_argument(
        "--setting",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a setting of the system itself",
    )
    parser.add_argument(
        "--out",
        type=Path,
        help="directory of the report (default: run-SYSTEM-SEED, with a number if that exists)",
    )
    parser.add_argument(
        "--check-seconds",
        type=float,
        default=300.0,
        help="how long to wait for the judge at the end, in seconds (default 300)",
    )
    parser.set_defaults(run=command)


class UsageError(Exception):
    """The options make no sense; the message says why."""


def _split(text: str) -> list[str]:
    return [name for name in text.split(",") if name and name != "none"]


def _named(text: str) -> tuple[str, ...]:
    """The families with these names, or with these beginnings before a dash. ``UsageError``."""
    try:
        return expand(_split(text), nemeses.FAMILIES)
    except ValueError as error:
        raise UsageError(str(error)) from None


def families_of(text: str, system: System, durable: bool) -> tuple[str, ...]:
    """Return the families that ``--faults`` selects.

    Raises:
        UsageError: A name is unknown, or the system supports none of the families that it selects.
    """
    able = nemeses.possible(system, durable=durable)
    names = _split(text)
    unsupported = [name for name in names if name != "all" and set(_named(name)).isdisjoint(able)]
    if unsupported:
        raise UsageError(
            f"{system.name} does not support {', '.join(unsupported)};"
            f" it supports: {', '.join(able)}"
        )
    return able if "all" in names else tuple(name for name in _named(text) if name in able)


def workloads_of(text: str, system: System) -> tuple[str, ...]:
    """The workloads that ``--workloads`` selects. ``UsageError``."""
    able = workloads.possible(system)
    if FaultKind.PRESSURE not in system.faults:
        able = tuple(name for name in able if name not in workloads.NEED_PRESSURE)
    if text == "all":
        return able
    wanted = _split(text)
    if not wanted:
        return ()
    for name in wanted:
        if name not in able:
            raise UsageError(f"{system.name} has no workload {name!r}; it has: {', '.join(able)}")
    if not workloads.kinds_of(wanted):
        raise UsageError(f"--workloads {text}: these are reads of other workloads; add one")
    return tuple(name for name in workloads.NAMES if name in wanted)


def schedule_of(arguments: argparse.Namespace) -> tuple[Fault, ...] | None:
    """The faults of ``--schedule``, if it was given. ``UsageError``."""
    if arguments.schedule is None:
        return None
    try:
        return tuple(schedule_files.load(arguments.schedule))
    except (OSError, schedule_files.ScheduleError) as error:
        raise UsageError(f"--schedule: {error}") from None


def options_of(arguments: argparse.Namespace, scheduled: Sequence[Fault] | None) -> Options:
    """The options of the system. ``UsageError``."""
    settings = {}
    for text in arguments.setting:
        name, separator, value = text.partition("=")
        if not separator:
            raise UsageError(f"--setting {text}: write NAME=VALUE")
        settings[name] = value
    if arguments.groups is not None and not 1 <= arguments.groups <= MAX_GROUPS:
        raise UsageError(f"--groups: at least 1, at most {MAX_GROUPS}")
    families = _split(arguments.faults)
    if scheduled is not None:
        families = [fault.family for fault in scheduled]
    if "upgrade" in families and arguments.old is None:
        raise UsageError("--faults upgrade needs --old DIR, a checkout of the other release")
    if arguments.tls and arguments.system in SYSTEMS.keys() - {"local", "netns"}:
        raise UsageError("--tls is for --system local and netns")
    elastic = any(name.partition("-")[0] == "members" for name in families)
    names = _split(arguments.workloads)
    chosen = names == ["all"] or any(name in workloads.NEED_PRESSURE for name in names)
    return Options(
        nodes=arguments.nodes,
        groups=arguments.groups,
        durable=arguments.durable,
        seed=arguments.seed,
        small_memory=chosen,
        small_disks=any(name == "disk" or name.startswith("disk-full") for name in families),
        settings=settings,
        spares=arguments.nodes if elastic else 0,
        old=arguments.old and arguments.old.absolute(),
        tls=arguments.tls,
    )


def plan_of(
    arguments: argparse.Namespace, system: System, scheduled: Sequence[Fault] | None
) -> Plan:
    """The plan of the run. ``UsageError``."""
    if arguments.seconds <= 0 or arguments.concurrency < 1 or arguments.rate < 0:
        raise UsageError(
            "--seconds and --concurrency must be positive, --rate must not be negative"
        )
    chosen = workloads_of(arguments.workloads, system)
    if not chosen and arguments.program is None:
        raise UsageError("--workloads none: without --command there is nothing to judge")
    families = families_of(arguments.faults, system, arguments.durable)
    faults: Sequence[Fault] = faults_of(arguments.seed, arguments.seconds, families)
    if scheduled is not None:
        faults = scheduled
        able = nemeses.possible(system, durable=arguments.durable)
        for fault in faults:
            if fault.family not in able:
                raise UsageError(f"--schedule: {system.name} does not support {fault.family}")
    return Plan(
        seconds=arguments.seconds,
        seed=arguments.seed,
        durable=arguments.durable,
        workloads=chosen,
        faults=tuple(faults),
        rate=arguments.rate,
        concurrency=arguments.concurrency,
        operation_s=arguments.timeout,
        attempt_s=min(arguments.attempt_timeout, arguments.timeout),
        check_seconds=arguments.check_seconds,
        without_faults_s=WITHOUT_FAULTS_S if chosen else 0.0,
        command=arguments.program,
    )


def out_of(arguments: argparse.Namespace, system: System) -> Path:
    """The directory of the report, which is empty. ``UsageError``."""
    name = arguments.system if arguments.system in SYSTEMS else system.name
    name = f"run-{name}-{arguments.seed}"
    free = (Path(name if count == 1 else f"{name}.{count}") for count in itertools.count(1))
    out: Path = arguments.out or next(path for path in free if not path.exists())
    try:
        out.mkdir(parents=True, exist_ok=True)
        if any(out.iterdir()):
            raise UsageError(f"--out {out}: it is not empty; remove it, or choose another one")
    except OSError as error:
        raise UsageError(f"--out {out}: {error}") from error
    return out.absolute()


def command(arguments: argparse.Namespace) -> int:
    """Run the command. Exit status: that of the program of ``--command`` if it failed, else 0
    valid, 1 a violation, 2 the run could not be judged, the system did not start, or wrong usage;
    130 if somebody stopped the program."""
    if arguments.workloads is None:
        arguments.workloads = "all" if arguments.program is None else "none"
    try:
        scheduled = schedule_of(arguments)
        system = make(arguments.system, options_of(arguments, scheduled))
        plan = plan_of(arguments, system, scheduled)
        out = out_of(arguments, system)
    except (UsageError, StartError) as error:
        return failed("run", str(error))
    schedule_files.save(plan.faults, out / "schedule.jsonl")
    if plan.command is not None:
        print(f"starting {len(system.nodes)} nodes for: {plan.command}", file=sys.stderr)
    started = time.time()
    run = Run(system, plan, out)
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            outcome = runner.run(_play(run))
    except StartError as error:
        return failed("run", str(error))
    facts = results.facts(arguments.system, system, plan, outcome, started)
    results.write(out, facts, outcome)
    program = outcome.program
    if program is not None:
        print("\n".join(results.about_program(program, outcome.faults, time.time() - run.clock())))
    print(results.summary(facts))
    print(f"report: {out / 'report.html'}")
    if program is not None and program.failed:
        return program.status
    if plan.command is not None and not outcome.ended:
        return 128 + signal.SIGINT
    return int(results.verdict(outcome))


async def _play(run: Run) -> Outcome:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, run.stop)
    gc.freeze()
    gc.disable()
    helpers = [loop.create_task(_collect_young()), loop.create_task(_show_progress(run))]
    try:
        return await run.play()
    finally:
        for helper in helpers:
            helper.cancel()
        await asyncio.gather(*helpers, return_exceptions=True)
        gc.enable()
        gc.unfreeze()


async def _show_progress(run: Run) -> None:
    """Print every event of the run, and below them how it goes. Nothing is printed between the
    lines of somebody else's program."""
    if run.plan.command is not None:
        return
    line, printed = ProgressLine(PROGRESS_LINES_S), 0
    try:
        while True:
            for at_s, text in run.trace[printed:]:
                line.print(f"{at_s:8.2f} s  {text}")
                printed += 1
            line.show(progress(run))
            await asyncio.sleep(PROGRESS_S)
    finally:
        for at_s, text in run.trace[printed:]:
            line.print(f"{at_s:8.2f} s  {text}")
        line.clear()


def progress(run: Run) -> str:
    """The phase of a run and its latest measurements, in one line."""
    seconds, total = run.measurements.seconds, run.plan.seconds
    last = seconds[-2] if len(seconds) > 1 else None
    parts = [f"{run.clock():7.1f}/{total:.0f} s  {run.phase}"]
    if last is not None:
        parts.append(f"{last.ok + last.refused + last.unknown} ops/s")
        if last.refused + last.unknown:
            parts.append(f"{last.refused} refused {last.unknown} unknown")
        if not math.isnan(last.p99_s):
            parts.append(f"p50 {last.p50_s * 1000:.1f} p99 {last.p99_s * 1000:.1f} ms")
    judge = run.judge
    parts.append(
        f"keys: {judge.keys} judged, {judge.pending} waiting, {len(judge.invalid)} invalid"
    )
    if run.violations:
        parts.append(f"{len(run.violations)} VIOLATIONS")
    return "  ".join(parts)


async def _collect_young() -> None:
    """Collect garbage of the youngest generation at short intervals.

    Left to itself, Python's collector starts when many more objects were created than freed. A run
    frees its objects half a minute later, so that this was seldom the case, and then millions of
    objects were waiting: clients and proxies stood still for 0.2 to 0.4 s, once or twice a
    minute."""
    while True:
        await asyncio.sleep(COLLECT_EVERY_S)
        gc.collect(0)


def failed(name: str, message: str) -> int:
    """Print why a command did nothing, and return its exit status."""
    for line in message.splitlines():
        print(f"jepsen_like {name}: {line}", file=sys.stderr)
    return int(Verdict.UNDECIDED)
