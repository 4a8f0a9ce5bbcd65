"""Schedules as files, and failing runs that are shrunk to smaller ones."""

from __future__ import annotations

from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import FAMILIES, expand, schedule
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import drawn, run
from jepsen_like.simulation.shrink import shrink

CRASHES = Options(
    seconds=6.0, durable=False, families=expand(["crash"]), without=("diskless-recovery",)
)
"""Nodes that have lost their memory vote, which is convicted after a crash or two."""


def test_a_schedule_survives_its_file(tmp_path: Path) -> None:
    faults = schedule(Scheduler(4).generator("faults"), 30.0, FAMILIES)
    schedule_files.save(faults, tmp_path / "faults.jsonl")
    assert schedule_files.load(tmp_path / "faults.jsonl") == faults != []


def test_an_invalid_schedule_is_refused_with_its_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "faults.jsonl"
    path.write_text('\n{"start": 1}\n')
    with pytest.raises(schedule_files.ScheduleError, match="line 2"):
        schedule_files.load(path)
    assert main(["sim", "--seed", "1", "--schedule", str(path)]) == 2
    assert "line 2" in capsys.readouterr().err


def failing(options: Options) -> int:
    """The first seed that fails."""
    return next(seed for seed in range(50) if run(seed, options).violations)


@pytest.mark.nightly
def test_a_shrunk_run_is_smaller_and_fails_in_the_same_way() -> None:
    seed = failing(CRASHES)
    heard: list[int] = []
    best = shrink(seed, CRASHES, most_runs=25, seen=lambda _best, runs: heard.append(runs))
    assert best is not None
    assert heard == list(range(1, len(heard) + 1)) and len(heard) <= 25
    assert 0 < len(best.faults) < len(drawn(seed, CRASHES))
    assert best.options.seconds <= 6.0 and best.options.clients <= CRASHES.clients
    again = run(seed, best.options, faults=list(best.faults))
    assert best.violation in again.violations


@pytest.mark.integration
def test_a_run_that_does_not_fail_is_not_shrunk() -> None:
    assert shrink(1, Options(seconds=1.0, families=())) is None


@pytest.mark.integration
def test_shrinking_prints_a_command_that_replays_the_violation(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "small.jsonl"
    given = ["--memory", "--nodes", "3", "--faults", "crash", "--seconds", "6"]
    given += ["--without", "diskless-recovery", "--shrink-runs", "6"]
    seed = str(failing(CRASHES))
    assert main(["sim", "--shrink", "--seed", seed, *given, "--out", str(out)]) == 1
    lines = capsys.readouterr().out.splitlines()
    command, kind = lines[-1], lines[0].split("give: ")[1].split(" at ")[0]
    assert command.startswith(f"python -m jepsen_like sim --seed {seed} ")
    assert len(lines) == 2 + len(schedule_files.load(out))
    assert main(command.split()[3:]) == 1
    assert kind in capsys.readouterr().out
