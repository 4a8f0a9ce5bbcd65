"""Tests of disk-full faults: injection, statistics, and the behavior of a real cluster."""

import json
import os
import random
import subprocess
import sys
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.checkers.history import Operation, load
from jepsen_like.clients.target import StorageFull
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.nemeses import NEMESES
from jepsen_like.live.system import FaultKind
from jepsen_like.live.verdict import results
from tests.support.jepsen.fake_system import FakeSystem
from tests.support.jepsen.runs import run_fake
from tests.support.jepsen.schedules import write_schedule

WRITES = frozenset({"set", "cas", "incr", "del"})


class FullDiskSystem(FakeSystem):
    """A system that rejects writes while a majority of its disks is full."""

    faults = FakeSystem.faults | {FaultKind.FULL_DISK}
    rejection_rate = 0.0

    def __init__(self) -> None:
        super().__init__()
        self.full: set[str] = set()

    async def fill_disk(self, node: str, full: bool) -> None:
        self.log.append(f"fill {node} {full}")
        (self.full.add if full else self.full.discard)(node)

    def put(self, key: str, value: str | None, ttl_ms: int = 0) -> None:
        if len(self.full) >= 2:
            raise StorageFull("full")
        super().put(key, value, ttl_ms)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("family", "nodes", "loses_quorum"),
    [("disk-full-one", 1, False), ("disk-full-majority", 2, True)],
)
async def test_disk_full_fault_refills_disks_and_releases_space(
    family: str, nodes: int, loses_quorum: bool
) -> None:
    fake = FullDiskSystem()
    clock = (tick / 10 for tick in count())
    events: list[str] = []
    context = FaultContext(fake, lambda: next(clock), events.append, lambda *_: None, durable=True)
    assert not context.some_disks_full
    await NEMESES[family].action(context, random.Random(1), 1.0)
    assert fake.full == set() and not context.some_disks_full
    (fault,) = context.faults
    assert events == [f"{family}: {fault.description}", f"{family} ended"]
    filled = fault.description.split()
    assert fault.family == family and len(filled) == nodes
    for node in filled:
        node_log = [line for line in fake.log if line.startswith(f"fill {node} ")]
        assert node_log.count(f"fill {node} True") > 1
        assert node_log[-1] == f"fill {node} False" and node_log.count(node_log[-1]) == 1
    assert bool(context.no_quorum_spans) is loses_quorum


@pytest.mark.integration
def test_storage_full_rejections_are_counted(tmp_path: Path) -> None:
    fake = FullDiskSystem()
    faults = (Fault(0.2, 10.0, "disk-full-majority", 1),)
    outcome, run = run_fake(fake, tmp_path, seconds=5.0, faults=faults)
    summary = results.summarize("fake", fake, run.plan, outcome, 0.0)
    assert summary["verdict"] == "valid"
    statistics = summary["storage_full"]
    # These are the writes that timed out before space became available again.
    rejected = [x for x in load(tmp_path / "history.jsonl") if x.ok is False and x.op in WRITES]
    by_operation = statistics["by_operation"]
    assert sum(by_operation.get(op, 0) for op in (*WRITES, "ttl")) == len(rejected) > 0
    assert statistics["operations"] == sum(by_operation.values())
    assert statistics["attempts"] > statistics["operations"]
    results.write(tmp_path, summary, outcome)
    expected = f"full disks: {statistics['operations']} operations"
    assert expected in results.format_details(summary)
    assert expected in (tmp_path / "report.html").read_text()


def test_summary_omits_full_disks_when_there_were_none(tmp_path: Path) -> None:
    fake = FakeSystem()
    outcome, run = run_fake(fake, tmp_path, seconds=0.3)
    summary = results.summarize("fake", fake, run.plan, outcome, 0.0)
    assert summary["storage_full"] == {"attempts": 0, "operations": 0, "by_operation": {}}
    assert "full disks" not in results.format_details(summary)


@pytest.mark.e2e
def test_cluster_with_full_disks_rejects_writes_serves_reads_and_recovers(
    tmp_path: Path,
) -> None:
    if os.geteuid() != 0:
        pytest.skip("mounting a tmpfs requires root")
    out = tmp_path / "report"
    command = [sys.executable, "-m", "jepsen_like", "run", "--system", "local", "--out", str(out)]
    faults = write_schedule(tmp_path / "schedule.jsonl", [("disk-full-majority", 1.0, 12.0)])
    # Use one group, because each preallocates disk space, and keep retries short.
    command += ["--seconds", "13", "--rate", "200", "--groups", "1", *faults]
    command += ["--workloads", "register,counter", "--timeout", "0.5", "--attempt-timeout", "0.5"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=150)
    for missing in ("cannot create a mount namespace", "permission denied"):
        if missing in result.stderr:
            pytest.skip(result.stderr.splitlines()[-1])
    assert result.returncode == 0, result.stdout + result.stderr
    verdict: dict[str, Any] = json.loads((out / "verdict.json").read_text())
    assert verdict["verdict"] == "valid"
    assert verdict["storage_full"]["operations"] > 0
    history = load(out / "history.jsonl")
    rejected = [x for x in history if x.ok is False and x.op in WRITES]
    first, last = min(x.start for x in rejected), max(x.start for x in rejected)
    assert any(
        x.op == "get" and first < x.start and (x.end or last) < last for x in successful(history)
    )
    assert any(x.op in WRITES and x.start > last for x in successful(history))


def successful(history: list[Operation]) -> list[Operation]:
    """Return the operations that succeeded."""
    return [x for x in history if x.ok]
