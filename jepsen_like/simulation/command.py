"""The ``python -m jepsen_like sim`` command: runs seeds, or replays, traces or shrinks one."""

import argparse
import os
import signal
import sys
import time
from collections import Counter
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from jepsen_like import guards
from jepsen_like.checkers.history import dump
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import FAMILIES, Fault, expand
from jepsen_like.report.progress import ProgressLine
from jepsen_like.report.record import Record, add_record_arguments, load
from jepsen_like.report.timeline import render_page
from jepsen_like.simulation.campaign import run_seeds
from jepsen_like.simulation.coverage import (
    SLOW_RECOVERIES,
    marks_reached,
    outages,
    stop_verdicts,
    summary,
)
from jepsen_like.simulation.focus import FOCUSES, TESTERS
from jepsen_like.simulation.options import (
    DISASTERS,
    EVENTS,
    FLAGS,
    LASTING_FAULTS,
    REPLICATION,
    SETTINGS,
    Options,
    options_for_seed,
    parse_names,
    parse_setting,
)
from jepsen_like.simulation.run import UNDECIDED, RunResult, run
from jepsen_like.simulation.shrink import ReducedRun, shrink
from jepsen_like.simulation.soak import record_run, summarize

DEFAULT_SEEDS: Final = 10
"""About a minute on two cores. It takes 20 seeds to cover every tester and topic."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--seeds", type=int, default=DEFAULT_SEEDS, help="number of seeds (default: %(default)s)"
    )
    parser.add_argument("--start", type=int, default=0, help="first seed")
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument(
        "--faults",
        default="all",
        help="all, none, or a comma-separated list of fault types; a prefix such as 'disk'"
        f" selects all types that start with it: {', '.join(FAMILIES)}",
    )
    randomized = parser.add_argument_group(
        "cluster and workload",
        "Options that are not specified, and node settings, are randomized by the seed.",
    )
    randomized.add_argument(
        "--disaster",
        choices=("none", *DISASTERS),
        help="run a scenario that exceeds the cluster's fault tolerance, with its own cluster,"
        " clients and faults, instead of a random fault schedule",
    )
    randomized.add_argument(
        "--lasting",
        choices=("none", "any", *LASTING_FAULTS),
        help="require service during one fault that never heals, with production settings and a"
        " full cache, instead of a random fault schedule",
    )
    randomized.add_argument(
        "--event",
        choices=EVENTS,
        help="force an election or restart all running nodes during the fault (requires --lasting)",
    )
    randomized.add_argument(
        "--seconds", type=float, help="duration of fault injection in simulated seconds"
    )
    randomized.add_argument("--nodes", type=int, choices=(1, *range(3, 10)))
    randomized.add_argument(
        "--replication", type=int, choices=(0, 1, 3, 5), help="replication factor (0: all nodes)"
    )
    randomized.add_argument("--groups", type=int)
    randomized.add_argument(
        "--clients",
        type=int,
        help="number of clients whose history is checked for linearizability (0: run only the"
        " observers tester)",
    )
    randomized.add_argument(
        "--testers",
        help="additional clients that check specific features: none, or a comma-separated list of"
        f" {', '.join(TESTERS)}",
    )
    randomized.add_argument(
        "--focus",
        help="features to concentrate on, with their clients, faults and limits: none, or a"
        f" comma-separated list of {', '.join(FOCUSES)}",
    )
    randomized.add_argument(
        "--buggify",
        type=float,
        metavar="FRACTION",
        help="fraction of buggify points (rare code paths taken at random) to enable (0: none)",
    )
    randomized.add_argument(
        "--setting",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help=f"set a node setting: {', '.join(SETTINGS)}",
    )
    mode = randomized.add_mutually_exclusive_group()
    mode.add_argument("--durable", action="store_true", default=None, help="persist data to disk")
    mode.add_argument(
        "--memory", dest="durable", action="store_false", help="keep data in memory only"
    )
    parser.add_argument(
        "--without",
        default="",
        metavar="GUARD[,GUARD]",
        help="disable these safety mechanisms (guards) to verify that the checkers detect the"
        " resulting bugs",
    )
    parser.add_argument(
        "--list-guards",
        action="store_true",
        help="list the safety mechanisms (guards) that can be disabled",
    )
    parser.add_argument(
        "--coverage",
        action="store_true",
        help="list the events, faults, waivers, coverage marks and buggify points, with the number"
        " of runs that reached each",
    )
    parser.add_argument(
        "--jobs",
        type=int,
        default=len(os.sched_getaffinity(0)),
        help="number of seeds to run in parallel (default: number of CPUs)",
    )
    add_record_arguments(parser)
    parser.add_argument("--trace", action="store_true", help="print every event (requires --seed)")
    parser.add_argument(
        "--history", type=Path, help="write the history to this file (requires --seed)"
    )
    parser.add_argument(
        "--html",
        type=Path,
        help="write an HTML report of the violation to this file (requires --seed)",
    )
    parser.add_argument(
        "--schedule", type=Path, help="read the fault schedule from this file (requires --seed)"
    )
    parser.add_argument(
        "--shrink", action="store_true", help="minimize a failing run (requires --seed)"
    )
    parser.add_argument(
        "--shrink-runs",
        type=int,
        default=200,
        help="maximum number of runs for --shrink (default: 200)",
    )
    parser.add_argument(
        "--kind",
        help="kind of violation that --shrink preserves (default: a linearizability violation if"
        " there is one, otherwise the earliest)",
    )
    parser.add_argument("--out", type=Path, help="output file for the schedule found by --shrink")
    parser.set_defaults(run=command)


def explicit_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the command line's input to ``options_for_seed``, or raise ``ValueError``."""
    explicit = {name: getattr(arguments, name) for name in FLAGS if name != "families"}
    explicit = {name: value for name, value in explicit.items() if value is not None}
    if arguments.faults != "all":
        explicit["families"] = expand(x for x in arguments.faults.split(",") if x != "none")
    for name, known in (("testers", TESTERS), ("focus", FOCUSES)):
        if name in explicit:
            explicit[name] = parse_names(f"--{name}", explicit[name], known)
    explicit["settings"] = tuple(map(parse_setting, arguments.setting))
    without = tuple(name for name in arguments.without.split(",") if name)
    for name in without:
        guards.patches_of(name)  # fail before the first seed
    if without:
        explicit["without"] = without
    if arguments.disaster == "none" or arguments.schedule is not None:
        explicit["disaster"] = ""
    if arguments.lasting == "none":
        explicit["lasting"] = ""
    if explicit.get("lasting"):
        if {"testers", "focus", "families", "buggify", "disaster"} & explicit.keys():
            raise ValueError("--lasting cannot be combined with other faults or testers")
        if 1 in (arguments.nodes, arguments.replication):
            raise ValueError("--lasting requires at least 3 replicas")
        if "disk" in arguments.lasting and arguments.durable is False:
            raise ValueError(f"--lasting {arguments.lasting} cannot be combined with --memory")
        if arguments.event == "restart" and arguments.durable is False:
            raise ValueError("--lasting with --event restart cannot be combined with --memory")
    elif arguments.event:
        raise ValueError("--event requires --lasting")
    elif arguments.nodes not in (None, *REPLICATION):
        raise ValueError(f"--nodes {arguments.nodes} requires --lasting")
    return explicit


