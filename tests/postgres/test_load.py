"""The demo, which is also the load test."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psycopg
import pytest

from jepsen_like.database.__main__ import report
from jepsen_like.database.workers import PRODUCTS, Record, Worker
from tests.support.paths import ROOT
from tests.support.programs import program
from tests.support.waiting import is_alive, wait_until

DEMO = [sys.executable, "-m", "jepsen_like.database"]


def run_demo(options: str) -> str:
    result = subprocess.run(
        [*DEMO, *options.split()], cwd=ROOT, capture_output=True, text=True, timeout=1800
    )
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    return result.stdout


@pytest.mark.e2e
def test_demo_finds_stale_reads_and_failed_writes_only_in_cache_aside() -> None:
    aside, *others = re.findall(r"(\S+) +\S+ +\S+% +\S+ +(\S+)", run_demo("--reads 1000"))
    assert "0" not in aside
    assert others == [("0", "0")] * 2


@pytest.mark.e2e
def test_demo_cleans_up_after_interrupt() -> None:
    pgrep = program("pgrep", "procps")

    def descendants(pid: int) -> list[int]:
        found = subprocess.run([pgrep, "-P", str(pid)], capture_output=True).stdout.split()
        return [pid, *(each for child in found for each in descendants(int(child)))]

    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        with subprocess.Popen(
            DEMO,
            cwd=ROOT,
            env=os.environ | {"TMPDIR": directory},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        ) as demo:
            assert any("writers killed" in line for line in demo.stdout)
            pids = descendants(demo.pid)
            os.killpg(demo.pid, signal.SIGINT)
            demo.communicate(timeout=60)
        assert demo.returncode == 128 + signal.SIGINT
        wait_until(lambda: not any(map(is_alive, pids)), "all processes have exited")
        assert not os.listdir(directory)


def exit_status(record: Record) -> int:
    return report({"remote": SimpleNamespace(total=lambda counter: getattr(record, counter))})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("prices", "own", "status"),
    [
        ((4, 6), 0, 0),
        ((4, 2), 0, 1),
        ((5, 4), 0, 1),
        ((5, 4), 5, 0),
        ((4, 4), 5, 1),
        ((5, 5), 5, 1),
    ],
)
def test_checker_rejects_old_and_uncommitted_prices(
    prices: tuple[int, int], own: int, status: int
) -> None:
    records = [Record(commits=1), Record(prices=(4,) * PRODUCTS)]
    shop = SimpleNamespace(page=lambda _: [*enumerate(prices)])
    Worker(SimpleNamespace(statements=0), shop, records, 0).browse(0, own)
    assert exit_status(records[0]) == status


@pytest.mark.slow
def test_checker_rejects_failed_write() -> None:
    record = Record(commits=1, hits=1)
    Worker(Mock(transaction=Mock(side_effect=psycopg.Error)), None, [record], 0).write(0)
    assert exit_status(record) == 1


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.parametrize("strategy", ["remote", "near"])
def test_load_has_no_stale_read(strategy: str) -> None:
    faults = "--faults kill pause partition outage --rounds 4"
    output = run_demo(f"--strategies {strategy} --reads 50000 {faults}")
    (hit_ratio,) = re.findall(r"(\S+)%", output)
    assert float(hit_ratio) > 50
