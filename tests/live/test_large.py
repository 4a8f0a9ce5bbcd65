"""The large test, at a small size."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like.__main__ import main
from jepsen_like.live.large.command import RATES
from jepsen_like.live.large.run import STEPS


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


def test_size_beyond_the_machine_is_rejected(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["large", "--size", "100tb"]) == 2
    assert "lower --size" in capsys.readouterr().err