def options_for(seed: int, arguments: argparse.Namespace) -> Options:
    return options_for_seed(seed, explicit_options(arguments))


def command(arguments: argparse.Namespace) -> int:
    """Return 1 for a violation, 2 if undecided or misused, and 0 on success."""
    if arguments.list_guards:
        print(guards.format_table())
        return 0
    try:
        explicit_options(arguments)
    except ValueError as error:
        return _usage_error(str(error))
    if min(arguments.seeds, arguments.jobs) < 1:
        return _usage_error("--seeds and --jobs must be at least 1")
    if arguments.summary and arguments.record is None:
        return _usage_error("--summary requires --record")
    if arguments.seed is not None and arguments.record is not None:
        return _usage_error("--record requires a range of seeds; use --start and --seeds")
    if arguments.seed is not None:
        options = options_for(arguments.seed, arguments)
        try:
            faults = None if arguments.schedule is None else schedule_files.load(arguments.schedule)
        except (OSError, schedule_files.ScheduleError) as error:
            return _usage_error(f"--schedule: {error}")
        if arguments.shrink and (options.disaster or options.lasting):
            return _usage_error(
                "--shrink: this seed runs a disaster or a lasting fault, which has no fault"
                " schedule to minimize"
            )
        if arguments.shrink:
            return _shrink(arguments, options, faults)
        return _run_one(arguments, options, faults)
    for name in ("shrink", "schedule", "trace", "history", "html"):
        if getattr(arguments, name):
            return _usage_error(f"--{name} requires --seed")
    try:
        if arguments.summary:
            print(summarize(load(arguments.record)))
            return 0
        record = arguments.record and Record(arguments.record, _format_flags(arguments))
    except OSError as error:
        return _usage_error(f"--record: {error}")
    return _run_range(arguments, record)


