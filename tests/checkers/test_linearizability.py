"""Tests of the linearizability checker: against brute force, on known cases, and at scale."""

import random
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.checkers.models import CacheModel, State, Tolerance
from tests.support.jepsen.brute_force import brute_force
from tests.support.repetitions import EXAMPLES


def op(
    process: int, name: str, args: Sequence[Any], result: Any, start: int, end: int | None
) -> Operation:
    """Build an operation. Its outcome is unknown if ``end`` is None."""
    ok = None if end is None else True
    return Operation(process, name, "k", tuple(args), result, start, end, ok)


def verdict(*operations: Operation) -> Verdict:
    return check(operations).verdict


# -- brute force ----------------------------------------------------------------------------------


values = st.sampled_from(["1", "2"])
shapes = st.one_of(
    st.tuples(st.just("get"), st.just(()), st.sampled_from([None, "1", "2", "3"])),
    st.tuples(st.just("set"), st.tuples(values), st.sampled_from([None, True, False])),
    st.tuples(st.just("set"), st.tuples(values, st.just(1)), st.none()),
    st.tuples(st.just("cas"), st.tuples(st.sampled_from([None, "1", "2"]), values), st.booleans()),
    st.tuples(st.just("incr"), st.tuples(st.just(1)), st.sampled_from([1, 2, 3])),
    st.tuples(st.just("del"), st.just(()), st.sampled_from([None, True, False])),
)


@st.composite
def histories(draw: st.DrawFn) -> list[Operation]:
    operations = []
    for index in range(draw(st.integers(1, 5))):
        name, args, result = draw(shapes)
        start = draw(st.integers(0, 6)) * 500_000
        length = draw(st.integers(0, 4)) * 500_000
        ok = draw(st.sampled_from([True, True, True, None, False]))
        end = start + length if ok is True else None
        pipeline = draw(st.sampled_from([None, 0, 1]))
        same_pipeline = [
            x for x in operations if x.ok is True and x.pipeline == pipeline is not None
        ]
        if same_pipeline and ok is True:
            start, end = same_pipeline[0].start, same_pipeline[0].end
        operations.append(
            Operation(index, name, "k", args, result, start, end, ok, index, pipeline)
        )
    return operations


@settings(max_examples=6 * EXAMPLES, deadline=None)
@given(histories())
def test_linearizability_verdict_matches_brute_force(history: list[Operation]) -> None:
    expected = Verdict.VALID if brute_force(history) else Verdict.INVALID
    assert check(history).verdict is expected


@st.composite
def serial_histories(draw: st.DrawFn) -> list[Operation]:
    """Generate a serial history with unique written values and imprecise timestamps.

    Some outcomes are unknown, and some results may be wrong.
    """
    model = CacheModel()
    state = State()
    history: list[Operation] = []
    for position in range(draw(st.integers(2, 6))):
        seen = state.value if draw(st.booleans()) else draw(st.sampled_from([None, "v0", "v1"]))
        name = draw(st.sampled_from(["get", "set", "get", "set", "cas", "del"]))
        args = {"set": (f"v{position}",), "cas": (seen, f"v{position}")}.get(name, ())
        result: Any = None
        if name == "get":
            result = seen
        elif name == "cas":
            result = state.value == seen
        elif name == "del":
            result = state.value is not None
        start = 100 + 10 * position - draw(st.integers(0, 25))
        end: int | None = 100 + 10 * position + draw(st.integers(0, 25))
        after = model.step(state, op(position, name, args, None, start, None))
        assert after is not None
        if draw(st.integers(0, 3)) == 0:
            end = None
            result = None
            after = draw(st.sampled_from([state, after]))
        history.append(replace(op(position, name, args, result, start, end), index=position))
        state = after
    return history


@settings(max_examples=6 * EXAMPLES, deadline=None)
@given(serial_histories())
def test_linearizability_verdict_matches_brute_force_with_unique_values(
    history: list[Operation],
) -> None:
    expected = Verdict.VALID if brute_force(history) else Verdict.INVALID
    assert check(history).verdict is expected


def test_search_prefers_operations_that_observed_absent_key() -> None:
    """10 writes that created the key, 10 that may have, and 9 deletions are all concurrent.

    The search must not start with a write that only may have created the key.
    """
    history = []
    for i in range(10):
        history += [
            op(i, "set", [f"a{i}"], None, 10, 90 + i),
            op(i, "set", [f"b{i}"], True, 10, 110 + i),
        ]
        if i:
            history.append(op(i, "del", [], True, 10, 100 + i))
    assert check(history, configurations=2_000).verdict is Verdict.VALID


