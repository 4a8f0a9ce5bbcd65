"""Tests that a violation is described in plain words, and only as far as the history proves."""

from dataclasses import replace
from typing import Any

import pytest

from jepsen_like.checkers import staleness
from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import check
from jepsen_like.checkers.models import CacheModel, Tolerance

SECOND = 10**9
Step = tuple[str, tuple[Any, ...], Any]
SET_A = ("set", ("a",), None)
SET_B = ("set", ("b",), None)
GET_A = ("get", (), "a")
GET_B = ("get", (), "b")
GET_NONE = ("get", (), None)


def serial(*steps: Step) -> list[Operation]:
    """Return operations that do not overlap, and end at 1 s, 2 s and so on."""
    return [
        Operation(0, op, "k", args, result, at * SECOND - 1, at * SECOND, True)
        for at, (op, args, result) in enumerate(steps, 1)
    ]


def describe(history: list[Operation]) -> str:
    (report,) = check(history, model=CacheModel(Tolerance(strict_expiry_from=0))).invalid_keys
    return str(report)


def append(key: str, text: str) -> Step:
    return "txn", (("append", key, text),), (None,)


def test_description_names_the_read_and_the_write() -> None:
    assert describe(serial(SET_A, SET_B, GET_A)) == (
        'lost write or stale read on key k: get() returned "a" at 3.000 s, as if set("b"),'
        " acknowledged at 2.000 s, had not happened"
    )


@pytest.mark.parametrize(
    ("steps", "anomaly", "evidence"),
    [
        ([SET_A, SET_B, GET_A, GET_B], "stale read", "a read at 4.000 s"),
        ([SET_A, SET_B, GET_NONE, GET_NONE], "lost write", 'as if set("b")'),
        ([SET_A, SET_B, GET_A, SET_B, GET_B], "lost write or stale read", 'as if set("b")'),
        ([SET_A, ("del", (), True), GET_A], "lost write or stale read", "as if del()"),
        ([SET_A, SET_B, ("cas", ("a", "c"), True)], "lost write or stale read", 'as if set("b")'),
        ([("incr", (5,), 5), ("incr", (1,), 1)], "lost write or stale read", "as if incr(5)"),
        ([("incr", (2,), 2), ("incr", (-2,), -2)], "wrong count", "as if incr(2)"),
        ([("incr", (1,), 1), ("incr", (1,), 3)], "impossible result", "incr(1) returned 1"),
        ([GET_A], "impossible result", "no order"),
        ([("set", ("a", 1), None), GET_A], "late expiration", "TTL"),
        (
            [("set", ("a", 9000), None), GET_NONE, GET_NONE],
            "lost write, stale read or early expiration",
            'as if set("a", 9000)',
        ),
        (
            [append("x", "1"), append("y", "2"), ("txn", (("get", "x"),), (None,))],
            "lost write or stale read",
            "as if [append x 1]",
        ),
        (
            [append("x", "1"), append("x", "2"), ("txn", (("get", "x"),), ("2",))],
            "lost write or stale read",
            "as if [append x 1]",
        ),
        (
            [("commands", (("RPUSH", "l", "1"),), (1,)), ("commands", (("LLEN", "l"),), (0,))],
            "lost write or stale read",
            "as if [RPUSH l 1]",
        ),
    ],
)
def test_anomaly_is_named(steps: list[Step], anomaly: str, evidence: str) -> None:
    text = describe(serial(*steps))
    assert text.startswith(f"{anomaly} on key k: ") and evidence in text


def test_write_with_unknown_outcome_is_not_called_acknowledged() -> None:
    history = serial(SET_A, SET_B, GET_B, GET_A)
    history[1] = replace(history[1], ok=None, end=None)
    assert describe(history).endswith('"a" at 4.000 s, although get() returned "b" at 3.000 s')


def test_two_concurrent_winners_are_both_named() -> None:
    history = serial(("cas", (None, "a"), True), ("cas", (None, "b"), True))
    assert describe([replace(x, start=0) for x in history]) == (
        'conflicting results on key k: cas(null, "b") succeeded at 2.000 s, although'
        ' cas(null, "a") succeeded at 1.000 s'
    )


def test_visible_rejected_write_is_named() -> None:
    write, read = serial(SET_A, GET_A)
    assert describe([replace(write, ok=False), read]).startswith("rejected write applied")


def test_culprit_is_found_within_a_pipeline() -> None:
    history = [replace(x, start=0, end=SECOND, pipeline=1) for x in serial(SET_A, SET_B, GET_A)]
    assert 'get() returned "a" at 1.000 s, as if set("b")' in describe(history)


@pytest.mark.parametrize(
    ("steps", "ends"),
    [
        ([SET_A, GET_A, SET_B, GET_B, GET_A, GET_B], [5, 1, 3, 6]),
        ([SET_A, GET_A, GET_NONE, GET_NONE, GET_NONE], [3, 1, 5]),
        ([SET_B, ("set", ("a", 1), None), GET_A], [3, 2]),
        ([("incr", (1,), 1), ("incr", (1,), 2), ("incr", (1,), 4), SET_A], [3, 2]),
        ([append("x", "1"), append("y", "2"), ("txn", (("get", "x"),), (None,))], [3, 1]),
        ([SET_A, GET_A, SET_B, GET_B, ("stale", (10,), "a")], [5, 1, 3]),
        ([SET_A, ("stale", (10,), None)], [2, 1]),
        ([("stale", (10,), "a"), SET_A], [1, 2]),
        ([("set", ("a", 1), None), ("stale", (10,), "a")], [2, 1]),
    ],
)
def test_evidence_has_only_the_relevant_operations(steps: list[Step], ends: list[int]) -> None:
    history = serial(*steps)
    tolerance = Tolerance(strict_expiry_from=0)
    invalid = check(history, model=CacheModel(tolerance)).invalid_keys
    evidence = (invalid or staleness.check(history, tolerance))[0].evidence
    assert [x.end for x, _ in evidence] == [end * SECOND for end in ends]
