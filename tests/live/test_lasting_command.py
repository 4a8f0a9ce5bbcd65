"""A full cluster of real processes under each lasting fault."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like.live.lasting_command import FAULTS

pytestmark = [pytest.mark.nightly, pytest.mark.exclusive]

SLOW_NODE_FAULTS = ("distant-node", "slow-node", "pauses")


@pytest.mark.parametrize(
    ("fault", "reads"),
    [*((x, "quorum") for x in FAULTS), *((x, "lease") for x in SLOW_NODE_FAULTS)],
)
def test_full_cluster_serves_during_lasting_fault(fault: str, reads: str) -> None:
    # A separate process, because a full disk needs a mount namespace.
    command = [sys.executable, "-m", "jepsen_like", "lasting", "--faults", fault, "--seconds", "20"]
    command += ["--setting", f"reads={reads}"]
    result = subprocess.run(command, capture_output=True, text=True)
    for missing in ("requires root", "cannot create a mount namespace", "permission denied"):
        if fault == "full-disk" and missing in result.stderr:
            pytest.skip(result.stderr)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{fault}: service resumed after" in result.stdout
    assert "p90 of the healthy nodes" in result.stdout
    assert ("redundancy returned" in result.stdout) == fault.startswith("dead")


def test_short_soak_serves_pooled_clients(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "jepsen_like", "lasting", "--soak", "--seconds", "120"]
    command += ["--size", "128mb", "--setting", "reads=lease"]
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    result = subprocess.run(command, capture_output=True, text=True, env=environment)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "pooled requests failed" in result.stdout
