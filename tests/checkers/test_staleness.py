"""Tests that the staleness checker flags exactly the reads that exceed their bound."""

import random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.checkers.history import Operation, parse
from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.checkers.linearizability import check as linearizable
from jepsen_like.checkers.models import Tolerance
from jepsen_like.checkers.staleness import check
from tests.support.repetitions import EXAMPLES

MS = 1_000_000


def op(name: str, args: list[Any], result: Any, start: int, end: int | None) -> Operation:
    """Build an operation from times in milliseconds. Its outcome is unknown if ``end`` is None."""
    last = None if end is None else end * MS
    ok = None if end is None else True
    return Operation(1, name, "k", tuple(args), result, start * MS, last, ok)


def has_violation(*history: Operation, **options: Any) -> bool:
    return bool(check(history, Tolerance(**options)))


OLD = op("set", ["old"], None, 0, 10)
NEW = op("set", ["new"], None, 20, 30)


def test_value_overwritten_before_window_is_a_violation() -> None:
    assert has_violation(OLD, NEW, op("stale", [50], "old", 100, 110))


def test_value_overwritten_within_window_is_allowed() -> None:
    assert not has_violation(OLD, NEW, op("stale", [50], "old", 70, 90))
    assert not has_violation(OLD, NEW, op("stale", [50], "old", 80, 90)), (
        "the window includes its endpoints"
    )
    assert not has_violation(OLD, NEW, op("stale", [50], "old", 81, 90), slack_ns=2 * MS)
    assert not has_violation(OLD, NEW, op("stale", [50], "old", 82, 90), drift=0.05)


def test_value_expired_before_window_is_a_violation() -> None:
    """After ``strict_expiry_from``, a key may outlive its TTL by at most 500 ms."""
    expiring = op("set", ["old", 100], None, 0, 10)
    read = op("stale", [50], "old", 665, 670)
    assert has_violation(expiring, read, strict_expiry_from=0)
    assert not has_violation(expiring, read)
    assert not has_violation(expiring, read, strict_expiry_from=100 * MS)


def test_unbounded_stale_read_allows_any_past_value() -> None:
    assert not has_violation(OLD, NEW, op("stale", [None], "old", 9000, 9010))
    assert has_violation(OLD, NEW, op("stale", [None], "new", 12, 15))
    assert has_violation(OLD, op("stale", [None], "never written", 12, 15))


def test_read_proves_that_value_was_overwritten() -> None:
    new = op("set", ["new"], None, 20, None)
    assert not has_violation(OLD, new, op("stale", [50], "old", 100, 110))
    assert has_violation(OLD, new, op("get", [], "new", 30, 40), op("stale", [50], "old", 100, 110))


def test_read_bounds_the_time_of_an_unknown_write() -> None:
    """The old write has an unknown outcome, but its value was read before the new write began."""
    old = op("set", ["old"], None, 0, None)
    late = op("stale", [50], "old", 100, 110)
    assert not has_violation(old, NEW, late)
    assert has_violation(old, op("get", [], "old", 5, 10), NEW, late)


def test_value_that_may_have_been_restored_is_allowed() -> None:
    again = op("cas", ["new", "old"], None, 40, None)
    assert not has_violation(OLD, NEW, again, op("stale", [50], "old", 100, 110))


def test_stale_absence_is_a_violation() -> None:
    assert has_violation(OLD, op("stale", [50], None, 100, 110))
    assert not has_violation(op("set", ["x", 20], None, 0, 10), op("stale", [50], None, 100, 110))
    assert not has_violation(
        OLD, op("stale", [50], None, 100, 110), evictable=lambda key: key == "k"
    )
    assert not has_violation(OLD, op("del", [], None, 20, None), op("stale", [0], None, 100, 110))


def test_unknown_increment_allows_any_number() -> None:
    count = op("incr", [1], 1, 0, 10)
    assert has_violation(count, op("incr", [1], 2, 20, 30), op("stale", [10], "1", 100, 110))
    assert not has_violation(
        count, op("incr", [-1], None, 20, None), op("stale", [10], "0", 100, 110)
    )


def test_stale_reads_are_excluded_from_linearizability() -> None:
    history = [OLD, NEW, op("stale", [None], "old", 100, 110)]
    assert linearizable(history).verdict is Verdict.VALID


def test_stale_read_round_trips_through_json() -> None:
    text = op("stale", [None], "old", 100, 110).to_json()
    assert parse(text, 0).args == (None,)


@settings(max_examples=3 * EXAMPLES, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 30), st.booleans())
def test_staleness_check_has_no_false_positives(seed: int, count: int, few_values: bool) -> None:
    """Simulate a register with a known timeline, and read any state within each window."""
    rng = random.Random(seed)
    states: list[tuple[int, str | None]] = [(-1, None)]
    history: list[Operation] = []
    now = 0
    for number in range(count):
        start = now = now + rng.randint(1, 20)
        point = start + rng.randint(0, 30)
        point = max(point, states[-1][0] + 1)
        end = point + rng.randint(0, 30)
        value = str(rng.randint(1, 3)) if few_values else f"v{number}"
        kind = rng.choice(("set", "del", "get", "cas"))
        known = rng.random() < 0.7
        before = states[-1][1]
        args = []
        result = None
        if kind == "set":
            args = [value]
            after = value
        elif kind == "del":
            after = None
        elif kind == "cas":
            args = [rng.choice((before, "other")), value]
            result = args[0] == before
            after = value if result else before
        else:
            after = before
            result = before
        happens = known or rng.random() < 0.5
        if happens and after != before:
            states.append((point, after))
        result = result if known else None
        history.append(op(kind, args, result, start, end if known else None))
        now = max(now, point)
    for _ in range(10):
        start = rng.randint(0, now + 50)
        end = start + rng.randint(0, 20)
        bound = rng.choice((0, 5, 20, 100))
        seen = rng.randint(start - bound, end)
        value = next(value for since, value in reversed(states) if since <= max(seen, -1))
        history.append(op("stale", [bound], value, start, end))
    assert check(history) == [], f"seed {seed}"
