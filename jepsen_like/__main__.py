"""Fault-injection tests for raftcache. See jepsen_like/README.md."""

import argparse
import gc
import os
import signal
import sys
import time
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import Final

from jepsen_like.checkers import cycles, staleness
from jepsen_like.checkers.history import HistoryError, Operation, load
from jepsen_like.checkers.linearizability import LinearizabilityReport, Verdict, check
from jepsen_like.checkers.models import CacheModel, Tolerance
from jepsen_like.report.timeline import Explained, render_page
from raftcache.common.installation import server_problem

COMMANDS: Final = {
    "commands for users": {
        "run": "test a real cluster, new or your own, under faults",
        "check": "check a history file or recheck a recorded run",
    },
    "commands for contributors": {
        "sim": "run a deterministic cluster simulation",
        "same-trace": "compare simulations with another commit",
        "failover": "count client errors in real leader failures",
        "lasting": "test a full cluster under faults that last",
        "large": "operate full nodes of several gigabytes",
        "mutants": "inject bugs and verify that the tests detect them",
        "spec": "check the model of the Raft protocol with Spin",
    },
}
MODULES: Final = {
    "run": "jepsen_like.live.command",
    "sim": "jepsen_like.simulation.command",
    "same-trace": "jepsen_like.simulation.same_trace",
    "failover": "jepsen_like.live.failover_command",
    "lasting": "jepsen_like.live.lasting_command",
    "large": "jepsen_like.live.large.command",
    "mutants": "jepsen_like.mutants.command",
    "spec": "jepsen_like.spec.command",
}
"""Imported on use, so that checking a history file does not require the system under test."""


def _list_commands() -> str:
    lines = []
    for title, group in COMMANDS.items():
        lines += ["", f"{title}:", *(f"  {name:<12}{summary}" for name, summary in group.items())]
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 0 if the result is valid, 1 on a violation, and 2 if undecided or misused."""
    parser = argparse.ArgumentParser(
        prog="jepsen_like",
        description=f"{__doc__}\n{_list_commands()}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(
        dest="command", required=True, metavar="COMMAND", help="COMMAND --help lists its options"
    )
    parsers = {name: commands.add_parser(name) for group in COMMANDS.values() for name in group}
    _add_check(parsers["check"])
    argv = sys.argv[1:] if arguments is None else arguments
    if argv and (name := argv[0]) in MODULES:
        if name != "spec" and (problem := server_problem()):
            parser.exit(2, f"jepsen_like: {problem}\n")
        import_module(MODULES[name]).add_arguments(parsers[name])
        if name == "sim" and arguments is None:
            gc.freeze()  # the garbage collections after each run need not visit the modules
    options = parser.parse_args(argv)
    status: int = options.run(options)
    return status


def _add_check(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "path",
        type=Path,
        help="a history file (JSON lines, one operation per line), or the output directory of a"
        " recorded run",
    )
    for_file = parser.add_argument_group("options for checking a single history file")
    file_options = [
        for_file.add_argument(
            "--seconds", type=float, default=60.0, help="time limit in seconds (default: 60)"
        ),
        for_file.add_argument(
            "--html", type=Path, help="write an HTML timeline of the violations to this file"
        ),
        for_file.add_argument(
            "--ttl-slack-ms",
            type=float,
            default=0.0,
            help="milliseconds by which a key may expire early or a stale read may exceed its"
            " staleness bound (default: 0)",
        ),
        for_file.add_argument(
            "--cycles",
            action="store_true",
            help="check list-append transactions for dependency cycles, like Elle",
        ),
    ]
    for_run = parser.add_argument_group(
        "options for rechecking the output directory of a recorded run"
    )
    run_options = [
        for_run.add_argument(
            "--key-seconds", type=float, default=300.0, help="time limit per key (default: 300)"
        ),
        for_run.add_argument(
            "--jobs",
            type=int,
            default=os.cpu_count() or 1,
            help="number of worker processes (default: number of CPUs)",
        ),
    ]

    def dispatch(options: argparse.Namespace) -> int:
        if not options.path.exists():
            print(f"{options.path}: No such file or directory", file=sys.stderr)
            return int(Verdict.UNDECIDED)
        is_run = options.path.is_dir()
        for option in file_options if is_run else run_options:
            if getattr(options, option.dest) != option.default:
                kind = "a directory" if is_run else "a file"
                parser.error(f"{option.option_strings[0]} cannot be used with {kind}")
        if not is_run:
            return _check_file(options)
        from jepsen_like.live.check_command import command

        return command(options)

    parser.set_defaults(run=dispatch)


def _check_file(options: argparse.Namespace) -> int:
    started = time.monotonic()
    try:
        history = load(options.path)
    except (OSError, HistoryError) as error:
        print(f"{options.path}: {error}", file=sys.stderr)
        return int(Verdict.UNDECIDED)
    if options.cycles:
        return _check_cycles(history, started, options)
    tolerance = Tolerance(int(options.ttl_slack_ms * 1e6))
    report = check(history, model=CacheModel(tolerance), seconds=options.seconds)
    too_stale = staleness.check(history, tolerance)
    _print_keys(report)
    for read in too_stale:
        print(f"TOO STALE: {read}")
    verdict = Verdict.INVALID if too_stale else report.verdict
    figures = f"{len(report.keys)} keys, {time.monotonic() - started:.2f} s"
    return _finish(options, history, verdict, [*report.invalid_keys, *too_stale], figures)


def _finish(
    options: argparse.Namespace,
    history: Sequence[Operation],
    verdict: Verdict,
    violations: Sequence[Explained],
    figures: str,
) -> int:
    """Report ``verdict``, except that a history without a completed operation is not valid."""
    completed = sum(x.ok is True for x in history)
    if verdict is Verdict.VALID and not completed:
        verdict = Verdict.UNDECIDED
    print(f"{verdict.name.lower()}: {completed} operations, {figures}")
    if options.html is not None:
        title = f"{options.path.name}: {verdict.name.lower()}"
        options.html.write_text(render_page(title, violations), encoding="utf-8")
        print(f"timeline: {options.html}")
    return int(verdict)


def _check_cycles(history: Sequence[Operation], started: float, options: argparse.Namespace) -> int:
    gc.disable()  # the check creates no cyclic garbage, and collection would take half the time
    try:
        report = cycles.check(history)
    finally:
        gc.enable()
    for anomaly in report.anomalies:
        print(f"{anomaly}\n")
    for skip_reason in dict.fromkeys(report.skipped.values()):
        keys = ", ".join(key for key, reason in report.skipped.items() if reason == skip_reason)
        print(f"keys not checked ({skip_reason}): {keys}")
    verdict = Verdict.UNDECIDED if report.skipped else Verdict.VALID
    if report.anomalies:
        verdict = Verdict.INVALID
    figures = f"{time.monotonic() - started:.2f} s"
    return _finish(options, history, verdict, report.anomalies, figures)


def _print_keys(report: LinearizabilityReport) -> None:
    """Print the keys that are not linearizable or whose check did not finish."""
    for key in report.keys:
        if key.verdict is Verdict.UNDECIDED:
            print(
                f"key {key.key!r}: linearizability is undecided, because the checker reached its"
                f" time or memory limit after exploring {key.configurations} states"
            )
        if key.verdict is Verdict.INVALID:
            print(f"NOT LINEARIZABLE: {key}")


def _main_without_traceback() -> int:
    """Run ``main``, suppressing the traceback on Ctrl-C or a broken pipe (``| head``)."""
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
