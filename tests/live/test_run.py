"""Tests of complete runs against an in-process system, with and without defects."""

import asyncio
import json
import time
from pathlib import Path

import pytest
import uvloop

from jepsen_like.__main__ import main
from jepsen_like.checkers.history import load
from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.clients import workloads
from jepsen_like.faults.schedule import Fault
from jepsen_like.live import nemeses
from jepsen_like.live.command import UsageError, select_families, select_workloads
from jepsen_like.live.run import LiveRun, schedule_for_seed
from jepsen_like.live.verdict import history_checker, results
from jepsen_like.live.verdict.outcome import InjectedFault, ProgramExit, RunOutcome, RunPlan
from tests.support.jepsen.fake_system import DEFECTS, FakeSystem
from tests.support.jepsen.runs import run_fake
from tests.support.jepsen.schedules import write_schedule

pytestmark = pytest.mark.integration


def test_run_passes_correct_system(tmp_path: Path) -> None:
    fake = FakeSystem()
    faults = (
        Fault(0.2, 0.5, "kill-one", 1),
        Fault(0.3, 0.3, "pause-leader", 2),
        Fault(1.0, 0.5, "pressure", 3),
    )
    outcome, run = run_fake(fake, tmp_path, seconds=4.0, faults=faults)
    assert not outcome.violations
    assert fake.log[0] == "start" and fake.log[-1] == "stop"
    assert sum(line.startswith("kill") for line in fake.log) == 1
    assert sum(line.startswith("launch") for line in fake.log) == 1
    assert [fault.family for fault in outcome.faults] == ["kill-one", "pause-leader", "pressure"]
    summary = results.summarize("fake", fake, run.plan, outcome, 0.0)
    assert summary["verdict"] == "valid"
    assert set(summary["faults"]) == {"kill-one", "pause-leader", "pressure"}
    unbatched = {"get", "set", "cas", "incr", "del", "txn", "commands", "ttl", "stale"}
    batched = {f"batched {op}" for op in ("get", "set", "incr", "del")}
    assert set(summary["by_operation"]) == unbatched | batched
    # The file contains every operation, so any checker can verify it again.
    history = load(tmp_path / "history.jsonl")
    assert len(history) == outcome.checker.operations
    assert summary["operations"] == sum(x.ok is True for x in history)
    assert any(operation.ok is None for operation in history)


def test_run_skips_only_faults_that_were_due(tmp_path: Path) -> None:
    fake = FakeSystem()
    fake.tolerated_losses = 0  # so that no node without a disk may be killed
    faults = Fault(0.0, 0.1, "kill-one", 1), Fault(0.0, 0.1, "kill-one", 2)
    faults += Fault(0.0, 0.1, "pause-one", 3), Fault(900.0, 1.0, "pause-one", 4)
    families = "kill-one", "pause-one", "pressure"
    plan = RunPlan(1.0, 1, False, ("register",), faults, fault_free_s=0.0, families=families)
    outcome = uvloop.run(LiveRun(fake, plan, tmp_path).execute())
    assert outcome.skipped == {"kill-one": 2, "pressure": 1}


@pytest.mark.parametrize("scheduled", [False, True])
def test_run_without_its_faults_stays_undecided_when_rechecked(
    scheduled: bool, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = str(tmp_path / "out")
    flags = ["--system", "tests.support.jepsen.fake_system:system", "--seconds", "0.5"]
    if scheduled:
        flags += write_schedule(tmp_path / "schedule.jsonl", [("kill-one", 900.0, 1.0)])
    assert main(["run", *flags, "--workloads", "register", "--out", out]) == 2
    assert "undecided: no fault was injected" in capsys.readouterr().out
    assert main(["check", out, "--jobs", "1"]) == 2
    assert "no fault was injected" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("ended_s", "phase_end_s", "verdict"),
    [(None, 0.1, "undecided"), (None, 1.0, "valid"), (0.1, 0.2, "valid")],
)
async def test_run_needs_a_fault_that_was_not_cut_short(
    ended_s: float | None, phase_end_s: float, verdict: str, tmp_path: Path
) -> None:
    run = LiveRun(FakeSystem(), RunPlan(9.0, 1, True, (), ()), tmp_path)
    run.faults.faults.append(InjectedFault("pause-one", "n1", 0.0, ended_s))
    run.faults._clock = lambda: phase_end_s
    run.faults.end()
    outcome = RunOutcome([], [], run.measurements, run.checker, run.faults.faults, [], (0, 9), {})
    outcome.program = ProgramExit("true", 0, phase_end_s, None)
    assert results.summarize("fake", run.system, run.plan, outcome, 0.0)["verdict"] == verdict


def test_run_skips_unsupported_eviction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    fake = FakeSystem()
    fake.faults = frozenset()
    monkeypatch.setattr("jepsen_like.live.command.select_system", lambda *_: fake)
    flags = ["--evict", "--faults", "none", "--seconds", "0.1", "--workloads", "register"]
    assert main(["run", *flags, "--out", str(tmp_path)]) == 0
    assert "skipped: --evict, because" in capsys.readouterr().out


@pytest.mark.parametrize("defect", DEFECTS)
def test_run_detects_defect(defect: str, tmp_path: Path) -> None:
    outcome, run = run_fake(FakeSystem(defect), tmp_path, operations=4000)
    kinds = {violation.kind for violation in outcome.violations}
    expected = "stale read too old" if defect == "too stale" else "not linearizable"
    assert expected in kinds, outcome.violations
    assert kinds <= {"not linearizable", "stale read too old"}
    assert all(1 <= len(violation.evidence) <= 8 for violation in outcome.violations)
    summary = results.summarize("fake", run.system, run.plan, outcome, 0.0)
    assert results.verdict(summary) is Verdict.INVALID
    assert {x["name"] for x in summary["checks"] if x["result"] == "failed"} <= {*DEFECTS[defect]}
    results.write(tmp_path, summary, outcome)
    assert "class='culprit'" in (tmp_path / "report.html").read_text()


