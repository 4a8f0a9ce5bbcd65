"""``python -m jepsen_like check DIR``: recheck a recorded run, for example with more time.

The check allows for the clock inaccuracy of the system that produced the history.
"""

import argparse
import json
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from itertools import groupby
from multiprocessing import get_context
from typing import IO, Final

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.checkers.models import Tolerance
from jepsen_like.live.command import report_error
from jepsen_like.live.system import StartError, SystemOptions
from jepsen_like.live.systems.registry import create_system
from jepsen_like.live.verdict.history_checker import (
    KeyVerdict,
    check_history,
    existing_tolerance,
    tolerance_of,
)
from jepsen_like.report.progress import ProgressLine

QUEUE_DEPTH: Final = 64
"""Maximum number of key histories that are submitted for checking at a time, per worker process."""


def command(arguments: argparse.Namespace) -> int:
    """Check a run and return its ``Verdict``, which is undecided if the run cannot be read."""
    try:
        run_summary = json.loads((arguments.path / "verdict.json").read_text("utf-8"))
        if existing := run_summary.get("existing_cluster"):
            tolerance = existing_tolerance(existing["losses_checked"])
        else:
            tolerance = tolerance_of(create_system(run_summary["system"], SystemOptions()))
        history = (arguments.path / "history.jsonl").open(encoding="utf-8")
    except (OSError, ValueError, KeyError, TypeError, AttributeError, StartError) as error:
        return report_error("check", f"{arguments.path}: {error}")
    counts = dict.fromkeys(Verdict, 0)
    operations = 0
    try:
        with history:
            jobs = max(1, arguments.jobs)
            for key in _check_keys(history, tolerance, arguments.key_seconds, jobs):
                counts[key.verdict] += 1
                operations += key.completed
                _print_problems(key)
    except ValueError as error:
        return report_error("check", f"{history.name}: {error}")
    missing = run_summary.get("missing_evidence")
    verdict = Verdict.VALID if operations and not missing else Verdict.UNDECIDED
    for worse in (Verdict.UNDECIDED, Verdict.INVALID):
        verdict = worse if counts[worse] else verdict
    print(
        f"{verdict.name.lower()}: {operations} operations, {sum(counts.values())} keys:"
        f" {counts[Verdict.VALID]} valid, {counts[Verdict.INVALID]} invalid,"
        f" {counts[Verdict.UNDECIDED]} undecided"
    )
    if missing:
        print(missing)
    if existing and not existing["losses_checked"]:
        print("losses were not checked, because the keys may have been evicted")
    return int(verdict)


def _print_problems(key: KeyVerdict) -> None:
    if key.verdict is Verdict.UNDECIDED:
        print(f"undecided (the check did not finish): key {key.key}, {key.operations} operations")
    if key.report is not None and key.report.verdict is Verdict.INVALID:
        print(f"NOT LINEARIZABLE: {key.report}")
    for read in key.too_stale:
        print(f"STALE READ TOO OLD: {read}")


def _check_keys(
    history: IO[str], tolerance: Tolerance, seconds: float, jobs: int
) -> Iterator[KeyVerdict]:
    """Check the keys in worker processes, yield the results in order, and show progress."""
    pending: list[Future[KeyVerdict]] = []
    line = ProgressLine()
    done = 0
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        for first, lines in _split_by_key(history):
            pending.append(pool.submit(check_history, lines, first, tolerance, seconds))
            if len(pending) == QUEUE_DEPTH * jobs:
                done += 1
                line.show(f"{done} keys")
                yield pending.pop(0).result()
        for future in pending:
            yield future.result()
    line.clear()


def _split_by_key(history: IO[str]) -> Iterator[tuple[int, list[str]]]:
    """Yield each key's first line index and its lines, which must be contiguous in the file."""
    first = 0
    for _, group in groupby(history, key=lambda line: json.loads(line)["key"]):
        lines = list(group)
        yield first, lines
        first += len(lines)
