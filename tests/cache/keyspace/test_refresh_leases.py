"""Tests of which client is granted the lease to recompute a value, and of when the lease ends."""

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import REMOVAL_BUCKETS
from raftcache.cache.ops import (
    Append,
    Atomic,
    Clear,
    Condition,
    Delete,
    Expire,
    Incr,
    LogCommand,
    Match,
    Move,
    Op,
    RevokeRefreshLeases,
    Set,
    SetMany,
    Status,
    TakeRefreshLease,
)
from raftcache.cache.types.hashing import hash_of
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from tests.support.cache import overlay
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine


def apply_ops(machine: Machine, now_ms: int, *ops: Op) -> list[Status]:
    return [result.status for result in apply_command(machine, LogCommand(now_ms, (), ops))]


def test_lease_is_granted_if_value_expired_after_read() -> None:
    """Otherwise, every client would wait for a lease holder that does not exist."""
    machine = Machine()
    apply_ops(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.reader.read(b"k").version
    acquire = TakeRefreshLease(b"k", version, 1000)
    assert apply_ops(machine, 101, acquire, acquire) == [Status.CREATED, Status.PRECONDITION_FAILED]


def test_lease_is_denied_if_value_was_replaced_after_read() -> None:
    machine = Machine()
    apply_ops(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.reader.read(b"k").version
    apply_ops(machine, 50, Set(b"k", b"w", ttl_ms=100))
    assert apply_ops(machine, 60, TakeRefreshLease(b"k", version, 1000)) == [
        Status.PRECONDITION_FAILED
    ]
    assert apply_ops(machine, 151, TakeRefreshLease(b"k", version, 1000)) == [
        Status.PRECONDITION_FAILED
    ]


def test_revocation_by_prefix_ends_only_matching_leases_of_database_0() -> None:
    machine = Machine()
    long_prefix = b"p" * 255
    matching = (long_prefix, long_prefix + b"tail", b"\0d")
    others = (long_prefix[:-1], b"q" + long_prefix, b"\0db1:k")
    leases = [TakeRefreshLease(key, 0, 1000) for key in (*matching, *others)]
    apply_ops(machine, 0, *leases, RevokeRefreshLeases(long_prefix), RevokeRefreshLeases(b"\0"))
    assert apply_ops(machine, 1, *leases) == 3 * [Status.CREATED] + 3 * [Status.PRECONDITION_FAILED]


def take_lease(machine: Machine, now_ms: int = 0) -> Set:
    """Take a lease of 1 s on ``k``, and return the write that is conditional on it."""
    acquire = TakeRefreshLease(b"k", machine.reader.read(b"k").version, 1000)
    (lease,) = apply_command(machine, LogCommand(now_ms, (), (acquire,)))
    assert lease.status is Status.CREATED
    return Set(b"k", b"computed", condition=Condition(Match.REFRESH_LEASE, (lease.number,)))


def is_stored_after(exists: bool, *ops: Op, now_ms: int = 0) -> bool:
    """Return whether a lease holder can store its value after the fast path has applied ``ops``."""
    machine = Machine()
    apply_ops(machine, 0, Set(b"other", b"1"), Set(b"k" if exists else b"other", b"1", ttl_ms=100))
    store = take_lease(machine)
    machine = restore_machine(b"".join(machine.snapshot()))
    overlay.apply(machine, LogCommand(0, (), ops), encoded=True)
    return apply_ops(machine, now_ms, store) != [Status.PRECONDITION_FAILED]


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize(
    "op",
    [
        Delete(b"k"),
        Set(b"k", b"1", ttl_ms=100),
        Incr(b"k"),
        Append(b"k", b"1", 100),
        SetMany(((b"other", b"1"), (b"k", b"1"))),
        Atomic((Delete(b"k"),)),
        Atomic((Set(b"k", b"1"), Expire(b"k", 100), Expire(b"k", 100))),
        Move(b"other", b"k"),
        operation_for(COMMANDS_BY_NAME["delex"], (b"k",), 0, False),
        operation_for(COMMANDS_BY_NAME["sunionstore"], (b"k", b"empty"), 0, False),
        Clear(),
    ],
    ids=lambda op: type(op).__name__,
)
def test_lease_ends_with_any_invalidation(exists: bool, op: Op) -> None:
    assert not is_stored_after(exists, op, now_ms=500)


@pytest.mark.parametrize("exists", [False, True])
def test_lease_outlasts_ttl_changes_and_expiration(exists: bool) -> None:
    ttl_change = Expire(b"k", 50)
    assert is_stored_after(exists, ttl_change, Atomic((ttl_change, ttl_change)), now_ms=999)
    assert not is_stored_after(exists, now_ms=1000)


def test_lease_on_missing_key_ignores_removals_of_other_keys() -> None:
    keys = (b"%d" % number for number in range(10**6))
    other = next(key for key in keys if (hash_of(key, 0) - hash_of(b"k", 0)) % REMOVAL_BUCKETS == 0)
    assert is_stored_after(False, Set(other, b"1"), Delete(other))


def test_lease_token_is_valid_for_one_grant_and_one_write() -> None:
    machine = Machine()
    first, second = take_lease(machine), take_lease(machine, now_ms=1000)
    rejected = Status.PRECONDITION_FAILED
    assert apply_ops(machine, 1000, first, second, second) == [rejected, Status.CREATED, rejected]
