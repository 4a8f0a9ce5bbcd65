"""Who makes a value anew."""

from __future__ import annotations

from raftcache.cache import Machine
from raftcache.cache.ops import LogCommand, Op, Set, Status, TakeRefreshLease


def do(machine: Machine, now_ms: int, *ops: Op) -> list[Status]:
    return [result.status for result in machine.apply(LogCommand(now_ms, (), ops))]


def test_a_value_that_expires_after_it_was_read_is_made_by_who_has_read_it() -> None:
    """Or all would be told that another client makes it."""
    machine = Machine()
    do(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.read(b"k").version
    take = TakeRefreshLease(b"k", version, 1000)
    assert do(machine, 101, take, take) == [Status.CREATED, Status.PRECONDITION_FAILED]


def test_who_has_read_a_value_that_was_replaced_makes_none() -> None:
    machine = Machine()
    do(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.read(b"k").version
    do(machine, 50, Set(b"k", b"w", ttl_ms=100))
    assert do(machine, 60, TakeRefreshLease(b"k", version, 1000)) == [Status.PRECONDITION_FAILED]
    assert do(machine, 151, TakeRefreshLease(b"k", version, 1000)) == [Status.PRECONDITION_FAILED]
