"""Tests that the work of replicas goes through the background scheduler."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from raftcache.cache import Machine
from raftcache.cache.keyspace import store
from raftcache.cache.ops import Clear, LogCommand, Set
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cluster.stage import Stage


@contextmanager
def suspended(stage: Stage, name: str) -> Iterator[None]:
    """Hold back the jobs that a node starts."""
    background = stage.node(name).runtime.background
    steps = list[Callable[[], object]]()
    with patch.object(background, "run", steps.append):
        yield
    for step in steps:
        background.run(step)


def test_check_snapshot_and_freeing_wait_for_the_scheduler() -> None:
    stage = Stage(durable=True, state_check_interval=0.3)
    replica = stage.node("n1").replicas[0]
    with suspended(stage, "n1"):
        stage.set(stage.key_of(0), b"v")
        stage.submit(Clear(), 0)
        stage.wait(0.1)
        checks = replica.raft.state_check.verified
        replica.raft.log.request_snapshot()
        stage.wait(1.1)
        assert replica.raft.snapshots.storing and replica.machine.cache.discarded
        assert replica.raft.state_check.verified == checks
    stage.until(lambda: not (replica.raft.snapshots.storing or replica.machine.cache.discarded))
    stage.until(lambda: replica.raft.state_check.verified > checks)


def test_write_expires_a_backlog_in_proportion_to_its_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "PURGES_PER_BATCH", 100)
    stage = Stage(durable=False)
    key = stage.key_of(0)
    leader = stage.leader(0)
    tables = [replica.machine.cache.table for _, replica in stage.cluster.replicas(0)]

    def expired_by(value: bytes) -> int:
        before = tables[0].expirations
        stage.set(key, value)
        stage.wait(0.2)
        (after,) = {table.expirations for table in tables}
        return after - before

    with suspended(stage, leader):
        stage.batch([Set(b"{%s}%d" % (key, n), b"v", ttl_ms=100) for n in range(600)])
        stage.wait(0.2)
        assert store.MIN_PURGES < expired_by(b"v") < 40
        assert expired_by(bytes(1000)) == 100
    stage.until(lambda: all(table.expirations == 600 for table in tables))


def test_filling_reserve_hurries_both_ends_of_a_transfer() -> None:
    stage = Stage(durable=False)
    leader = stage.node(stage.leader(0))
    follower = stage.node(stage.followers(0)[0])
    stage.set(stage.key_of(0), b"v")
    stage.wait(0.2)
    assert not (leader.runtime.background.urgent or follower.runtime.background.urgent)
    with patch.object(leader.reserve, "_retained_bytes", lambda *_: leader.reserve.limit // 2):
        stage.until(lambda: leader.runtime.background.urgent)
        follower.replicas[0].raft.fail_stop.on_diverged()
        stage.until(lambda: follower.runtime.background.urgent)


def test_activity_changes_with_writes_but_not_while_idle() -> None:
    stage = Stage(durable=False)
    activity = stage.node(stage.followers(0)[0]).runtime.background.activity
    stage.wait(1)
    before = activity()
    stage.wait(3)
    assert activity() == before
    stage.set(stage.key_of(0), b"v", via=stage.leader(0))
    stage.until(lambda: activity() != before)


def test_freeing_skips_a_table_that_a_snapshot_needs() -> None:
    machine = Machine()
    ops = tuple(Set(b"%d" % number, b"v") for number in range(2000))
    apply_command(machine, LogCommand(1, (), ops))
    table = machine.cache.table
    snapshot = machine.snapshot()
    apply_command(machine, LogCommand(2, (), (Clear(), *ops, Clear())))
    assert not all(machine.reclaim(100) for _ in range(1000))
    assert [*machine.cache.discarded] == [table]
    assert len(restore_machine(b"".join(snapshot)).cache) == 2000
    assert not all(machine.reclaim(100) for _ in range(1000))
    assert not machine.cache.discarded
