"""Transactions on any keys, judged by cycles of their dependencies."""

from __future__ import annotations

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
from jepsen_like.checkers.history import Operation, load, parse
from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.checkers.transactions import run
from tests.support.paths import ROOT

HISTORIES = ROOT / "tests/checkers/histories"
Micros = list[tuple[Any, ...]]


def anomalies(history: Sequence[Operation]) -> set[AnomalyType]:
    return {anomaly.kind for anomaly in check(history).anomalies}


# -- saved examples -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "anomaly", "proof"),
    [
        (
            "aborted_read",
            AnomalyType.ABORTED_READ,
            'T1 was aborted, but T2 read "1 ", which it had appended',
        ),
        (
            "intermediate_read",
            AnomalyType.INTERMEDIATE_READ,
            'T2 read "1 ", but not yet what T1 appended after it',
        ),
        (
            "incompatible_orders",
            AnomalyType.INCOMPATIBLE_ORDER,
            'T1 read "2 1 ", but T2 read "1 2 "',
        ),
        (
            "applied_twice",
            AnomalyType.DUPLICATE_ELEMENTS,
            'T1 appended "1 " once, and T2 read it twice',
        ),
        ("dirty_write", AnomalyType.DIRTY_WRITE, 'T1 wrote "1 " to x, and T2 wrote "2 " later'),
        (
            "circular_information_flow",
            AnomalyType.CIRCULAR_FLOW,
            'T2 read x after T1 had written "1 "',
        ),
        ("lost_update", AnomalyType.LOST_UPDATE, 'T2 read x, and saw "1 ", not yet "2 " of T1'),
        (
            "lost_update_register",
            AnomalyType.LOST_UPDATE,
            'T1 read x, and saw "1", not yet "3" of T2',
        ),
        ("lost_update_counter", AnomalyType.LOST_UPDATE, "T2 read n, and saw 0, not yet 1 of T1"),
        ("read_skew", AnomalyType.READ_SKEW, 'T2 read y after T1 had written "2"'),
        (
            "write_skew",
            AnomalyType.WRITE_SKEW,
            'T1 read alice, and saw nothing, not yet "off" of T2',
        ),
        ("real_time", AnomalyType.REAL_TIME, "T1 had ended when T2 began"),
        ("stale_read", AnomalyType.REAL_TIME, "T1 had ended when T2 began"),
    ],
)
def test_an_anomaly_is_named_and_explained(name: str, anomaly: AnomalyType, proof: str) -> None:
    found = check(load(HISTORIES / f"{name}.jsonl")).anomalies[0]
    assert found.kind is anomaly
    assert any(proof in line for line in found.proof), str(found)


@pytest.mark.parametrize(
    ("name", "status", "text"),
    [
        ("write_skew", 1, "write skew (G2):\n  T1 = [1]"),
        ("mixed_key", 2, "not judged, since it is used by append, set: x"),
    ],
)
def test_a_file_is_judged(
    name: str, status: int, text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["check", "--cycles", str(HISTORIES / f"{name}.jsonl")]) == status
    assert text in capsys.readouterr().out


def test_values_that_were_there_at_the_beginning_are_no_mystery() -> None:
    """Lists, counters and registers alike."""
    history = [
        parse(f'{{"op": "set", "key": "{key}", "args": ["{value}"], "start": null}}', place)
        for place, (key, value) in enumerate([("a", "x y "), ("n", "5"), ("r", "z")])
    ]
    micros = [("get", "a"), ("append", "a", "1 "), ("incr", "n", 2), ("get", "r")]
    read = Operation(1, "txn", "", tuple(micros), ("x y ", None, 7, "z"), 5, 6, True, 3)
    assert check([*history, read]).anomalies == ()
    assert {x.kind for x in check([read]).anomalies} == {AnomalyType.UNWRITTEN}
    blind = Operation(1, "txn", "", (("get", "r"), ("get", "a")), (None, None), 5, 6, True, 3)
    assert anomalies([*history, blind]) == {AnomalyType.REAL_TIME}


# -- serial executions ----------------------------------------------------------------------------


