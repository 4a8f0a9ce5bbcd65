"""Tests for the record files of the ``sim`` command."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.report import record
from jepsen_like.simulation import command
from jepsen_like.simulation.env.scheduler import Violation
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult


@pytest.fixture
def commits(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """A list whose last item is the current commit."""
    history = ["aaa"]
    monkeypatch.setattr(record, "current_commit", lambda: history[-1])
    return history


def test_sim_record_resumes_and_keeps_failures(
    commits: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    ran = list[int]()
    path = tmp_path / "seeds.jsonl"

    def run_seeds(seeds: Iterator[tuple[int, Options]], jobs: int) -> Iterator[RunResult]:
        for seed, _ in seeds:
            ran.append(seed)
            yield RunResult(seed, [Violation(1.0, "two leaders", "")] * (seed == 1), cpu_s=6.0)

    def sim(*flags: str) -> tuple[int, list[int]]:
        ran.clear()
        return main(["sim", "--record", str(path), *flags]), ran

    monkeypatch.setattr(command, "run_seeds", run_seeds)
    assert sim("--seeds", "3") == (1, [0, 1, 2])
    path.write_bytes(path.read_bytes()[:-9])  # killed during a write
    assert sim("--seeds", "4") == (1, [2, 3])
    assert sim("--start", "2", "--seeds", "2") == (0, [])
    assert sim("--start", "7", "--seeds", "1") == (0, [7])
    assert sim("--seeds", "1", "--memory") == (0, [0])
    commits.append("bbb")
    assert sim("--seeds", "1") == (0, [0])
    capsys.readouterr()
    assert sim("--summary") == (0, [])
    lines = capsys.readouterr().out.splitlines()
    assert lines[2:5] == [
        "| `aaa` | default | 0 to 3, 7 | 5 | 1 | 0.0 | 0.5 |",
        "| `aaa` | --memory | 0 | 1 | 0 | 0.0 | 0.1 |",
        "| `bbb` | default | 0 | 1 | 0 | 0.0 | 0.1 |",
    ]
    assert lines[-1] == "| `aaa` | two leaders | `python -m jepsen_like sim --seed 1` |"