def _format_flags(arguments: argparse.Namespace) -> str:
    """Return the flags that affect what each seed does, in a canonical form."""
    explicit = explicit_options(arguments)
    flags = [flag(explicit[name]) for name, flag in FLAGS.items() if name in explicit]
    flags += [f"--setting {setting}" for setting in sorted(arguments.setting)]
    return " ".join(flags + [f"--without {arguments.without}"] * bool(arguments.without))


def _run_range(arguments: argparse.Namespace, record: Record | None) -> int:
    """Run the requested seeds that ``record`` lacks, and return the exit status for all of them."""
    requested = range(arguments.start, arguments.start + arguments.seeds)
    recorded = {x["seed"]: x for x in record.results if x["seed"] in requested} if record else {}
    total = _Totals(len(requested))
    progress = ProgressLine(interval_s=15.0)
    print(f"Simulating clusters under faults: seeds {requested[0]} to {requested[-1]}.", flush=True)
    if recorded:
        print(f"Skipping {len(recorded)} seeds that are already recorded.")
    for seed, result in recorded.items():
        total.failures.append(result.get("failure", ""))
        if "failure" in result:
            print(f"seed {seed}: {result['failure']} (recorded)  [{result['replay']}]")
    seeds = ((seed, options_for(seed, arguments)) for seed in requested if seed not in recorded)
    with suppress(KeyboardInterrupt), closing(run_seeds(seeds, arguments.jobs)) as outcomes:
        for outcome in outcomes:
            options = options_for(outcome.seed, arguments)
            total.add(outcome)
            progress.clear()
            report(outcome, options)
            if record is not None:
                record_run(record, outcome, options)
            progress.show(total.progress, len(total.failures) / total.requested)
    progress.clear()
    return total.finish(coverage=arguments.coverage)


