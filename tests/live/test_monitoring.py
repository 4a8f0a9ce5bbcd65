"""Under each lasting fault, the monitoring reports what the table of faults states."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like.live.lasting_command import FAULTS
from tests.support.docs.pages import read
from tests.support.jepsen.monitored_run import ROLLING_RESTART, SLOW_DISK, Expectation
from tests.support.paths import ROOT
from tests.support.programs import program

SECTION = read("docs/development/fault-injection.md").partition("## Lasting faults")[2]
ROWS = {
    Expectation.parse(row).fault: row
    for row in re.findall(r"^\| `.*", SECTION.partition("\n## ")[0], re.MULTILINE)
}


def test_table_has_every_fault() -> None:
    assert {*ROWS} == {*FAULTS, SLOW_DISK, ROLLING_RESTART}


@pytest.mark.e2e
@pytest.mark.exclusive
@pytest.mark.parametrize("fault", ROWS)
def test_monitoring_reports_fault(fault: str, tmp_path: Path) -> None:
    if fault.endswith("disk") and os.geteuid():
        pytest.skip("disk faults require root")
    program("prometheus", "prometheus")
    if fault == SLOW_DISK:
        program("strace", "strace")
    command = [sys.executable, "-m", "tests.support.jepsen.monitored_run", tmp_path, ROWS[fault]]
    result = subprocess.run([*map(str, command)], capture_output=True, text=True, cwd=ROOT)
    if "cannot create a mount namespace" in result.stderr:
        pytest.skip(result.stderr)
    assert result.returncode == 0, result.stdout + result.stderr
