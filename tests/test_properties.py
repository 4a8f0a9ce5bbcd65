"""The Hypothesis tests of the default tier and those marked ``compat`` or ``slow``, run longer."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.nightly
def test_properties_hold_for_more_examples() -> None:
    selection = "hypothesis and not (integration or e2e or nightly)"
    completed = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", selection],
        cwd=ROOT,
        env=os.environ | {"RAFTCACHE_EXAMPLES": "150"},
        capture_output=True,
        text=True,
    )
    assert completed.returncode == 0, completed.stdout[-5000:]
