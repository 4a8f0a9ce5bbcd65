"""Tests of the benchmark that counts calls, bytecodes and messages."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.slow


def run(*arguments: str) -> str:
    command = [sys.executable, str(ROOT / "benchmarks/counts.py"), *arguments]
    return subprocess.check_output(command, text=True, timeout=300)


@pytest.mark.e2e
def test_counts_are_repeatable_and_independent_of_other_workloads() -> None:
    assert run("put", "--clients", "48").splitlines()[-1] in run("--clients", "48").splitlines()


def test_counts_of_put_cover_only_the_nodes() -> None:
    output = run("put", "--clients", "1", "--functions", "10000")
    assert "| storage.wal:" in output
    assert "aiohttp" not in output
    assert "jepsen_like" not in output
    messages = float(output.split("|")[-2])
    assert 2 <= messages < 3  # one follower receives the entry at once, and the other in batches
