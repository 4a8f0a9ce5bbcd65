"""Test of the program in examples/."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT


@pytest.mark.e2e
def test_feature_flags_example_reports_no_stale_read() -> None:
    command = [sys.executable, ROOT / "examples/feature_flags.py", "--seconds", "1"]
    output = subprocess.check_output(command, text=True, timeout=120)
    assert "A reader is partitioned" in output
    assert re.search(r"^0 of [1-9][\d,]+ reads were stale", output, re.MULTILINE)
