"""Tests of the dependency-cycle checker for transactions on arbitrary keys."""

import random
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.__main__ import main
from jepsen_like.checkers import linearizability
from jepsen_like.checkers.cycles import check
from jepsen_like.checkers.dependencies import AnomalyType
from jepsen_like.checkers.history import Operation, load
from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.checkers.transactions import run
from tests.support.paths import ROOT
from tests.support.repetitions import EXAMPLES

HISTORIES = ROOT / "tests/checkers/histories"
MicroOps = list[tuple[Any, ...]]


def anomalies(history: Sequence[Operation]) -> set[AnomalyType]:
    return {anomaly.kind for anomaly in check(history).anomalies}


# -- saved examples -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "anomaly", "proof"),
    [
        (
            "aborted_read",
            AnomalyType.ABORTED_READ,
            'T1 aborted, but T2 read "1 ", which T1 appended',
        ),
        (
            "intermediate_read",
            AnomalyType.INTERMEDIATE_READ,
            'T2 saw only part of T1: it read "1 ", but not the element that T1 appended next',
        ),
        (
            "incompatible_orders",
            AnomalyType.INCOMPATIBLE_ORDER,
            'T1 read "2 1 ", but T2 read "1 2 "',
        ),
        (
            "applied_twice",
            AnomalyType.DUPLICATE_ELEMENTS,
            'T1 appended "1 " once, but it occurs more than once in the value that T2 read',
        ),
        ("dirty_write", AnomalyType.DIRTY_WRITE, 'T1 wrote "1 " to x, and T2 later wrote "2 "'),
        (
            "circular_information_flow",
            AnomalyType.CIRCULAR_FLOW,
            'T2 read x after T1 wrote "1 "',
        ),
        ("lost_update", AnomalyType.LOST_UPDATE, 'T2 read "1 " from x before T1 wrote "2 "'),
        ("read_skew", AnomalyType.READ_SKEW, 'T2 read y after T1 wrote "2"'),
        (
            "write_skew",
            AnomalyType.WRITE_SKEW,
            'T1 read nothing from alice before T2 wrote "off"',
        ),
        ("real_time", AnomalyType.REAL_TIME, "T1 completed before T2 began"),
        ("stale_read", AnomalyType.REAL_TIME, "T1 completed before T2 began"),
    ],
)
def test_anomaly_is_classified_and_explained(name: str, anomaly: AnomalyType, proof: str) -> None:
    found = check(load(HISTORIES / f"{name}.jsonl")).anomalies[0]
    assert found.kind is anomaly
    assert any(proof in line for line in found.proof), str(found)