@pytest.mark.parametrize("end", [25, None])
def test_value_written_twice_may_reappear(end: int | None) -> None:
    history = [
        op(1, "set", ["x"], None, 0, 10),
        op(1, "set", ["y"], None, 13, 20),
        op(1, "get", [], "y", 21, 22),
        op(2, "set", ["x"], None, 23, end),
        op(1, "get", [], "x", 30, 31),
    ]
    assert verdict(*history) is Verdict.VALID


def test_pruning_keeps_value_until_its_readers_are_linearized() -> None:
    """16 concurrent writes are observed by 16 sequential reads.

    Without pruning, the search would not finish in any reasonable time.
    """
    history: list[Operation] = []
    for batch in range(4):
        start = 1000 * batch
        order = [i * 7 % 16 for i in range(16)]
        history += [op(i, "set", [f"{batch}.{i}"], None, start, start + 900) for i in range(16)]
        for position, i in enumerate(order):
            read_start = start + 100 + 10 * position
            history.append(op(20, "get", [], f"{batch}.{i}", read_start, read_start + 5))
        history.append(op(30 + batch, "set", [f"{batch}.x"], None, start, None))
    numbered = [replace(x, index=i) for i, x in enumerate(history)]
    assert check(numbered, configurations=5_000).verdict is Verdict.VALID
    invalid = [*numbered, op(50, "get", [], "1.3", 9000, 9001)]
    assert check(invalid, configurations=5_000).verdict is Verdict.INVALID


@settings(max_examples=3 * EXAMPLES, deadline=None)
@given(histories())
def test_culprit_is_first_non_linearizable_result(
    history: list[Operation],
) -> None:
    report = check(history)
    if report.verdict is Verdict.VALID:
        return
    culprit = report.keys[0].culprit
    assert culprit is not None and culprit.end is not None
    before = [x for x in history if x.start <= culprit.end]
    prefix = [
        x if x.end is not None and x.end < culprit.end else replace(x, ok=None, end=None)
        for x in before
        if x.ok is not False
    ]
    assert check(prefix).verdict is Verdict.VALID


# -- known histories ------------------------------------------------------------------------------


def test_read_may_or_may_not_see_concurrent_write() -> None:
    for seen in (None, "x"):
        assert verdict(op(1, "set", ["x"], None, 0, 10), op(2, "get", [], seen, 5, 15)) == 0


def test_stale_read_is_a_violation() -> None:
    assert verdict(op(1, "set", ["x"], None, 0, 10), op(2, "get", [], None, 11, 20)) == 1


def test_operation_intervals_are_closed() -> None:
    """A read that starts exactly when a write ends may be linearized before it."""
    assert verdict(op(1, "set", ["x"], None, 0, 10), op(2, "get", [], None, 10, 20)) == 0


def test_pipeline_is_ordered_but_not_atomic() -> None:
    def pipelined(name: str, args: Sequence[Any], result: Any, pipeline: int | None) -> Operation:
        return replace(op(1, name, args, result, 0, 10), pipeline=pipeline)

    write = ("set", ["x"], None)
    read = ("get", [], None)
    assert verdict(pipelined(*write, None), pipelined(*read, None)) == 0
    assert verdict(pipelined(*read, 7), pipelined(*write, 7)) == 0
    assert verdict(pipelined(*write, 7), pipelined(*read, 7)) == 1
    assert verdict(pipelined(*write, 7), pipelined(*read, 8)) == 0
    assert verdict(pipelined(*write, 7), pipelined(*read, 7), op(2, "del", [], None, 5, 20)) == 0


def test_unknown_outcome_may_take_effect_after_its_pipeline() -> None:
    lost = replace(op(1, "set", ["x"], None, 0, None), pipeline=7)
    missed = replace(op(1, "get", [], None, 0, 10), pipeline=7)
    assert verdict(lost, missed, op(2, "get", [], "x", 20, 30)) == 0


def test_read_cannot_revert_to_older_value() -> None:
    write = op(1, "set", ["new"], None, 0, 100)
    first, second = op(2, "get", [], "new", 10, 20), op(3, "get", [], None, 30, 40)
    assert verdict(write, first) == 0
    assert verdict(write, first, second) == 1


def test_lost_acknowledged_write_is_a_violation() -> None:
    assert (
        verdict(
            op(1, "set", ["a"], None, 0, 10),
            op(1, "set", ["b"], None, 20, 30),
            op(2, "get", [], "a", 40, 50),
        )
        == 1
    )


