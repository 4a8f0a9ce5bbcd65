"""Tests of which operations count as evidence for a check."""

import pytest

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.keys import KeyKind
from jepsen_like.live.verdict.cases import Cases


def at(
    start: int, op: str, *args: object, result: object = None, ok: bool | None = True, end: int = 0
) -> Operation:
    return Operation(0, op, "k", args, result, start, None if ok is None else end or start + 1, ok)


def test_operations_count_once_their_key_has_been_written() -> None:
    history = [at(0, "get"), at(2, "del"), at(4, "set", "a", ok=None), at(6, "set", "b")]
    history += at(8, "get", ok=False), at(10, "set", "c", 50), at(12, "get", result="c")
    cases = Cases()
    for kind in KeyKind.REGISTER, KeyKind.EXPIRING:
        cases.add(kind, history)
    cases.add(KeyKind.COUNTER, history[:3])
    assert +cases.operations == {KeyKind.REGISTER: 2, KeyKind.EXPIRING: 1}


@pytest.mark.parametrize(
    ("others", "evicted"),
    [
        ([at(0, "set", "a")], True),
        ([at(0, "cas", None, "a", result=True)], True),
        ([at(0, "set", "a"), at(2, "del", ok=False)], True),
        ([], False),
        ([at(0, "cas", "a", "b", result=False)], False),
        ([at(0, "set", "a", ok=None)], False),
        ([at(0, "set", "a", end=11)], False),
        ([at(0, "set", "a"), at(2, "del", result=True)], False),
        ([at(0, "del", ok=None), at(2, "set", "a")], False),
        ([at(0, "set", "a"), at(11, "del", result=True)], False),
    ],
)
def test_miss_is_an_eviction_only_without_another_explanation(
    others: list[Operation], evicted: bool
) -> None:
    cases = Cases()
    cases.add(KeyKind.EVICTABLE, [at(10, "get", end=13), *others])
    assert len(cases.evictions) == evicted


@pytest.mark.parametrize(("written", "read", "count"), [(5, 25, 1), (15, 25, 0), (5, 15, 0)])
def test_protected_key_counts_only_if_it_outlasts_an_evicted_one(
    written: int, read: int, count: int
) -> None:
    cases = Cases()
    cases.add(KeyKind.PROTECTED, [at(written, "set", "a"), at(read, "get", result="a")])
    assert cases.survivals() == 0
    for start, end in (8, 90), (10, 20):
        cases.add(KeyKind.EVICTABLE, [at(start, "set", "a"), at(end, "get")])
    assert cases.survivals() == count