def test_unexpected_node_exit_is_a_violation(tmp_path: Path) -> None:
    fake = FakeSystem()
    fake.down.add("n3")
    outcome, _ = run_fake(fake, tmp_path, seconds=0.5)
    assert "node exited" in {violation.kind for violation in outcome.violations}


def test_run_stops_when_a_fault_cannot_be_ended(tmp_path: Path) -> None:
    class Stuck(FakeSystem):
        async def resume(self, node: str) -> None:
            raise OSError("cannot resume")

    plan = RunPlan(3600.0, 1, True, ("register",), (Fault(0.1, 0.1, "pause-one", 1),))
    with pytest.raises(ExceptionGroup) as raised:
        uvloop.run(asyncio.wait_for(LiveRun(Stuck(), plan, tmp_path).execute(), 60))
    assert raised.group_contains(OSError, match="cannot resume")


def test_run_with_undecided_key_is_not_valid(tmp_path: Path) -> None:
    outcome, run = run_fake(FakeSystem(), tmp_path, seconds=0.3, operations=1000)
    outcome.undecided.append("r1")
    assert results.summarize("fake", run.system, run.plan, outcome, 0.0)["verdict"] == "undecided"


def test_checker_times_out_and_leaves_keys_undecided(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Every checker process, including those during the run, starts with a sleep and is too late.
    pool = history_checker.start_pool
    monkeypatch.setattr(
        history_checker, "start_pool", lambda processes, *_: pool(processes, time.sleep, 60.0)
    )
    fake = FakeSystem()
    plan = RunPlan(0.5, 1, True, ("register",), (), rate=0.0, concurrency=8, check_seconds=0.0)
    outcome = uvloop.run(LiveRun(fake, plan, tmp_path).execute())
    assert results.summarize("fake", fake, plan, outcome, 0.0)["verdict"] == "undecided"
    assert outcome.undecided


def test_schedule_is_determined_by_seed() -> None:
    families = nemeses.FAMILIES
    assert schedule_for_seed(7, 300.0, families) == schedule_for_seed(7, 300.0, families)
    assert schedule_for_seed(7, 300.0, families) != schedule_for_seed(8, 300.0, families)
    assert schedule_for_seed(7, 300.0, ()) == ()


def test_schedule_uses_all_families_evenly() -> None:
    faults = schedule_for_seed(3, 600.0, nemeses.FAMILIES)
    seen = [fault.family for fault in faults]
    counts = {family: seen.count(family) for family in nemeses.FAMILIES}
    assert min(counts.values()) >= 1
    assert max(counts.values()) - min(counts.values()) <= 2


def test_only_supported_faults_are_selected() -> None:
    fake = FakeSystem()
    supported = select_families("all", fake, durable=True)
    assert "kill-all" in supported and "partition-one" not in supported and "wipe" not in supported
    assert "kill-all" not in select_families("all", fake, durable=False)
    assert select_families("kill,pause-one", fake, durable=True) == (
        "kill-one",
        "kill-leader",
        "kill-minority",
        "kill-all",
        "pause-one",
    )
    assert select_families("none", fake, durable=True) == ()
    with pytest.raises(UsageError, match="unknown fault family earthquake"):
        select_families("earthquake", fake, durable=True)
    with pytest.raises(UsageError, match=r"does not support wipe; supported faults: .*kill-one"):
        select_families("wipe", fake, durable=True)
    fake.faults = frozenset()
    with pytest.raises(UsageError, match="does not support all; supported faults: none"):
        select_families("all", fake, durable=True)


@pytest.mark.parametrize("faults", ["delay", "rate", "orphan", "loss,delay", "all,rate"])
def test_run_rejects_faults_that_namespaces_cannot_inject(
    faults: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = ["--system", "netns", "--faults", faults, "--out", str(tmp_path)]
    assert main(["run", *arguments]) == 2
    assert f"does not support {faults.split(',')[-1]};" in capsys.readouterr().err


@pytest.mark.parametrize("groups", ["0", "-1", "257"])
def test_run_rejects_out_of_range_groups(groups: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "--groups", groups]) == 2
    assert "--groups must be between 1 and 256" in capsys.readouterr().err


def test_only_supported_workloads_are_selected() -> None:
    fake = FakeSystem()
    fake.operations |= {workloads.PYTHON}
    assert select_workloads("all", fake) == workloads.NAMES
    assert select_workloads("counter,register", fake) == ("register", "counter")
    fake.operations = frozenset({"get", "set"})
    fake.faults = frozenset()
    assert select_workloads("all", fake) == ("register", "set")
    with pytest.raises(UsageError, match="does not support workload 'counter'"):
        select_workloads("counter", fake)
    with pytest.raises(UsageError, match="only read keys that other workloads write"):
        select_workloads("stale", FakeSystem())


def test_run_writes_verdict_json(tmp_path: Path) -> None:
    fake = FakeSystem()
    outcome, run = run_fake(fake, tmp_path, seconds=0.3, operations=1000)
    results.write(tmp_path, results.summarize("fake", fake, run.plan, outcome, 0.0), outcome)
    assert json.loads((tmp_path / "verdict.json").read_text())["verdict"] == "valid"
