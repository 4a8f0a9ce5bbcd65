"""Unix times at which keys expire: told and compared as they were given."""

from __future__ import annotations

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
    SetRange,
    Status,
)

EPOCH = 1_700_000_000_000
"""Of the group, in Unix time."""
DATE = EPOCH + 60_000
HOUR = 3_600_000


def do(machine: Machine, *ops: Op, now_ms: int = 1000, epoch_ms: int = EPOCH) -> list[Result]:
    return machine.apply(LogCommand(now_ms, (), ops, epoch_ms=epoch_ms))


def dated(value: bytes = b"1") -> Machine:
    """``k`` expires at ``DATE``, a minute after the group began."""
    machine = Machine()
    do(machine, Set(b"k", value, at_ms=DATE))
    return machine


def expires(machine: Machine, key: bytes = b"k") -> int:
    return machine.read(key).number


@pytest.mark.parametrize("size", [0, 100, 100_000])
@pytest.mark.parametrize("flags", [0, 5])
def test_a_date_is_told_as_it_was_given_whatever_wall_clocks_do(size: int, flags: int) -> None:
    """The key lives as long as it would have without that."""
    machine = Machine()
    do(machine, Set(b"k", bytes(size), flags=flags, at_ms=DATE), Set(b"relative", b"", 59_000))
    assert expires(machine) == expires(machine, b"relative") == DATE
    for wrong in (HOUR, -HOUR):
        do(machine, now_ms=2000, epoch_ms=EPOCH + wrong)
        assert expires(machine) == DATE
        assert expires(machine, b"relative") == DATE + wrong
        assert machine.read(b"k").ttl_ms == 58_000
    restored = Machine.restore(b"".join(machine.snapshot()))
    assert restored.read(b"k") == machine.read(b"k")
    assert restored.read(b"relative") == machine.read(b"relative")
    do(restored, now_ms=59_999, epoch_ms=0)
    assert restored.read(b"k").value == bytes(size)
    do(restored, now_ms=60_000, epoch_ms=0)
    assert restored.read(b"k").value is None


@pytest.mark.parametrize("shift", [0, HOUR, -HOUR])
@pytest.mark.parametrize(
    ("match", "sooner", "same", "later"),
    [
        (Match.LATER, False, False, True),
        (Match.SOONER, True, False, False),
        (Match.VOLATILE_SOONER, True, False, False),
    ],
)
def test_dates_are_compared_with_each_other(
    shift: int, match: Match, sooner: bool, same: bool, later: bool
) -> None:
    for date, happens in ((DATE - 1, sooner), (DATE, same), (DATE + 1, later)):
        machine = dated()
        (result,) = do(
            machine, Expire(b"k", 0, Condition(match), at_ms=date), epoch_ms=EPOCH + shift
        )
        assert (result.status is Status.OK) is happens


def test_a_time_to_live_is_compared_with_a_date_by_the_groups_clock() -> None:
    later = Condition(Match.LATER)
    machine = dated()
    refused, done = do(machine, Expire(b"k", 59_000, later), Expire(b"k", 59_001, later))
    assert (refused.status, done.status) == (Status.PRECONDITION_FAILED, Status.OK)
    told = expires(machine)
    refused, done = do(
        machine, Expire(b"k", 0, later, at_ms=told), Expire(b"k", 0, later, at_ms=told + 1)
    )
    assert (refused.status, done.status) == (Status.PRECONDITION_FAILED, Status.OK)


@pytest.mark.parametrize(
    "op",
    [
        Incr(b"k"),
        Append(b"k", b"2", 100),
        SetRange(b"k", 0, b"2", 100),
        Set(b"k", b"2", keep_ttl=True),
        Move(b"k", b"k2"),
        Move(b"k", b"k2", copy=True),
        Atomic((Incr(b"k"), Move(b"k", b"k2"))),
    ],
)
def test_what_keeps_the_expiry_keeps_the_date(op: Op) -> None:
    machine = dated()
    do(machine, op, epoch_ms=EPOCH + HOUR)
    keys = [key for key in (b"k", b"k2") if machine.read(key).value is not None]
    assert [expires(machine, key) for key in keys] == [DATE] * len(keys)


def test_a_new_expiry_replaces_the_date() -> None:
    for op in (Set(b"k", b"1"), Set(b"k", b"1", 500), Expire(b"k", 500), Expire(b"k", 0)):
        machine = dated()
        do(machine, op)
        ttl_ms = op.ttl_ms
        assert expires(machine) == (EPOCH + 1000 + ttl_ms if ttl_ms else 0)


def test_a_date_in_the_past_removes_the_key() -> None:
    for date in (1, EPOCH, EPOCH + 1000):
        machine = dated()
        assert do(machine, Expire(b"k", 0, at_ms=date, get=True))[0].value == b"1"
        assert machine.read(b"k").status is Status.NOT_FOUND
        assert do(machine, Set(b"k", b"v", at_ms=date))[0].status is Status.OK
        assert machine.read(b"k").status is Status.NOT_FOUND
    assert machine.stats.entries == 0


def test_any_date_will_do() -> None:
    machine = Machine()
    do(machine, Set(b"k", b"v", at_ms=INT64_MAX))
    assert expires(machine) == INT64_MAX
    for wrong in (INT64_MAX + 1, -1):
        assert do(machine, Expire(b"k", 0, at_ms=wrong))[0].status is Status.INVALID
    assert do(machine, Set(b"k", b"v", keep_ttl=True, at_ms=DATE))[0].status is Status.INVALID


def test_with_a_time_to_live_the_date_is_only_told() -> None:
    """So that an entry that is moved to another group lives as long, whatever the wall clocks of
    both leaders say. (Found by the simulator, seed 35.)"""
    machine = Machine()
    do(machine, Set(b"k", b"v", 5, at_ms=DATE))
    assert machine.read(b"k").ttl_ms == 5
    assert expires(machine) == DATE


def test_a_date_costs_only_those_who_have_one() -> None:
    used = []
    for expiry in ({}, {"ttl_ms": 500}, {"at_ms": DATE}):
        machine = Machine()
        do(machine, Set(b"k", bytes(15), **expiry))
        used.append(machine.stats.bytes)
        do(machine, Set(b"k", bytes(15), 500), Set(b"k", bytes(15)))
        assert machine.stats.bytes == used[0]
    assert used == sorted(used)


def test_clocks_that_are_read_in_milliseconds_do_not_move_what_is_told() -> None:
    machine = Machine()
    do(machine, Set(b"k", b"v", 60_000))
    told = expires(machine)
    for wrong in (-1, 1, 2, 0):
        do(machine, epoch_ms=EPOCH + wrong)
        assert expires(machine) == told
