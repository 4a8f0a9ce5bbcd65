"""Tests of a worker's figures and of the bounded key pool, in virtual time."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.clients import keys, worker
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected
from jepsen_like.clients.workloads import Workload, kinds_of
from jepsen_like.live.verdict import results
from jepsen_like.live.verdict.history_checker import HistoryChecker, tolerance_of
from jepsen_like.live.verdict.outcome import RunOutcome, RunPlan
from tests.support.jepsen.fake_system import FakeSystem

RATE = 50.0
SECONDS = 100.0


class VirtualRun(FakeSystem):
    """A system, its client and the clock of its only worker."""

    def __init__(self) -> None:
        super().__init__()
        self.now_s = 0.0
        self.latency_s = 0.001
        self.outage = (0.0, 0.0)
        self.late_writes: dict[str, tuple[Any, ...]] | None = None
        """If set, the first write of each key times out, and is applied after its deletion."""
        self.histories: list[list[Operation]] = []

    def connect(self, node: str, protocol: str) -> Client:
        return self

    async def close(self) -> None:
        pass

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        await self.sleep(self.latency_s)
        if self.outage[0] <= self.now_s < self.outage[1]:
            raise Rejected("down")
        if op == "batch":
            return [self.apply(*part) for part in args]
        if self.late_writes is not None and op == "set" and key not in self.late_writes:
            self.late_writes[key] = args
            raise OutcomeUnknown("timeout")
        result = self.apply(op, key, args)
        if self.late_writes and op == "del" and self.late_writes[key]:
            self.apply("set", key, self.late_writes[key])
            self.late_writes[key] = ()
        return result

    async def sleep(self, seconds: float) -> None:
        self.now_s += seconds
        if self.now_s >= SECONDS:
            self.pool.end()
        self.pool.fill(self.now_s)
        self.pool.schedule_final_operations(self.now_s)
        self.worker.stopped = self.now_s >= SECONDS + 10

    def summarize(self, workload: str = "register", rate: float = RATE) -> results.RunSummary:
        rng = random.Random(1)
        measurements = Measurements(load_end_s=SECONDS)
        self.measurements = measurements
        self.pool = keys.BoundedKeyPool(
            kinds_of([workload]), lambda key: self.histories.append(key.operations)
        )
        self.pool.fill(0.0)
        shared = worker.WorkerContext(
            self,
            self.pool,
            measurements,
            worker.Pacing(rate),
            lambda: int(self.now_s * 1e9),
            pytest.fail,
        )
        requests = Workload(0, rng, self.pool, self, "one", [workload])
        self.worker = worker.Worker(0, 1, "one", rng, shared, requests)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(worker, "asyncio", SimpleNamespace(sleep=self.sleep))
            asyncio.run(self.worker.run())
        checker = HistoryChecker(Path(), tolerance_of(self))
        outcome = RunOutcome([], [], measurements, checker, [], [], (0.0, SECONDS), {})
        outcome.unread_keys = self.pool.open_count
        outcome.cases.operations[keys.KeyKind.REGISTER] = measurements.by_op.total()
        plan = RunPlan(SECONDS, 0, True, (workload,), (), rate, concurrency=1)
        return results.summarize("fake", self, plan, outcome, 0.0)


def test_healthy_system_is_fully_available() -> None:
    summary = VirtualRun().summarize()
    assert (summary["verdict"], summary["availability"]) == ("valid", 1.0)
    assert summary["latency_ms"]["p50"] == pytest.approx(1.0, rel=0.05)
    assert summary["overload"] is None


@pytest.mark.parametrize("workload", ["register", "batch"])
@pytest.mark.parametrize("outage", [(20.0, 70.0), (50.0, 104.0)])
def test_outage_counts_every_request_that_was_due(
    workload: str, outage: tuple[float, float]
) -> None:
    run = VirtualRun()
    run.outage = outage
    summary = run.summarize(workload)
    assert summary["requests_due"] == pytest.approx(RATE * SECONDS, rel=0.03)
    assert summary["availability"] == pytest.approx(0.5, abs=0.02)
    assert summary["latency_ms"]["p99"] < 3000
    assert 0 < summary["failed"] < summary["unsent"]
    assert summary["overload"] is None


def test_short_outage_delays_the_requests_behind_it() -> None:
    run = VirtualRun()
    run.outage = (20.0, 22.0)
    assert run.summarize()["unsent"] > 0
    assert run.measurements.waits.latency_ms(0.998) > 100


def test_saturated_clients_are_reported() -> None:
    run = VirtualRun()
    run.latency_s = 2 / RATE
    summary = run.summarize()
    assert summary["availability"] == pytest.approx(0.5, abs=0.02)
    assert summary["latency_ms"]["p50"] == pytest.approx(1000 * run.latency_s, rel=0.05)
    assert summary["wait_ms"]["p50"] > 10 * summary["latency_ms"]["p50"]
    assert "raise --concurrency" in results.format_summary(summary)


def test_unlimited_rate_has_no_figures() -> None:
    run = VirtualRun()
    run.latency_s = 0.1
    summary = run.summarize(rate=0.0)
    assert summary["availability"] is None and summary["latency_ms"]["p99"] is None


@pytest.mark.parametrize(
    ("outage", "reason"),
    [((0.0, 104.0), "no write succeeded"), ((90.0, 999.0), "could not be read")],
)
def test_unverified_run_is_undecided(outage: tuple[float, float], reason: str) -> None:
    run = VirtualRun()
    run.outage = outage
    summary = run.summarize()
    assert summary["verdict"] == "undecided" and reason in results.format_summary(summary)


def test_reused_names_allow_for_late_writes_and_failed_deletions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(keys, "MAX_ELEMENT_NAMES", 50)
    run = VirtualRun()
    run.late_writes = {}
    run.outage = (55.0, 75.0)
    run.summarize("set")
    assert len({history[0].key for history in run.histories}) == 50
    assert len(run.histories) > 100
    assert {check(history).verdict for history in run.histories} == {Verdict.VALID}


def test_elements_are_written_throughout_the_run() -> None:
    run = VirtualRun()
    run.summarize("set", rate=200.0)
    assert {history[0].start // 10**9 for history in run.histories} >= {*range(int(SECONDS))}


def test_key_stays_open_until_it_is_read_back() -> None:
    pool = keys.KeyPool(kinds_of(["set"]), lambda _: False, lambda _: None)
    pool.in_use[keys.KeyKind.ELEMENT].append(key := pool.new(keys.KeyKind.ELEMENT, 0.0))
    pool.end()
    for ok in [False] * 5 + [True] * (keys.FINAL_READS + 1):
        assert pool.next_final() is key
        pool.start(key)
        pool.finish(key, Operation(0, "get", key.name, (), None, 0, 1, ok))
    assert pool.open_count == 0
