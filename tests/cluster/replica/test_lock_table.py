"""The leader knows the locks of all votes in flight, so no write overtakes one on a locked key."""

from typing import Any

import pytest
from msgspec.structs import replace

from raftcache.cache.engine import staging
from raftcache.cache.ops import BLOCKED, Atomic, Decide, Effects, Prepare, Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from tests.support.cache.overlay import call
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import leave_prepared


class Group:
    """A group whose leader has several entries in flight."""

    def __init__(self) -> None:
        self.stage = stage = Stage(groups=1)
        self.node = stage.node(stage.leader(0))
        self.replica = self.node.replicas[0]
        stage.cluster.network.latency = 0.02
        for _ in range(20):
            stage.set(b"flag", b"old")
        assert self.replica.raft.replication.link_delay.is_slow
        until_ms = self.replica.clock.now_ms() + 5000
        part = Atomic((Set(b"data", b"txn"),))
        self.vote = Prepare(b"txn", ((0, until_ms),), until_ms, part, hold_ms=5000)

    def submit(self, *ops: Any) -> list[Result]:
        results = list[Result]()
        self.node.router.submit(RequestContext(self.node.now() + 5), ops, results.extend, group=0)
        return results

    def propose(self, *ops: Prepare) -> list[Result]:
        """Log ``ops`` in an entry of their own, while no earlier entry ends."""
        raft = self.replica.raft
        last = raft.log.last_index
        applied = raft.applied_index
        results = self.submit(*ops)
        self.stage.until(lambda: raft.log.last_index > last)
        assert raft.applied_index == applied
        return results

    def assert_pipeline_waits(self) -> None:
        stage = self.stage
        machine = self.replica.machine
        assert not machine.participant.locks
        results = self.submit(Set(b"data", b"new"), Set(b"flag", b"new"))
        stage.wait(0.5)
        assert b"data" in machine.participant.locks
        assert stage.read(b"flag", self.node.name).value == b"old"
        self.submit(Decide(b"txn", 0, False))
        stage.until(lambda: bool(results))
        assert [each.status for each in results] == [Status.CREATED, Status.OK]
        assert not self.replica.locked


@pytest.mark.parametrize("same_entry", [False, True])
def test_copy_without_keys_keeps_locks_of_first_copy(same_entry: bool) -> None:
    group = Group()
    blocked = replace(group.vote, part=Effects(0, 0, None, 0), evaluated=BLOCKED)
    if same_entry:
        group.propose(group.vote, blocked)
    else:
        group.propose(group.vote)
        group.propose(blocked)
    group.assert_pipeline_waits()


def test_copy_that_ends_without_vote_keeps_locks_of_second_copy() -> None:
    group = Group()
    first = group.propose(replace(group.vote, until_ms=2**40))  # rejected without a record
    group.stage.wait(0.02)
    group.propose(group.vote)
    group.stage.until(lambda: bool(first))
    group.assert_pipeline_waits()


@pytest.mark.parametrize("command", [("sadd", b"data", b"x"), ("scard", b"data")])
def test_large_vote_locks_its_staged_keys(monkeypatch: pytest.MonkeyPatch, command: Any) -> None:
    monkeypatch.setattr(staging, "STAGE_BYTES", 100)
    group = Group()
    part = Atomic((call(*command), call("sadd", b"large", bytes(200))))
    group.submit(replace(group.vote, part=part))
    group.stage.until(lambda: bool(group.replica.machine.cache.staged))
    group.assert_pipeline_waits()


def test_new_leader_respects_vote_of_earlier_term() -> None:
    group = Group()
    stage = group.stage
    followers = [*map(group.stage.node, group.stage.followers(0))]
    group.propose(group.vote)
    last = group.replica.raft.log.last_index
    stage.until(lambda: any(x.replicas[0].raft.log.last_index == last for x in followers))
    stage.cluster.crash(group.node.name, power=False)
    stage.until(lambda: any(x.replicas[0].raft.is_leader for x in followers))
    (group.node,) = (x for x in followers if x.replicas[0].raft.is_leader)
    group.replica = group.node.replicas[0]
    group.assert_pipeline_waits()


def test_simulator_reports_logged_write_of_locked_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Stage, "loads", [])  # the busy set-up has the simulator's checkers
    stage = Stage()
    key = leave_prepared(stage)
    monkeypatch.setattr(stage.node().replicas[0].locks, "without_locked", lambda batch: batch)
    with pytest.raises(AssertionError):
        stage.set(key, b"x")
    assert "operation on a locked key logged" in str(stage.scheduler.violations[0])
