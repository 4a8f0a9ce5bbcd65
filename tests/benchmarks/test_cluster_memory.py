"""Tests that real nodes stay below the documented bound on resident memory."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.nightly,
]

LARGE = [f"large {name}" for name in ("hashes", "sets", "lists", "sorted sets", "streams")]
OPERATIONS = ["mixture", "snapshots", "backup", "restart", "replica move"]
PHASES = {
    # Filling with tiny values is slow. ``test_memory.py`` checks the charge of each type.
    "--max-memory 128mb": ["tiny mixture", *LARGE, *OPERATIONS],
    "--max-memory 256mb --disk --hash-tag": ["1 MB strings", *OPERATIONS],
    "--max-memory 512mb": ["5 KB strings", "snapshots"],
}


@pytest.mark.parametrize("options", PHASES)
def test_resident_memory_stays_below_the_bound(options: str) -> None:
    command = [sys.executable, str(ROOT / "benchmarks/cluster_memory.py"), *options.split()]
    command += ["--phases", *PHASES[options]]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
