"""Smoke tests: every benchmark script starts, and a short comparison completes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.integration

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


def test_compare_measures_a_cluster_and_writes_reports(tmp_path: Path) -> None:
    short = ["--seconds", "0.3", "--warm-up", "0.1", "--repeats", "1"]
    small = ["--clients", "4", "--keys", "100", "--pipeline", "1"]
    run("compare.py", "--systems", "raftcache-http", *short, *small, "--out", tmp_path)
    rows = json.loads((tmp_path / "comparison.json").read_text())["measurements"]
    assert [row["load"] for row in rows] == ["SET, 4 clients", "GET, 4 clients"]
    for row in rows:
        assert row["ops_per_s"]["median"] > 0
        assert (row["errors"], row["misses"]) == (0, 0)
    assert {path.suffix for path in tmp_path.iterdir()} == {".txt", ".md", ".json", ".svg"}
