"""The large test, at a small size."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.live.large.cgroup import Cgroup, Usage
from jepsen_like.live.large.command import RATES
from jepsen_like.live.large.contained import CGROUP_STEPS
from jepsen_like.live.large.run import MB, STEPS


def run_large(directory: Path, options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "jepsen_like", "large", "--directory", str(directory)]
    return subprocess.run([*command, *options.split()], capture_output=True, text=True)


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.parametrize("values", RATES)
def test_full_nodes_pass_every_step(values: str, tmp_path: Path) -> None:
    result = run_large(tmp_path, f"--size 256mb --values {values}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert all(f"\n{step} " in result.stdout for step in STEPS)
    assert not [*tmp_path.iterdir()]


@pytest.mark.nightly
@pytest.mark.exclusive
def test_downtime_beyond_the_history_fails_and_keeps_the_logs(tmp_path: Path) -> None:
    result = run_large(tmp_path, "--size 64mb --values mixed --missed 300mb --steps downtime")
    assert result.returncode == 1, result.stdout + result.stderr
    assert "NEEDLESS FULL COPY" in result.stdout
    assert [*tmp_path.glob("*/nodes/n1.log")]
    assert not [*tmp_path.glob("*/nodes/data")]


@pytest.mark.e2e
@pytest.mark.exclusive
@pytest.mark.usefixtures("_cgroups")
def test_full_nodes_fit_their_cgroups(tmp_path: Path) -> None:
    result = run_large(tmp_path, "--cgroup --size 512mb")
    assert result.returncode == 0, result.stdout + result.stderr
    assert all(f"\n{step} " in result.stdout for step in CGROUP_STEPS)
    (payload,) = re.findall(r"\nfill +\S+ +(\S+)%", result.stdout)
    assert float(payload) >= 25


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.usefixtures("_cgroups")
def test_cgroups_below_the_bound_fail(tmp_path: Path) -> None:
    result = run_large(tmp_path, "--cgroup --size 224mb --steps single --uses set-8mb")
    assert result.returncode == 1, result.stdout + result.stderr
    assert "KILLED FOR MEMORY" in result.stdout or "MARGIN TOO SMALL" in result.stdout


@pytest.mark.parametrize("kernel", ["kernel 7000", "kernel_stack 1000\npagetables 2000\nslab 4000"])
def test_cgroup_v2_counts_all_but_the_page_cache(tmp_path: Path, kernel: str) -> None:
    files = {
        "proc/self/cgroup": "0::/user.slice\n",
        "proc/7/status": "Name:\tpython\nVmHWM:\t300 kB\nVmRSS:\t120 kB\nRssAnon:\t100 kB\n",
        "sys/fs/cgroup/cgroup.subtree_control": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    cgroup = Cgroup("node", tmp_path)
    cgroup.create(512 * MB)
    path = tmp_path / "sys/fs/cgroup/node"
    assert (path / "memory.max").read_text() == str(512 * MB)
    assert (path / "memory.swap.max").read_text() == "0"
    (path / "memory.stat").write_text(f"anon 152400\nfile 999999\nshmem 5\nsock 600\n{kernel}\n")
    (path / "memory.events").write_text("max 9\noom 2\noom_kill 1\n")
    parts = 300 * 1024, 50_005, 7000, 600
    assert cgroup.measure(7) == Usage(sum(parts), *parts)
    assert cgroup.kills == 1


def test_step_of_the_other_variant_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["large", "--steps", "copy"]) == 2
    assert "requires --cgroup" in capsys.readouterr().err


def test_size_beyond_the_machine_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["large", "--size", "100tb"]) == 2
    assert "lower --size" in capsys.readouterr().err
