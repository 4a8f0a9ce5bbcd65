"""A full cluster of real processes under each lasting fault."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like.live.lasting_command import FAULTS

pytestmark = [pytest.mark.nightly, pytest.mark.exclusive]

SLOW_NODE_FAULTS = ("distant-node", "slow-node", "pauses")


@pytest.mark.parametrize(
    ("fault", "reads"),
    [*((x, "quorum") for x in FAULTS), *((x, "lease") for x in SLOW_NODE_FAULTS)],
)
def test_full_cluster_serves_during_lasting_fault(fault: str, reads: str) -> None:
    # A separate process, because a full disk needs a mount namespace.
    command = [sys.executable, "-m", "jepsen_like", "lasting", "--faults", fault, "--seconds", "20"]
    command += ["--setting", f"reads={reads}"]
    result = subprocess.run(command, capture_output=True, text=True)
    for missing in ("requires root", "cannot create a mount namespace", "permission denied"):
        if fault == "full-disk" and missing in result.stderr:
            pytest.skip(result.stderr)
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"{fault}: service resumed after" in result.stdout
    assert "p90 of the healthy nodes" in result.stdout
    assert ("redundancy returned" in result.stdout) == fault.startswith("dead")


def run_soak(directory: Path, options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "jepsen_like", "lasting", "--soak", *options.split()]
    environment = os.environ | {"TMPDIR": str(directory)}
    return subprocess.run(command, capture_output=True, text=True, env=environment)


@pytest.mark.usefixtures("_cgroups")
def test_short_soak_serves_pooled_clients_from_cgroups(tmp_path: Path) -> None:
    result = run_soak(tmp_path, "--seconds 120 --setting reads=lease")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "pooled requests failed" in result.stdout
    (directory,) = tmp_path.glob("raftcache-soak-*")
    for number in range(1, 7):
        log = (directory / f"nodes/n{number}.log").read_text()
        assert {*re.findall(r'"source": "(\w+)".*"memory divided"', log)} == {"cgroup"}
    report = (directory / "soak.md").read_text()
    assert "| Container limit | 512 MiB per node |" in report
    assert "| Capacity | 142 MiB per node |" in report
    (peak_mib,) = re.findall(r"at a peak of (\d+) MiB", report)
    assert int(peak_mib) > 142
    (outage_s,) = re.findall(r"(\d+) s without a quorum, with a restart after 1 s", report)
    (fault_s,) = re.findall(r"`kill-all` \| 1 \| (\d+) s", report)
    assert 1 < int(outage_s) <= int(fault_s)
