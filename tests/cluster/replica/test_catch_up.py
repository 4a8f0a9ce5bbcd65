"""Tests that a replica catches up without needless snapshots, also across a change of leader."""

import pytest

from raftcache.cache.ops import Status
from raftcache.raft.log import log
from raftcache.raft.reconfiguration import Reconfiguration
from tests.support.cluster.stage import Stage

MB = 1024**2


def make_stage(groups: int = 1, **options: object) -> Stage:
    options = {"durable": False, "max_memory": 64 * MB, **options}
    stage = Stage(groups=groups, native=True, real_retention=True, **options)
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
    stage = make_stage(max_memory=4096 * MB)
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


@pytest.mark.slow
def test_failed_leader_is_not_charged_for_the_lag_of_another_replica() -> None:
    stage = make_stage(size=5, replication=5)
    disconnect(stage, "n5")
    write(stage, 12)
    disconnect(stage, "n1")
    write(stage, 4, "n2")
    stage.cluster.network.heal()
    stage.until(stage.ready)
    assert [stage.node(x).hosted[0].raft.snapshots.received for x in ("n1", "n5")] == [0, 1]


def test_full_reserve_abandons_only_the_longest_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "MAX_TRIM_BYTES", MB // 3)  # to scale with a 3 GB node
    stage = make_stage(groups=2)
    stage.lead(1, "n1")
    replicas = stage.node("n3").replicas.values()
    with monkeypatch.context() as patch:
        for replica in replicas:
            patch.setattr(replica.proposer, "throttle", lambda _: None)
            patch.setattr(replica.raft, "throttled", True)
        write(stage, 2, group=1)
        write(stage, 15, group=0)
    stage.wait(1.0)
    assert [replica.raft.snapshots.received for replica in replicas] == [1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["transfer", "crash"])
def test_next_leader_continues_with_a_copied_learner(
    change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A crash ends balancing, so that case has a repair instead."""
    stage = make_stage(size=5, replication=5) if change == "crash" else make_stage(groups=4)
    for group in stage.node().replicas:
        write(stage, 2, group=group)
    if change == "crash":
        stage.cluster.crash("n5", power=False)
    with monkeypatch.context() as patch:
        patch.setattr(Reconfiguration, "_step", lambda *_: None)
        stage.cluster.join("n6")
        stage.until(lambda: "n6" in stage.cluster.nodes)
        hosted = stage.node("n6").hosted
        stage.until(lambda: any(x.raft.snapshots.received for x in hosted.values()), 30.0)
        (learner,) = (each.raft for each in hosted.values())
        patch.setattr(Reconfiguration, "advance", lambda *_: None)  # the next order is late
        if change == "crash":
            stage.cluster.crash(stage.leader(learner.id), power=False)
        else:
            stage.node(stage.leader(learner.id)).replicas[learner.id].raft.transfers.begin(None)
        write(stage, 6, "n6", learner.id)
    stage.until(lambda: learner.is_voter or learner.closed, 30.0)
    assert (learner.closed, learner.snapshots.received) == (False, 1)