class Execution:
    """Transactions that are done one after the other, of which clients know roughly when."""

    def __init__(self, seed: int, deletes: bool = False) -> None:
        self.draw = random.Random(seed)
        self.deletes = deletes
        self.state: str | None = None
        self.history: list[Operation] = []
        self.written = 0

    def write(self, key: str) -> tuple[Any, ...]:
        """A write to a list (a, b), a register (r, s) or a counter (n)."""
        self.written += 1
        if self.deletes and self.draw.random() < 0.05:
            return ("del", key)
        if key == "n":
            return ("incr", key, self.draw.randint(1, 3))
        if key in "ab":
            return ("append", key, f"{self.written} ")
        return ("set", key, str(self.written))

    def some(self, count: int) -> None:
        """Do any transactions. Some are aborted, and of some nobody knows whether they happened."""
        draw = self.draw
        for _ in range(count):
            keys = draw.choices("abrsn", k=draw.randint(1, 4))
            micros = [("get", key) if draw.random() < 0.5 else self.write(key) for key in keys]
            after, answers = run(self.state, micros)
            ok = draw.choices([True, None, False], [8, 1, 1])[0]
            if ok or (ok is None and draw.random() < 0.5):
                self.state = after
            self.told(micros, answers, ok)

    def told(self, micros: Micros, answers: list[Any], ok: bool | None = True) -> None:
        """Add what a client saw."""
        now, place = len(self.history) * 10, len(self.history)
        start, end = now - self.draw.randint(0, 50), now + self.draw.randint(0, 50)
        args, result = tuple(micros), tuple(answers) if ok else None
        self.history.append(
            Operation(place, "txn", "", args, result, start, end if ok else None, ok, place)
        )

    def write_skew(self, one: str, other: str) -> None:
        """Each of two transactions reads both keys, and writes one, from the same state."""
        before = self.state
        reads: Micros = [("get", one), ("get", other)]
        first, second = [*reads, self.write(one)], [*reads, self.write(other)]
        self.told(first, run(before, first)[1])
        self.told(second, run(before, second)[1])
        self.state = run(run(before, first)[0], second)[0]

    def lost_update(self, key: str, _: str) -> None:
        """The second of two transactions writes what it has made of the state before the first."""
        before = self.state
        for _ in "12":
            micros = [("get", key), self.write(key)]
            self.state, answers = run(before, micros)
            self.told(micros, answers)

    def read_skew(self, one: str, other: str) -> None:
        """A transaction reads one key before another transaction, and the other key after it."""
        before = self.state
        micros = [("get", one), ("get", other), self.write(one), self.write(other)]
        self.state, answers = run(before, micros)
        self.told(micros, answers)
        seen = [run(before, [("get", one)])[1][0], run(self.state, [("get", other)])[1][0]]
        self.told([("get", one), ("get", other)], seen)


@settings(max_examples=150, deadline=None)
@given(st.integers(0, 2**32), st.integers(0, 80))
def test_a_serial_execution_has_no_anomaly(seed: int, count: int) -> None:
    execution = Execution(seed, deletes=True)
    execution.some(count)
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
@settings(max_examples=80, deadline=None)
@given(
    seed=st.integers(0, 2**32),
    before=st.integers(0, 30),
    after=st.integers(0, 30),
    keys=st.permutations("abrsn"),
)
def test_an_anomaly_in_a_serial_execution_is_always_found(
    inject: Callable[[Execution, str, str], None],
    anomaly: AnomalyType,
    seed: int,
    before: int,
    after: int,
    keys: list[str],
) -> None:
    execution = Execution(seed)
    execution.some(before)
    inject(execution, keys[0], keys[1])
    execution.some(after)
    assert anomaly in anomalies(execution.history)


@settings(max_examples=300, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 6))
def test_a_history_with_an_anomaly_is_not_linearizable(seed: int, count: int) -> None:
    """Answers are mixed up at random; the search over all orders has the last word."""
    execution = Execution(seed, deletes=True)
    draw = execution.draw
    while len(execution.history) < count:
        before = execution.state
        execution.some(1)
        if draw.random() < 0.3:
            execution.state = before
    if anomalies(execution.history):
        assert linearizability.check(execution.history).verdict is Verdict.INVALID
