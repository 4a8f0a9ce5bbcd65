"""The sample of the fault-injection harness in the default tier."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from jepsen_like.checkers.history import load
from tests.support.jepsen.runs import COMMAND, node_pids
from tests.support.jepsen.schedules import write_schedule


def test_short_run_with_faults_is_valid(tmp_path: Path) -> None:
    out = tmp_path / "report"
    faults = [
        ("partition-leader", 1.0, 2.0),
        ("pause-leader", 4.0, 0.6),
        ("kill-one", 6.0, 1.0),
        ("reset", 9.5, 0.5),
        ("transfer-storm", 9.5, 1.0),
    ]
    schedule = write_schedule(tmp_path / "schedule.jsonl", faults)
    flags = ["--seconds", "12", "--rate", "300", *schedule, "--out", str(out)]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stdout + result.stderr
    verdict: dict[str, Any] = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    assert set(verdict["faults"]) >= {"partition-leader", "pause-leader", "kill-one"}
    assert verdict["operations"] > 500
    assert verdict["near_cache_hits"] > 0
    assert len(load(out / "history.jsonl")) == verdict["operations_checked"]
    assert all((out / "nodes" / f"n{i}.log").stat().st_size for i in (1, 2, 3))
    assert (out / "report.html").read_text().startswith("<!doctype html>")
    assert node_pids(out) == []
