"""Tests that real nodes stay below the documented bound on resident memory."""

from __future__ import annotations

import subprocess
import sys

import pytest

from raftcache.native import ENABLED
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(not ENABLED, reason="the bound requires the C extension"),
]


@pytest.mark.parametrize(
    "options", ["--max-memory 256mb", "--max-memory 256mb --disk --hash-tag", "--max-memory 1gb"]
)
def test_resident_memory_stays_below_the_bound(options: str) -> None:
    command = [sys.executable, str(ROOT / "benchmarks/cluster_memory.py"), *options.split()]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
