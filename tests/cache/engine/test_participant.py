"""What a group locks for a transaction over several groups."""

from __future__ import annotations

from typing import Any

from raftcache.cache import Machine
from raftcache.cache.ops import Atomic, Decide, Incr, LogCommand, Once, Prepare, Result, Set, Status
from tests.support.cache.strategies import image


def do(machine: Machine, op: Any) -> Result:
    return machine.apply(LogCommand(0, (), (op,)))[0]


def prepared() -> Machine:
    machine = Machine()
    part = Atomic((Set(b"k", b"v"),))
    vote = Prepare(b"txn", ((0, 1000), (1, 1000)), 1000, part, session=(b"s", 0))
    assert do(machine, vote).status is Status.OK
    return machine


def test_no_key_has_the_name_of_a_locked_session() -> None:
    machine = prepared()
    for key in (b"s", b"session\0s"):
        assert do(machine, Incr(key)).status is Status.CREATED
    assert do(machine, Once(b"s", 1, Incr(b"n"))).status is Status.LOCKED
    assert do(machine, Decide(b"txn", 1000, commit=True)).status is Status.OK
    assert do(machine, Once(b"s", 1, Incr(b"n"))).status is Status.CREATED


def test_a_session_stays_locked_when_a_snapshot_is_restored() -> None:
    snapshot = image(prepared())
    restored = Machine.restore(snapshot)
    assert image(restored) == snapshot
    assert do(restored, Once(b"s", 1, Incr(b"n"))).status is Status.LOCKED
    assert do(restored, Decide(b"txn", 1000, commit=True)).status is Status.OK
    assert not restored.participant.locks
