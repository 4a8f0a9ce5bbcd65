"""Scenarios for clients that compute a value for a missing key."""

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import (
    Atomic,
    Delete,
    LogCommand,
    Op,
    ReadUnchanged,
    Result,
    Set,
    Status,
    TakeRefreshLease,
    watch_token,
)
from tests.support.cache.machine import apply_command
from tests.support.raft.scenario import scenario


def apply_op(machine: Machine, op: Op) -> Result:
    return apply_command(machine, LogCommand(0, (), (op,)))[0]


@scenario("watch-missing-key")
def test_watch_detects_create_and_delete_of_missing_key(guarded: bool) -> None:
    """Ann watches a missing key and computes a page.

    Meanwhile Bob stores a newer page and deletes it when the data changes again. Ann's page is
    stale and must not be stored.
    """
    machine = Machine()
    mark = watch_token(machine.reader.query(CommandBatch([ReadUnchanged((b"page",), 0)]), 0)[0][0])
    apply_op(machine, Set(b"page", b"Bob's"))
    apply_op(machine, Delete(b"page"))
    stored = apply_op(machine, Atomic((Set(b"page", b"Ann's"),), watched=((b"page", mark),)))
    assert stored.status is (Status.PRECONDITION_FAILED if guarded else Status.OK)


@scenario("refresh-leases")
def test_refresh_lease_ends_when_value_is_stored(guarded: bool) -> None:
    """Ann holds the refresh lease and stores the page. After it is deleted, Bob gets a new
    lease.
    """
    machine = Machine()
    assert apply_op(machine, TakeRefreshLease(b"page", 0, 10_000)).status is Status.CREATED
    apply_op(machine, Set(b"page", b"Ann's"))
    apply_op(machine, Delete(b"page"))
    status = apply_op(machine, TakeRefreshLease(b"page", 0, 10_000)).status
    assert status is (Status.CREATED if guarded else Status.PRECONDITION_FAILED)