def test_unknown_write_may_take_effect_late_or_never() -> None:
    unknown = op(1, "set", ["late"], None, 0, None)
    absent = op(2, "get", [], None, 10, 20)
    seen = op(2, "get", [], "late", 1000, 1010)
    absent_again = op(2, "get", [], None, 1020, 1030)
    assert verdict(unknown, absent) == 0
    assert verdict(unknown, absent, seen) == 0
    assert verdict(unknown, absent, seen, absent_again) == 1


def test_unknown_write_cannot_take_effect_before_its_start() -> None:
    assert verdict(op(1, "set", ["x"], None, 50, None), op(2, "get", [], "x", 10, 20)) == 1


def test_failed_write_must_not_be_visible() -> None:
    failed = Operation(1, "set", "k", ("x",), None, 0, 10, False)
    assert verdict(failed, op(2, "get", [], None, 20, 30)) == 0
    assert verdict(failed, op(2, "get", [], "x", 20, 30)) == 1


def test_concurrent_cas_from_same_value_cannot_both_succeed() -> None:
    start = op(1, "set", ["0"], None, 0, 1)
    first, second = op(1, "cas", ["0", "1"], True, 10, 20), op(2, "cas", ["0", "2"], True, 10, 20)
    assert verdict(start, first, replace(second, result=False)) == 0
    assert verdict(start, first, second) == 1


def test_cas_may_create_and_delete_key() -> None:
    assert (
        verdict(
            op(1, "cas", [None, "x"], True, 0, 1),
            op(1, "cas", ["x", None], True, 2, 3),
            op(1, "get", [], None, 4, 5),
        )
        == 0
    )


def test_increment_applies_exactly_once() -> None:
    counts = [op(i, "incr", [1], i + 1, i, 100) for i in range(5)]
    assert verdict(*counts) == 0
    assert verdict(*counts, op(9, "incr", [1], 5, 200, 210)) == 1  # duplicate result
    assert verdict(*counts, op(9, "incr", [1], 7, 200, 210)) == 1  # requires a phantom increment
    assert verdict(*counts, op(8, "incr", [1], None, 0, None), op(9, "incr", [1], 7, 200, 210)) == 0


def test_increment_of_non_integer_fails_without_effect() -> None:
    set_text = op(1, "set", ["word"], None, 0, 1)
    failed = op(1, "incr", [1], None, 2, 3)
    assert verdict(set_text, failed, op(1, "get", [], "word", 4, 5)) == 0
    assert verdict(failed) == 1  # it would succeed on an absent key


def test_delete_returns_false_only_for_absent_key() -> None:
    assert verdict(op(1, "del", [], False, 0, 1)) == 0
    assert verdict(op(1, "set", ["x"], None, 0, 1), op(1, "del", [], False, 2, 3)) == 1
    assert verdict(op(1, "set", ["x"], None, 0, 1), op(1, "del", [], True, 2, 3)) == 0


def test_keys_are_checked_independently() -> None:
    good = [op(1, "set", ["x"], None, 0, 1), op(1, "get", [], "x", 2, 3)]
    bad = [replace(x, key="other", result="y") for x in good]
    report = check([*good, *bad])
    assert [(key.key, key.verdict) for key in report.keys] == [
        ("k", Verdict.VALID),
        ("other", Verdict.INVALID),
    ]


# -- expiry ---------------------------------------------------------------------------------------

MS = 1_000_000


def test_expiry_is_never_early_and_is_final() -> None:
    stored = op(1, "set", ["x", 100], None, 0, 5 * MS)
    assert verdict(stored, op(2, "get", [], None, 90 * MS, 99 * MS)) == 1
    assert verdict(stored, op(2, "get", [], None, 101 * MS, 102 * MS)) == 0
    late = op(2, "get", [], "x", 150 * MS, 151 * MS)
    assert verdict(stored, late) == 0  # late expiry is allowed: there may have been no leader
    expired = op(2, "get", [], None, 160 * MS, 161 * MS)
    assert verdict(stored, late, expired) == 0
    assert verdict(stored, expired, op(2, "get", [], "x", 170 * MS, 171 * MS)) == 1


def test_expiry_must_be_timely_after_faults_end() -> None:
    """With ``strict_expiry_from`` at 1 s, an earlier write gets its full TTL from that time."""
    model = CacheModel(Tolerance(strict_expiry_from=1000 * MS))
    stored = op(1, "set", ["1", 100], None, 0, 1)

    def verdict_of(*history: Operation) -> int:
        return check(history, model=model).verdict

    assert verdict_of(stored, op(2, "get", [], "1", 1590 * MS, 1700 * MS)) == Verdict.VALID
    assert verdict_of(stored, op(2, "get", [], "1", 1610 * MS, 1700 * MS)) == Verdict.INVALID
    assert verdict_of(stored, op(2, "incr", [1], 2, 1610 * MS, 1700 * MS)) == Verdict.INVALID
    assert verdict_of(stored, op(2, "incr", [1], 1, 1610 * MS, 1700 * MS)) == Verdict.VALID
    renewed = op(1, "set", ["1", 100], None, 1500 * MS, 1501 * MS)
    assert verdict_of(stored, renewed, op(2, "get", [], "1", 1610 * MS, 1700 * MS)) == Verdict.VALID


