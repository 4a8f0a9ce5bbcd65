"""Tests whether raftcache keeps its promises. See jepsen_like/README.md."""

from __future__ import annotations

import argparse
import gc
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from jepsen_like.checkers import cycles, staleness
from jepsen_like.checkers.history import HistoryError, Operation, load
from jepsen_like.checkers.linearizability import Report, Verdict, check
from jepsen_like.checkers.models import CacheModel, Tolerance
from jepsen_like.report.timeline import page


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command. Exit status: 0 valid, 1 a violation, 2 could not be judged, or wrong usage."""
    parser = argparse.ArgumentParser(prog="jepsen_like", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    _add_check(commands.add_parser("check", help="judge a file with a history"))
    simulation = commands.add_parser("sim", help="simulate clusters under virtual time")
    real = commands.add_parser("run", help="test real processes with real faults")
    again = commands.add_parser("judge", help="judge the history of a run again")
    mistakes = commands.add_parser("mutants", help="plant mistakes, and see which are convicted")
    given = sys.argv[1:] if arguments is None else arguments
    # Imported only when needed: judging a history must not need the system that it is of.
    if "sim" in given[:1]:
        from jepsen_like.simulation.command import add_arguments

        add_arguments(simulation)
    if "run" in given[:1]:
        from jepsen_like.live.command import add_arguments as add_run_arguments

        add_run_arguments(real)
    if "judge" in given[:1]:
        from jepsen_like.live.judge_command import add_arguments as add_judge_arguments

        add_judge_arguments(again)
    if "mutants" in given[:1]:
        from jepsen_like.mutants.command import add_arguments as add_mutant_arguments

        add_mutant_arguments(mistakes)
    options = parser.parse_args(given)
    status: int = options.run(options)
    return status


def _add_check(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("file", type=Path, help="JSON lines, one operation each")
    parser.add_argument("--seconds", type=float, default=60.0, help="time limit (default 60)")
    parser.add_argument("--html", type=Path, help="write a picture of violations to this file")
    parser.add_argument(
        "--ttl-slack-ms",
        type=float,
        default=0.0,
        help="how much too early a key may expire, or how much too old a stale read may be",
    )
    parser.add_argument(
        "--cycles",
        action="store_true",
        help="judge transactions on any keys, by cycles of their dependencies as Elle does",
    )
    parser.set_defaults(run=_check)


def _check(options: argparse.Namespace) -> int:
    started = time.monotonic()
    try:
        history = load(options.file)
    except (OSError, HistoryError) as error:
        print(f"{options.file}: {error}", file=sys.stderr)
        return int(Verdict.UNDECIDED)
    if options.cycles:
        return _check_cycles(history, started)
    tolerance = Tolerance(int(options.ttl_slack_ms * 1e6))
    report = check(history, model=CacheModel(tolerance), seconds=options.seconds)
    too_stale = staleness.check(history, tolerance)
    print_report(report, time.monotonic() - started)
    for read in too_stale:
        print(f"TOO STALE: {read}")
    if options.html is not None:
        options.html.write_text(page(report, options.file.name), encoding="utf-8")
        print(f"picture: {options.html}")
    return int(Verdict.INVALID if too_stale else report.verdict)


def _check_cycles(history: Sequence[Operation], started: float) -> int:
    gc.disable()  # there is no garbage, and looking for it takes half of the time
    try:
        report = cycles.check(history)
    finally:
        gc.enable()
    for anomaly in report.anomalies:
        print(f"{anomaly}\n")
    for why in dict.fromkeys(report.skipped.values()):
        keys = ", ".join(key for key, reason in report.skipped.items() if reason == why)
        print(f"not judged, since {why}: {keys}")
    verdict = Verdict.UNDECIDED if report.skipped or not history else Verdict.VALID
    if report.anomalies:
        verdict = Verdict.INVALID
    took = time.monotonic() - started
    print(f"{verdict.name.lower()}: {len(history)} operations, {took:.2f} s")
    return int(verdict)


def print_report(report: Report, seconds: float) -> None:
    for key in report.keys:
        if key.verdict is Verdict.UNDECIDED:
            print(
                f"key {key.key!r}: undecided after {key.configurations} configurations"
                " (out of time or memory)"
            )
        if key.verdict is Verdict.INVALID:
            print(f"key {key.key!r}: NOT LINEARIZABLE")
            if key.culprit is not None:
                print(f"  no order explains {key.culprit}")
            print(f"  the value would be {key.state.value!r} here, and none of these fits:")
            for operation in key.stuck:
                print(f"    {operation}")
    total = sum(key.operations for key in report.keys)
    print(
        f"{report.verdict.name.lower()}: {total} operations, {len(report.keys)} keys,"
        f" {seconds:.2f} s"
    )


def _main_without_traceback() -> int:
    """``main`` that ends without a traceback when its output is closed (``| head``) or on
    Ctrl-C."""
    try:
        status = main()
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 128 + signal.SIGPIPE
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    return status


if __name__ == "__main__":
    sys.exit(_main_without_traceback())