@pytest.mark.parametrize(
    ("name", "status", "text"),
    [
        ("write_skew", 1, "write skew (G2):\n  T1 = [1]"),
        (
            "mixed_key",
            2,
            "(unsupported operations: set): x",
        ),
    ],
)
def test_check_cycles_command_reports_verdict(
    name: str, status: int, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--cycles", str(HISTORIES / f"{name}.jsonl")]) == status
    assert text in capsys.readouterr().out


def test_transaction_that_reads_its_own_append_twice_is_an_anomaly() -> None:
    micro_ops = ("append", "a", "1 "), ("get", "a")
    history = [Operation(1, "txn", "", micro_ops, (None, "1 1 "), 5, 6, True, 0)]
    assert anomalies(history) == {AnomalyType.INTERNAL}


def test_read_of_an_unwritten_element_is_an_anomaly() -> None:
    history = [Operation(1, "txn", "", (("get", "a"),), ("1 ",), 5, 6, True, 0)]
    assert anomalies(history) == {AnomalyType.UNWRITTEN}


# -- serial executions ----------------------------------------------------------------------------


class Execution:
    """A serial execution of transactions, recorded with imprecise client timestamps."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.state: str | None = None
        self.history: list[Operation] = []
        self.written = 0

    def write(self, key: str) -> tuple[Any, ...]:
        self.written += 1
        return ("append", key, f"{self.written} ")

    def run_random(self, count: int) -> None:
        """Run ``count`` random transactions, some aborted and some with an unknown outcome."""
        rng = self.rng
        for _ in range(count):
            keys = rng.choices("abcde", k=rng.randint(1, 4))
            micro_ops = [("get", key) if rng.random() < 0.5 else self.write(key) for key in keys]
            after, results = run(self.state, micro_ops)
            ok = rng.choices([True, None, False], [8, 1, 1])[0]
            if ok or (ok is None and rng.random() < 0.5):
                self.state = after
            self.record(micro_ops, results, ok)

    def record(self, micro_ops: MicroOps, results: list[Any], ok: bool | None = True) -> None:
        """Append a transaction to the history, as its client observed it."""
        now = len(self.history) * 10
        index = len(self.history)
        start, end = now - self.rng.randint(0, 50), now + self.rng.randint(0, 50)
        args = tuple(micro_ops)
        result = tuple(results) if ok else None
        self.history.append(
            Operation(index, "txn", "", args, result, start, end if ok else None, ok, index)
        )

    def write_skew(self, one: str, other: str) -> None:
        """Inject write skew: two transactions read both keys from one state, and each writes
        one.
        """
        before = self.state
        reads: MicroOps = [("get", one), ("get", other)]
        first, second = [*reads, self.write(one)], [*reads, self.write(other)]
        self.record(first, run(before, first)[1])
        self.record(second, run(before, second)[1])
        self.state = run(run(before, first)[0], second)[0]

    def lost_update(self, key: str, _: str) -> None:
        """Inject a lost update: two transactions read and write the key from the same state."""
        before = self.state
        for _ in "12":
            micro_ops = [("get", key), self.write(key)]
            self.state, results = run(before, micro_ops)
            self.record(micro_ops, results)

    def read_skew(self, one: str, other: str) -> None:
        """Inject read skew: a transaction reads one key before and the other after an update."""
        before = self.state
        micro_ops = [("get", one), ("get", other), self.write(one), self.write(other)]
        self.state, results = run(before, micro_ops)
        self.record(micro_ops, results)
        seen = [run(before, [("get", one)])[1][0], run(self.state, [("get", other)])[1][0]]
        self.record([("get", one), ("get", other)], seen)


@settings(max_examples=2 * EXAMPLES, deadline=None)
@given(st.integers(0, 2**32), st.integers(0, 80))
def test_serial_execution_has_no_anomaly(seed: int, count: int) -> None:
    execution = Execution(seed)
    execution.run_random(count)
    report = check(execution.history)
    assert not report.anomalies, str(report.anomalies[0])
    assert not report.skipped


@pytest.mark.parametrize(
    ("inject", "anomaly"),
    [
        (Execution.write_skew, AnomalyType.WRITE_SKEW),
        (Execution.lost_update, AnomalyType.LOST_UPDATE),
        (Execution.read_skew, AnomalyType.READ_SKEW),
    ],
)
@settings(max_examples=EXAMPLES, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    before=st.integers(0, 30),
    after=st.integers(0, 30),
    keys=st.permutations("abcde"),
)
def test_injected_anomaly_is_always_detected(
    inject: Callable[[Execution, str, str], None],
    anomaly: AnomalyType,
    seed: int,
    before: int,
    after: int,
    keys: list[str],
) -> None:
    execution = Execution(seed)
    execution.run_random(before)
    inject(execution, keys[0], keys[1])
    execution.run_random(after)
    assert anomaly in anomalies(execution.history)


@settings(max_examples=3 * EXAMPLES, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 6))
def test_history_with_anomaly_is_not_linearizable(seed: int, count: int) -> None:
    """Updates are dropped at random. The linearizability checker serves as the oracle."""
    execution = Execution(seed)
    rng = execution.rng
    while len(execution.history) < count:
        before = execution.state
        execution.run_random(1)
        if rng.random() < 0.3:
            execution.state = before
    if anomalies(execution.history):
        assert linearizability.check(execution.history).verdict is Verdict.INVALID