def test_overwrite_replaces_ttl() -> None:
    first = op(1, "set", ["x", 100], None, 0, 1)
    second = op(1, "set", ["y"], None, 10 * MS, 11 * MS)
    assert verdict(first, second, op(2, "get", [], None, 200 * MS, 201 * MS)) == 1


def test_increment_preserves_ttl() -> None:
    first = op(1, "set", ["1", 100], None, 0, 1)
    count = op(1, "incr", [1], 2, 50 * MS, 51 * MS)
    assert verdict(first, count, op(2, "get", [], None, 200 * MS, 201 * MS)) == 0


def test_expiry_tolerance_allows_for_rounding() -> None:
    history = [
        op(1, "set", ["x", 100], None, 0, 1),
        op(2, "get", [], None, 98 * MS, int(99.5 * MS)),
    ]
    assert check(history).verdict is Verdict.INVALID
    assert check(history, model=CacheModel(Tolerance(slack_ns=MS))).verdict is Verdict.VALID
    assert check(history, model=CacheModel(Tolerance(drift=0.01))).verdict is Verdict.VALID


# -- size -----------------------------------------------------------------------------------------


def simulate(
    seed: int, operations: int, keys: int, processes: int, unknown: float
) -> list[Operation]:
    """Generate a linearizable history: each operation takes effect within its interval."""
    rng = random.Random(seed)
    model = CacheModel()
    calls = []
    free = [0] * processes
    for index in range(operations):
        process = min(range(processes), key=free.__getitem__)
        start = free[process] + rng.randint(1, 100)
        end = start + rng.randint(1, 1000)
        free[process] = end
        calls.append((rng.randint(start, end), index, process, start, end))
    states: dict[str, State] = {}
    history = []
    for _, index, process, start, end in sorted(calls):
        key = f"k{rng.randrange(keys)}"
        state = states.get(key, State())
        name = rng.choice(["get", "get", "set", "cas", "incr", "del"])
        lost = rng.random() < unknown
        args: tuple[Any, ...] = ()
        result: Any = None
        if name == "get":
            result = state.value
        elif name == "set":
            args = (str(index),)
        elif name == "cas":
            args = (state.value if rng.random() < 0.7 else "no", str(index))
            result = args[0] == state.value
        elif name == "incr":
            args = (1,)
            result = int(state.value or 0) + 1
        else:
            result = state.value is not None
        operation = Operation(process, name, key, args, result, start, end, True, index)
        after = model.step(state, operation)
        assert after is not None
        if lost:
            operation = replace(operation, ok=None, end=None, result=None)
        if not lost or rng.random() < 0.5:
            states[key] = after
        history.append(operation)
    return sorted(history, key=lambda x: x.start)


@pytest.mark.parametrize("unknown", [0.0, 0.03])
def test_large_history_is_checked_in_seconds(unknown: float) -> None:
    history = simulate(1, 10_000, 10, 20, unknown)
    started = time.monotonic()
    report = check(history)
    assert report.verdict is Verdict.VALID
    assert time.monotonic() - started < 10.0


def test_single_wrong_read_in_large_history_is_identified() -> None:
    history = simulate(2, 10_000, 10, 20, 0.01)
    position = next(
        i for i, x in enumerate(history) if i > 5000 and x.op == "get" and x.ok and x.result
    )
    history[position] = replace(history[position], result="never written")
    report = check(history)
    assert report.verdict is Verdict.INVALID
    assert [key.culprit for key in report.invalid_keys] == [history[position]]


def test_search_tries_few_unknown_outcomes_first() -> None:
    """Only 3 of 40 increments with an unknown outcome were applied, out of 2**40 subsets."""
    added = [1000 + 2**i for i in range(40)]
    unknown = [op(i, "incr", [amount], None, 0, None) for i, amount in enumerate(added)]
    seen = op(99, "incr", [1], sum(added[-3:]) + 1, 10, 20)
    assert check([*unknown, seen], seconds=600.0).verdict is Verdict.VALID


def test_verdict_is_undecided_when_budget_is_exhausted() -> None:
    history = simulate(3, 3000, 1, 20, 0.05)
    assert check(history, seconds=0.0).verdict is Verdict.UNDECIDED
    assert check(history, configurations=100).verdict is Verdict.UNDECIDED