@dataclass
class _Totals:
    """The combined results of the runs."""

    requested: int
    failures: list[str] = field(default_factory=list)
    """``RunResult.failure`` of each finished seed, including the recorded ones."""
    counts: list[Counter[str]] = field(default_factory=list)
    virtual_s: float = 0.0
    started: float = field(default_factory=time.monotonic)

    def add(self, outcome: RunResult) -> None:
        self.failures.append(outcome.failure)
        self.counts.append(outcome.counts)
        self.virtual_s += outcome.virtual_s

    @property
    def progress(self) -> str:
        kinds = Counter(self.failures)
        passed = kinds.pop("", 0)
        undecided = kinds.pop(UNDECIDED, 0)
        others = ((kinds.total(), "failed"), (undecided, UNDECIDED))
        suffix = "".join(f", {count} {label}" for count, label in others if count)
        return f"{passed} of {self.requested} seeds passed{suffix}"

    def finish(self, coverage: bool) -> int:
        """Print the summary and the verdict, and return the exit status."""
        if coverage:
            print(*marks_reached(self.counts), *summary(self.counts), sep="\n")
        for line in (*outages(self.counts), *stop_verdicts(self.counts)):
            print(line)
        if total := sum(self.counts, Counter[str]()):
            faults = sum(count for name, count in total.items() if name.startswith("fault "))
            print(
                f"Simulated {self.virtual_s:,.0f} s in {time.monotonic() - self.started:,.0f} s."
                f" Faults: {faults:,}, checked operations:"
                f" {total['checked operations']:,}, slow recoveries: {total[SLOW_RECOVERIES]}."
            )
        if {*self.failures} - {"", UNDECIDED}:
            verdict = "FAILED"
            status = 1
        elif len(self.failures) < self.requested:
            verdict = "INTERRUPTED"
            status = 128 + signal.SIGINT
        else:
            verdict, status = ("UNDECIDED", 2) if UNDECIDED in self.failures else ("PASSED", 0)
        print(f"{verdict}: {self.progress}.")
        return status


def _usage_error(message: str) -> int:
    print(message, file=sys.stderr)
    return 2


def _shrink(arguments: argparse.Namespace, options: Options, faults: list[Fault] | None) -> int:
    """Shrink a failing run and return 1, or return 0 if it does not fail."""
    progress = ProgressLine()

    def on_progress(best: ReducedRun, runs: int) -> None:
        limit = arguments.shrink_runs
        progress.show(f"{runs}/{limit} runs, {_format_size(best)}", runs / max(1, limit))

    best = shrink(
        arguments.seed,
        options,
        faults=faults,
        kind=arguments.kind,
        max_runs=arguments.shrink_runs,
        on_progress=on_progress,
    )
    progress.clear()
    if best is None:
        print(f"seed {arguments.seed}: no violation, nothing to shrink")
        return 0
    path: Path = arguments.out or Path(f"schedule-{arguments.seed}.jsonl")
    schedule_files.save(best.faults, path)
    print(f"seed {best.seed}: reduced to {_format_size(best)}: {best.violation.line}")
    for fault in best.faults:
        print(f"  {fault} (seed {fault.seed})")
    print(f"{best.options.command(best.seed)} --schedule {path}")
    return 1


def _format_size(best: ReducedRun) -> str:
    options = best.options
    return f"{len(best.faults)} faults, {options.seconds:g} s, {options.clients} clients"


def _run_one(arguments: argparse.Namespace, options: Options, faults: list[Fault] | None) -> int:
    trace = print if arguments.trace else None
    total = _Totals(1)
    total.add(outcome := run(arguments.seed, options, faults=faults, trace=trace))
    for violation in outcome.violations:
        print(f"seed {outcome.seed}: {violation}")
    if arguments.history is not None:
        dump(outcome.history, arguments.history)
    if arguments.html is not None:
        arguments.html.write_text(
            render_page(
                f"seed {outcome.seed}: keys that are not linearizable", outcome.report.invalid_keys
            ),
            encoding="utf-8",
        )
    return total.finish(coverage=arguments.coverage)


def report(outcome: RunResult, options: Options) -> None:
    """Print one line per kind of violation, including the command that replays the run."""
    command = options.command(outcome.seed)
    kinds = Counter(violation.kind for violation in outcome.violations)
    for violation in outcome.violations:
        extra = kinds.pop(violation.kind, 0) - 1
        if extra >= 0:
            suffix = f" (and {extra} more)" if extra else ""
            print(f"seed {outcome.seed}: {violation.line}{suffix}  [{command}]", flush=True)
    if outcome.failure and not outcome.violations:
        cause = outcome.crash or "the check of the history timed out"
        print(f"seed {outcome.seed}: {outcome.failure}: {cause}  [{command}]", flush=True)
