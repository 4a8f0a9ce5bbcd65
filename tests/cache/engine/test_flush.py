"""A ``Clear`` that keeps locks."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.databases import PREFIXES
from raftcache.cache.ops import Atomic, Clear, Decide, Divide, Expire, LogCommand, Prepare, Set
from raftcache.cache.types.meter import Meter
from tests.support.cache.operations import apply_ops
from tests.support.cache.overlay import apply, call
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import configured, contents, snapshot_of

FLUSH = Clear(keep_locks=True)
LOCKS = [b"lock:%d" % number for number in range(1000)]


def with_locks() -> Machine:
    machine = configured()
    ops = [Set(key, b"holder", 5000) for key in (*LOCKS, PREFIXES[3] + b"lock:a")]
    others = Expire(LOCKS[0], 9000), call("sadd", b"lock:readers", *LOCKS)
    apply(machine, LogCommand(0, (), (*ops, *others)))
    return machine


@pytest.mark.parametrize("splitting", [False, True])
def test_flush_keeps_locks_unchanged(splitting: bool) -> None:
    original = with_locks()
    snapshots = set()
    for shortcuts in (False, True):
        machine = restore_machine(snapshot_of(original), shortcuts)
        apply_ops(machine, *(Set(key, b"") for key in (b"a", b"lock", b"locks:a", b"z")))
        apply_ops(machine, *[Divide()] * splitting)
        before = snapshot_of(machine)
        running = machine.snapshot()
        apply_ops(machine, FLUSH)
        assert b"".join(running) == before
        while machine.cache.reclaim(1000):
            pass
        assert contents(machine) == contents(original)
        snapshots.add(snapshot_of(machine))
    assert len(snapshots) == 1


def test_flush_keeps_the_lock_of_a_prepared_transaction() -> None:
    machine = configured()
    writes = Atomic((Set(b"lock:a", b""), Set(b"a", b"")))
    apply_ops(machine, Prepare(b"txn", ((0, 100),), 100, writes), FLUSH, Decide(b"txn", 100, True))
    assert b"lock:a" in machine.cache.table and b"a" not in machine.cache.table


def test_flush_moves_many_locks_in_steps() -> None:
    machine = with_locks()
    sizes = list[int]()
    Meter(lambda: sizes.append(len(machine.cache))).run(apply_ops, machine, FLUSH)
    assert len(set(sizes)) > 3


def test_fencing_token_increases_after_a_flush_of_locks() -> None:
    machine = with_locks()
    before = machine.cache.table.version
    apply_ops(machine, Clear(), Set(LOCKS[0], b"next holder"))
    assert len(machine.cache.table) == 1
    assert machine.cache.table.get(LOCKS[0]).version > before
