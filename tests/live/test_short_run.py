"""The sample of the fault-injection harness in the default tier."""

import json
import subprocess
from pathlib import Path

from tests.support.jepsen.runs import COMMAND
from tests.support.jepsen.schedules import write_schedule


def test_history_with_isolated_leader_is_valid(tmp_path: Path) -> None:
    out = tmp_path / "report"
    flags = write_schedule(tmp_path / "schedule.jsonl", [("partition-leader", 1.0, 2.0)])
    flags += ["--seconds", "5", "--rate", "50", "--workloads", "register,txn", "--out", str(out)]
    result = subprocess.run([*COMMAND, *flags], capture_output=True, text=True, timeout=150)
    assert result.returncode == 0, result.stdout + result.stderr
    verdict = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid" and verdict["operations_checked"] > 0
    assert "partition-leader" in verdict["faults"]
