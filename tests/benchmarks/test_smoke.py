"""Smoke tests: every benchmark script starts, and a short comparison completes."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.e2e

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
SCRIPTS = sorted(path.name for path in BENCHMARKS.glob("*.py"))


def run(script: str, *arguments: str | Path) -> str:
    """Run a script, require exit status 0, and return its standard output."""
    result = subprocess.run(
        [sys.executable, BENCHMARKS / script, *arguments],
        capture_output=True,
        text=True,
        env={k: v for k, v in os.environ.items() if not k.startswith("RAFTCACHE_")},
        timeout=120,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.parametrize("script", SCRIPTS)
def test_script_prints_usage(script: str) -> None:
    assert run(script, "--help").startswith(f"usage: {script}")


def test_compare_measures_a_cluster() -> None:
    output = run("compare.py", "new", "--suite", "latency", "--rounds", "1", "--seconds", "0.1")
    assert re.search(r"per second \| new \|\n.*\n\| Reads at the leader \| \d", output)
