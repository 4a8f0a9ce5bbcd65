"""``python -m jepsen_like table``: run each nemesis alone, on raftcache and on the controls.

Each run is a process (``python -m jepsen_like run``) with a directory of its own, so that a table
that was interrupted can be continued.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.faults import schedule_files
from jepsen_like.live import nemeses
from jepsen_like.live.command import UsageError, failed, named
from jepsen_like.live.run import faults_of
from jepsen_like.live.system import Options, StartError
from jepsen_like.live.systems.processes import die_with
from jepsen_like.live.systems.registry import SYSTEMS, make
from jepsen_like.live.verdict.results import Facts, percent
from jepsen_like.live.verdict.table import (
    Cell,
    Result,
    Table,
    markdown,
    result_of,
    run_directory,
)

DEFAULT_SYSTEMS: Final = "local,netns,etcd,redis-replicated,pysyncobj"
END_S: Final = 60.0
"""Time for an interrupted run to end its nodes."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "--out", type=Path, required=True, help="directory of the table and of its runs"
    )
    parser.add_argument(
        "--systems",
        default=DEFAULT_SYSTEMS,
        help=f"some of: {', '.join(SYSTEMS)} (default: {DEFAULT_SYSTEMS})",
    )
    parser.add_argument(
        "--faults",
        default="all",
        help="all, or some families, as for ``run``; each is injected alone",
    )
    parser.add_argument(
        "--seconds", type=float, default=10.0, help="duration of each run (default 10)"
    )
    parser.add_argument("--seeds", type=int, default=1, help="runs of each nemesis (default 1)")
    parser.add_argument("--jobs", type=int, default=1, help="parallel runs (default 1)")
    parser.set_defaults(run=command)


@dataclass(frozen=True, slots=True)
class TablePlan:
    """The runs that the table needs."""

    out: Path
    systems: tuple[str, ...]
    families: tuple[str, ...]
    supported: dict[str, frozenset[str]]
    """System -> families that it supports."""
    seconds: float
    seeds: int

    def runs(self) -> list[PlannedRun]:
        """All runs, one row of the table after the other."""
        return [
            PlannedRun(self, system, family, seed)
            for family in self.families
            for system in self.systems
            if family in self.supported[system]
            for seed in range(self.seeds)
        ]

    def table(self) -> Table:
        """The table of the runs that exist. ``UsageError``."""
        rows: dict[str, dict[str, Cell | None]] = {
            family: dict.fromkeys(self.systems) for family in self.families
        }
        results: dict[tuple[str, str], list[Result]] = {}
        for run in self.runs():
            results.setdefault((run.family, run.system), []).append(run.result())
        for (family, system), found in results.items():
            rows[family][system] = Cell(tuple(found))
        return Table(self.seconds, self.seeds, self.systems, rows)


@dataclass(frozen=True, slots=True)
class PlannedRun:
    """One run of one nemesis on one system."""

    plan: TablePlan
    system: str
    family: str
    seed: int

    def __str__(self) -> str:
        return f"{self.system} {self.family} seed {self.seed}"

    @property
    def directory(self) -> Path:
        """The directory of its report."""
        return run_directory(self.plan.out, self.system, self.family, self.seed)

    @property
    def verdict(self) -> Path:
        """The file with its verdict."""
        return self.directory / "verdict.json"

    @property
    def log(self) -> Path:
        """The file with its output. Not in its directory, which has to be empty when it starts."""
        return self.directory.with_suffix(".log")

    def facts(self) -> Facts | None:
        """The content of its ``verdict.json``; ``None`` if the run is missing, or was stopped early
        without a violation. ``UsageError`` if it had another duration."""
        try:
            facts: Facts = json.loads(self.verdict.read_text(encoding="utf-8"))
        except (FileNotFoundError, json.JSONDecodeError):  # killed while it wrote the file
            return None
        if facts["seconds"] != self.plan.seconds:
            raise UsageError(
                f"--out {self.plan.out}: has runs of {facts['seconds']:g} s; give --seconds"
                f" {facts['seconds']:g}, or another directory"
            )
        return None if facts["stopped_early"] and not facts["violations"] else facts

    def result(self) -> Result:
        """The result of the run. ``UsageError``."""
        found = result_of(self.facts(), self.system, self.family, self.seed)
        if self.log.exists() and not self.verdict.exists():
            said = self.log.read_text(encoding="utf-8", errors="replace").strip()
            return replace(found, why=said.rpartition("\n")[2] or found.why)
        return found

    async def play(self) -> None:
        """Run it in a process."""
        if self.directory.exists():
            shutil.rmtree(self.directory)  # of a run that was interrupted
        self.directory.parent.mkdir(parents=True, exist_ok=True)
        # Given as a schedule, since --faults may select several: some names begin with another one.
        schedule = self.directory.with_suffix(".schedule.jsonl")
        schedule_files.save(faults_of(self.seed, self.plan.seconds, [self.family]), schedule)
        command = [sys.executable, "-m", "jepsen_like", "run", "--system", self.system]
        command += ["--seconds", str(self.plan.seconds), "--seed", str(self.seed)]
        command += ["--faults", self.family, "--schedule", str(schedule)]
        command += ["--out", str(self.directory)]
        with self.log.open("w", encoding="utf-8") as log:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                preexec_fn=die_with(os.getpid()),
            )
            try:
                await process.wait()
            except asyncio.CancelledError:
                await _end(process)
                raise
        if self.result().verdict is Verdict.VALID:
            # A hundred megabytes. The data of a run that is not valid may show why.
            shutil.rmtree(self.directory / "nodes" / "data", ignore_errors=True)


