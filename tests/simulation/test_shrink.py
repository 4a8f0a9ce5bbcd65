"""Tests for fault schedule files and for shrinking failing runs."""

from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.faults import schedule_files
from jepsen_like.faults.schedule import FAMILIES, expand, schedule
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import generate_faults, run
from jepsen_like.simulation.shrink import shrink

CRASHES = Options(
    seconds=6.0,
    durable=False,
    families=expand(["crash"]),
    without=("diskless-recovery",),
    testers=(),
)
"""Options under which nodes vote after losing their state, which is detected after a crash or
two.
"""


def test_schedule_file_round_trips(tmp_path: Path) -> None:
    faults = schedule(Scheduler(4).make_rng("faults"), 30.0, FAMILIES)
    schedule_files.save(faults, tmp_path / "faults.jsonl")
    assert schedule_files.load(tmp_path / "faults.jsonl") == faults != []


def test_schedule_file_error_reports_line_number(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "faults.jsonl"
    path.write_text('\n{"start": 1}\n')
    with pytest.raises(schedule_files.ScheduleError, match="line 2"):
        schedule_files.load(path)
    assert main(["sim", "--seed", "1", "--schedule", str(path)]) == 2
    assert "line 2" in capsys.readouterr().err


def first_failing_seed(options: Options) -> int:
    """Return the first seed that fails."""
    return next(seed for seed in range(50) if run(seed, options).violations)


@pytest.mark.nightly
def test_shrink_returns_smaller_run_with_same_violation() -> None:
    seed = first_failing_seed(CRASHES)
    progress: list[int] = []
    best = shrink(seed, CRASHES, max_runs=25, on_progress=lambda _best, runs: progress.append(runs))
    assert best is not None
    assert progress == list(range(1, len(progress) + 1)) and len(progress) <= 25
    assert 0 < len(best.faults) < len(generate_faults(seed, CRASHES))
    assert best.options.seconds <= 6.0 and best.options.clients <= CRASHES.clients
    replayed = run(seed, best.options, faults=list(best.faults))
    assert best.violation in replayed.violations


@pytest.mark.integration
def test_shrink_returns_none_for_passing_run() -> None:
    assert shrink(1, Options(seconds=1.0, families=(), testers=())) is None


@pytest.mark.nightly
def test_shrink_prints_working_replay_command(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "small.jsonl"
    flags = ["--memory", "--nodes", "3", "--faults", "crash", "--seconds", "6"]
    flags += ["--without", "diskless-recovery", "--testers", "none", "--clients", "3"]
    seed = next(x for x in map(str, range(50)) if main(["sim", "--seed", x, *flags]) == 1)
    capsys.readouterr()
    flags += ["--shrink", "--shrink-runs", "6", "--out", str(out)]
    assert main(["sim", "--seed", seed, *flags]) == 1
    lines = capsys.readouterr().out.splitlines()
    command = lines[-1]
    kind = lines[0].split("clients: ")[1].split(" at ")[0]
    assert command.startswith(f"python -m jepsen_like sim --seed {seed} ")
    assert len(lines) == 2 + len(schedule_files.load(out))
    assert main(command.split()[3:]) == 1
    assert kind in capsys.readouterr().out
