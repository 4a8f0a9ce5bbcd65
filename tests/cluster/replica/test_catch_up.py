"""Tests that a replica catches up without needless snapshots, also across a change of leader."""

from __future__ import annotations

import pytest

from raftcache.cache.ops import Status
from raftcache.native import ENABLED
from raftcache.raft.reconfiguration import Reconfiguration
from tests.support.cluster.stage import Stage

MB = 1024**2


def make_stage(groups: int = 1, **options: object) -> Stage:
    options = {"durable": False, "max_memory": 64 * MB, **options}
    stage = Stage(groups=groups, native=ENABLED, real_retention=True, **options)
    stage.lead(0, "n1")
    return stage


def write(stage: Stage, megabytes: int, via: str = "n1", group: int = 0) -> None:
    for number in range(2 * megabytes):
        result = stage.set(stage.key_of(group, number % 8), bytes(MB // 2), via)
        assert result.status in (Status.OK, Status.CREATED)
        stage.wait(0.02)


def disconnect(stage: Stage, name: str) -> None:
    stage.isolate(name)
    stage.until(lambda: not stage.node(name).peers.connected_nodes, 10.0)
    stage.wait(0.5)


@pytest.mark.slow
def test_log_for_an_absent_replica_grows_with_max_memory() -> None:
    stage = make_stage(max_memory=512 * MB)
    disconnect(stage, "n3")
    write(stage, 90)
    stage.node().replicas[0].raft.transfers.begin("n2")
    stage.until(lambda: stage.cluster.leader(0) == "n2")
    stage.cluster.network.heal()
    stage.until(stage.ready)
    assert stage.node("n3").replicas[0].raft.snapshots.received == 0
    stage.until(
        lambda: all(x.replicas[0].raft.log.bytes < 2 * MB for x in stage.cluster.nodes.values())
    )


def test_log_is_freed_once_the_absent_replica_needs_a_snapshot() -> None:
    stage = make_stage()
    stage.cluster.crash("n3", power=False)
    write(stage, 20)
    stage.until(
        lambda: all(x.replicas[0].raft.log.bytes < 2 * MB for x in stage.cluster.nodes.values())
    )


def test_next_leader_continues_after_a_completed_snapshot() -> None:
    stage = make_stage()
    disconnect(stage, "n3")
    write(stage, 16)
    stage.cluster.network.heal()
    follower = stage.node("n3").hosted[0].raft
    stage.until(lambda: follower.snapshots.received == 1)
    stage.isolate("n3")
    write(stage, 11)
    stage.cluster.crash("n1", power=False)
    stage.cluster.network.heal()
    stage.until(lambda: stage.cluster.leader(0) == "n2" and follower.caught_up)
    assert follower.snapshots.received == 1


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("change", ["transfer", "crash"])
def test_next_leader_continues_with_a_copied_learner(
    change: str, groups: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = make_stage(groups, size=5, replication=5, dead_node_timeout=600.0)
    for group in range(groups):
        write(stage, 3, group=group)
    with monkeypatch.context() as patch:
        patch.setattr(Reconfiguration, "_step", lambda *_: None)
        stage.cluster.crash("n5", power=False)
        stage.cluster.join("n6")
        stage.until(lambda: "n6" in stage.cluster.nodes)
        hosted = stage.node("n6").hosted
        stage.until(lambda: any(x.raft.snapshots.received for x in hosted.values()), 30.0)
        (learner,) = (each.raft for each in hosted.values())
        patch.setattr(Reconfiguration, "advance", lambda *_: None)  # the next order is late
        if change == "crash":
            stage.cluster.crash(stage.leader(learner.id), power=False)
        else:
            stage.node(stage.leader(learner.id)).replicas[learner.id].raft.transfers.begin("n4")
        write(stage, 6, "n4", learner.id)
    stage.until(lambda: learner.is_voter or learner.closed, 30.0)
    assert (learner.closed, learner.snapshots.received) == (False, 1)
