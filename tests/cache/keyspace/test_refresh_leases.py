"""Tests of which client is granted the lease to recompute a value."""

from __future__ import annotations

from raftcache.cache import Machine
from raftcache.cache.ops import LogCommand, Op, RevokeRefreshLeases, Set, Status, TakeRefreshLease


def apply_ops(machine: Machine, now_ms: int, *ops: Op) -> list[Status]:
    return [result.status for result in machine.apply(LogCommand(now_ms, (), ops))]


def test_lease_is_granted_if_value_expired_after_read() -> None:
    """Otherwise, every client would wait for a lease holder that does not exist."""
    machine = Machine()
    apply_ops(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.read(b"k").version
    acquire = TakeRefreshLease(b"k", version, 1000)
    assert apply_ops(machine, 101, acquire, acquire) == [Status.CREATED, Status.PRECONDITION_FAILED]


def test_lease_is_denied_if_value_was_replaced_after_read() -> None:
    machine = Machine()
    apply_ops(machine, 0, Set(b"k", b"v", ttl_ms=100))
    version = machine.read(b"k").version
    apply_ops(machine, 50, Set(b"k", b"w", ttl_ms=100))
    assert apply_ops(machine, 60, TakeRefreshLease(b"k", version, 1000)) == [
        Status.PRECONDITION_FAILED
    ]
    assert apply_ops(machine, 151, TakeRefreshLease(b"k", version, 1000)) == [
        Status.PRECONDITION_FAILED
    ]


def test_revocation_by_prefix_ends_only_matching_leases_of_database_0() -> None:
    machine, long_prefix = Machine(), b"p" * 255
    matching = (long_prefix, long_prefix + b"tail", b"\0d")
    others = (long_prefix[:-1], b"q" + long_prefix, b"\0db1:k")
    leases = [TakeRefreshLease(key, 0, 1000) for key in (*matching, *others)]
    apply_ops(machine, 0, *leases, RevokeRefreshLeases(long_prefix), RevokeRefreshLeases(b"\0"))
    assert apply_ops(machine, 1, *leases) == 3 * [Status.CREATED] + 3 * [Status.PRECONDITION_FAILED]
