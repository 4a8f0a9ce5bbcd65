"""Tests that absolute expiration times are reported and compared exactly as they were set."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.ops import (
    INT64_MAX,
    Append,
    Atomic,
    Condition,
    Expire,
    Incr,
    LogCommand,
    Match,
    Move,
    Op,
    Result,
    Set,
    Status,
)
from tests.support.cache.long_values import set_range
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine

ORIGIN = 1_700_000_000_000
"""The group's clock origin as a Unix time."""
DATE = ORIGIN + 60_000
HOUR = 3_600_000


def apply_ops(
    machine: Machine, *ops: Op, now_ms: int = 1000, clock_origin_ms: int = ORIGIN
) -> list[Result]:
    return apply_command(machine, LogCommand(now_ms, (), ops, clock_origin_ms=clock_origin_ms))


def machine_with_expiry(value: bytes = b"1") -> Machine:
    """Return a machine whose key ``k`` expires at ``DATE``, 1 minute after the clock origin."""
    machine = Machine()
    apply_ops(machine, Set(b"k", value, at_ms=DATE))
    return machine


def expires(machine: Machine, key: bytes = b"k") -> int:
    return machine.reader.read(key).number


@pytest.mark.parametrize("size", [0, 100, 100_000])
@pytest.mark.parametrize("flags", [0, 5])
def test_absolute_expiry_is_reported_exactly_despite_clock_changes(size: int, flags: int) -> None:
    """Wall clock changes do not affect the key's lifetime either."""
    machine = Machine()
    apply_ops(
        machine, Set(b"k", bytes(size), flags=flags, at_ms=DATE), Set(b"relative", b"", 59_000)
    )
    assert expires(machine) == expires(machine, b"relative") == DATE
    for offset in (HOUR, -HOUR):
        apply_ops(machine, now_ms=2000, clock_origin_ms=ORIGIN + offset)
        assert expires(machine) == DATE
        assert expires(machine, b"relative") == DATE + offset
        assert machine.reader.read(b"k").ttl_ms == 58_000
    restored = restore_machine(b"".join(machine.snapshot()))
    assert restored.reader.read(b"k") == machine.reader.read(b"k")
    assert restored.reader.read(b"relative") == machine.reader.read(b"relative")
    apply_ops(restored, now_ms=59_999, clock_origin_ms=0)
    assert restored.reader.read(b"k").value == bytes(size)
    apply_ops(restored, now_ms=60_000, clock_origin_ms=0)
    assert restored.reader.read(b"k").value is None


@pytest.mark.parametrize("shift", [0, HOUR, -HOUR])
@pytest.mark.parametrize(
    ("match", "sooner", "same", "later"),
    [
        (Match.LATER, False, False, True),
        (Match.SOONER, True, False, False),
        (Match.VOLATILE_SOONER, True, False, False),
    ],
)
def test_absolute_expiries_are_compared_directly(
    shift: int, match: Match, sooner: bool, same: bool, later: bool
) -> None:
    for date, succeeds in ((DATE - 1, sooner), (DATE, same), (DATE + 1, later)):
        machine = machine_with_expiry()
        (result,) = apply_ops(
            machine, Expire(b"k", 0, Condition(match), at_ms=date), clock_origin_ms=ORIGIN + shift
        )
        assert (result.status is Status.OK) is succeeds


def test_ttl_is_compared_with_absolute_expiry_by_group_clock() -> None:
    later = Condition(Match.LATER)
    machine = machine_with_expiry()
    rejected, applied = apply_ops(machine, Expire(b"k", 59_000, later), Expire(b"k", 59_001, later))
    assert (rejected.status, applied.status) == (Status.PRECONDITION_FAILED, Status.OK)
    reported = expires(machine)
    rejected, applied = apply_ops(
        machine, Expire(b"k", 0, later, at_ms=reported), Expire(b"k", 0, later, at_ms=reported + 1)
    )
    assert (rejected.status, applied.status) == (Status.PRECONDITION_FAILED, Status.OK)


@pytest.mark.parametrize(
    "op",
    [
        Incr(b"k"),
        Append(b"k", b"2", 100),
        set_range(b"k", 0, b"2"),
        Set(b"k", b"2", keep_ttl=True),
        Move(b"k", b"k2"),
        Move(b"k", b"k2", copy=True),
        Atomic((Incr(b"k"), Move(b"k", b"k2"))),
    ],
)
def test_ttl_preserving_operations_keep_absolute_expiry(op: Op) -> None:
    machine = machine_with_expiry()
    apply_ops(machine, op, clock_origin_ms=ORIGIN + HOUR)
    keys = [key for key in (b"k", b"k2") if machine.reader.read(key).value is not None]
    assert [expires(machine, key) for key in keys] == [DATE] * len(keys)


def test_new_expiry_replaces_absolute_expiry() -> None:
    for op in (Set(b"k", b"1"), Set(b"k", b"1", 500), Expire(b"k", 500), Expire(b"k", 0)):
        machine = machine_with_expiry()
        apply_ops(machine, op)
        ttl_ms = op.ttl_ms
        assert expires(machine) == (ORIGIN + 1000 + ttl_ms if ttl_ms else 0)


def test_absolute_expiry_in_the_past_deletes_the_key() -> None:
    for date in (1, ORIGIN, ORIGIN + 1000):
        machine = machine_with_expiry()
        assert apply_ops(machine, Expire(b"k", 0, at_ms=date, get=True))[0].value == b"1"
        assert machine.reader.read(b"k").status is Status.NOT_FOUND
        assert apply_ops(machine, Set(b"k", b"v", at_ms=date))[0].status is Status.OK
        assert machine.reader.read(b"k").status is Status.NOT_FOUND
    assert machine.stats.entries == 0


def test_absolute_expiry_accepts_the_full_int64_range() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"v", at_ms=INT64_MAX))
    assert expires(machine) == INT64_MAX
    for offset in (INT64_MAX + 1, -1):
        assert apply_ops(machine, Expire(b"k", 0, at_ms=offset))[0].status is Status.INVALID
    assert (
        apply_ops(machine, Set(b"k", b"v", keep_ttl=True, at_ms=DATE))[0].status is Status.INVALID
    )


def test_ttl_takes_precedence_over_reported_absolute_expiry() -> None:
    """An entry that moves to another group keeps its lifetime even if the leaders' clocks differ.

    The simulator found this with seed 35.
    """
    machine = Machine()
    apply_ops(machine, Set(b"k", b"v", 5, at_ms=DATE))
    assert machine.reader.read(b"k").ttl_ms == 5
    assert expires(machine) == DATE


def test_absolute_expiry_adds_no_cost_to_other_entries() -> None:
    used = []
    for expiry in ({}, {"ttl_ms": 500}, {"at_ms": DATE}):
        machine = Machine()
        apply_ops(machine, Set(b"k", bytes(15), **expiry))
        used.append(machine.stats.bytes)
        apply_ops(machine, Set(b"k", bytes(15), 500), Set(b"k", bytes(15)))
        assert machine.stats.bytes == used[0]
    assert used == sorted(used)


def test_reported_expiry_ignores_clock_rounding() -> None:
    machine = Machine()
    apply_ops(machine, Set(b"k", b"v", 60_000))
    reported = expires(machine)
    for offset in (-1, 1, 2, 0):
        apply_ops(machine, clock_origin_ms=ORIGIN + offset)
        assert expires(machine) == reported