async def _end(process: asyncio.subprocess.Process) -> None:
    """End a run by SIGINT, so that it ends its nodes; by SIGKILL if that takes too long."""
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signal.SIGINT)
        try:
            await asyncio.wait_for(process.wait(), END_S)
        except TimeoutError:
            process.kill()
            await process.wait()


def plan_of(arguments: argparse.Namespace) -> TablePlan:
    """The plan for the options. ``UsageError``; ``StartError`` when a system cannot run here."""
    if arguments.seconds <= nemeses.FIRST_S:
        raise UsageError(f"--seconds: no fault comes before second {nemeses.FIRST_S:g}; give more")
    if arguments.seeds < 1 or arguments.jobs < 1:
        raise UsageError("--seeds and --jobs must be positive")
    systems = tuple(dict.fromkeys(name for name in arguments.systems.split(",") if name))
    if unknown := [name for name in systems if name not in SYSTEMS]:
        raise UsageError(f"unknown systems {', '.join(unknown)}; known: {', '.join(SYSTEMS)}")
    families = nemeses.FAMILIES if arguments.faults == "all" else named(arguments.faults)
    if not systems or not families:
        raise UsageError("name at least one system and one fault")
    plan = TablePlan(
        out=arguments.out.absolute(),
        systems=systems,
        families=families,
        supported={system: _supported(system) for system in systems},
        seconds=arguments.seconds,
        seeds=arguments.seeds,
    )
    if not plan.runs():
        raise UsageError(f"{arguments.systems} does not support {arguments.faults}")
    return plan


def _supported(system: str) -> frozenset[str]:
    """The families that a system supports when a run names them."""
    options = Options(small_memory=True, small_disks=True, spares=1)
    try:
        return frozenset(nemeses.possible(make(system, options), durable=options.durable))
    except StartError as error:
        raise StartError(f"{error}; or leave {system} out of --systems") from error


def command(arguments: argparse.Namespace) -> int:
    """Run the command. Exit status: 0 all runs of raftcache are valid, 1 one has a violation, 2 one
    could not be judged, the table is not complete, or wrong usage."""
    try:
        plan = plan_of(arguments)
        missing = [run for run in plan.runs() if run.facts() is None]
    except (UsageError, StartError) as error:
        return failed("table", str(error))
    plan.out.mkdir(parents=True, exist_ok=True)
    whole = asyncio.run(_play(plan, missing, arguments.jobs))
    table = plan.table()
    _write(plan)
    print(markdown(table))
    print(f"table: {plan.out / 'table.md'}")
    if table.verdict is Verdict.VALID and not whole:
        return int(Verdict.UNDECIDED)
    return int(table.verdict)


async def _play(plan: TablePlan, runs: Sequence[PlannedRun], jobs: int) -> bool:
    """Run all of these, and update the table after each. Returns whether that was not
    interrupted."""
    playing = asyncio.create_task(_all(plan, runs, jobs))
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, playing.cancel)
    await asyncio.wait([playing])
    if not playing.cancelled():
        playing.result()
    return not playing.cancelled()


def _write(plan: TablePlan) -> None:
    """Write the table as it is now."""
    (plan.out / "table.md").write_text(markdown(plan.table()), encoding="utf-8")


async def _all(plan: TablePlan, runs: Sequence[PlannedRun], jobs: int) -> None:
    total = len(plan.runs())
    existing = done = total - len(runs)
    if existing:
        print(f"{existing} of {total} runs exist already", file=sys.stderr)
    slots, began = asyncio.Semaphore(jobs), time.monotonic()

    async def play(run: PlannedRun) -> None:
        nonlocal done
        async with slots:
            print(f"{'':9}{run} ...", file=sys.stderr, flush=True)
            await run.play()
        done += 1
        left_s = (time.monotonic() - began) / (done - existing) * (total - done)
        cell = Cell((run.result(),))
        print(
            f"{done:>4}/{total:<4}{run}: {cell.text}, {percent(cell.availability)} available"
            f" (about {left_s / 60:.0f} min left)",
            file=sys.stderr,
            flush=True,
        )
        _write(plan)

    async with asyncio.TaskGroup() as group:
        for run in runs:
            group.create_task(play(run))
