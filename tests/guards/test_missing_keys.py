"""Clients that compute a value for a missing key."""

from __future__ import annotations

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
    mark_of,
)
from tests.support.raft.scenario import scenario


def do(machine: Machine, op: Op) -> Result:
    return machine.apply(LogCommand(0, (), (op,)))[0]


@scenario("watched-absence")
def test_a_page_made_of_old_data_is_not_stored(guarded: bool) -> None:
    """Ann finds no page, watches its key, and makes the page. Meanwhile the data change: Bob stores
    a new page, and deletes it when they change again. Ann's is older than both."""
    machine = Machine()
    mark = mark_of(machine.query(CommandBatch([ReadUnchanged((b"page",), 0)]), 0)[0][0])
    do(machine, Set(b"page", b"Bob's"))
    do(machine, Delete(b"page"))
    stored = do(machine, Atomic((Set(b"page", b"Ann's"),), watched=((b"page", mark),)))
    assert stored.status is (Status.PRECONDITION_FAILED if guarded else Status.OK)


@scenario("refresh-leases")
def test_nobody_waits_for_a_page_that_was_made_already(guarded: bool) -> None:
    """Ann is to make the missing page, and does. The data change, and it is deleted: now Bob finds
    none."""
    machine = Machine()
    assert do(machine, TakeRefreshLease(b"page", 0, 10_000)).status is Status.CREATED
    do(machine, Set(b"page", b"Ann's"))
    do(machine, Delete(b"page"))
    told = do(machine, TakeRefreshLease(b"page", 0, 10_000)).status
    assert told is (Status.CREATED if guarded else Status.PRECONDITION_FAILED)
