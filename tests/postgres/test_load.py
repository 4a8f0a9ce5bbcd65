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
def test_demo_finds_stale_reads_only_in_cache_aside() -> None:
    output = run_demo("--rounds 1 --reads 10000")
    aside, *others = re.findall(r"(\S+) +\S+ +\S+%", output)
    assert aside != "0"
    assert others == ["0", "0"]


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
            assert any("cache leader" in line for line in demo.stdout)
            pids = descendants(demo.pid)
            os.killpg(demo.pid, signal.SIGINT)
            demo.communicate(timeout=60)
        assert demo.returncode == 128 + signal.SIGINT
        wait_until(lambda: not any(map(is_alive, pids)), "all processes have exited")
        assert not os.listdir(directory)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("price", "listed", "status"), [(4, 4, 0), (2, 4, 1), (4, 2, 1), (5, 4, 1), (4, 5, 1)]
)
def test_checker_rejects_old_and_uncommitted_prices(price: int, listed: int, status: int) -> None:
    records = [Record(commits=1), Record(prices=(4,) * PRODUCTS)]
    shop = SimpleNamespace(price=lambda _: price, page=lambda _: [(0, listed)])
    Worker(SimpleNamespace(was_used=False), shop, records, 0).browse()
    application = SimpleNamespace(total=lambda counter: getattr(records[0], counter))
    assert report({"remote": application}) == status


@pytest.mark.nightly
@pytest.mark.exclusive
@pytest.mark.parametrize(("strategy", "reads"), [("remote", 50_000), ("near", 450_000)])
def test_load_has_no_stale_read(strategy: str, reads: int) -> None:
    faults = "--faults kill pause partition --rounds 3"
    size = f"--reads {reads} --reads-per-commit {reads // 50}"
    output = run_demo(f"--strategies {strategy} {size} {faults}")
    (hit_ratio,) = re.findall(r"(\S+)%", output)
    assert float(hit_ratio) > 90
