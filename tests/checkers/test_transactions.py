"""Tests of strict serializability checking for transactions on the keys of one hash tag."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.checkers.history import HistoryError, Operation, load, parse
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.checkers.transactions import run
from tests.support.jepsen.brute_force import brute_force
from tests.support.repetitions import EXAMPLES


def txn(start: int, end: int | None, args: list[list[Any]], result: list[Any] | None) -> Operation:
    line = {
        "process": start,
        "op": "txn",
        "key": "t",
        "args": args,
        "result": result,
        "start": start,
        "end": end,
        "ok": None if end is None else True,
    }
    return parse(json.dumps(line), start)


def verdict(*history: Operation) -> Verdict:
    return check(history).verdict


def test_micro_operations_see_earlier_writes() -> None:
    state, results = run(
        None,
        [
            ("get", "a"),
            ("append", "a", "1 "),
            ("append", "a", "2 "),
            ("get", "a"),
            ("incr", "n", 3),
            ("incr", "a", 1),
            ("set", "a", "x"),
            ("del", "n"),
            ("get", "n"),
        ],
    )
    assert results == [None, None, None, "1 2 ", 3, None, None, None, None]
    assert state == '{"a": "x"}'
    assert run(state, [("del", "a")])[0] is None


def test_serializable_history_is_valid() -> None:
    assert (
        verdict(
            txn(0, 10, [["append", "a", "1 "], ["incr", "n", 1]], [None, 1]),
            txn(5, 15, [["append", "a", "2 "], ["incr", "n", 1]], [None, 2]),
            txn(20, 30, [["get", "a"], ["get", "n"]], ["1 2 ", "2"]),
        )
        is Verdict.VALID
    )


def test_partially_visible_transaction_is_invalid() -> None:
    write = txn(0, 10, [["append", "a", "1 "], ["append", "b", "1 "]], [None, None])
    assert verdict(write, txn(5, 6, [["get", "a"], ["get", "b"]], ["1 ", None])) is Verdict.INVALID
    assert verdict(write, txn(5, 6, [["get", "a"], ["get", "b"]], [None, None])) is Verdict.VALID


def test_write_skew_is_invalid() -> None:
    one = txn(0, 10, [["get", "b"], ["set", "a", "1"]], [None, None])
    other = txn(1, 11, [["get", "a"], ["set", "b", "1"]], [None, None])
    assert verdict(one, other) is Verdict.INVALID  # in any serial order, one would see the other


def test_real_time_order_violation_is_invalid() -> None:
    write = txn(0, 10, [["append", "a", "1 "]], [None])
    assert verdict(write, txn(11, 12, [["get", "a"]], [None])) is Verdict.INVALID


def test_unknown_transaction_is_all_or_nothing() -> None:
    unknown = txn(0, None, [["set", "a", "1"], ["set", "b", "1"]], None)
    read = [["get", "a"], ["get", "b"]]
    assert verdict(unknown, txn(5, 6, read, [None, None])) is Verdict.VALID
    assert verdict(unknown, txn(5, 6, read, ["1", "1"])) is Verdict.VALID
    assert verdict(unknown, txn(5, 6, read, ["1", None])) is Verdict.INVALID
    seen_then_absent = [txn(5, 6, read, ["1", "1"]), txn(7, 8, read, [None, None])]
    assert verdict(unknown, *seen_then_absent) is Verdict.INVALID


@pytest.mark.parametrize(
    "args",
    [
        [],
        [["get"]],
        [["frobnicate", "a"]],
        [["set", "a"]],
        [["set", "a", 1]],
        [["incr", "a", "1"]],
        [["incr", "a", True]],
        ["get"],
    ],
)
def test_malformed_transaction_is_rejected(args: list[Any]) -> None:
    with pytest.raises(HistoryError):
        txn(0, None, args, None)


def test_transaction_round_trips_through_history_file(tmp_path: Path) -> None:
    operation = txn(0, 10, [["append", "a", "1 "], ["get", "a"]], [None, "1 "])
    path = tmp_path / "history.jsonl"
    path.write_text(operation.to_json() + "\n")
    assert load(path) == [operation]


# -- pruning --------------------------------------------------------------------------------------

MICRO_OPS = st.sampled_from(
    ["get a", "append a", "append a", "get r", "set r", "append r", "del a"]
)


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    """Generate a serial history of transactions with imprecise timestamps.

    Some outcomes are unknown, and some results may be wrong.
    """
    state: str | None = None
    history: list[Operation] = []
    for position in range(draw(st.integers(2, 5))):
        micro_ops: list[tuple[str, ...]] = []
        for number, name in enumerate(draw(st.lists(MICRO_OPS, min_size=1, max_size=3))):
            op, key = name.split()
            value = (f"{position}{number} ",) if op in ("append", "set") else ()
            micro_ops.append((op, key, *value))
        after, results = run(state, micro_ops)
        start = 100 + 10 * position - draw(st.integers(0, 25))
        end: int | None = 100 + 10 * position + draw(st.integers(0, 25))
        if draw(st.integers(0, 3)) == 0:
            end = None
            after = draw(st.sampled_from([state, after]))
        elif draw(st.integers(0, 9)) == 0:
            results = [draw(st.sampled_from([None, "00 ", "10 ", "00 10 "])) for _ in results]
        state = after
        history.append(txn(start, end, [list(m) for m in micro_ops], results if end else None))
    return [replace(operation, index=index) for index, operation in enumerate(history)]


@settings(max_examples=6 * EXAMPLES, deadline=None)
@given(histories())
def test_transaction_verdict_matches_brute_force(history: list[Operation]) -> None:
    expected = Verdict.VALID if brute_force(history) else Verdict.INVALID
    assert check(history).verdict is expected


def test_pruning_orders_concurrent_appends_by_later_reads() -> None:
    """With 20 concurrent clients, the search would not finish without ``PrefixReads``."""
    history: list[Operation] = []
    value = ""
    for batch in range(5):
        order = [(batch * 20 + i) * 7 % 100 for i in range(20)]
        start = batch * 100
        history += [txn(start, start + 50, [["append", "a", f"{i} "]], [None]) for i in order[::-1]]
        history.append(txn(start, None, [["set", "r", str(batch)]], None))
        value += "".join(f"{i} " for i in order)
        history.append(txn(start + 60, start + 70, [["get", "a"]], [value]))
    report = check(history, seconds=60, configurations=10_000)
    assert report.verdict is Verdict.VALID
    swapped = value.replace(" 7 ", " x ").replace(" 14 ", " 7 ").replace(" x ", " 14 ")
    history.append(txn(900, 910, [["get", "a"]], [swapped]))
    assert check(history, seconds=60, configurations=10_000).verdict is Verdict.INVALID
