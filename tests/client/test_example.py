"""Tests of the programs in examples/."""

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


@pytest.mark.integration
def test_tickets_example_sells_exactly_its_stock() -> None:
    command = [sys.executable, ROOT / "examples/tickets.py", "--tickets", "600"]
    output = subprocess.check_output(command, text=True, timeout=120)
    assert "32 buyers" in output and "Killed the leader" in output
    assert re.search(r"Sold 600 tickets .* 0 of them twice. 0 are left", output)
