"""Longer runs of the component fuzzers, and of the Hypothesis tests outside the other tiers."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("path", "marker"), [("tests", "hypothesis"), ("tests/components", "not hypothesis")]
)
def test_properties_hold_for_more_examples(path: str, marker: str) -> None:
    selection = f"{marker} and not (integration or e2e or nightly)"
    completed = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", selection, path],
        cwd=ROOT,
        env=os.environ | {"RAFTCACHE_EXAMPLES": "90"},
        capture_output=True,
        text=True,
    )
    assert completed.returncode == 0, completed.stdout[-5000:]
