"""Fail-stop after errors, repair from a snapshot, and skipping an entry that fails everywhere."""

from typing import Any
from unittest.mock import Mock

import pytest

from jepsen_like.simulation.cluster import InjectedError, SimNode
from raftcache.cache.ops import Set, Status
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.raft.messages import ReplicaStop, StopCause
from tests.support.cluster.stage import Stage


def stop_of(stage: Stage, name: str) -> ReplicaStop | None:
    node = stage.cluster.nodes.get(name)
    return None if node is None else node.replica_manager.replicas[1].raft.fail_stop.stop


def fail_next_entry(stage: Stage, *names: str) -> int:
    """Make the next entry of group 1 always fail on the given nodes, and return its index."""
    stage.wait(0.5)
    index = stage.node(stage.leader(1)).replicas[1].raft.log.last_index + 1
    stage.cluster.apply_faults.append(
        lambda node, group, entry_index: node.name in names and (group, entry_index) == (1, index)
    )
    return index


def submit(stage: Stage, value: bytes) -> None:
    node = stage.node(stage.leader(1))
    node.write(RequestContext(node.now() + 1.0), Set(stage.key_of(1), value))


def local_values(stage: Stage) -> list[bytes | None]:
    stage.until(stage.ready)
    stage.wait(0.2)
    machines = [replica.machine for _, replica in stage.cluster.replicas(1)]
    return [machine.reader.read(stage.key_of(1)).value for machine in machines]


def poisoned_cluster(*, durable: bool, size: int = 3) -> tuple[Stage, int]:
    """Return a cluster whose replicas of group 1 are all stopped, and the index of the entry."""
    stage = Stage(durable=durable, size=size)
    stage.set(stage.key_of(0), b"other")
    stage.set(stage.key_of(1), b"old")
    names = stage.cluster.names
    index = fail_next_entry(stage, *names)
    submit(stage, b"poison")
    stage.until(lambda: all(stop_of(stage, name) for name in names), 15.0)
    stage.wait(1.0)
    return stage, index


def stopped_leader(stage: Stage) -> SimNode:
    def leaders() -> list[SimNode]:
        nodes = stage.cluster.nodes.values()
        return [node for node in nodes if node.replica_manager.replicas[1].raft.is_leader]

    stage.until(lambda: len(leaders()) == 1)
    stage.wait(0.2)
    return leaders()[0]


@pytest.mark.slow
@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_apply_failure_is_repaired_from_a_snapshot(durable: bool, role: str) -> None:
    stage = Stage(durable=durable)
    victim = stage.leader(1) if role == "leader" else stage.followers(1)[0]
    process = stage.node(victim)
    fail_next_entry(stage, victim)
    submit(stage, b"new")
    stage.until(lambda: stage.cluster.counts["apply failures"] > 0)
    assert process.process.alive != durable
    assert local_values(stage) == [b"new"] * 3


def test_undecodable_entry_stops_the_replica() -> None:
    stage = Stage(durable=False)
    replica = stage.node(stage.followers(1)[0]).replicas[1]
    before = replica.raft.applied_index

    def advance_truncated(data: bytes, decoded: None) -> bool:
        del replica.advance
        return Replica.advance(replica, data[:-1], decoded)

    replica.advance = advance_truncated  # type: ignore[method-assign,assignment]
    submit(stage, b"new")
    stage.scheduler.run(stage.scheduler.now + 2.0)
    assert replica.raft.fail_stop.stops == 1
    assert replica.machine.reader.read(stage.key_of(1)).value == b"new"
    assert replica.raft.installed_index > before, "it lacks the receipts of the skipped entries"


@pytest.mark.slow
def test_stopped_replica_serves_no_reads_and_takes_no_snapshots() -> None:
    stage, index = poisoned_cluster(durable=False)
    for name, node in stage.cluster.nodes.items():
        assert f"group 1 is stopped at entry {index}" in (node.status().lost_group_reason or "")
        assert [(each.group, each.index) for each in node.status().stopped] == [(1, index)]
        assert stage.stale(stage.key_of(1), name).status is Status.UNAVAILABLE
        assert not node.replica_manager.replicas[1].raft.fail_stop.may_snapshot
    assert stage.read(stage.key_of(1)).status is Status.UNAVAILABLE
    assert stage.read(stage.key_of(0)).value == b"other"


def test_stopped_replica_with_the_longest_log_preserves_acknowledged_writes() -> None:
    stage = Stage(durable=False)
    leader = stage.leader(1)
    stopped, lagging = stage.followers(1)
    fail_next_entry(stage, stopped)
    stage.isolate(lagging)
    stage.node(leader).replicas[1].raft.snapshots.take = lambda: None  # type: ignore[method-assign]
    assert stage.set(stage.key_of(1), b"new", via=leader).status is Status.CREATED
    stage.until(lambda: stop_of(stage, stopped) is not None)
    stage.cluster.crash(leader, power=True)
    stage.cluster.network.heal()
    stage.until(lambda: stop_of(stage, stopped) is None)
    assert stage.read(stage.key_of(1), via=stopped).value == b"new"


def fail(*_: object) -> Any:
    raise InjectedError


def test_snapshot_install_failure_keeps_the_replica_stopped() -> None:
    stage = Stage(durable=False)
    victim = stage.followers(1)[0]
    replica = stage.node(victim).replicas[1]
    replica.install = fail  # type: ignore[method-assign,assignment]
    fail_next_entry(stage, victim)
    submit(stage, b"new")
    stage.until(lambda: replica.raft.fail_stop.stops > 1)
    assert stop_of(stage, victim) is not None
    del replica.install
    assert local_values(stage) == [b"new"] * 3


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_log_append_failure_terminates_the_process(role: str) -> None:
    stage = Stage()
    node = stage.node(stage.leader(1) if role == "leader" else stage.followers(1)[0])
    node.raft_logs[1].append = fail  # type: ignore[method-assign,assignment]
    submit(stage, b"new")
    stage.until(lambda: not node.process.alive)


def test_read_failure_does_not_stop_the_replica() -> None:
    stage = Stage(durable=False)
    node = stage.node(stage.leader(1))
    node.replicas[1].machine.reader.query = fail  # type: ignore[method-assign]
    node.read(RequestContext(node.now() + 0.1), stage.key_of(1))
    stage.scheduler.run(stage.scheduler.now + 0.2)
    assert [each.kind for each in stage.scheduler.violations] == ["unhandled exception"]
    assert node.process.alive
    assert node.not_ready_reason() is None


@pytest.mark.parametrize("durable", [False, True])
def test_listener_failure_is_a_gap_and_does_not_stop_the_replica(durable: bool) -> None:
    stage = Stage(durable=durable)
    node = stage.node(stage.followers(1)[0])
    listener = Mock(on_changes=fail)
    node.replicas[1].listen(listener)
    submit(stage, b"new")
    stage.scheduler.run(stage.scheduler.now + 0.2)
    assert [each.kind for each in stage.scheduler.violations] == ["unhandled exception"]
    assert listener.on_gap.called
    assert node.process.alive
    assert node.replica_manager.replicas[1].raft.fail_stop.stops == 0


@pytest.mark.parametrize("size", [1, 3])
def test_skip_entry_resumes_all_replicas_and_survives_restarts(size: int) -> None:
    stage, index = poisoned_cluster(durable=True, size=size)
    assert stop_of(stage, "n1") == ReplicaStop(index, StopCause.CRASHED)
    assert stage.read(stage.key_of(0)).value == b"other"
    failures = stage.cluster.counts["apply failures"]
    stopped_leader(stage).replica_manager.skip_entry(1, index, keep_partial=False, force=False)
    assert local_values(stage) == [b"old"] * size
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
    stage.cluster.start_all()
    assert local_values(stage) == [b"old"] * size
    assert stage.cluster.counts["apply failures"] == failures


def test_skip_entry_rejects_unsafe_requests() -> None:
    stage, index = poisoned_cluster(durable=True)
    leader = stopped_leader(stage)
    first, second = (name for name in stage.cluster.names if name != leader.name)

    def rejected(
        node: SimNode, group: int, entry_index: int, reason: str, force: bool = False
    ) -> None:
        with pytest.raises(ValueError, match=reason):
            node.replica_manager.skip_entry(group, entry_index, keep_partial=False, force=force)

    rejected(leader, 1, index - 1, f"stopped at entry {index}, not")
    rejected(stage.node(first), 1, index, "not the leader")
    rejected(stage.node(stage.leader(0)), 0, index, "not stopped")
    stage.cluster.crash(first, power=False)
    stage.wait(0.3)
    rejected(leader, 1, index, f"{first} may have applied the entry")
    stage.cluster.crash(second, power=False)
    stage.wait(0.3)
    rejected(leader, 1, index, "fewer than a majority", force=True)


def test_forced_skip_repairs_a_replica_that_applied_the_entry() -> None:
    stage = Stage(restart_wait=0.5)  # a failed entry restarts the nodes while one is isolated
    stage.set(stage.key_of(1), b"old")
    healthy = stage.leader(1)
    others = stage.followers(1)
    index = fail_next_entry(stage, *others)
    stage.set(stage.key_of(1), b"poison", via=healthy)
    stage.isolate(healthy)
    stage.until(lambda: all(stop_of(stage, name) for name in others), 15.0)
    stage.wait(1.0)
    stopped_leader(stage).replica_manager.skip_entry(1, index, keep_partial=False, force=True)
    stage.until(lambda: not any(stop_of(stage, name) for name in others))
    stage.cluster.network.heal()
    assert local_values(stage) == [b"old"] * 3


def test_restart_retries_an_entry_that_no_longer_fails() -> None:
    stage, _ = poisoned_cluster(durable=True)
    stage.cluster.apply_faults.clear()
    stage.cluster.crash("n1", power=False)
    stage.cluster.start("n1")
    assert local_values(stage) == [b"poison"] * 3


@pytest.mark.parametrize("size", [1, 3])
def test_skip_entry_in_memory_mode_copies_the_state_of_the_leader(size: int) -> None:
    stage, index = poisoned_cluster(durable=False, size=size)
    leader = stopped_leader(stage)
    for name, node in stage.cluster.nodes.items():
        node.replica_manager.replicas[1].machine.cache.users = name.encode()  # a partial effect
    with pytest.raises(ValueError, match="--keep-partial"):
        leader.replica_manager.skip_entry(1, index, keep_partial=False, force=False)
    leader.replica_manager.skip_entry(1, index, keep_partial=True, force=False)
    assert local_values(stage) == [b"old"] * size
    kept = {replica.machine.cache.users for _, replica in stage.cluster.replicas(1)}
    assert kept == {leader.name.encode()}


def test_forced_recovery_continues_with_a_diverged_survivor() -> None:
    stage = Stage(restart_wait=0.3)
    stage.set(stage.key_of(1), b"old")
    stage.wait(0.2)
    for name in ("n2", "n3"):
        stage.cluster.lose_permanently(name, power=True)
    node = stage.node("n1")
    node.replicas[1].raft.fail_stop.on_diverged()
    stage.wait(3.0)
    assert [group.role for group in node.status().groups][1] == "stopped"
    assert node.forced_recovery.force(["n2", "n3"]) == [0, 1]
    index = node.status().stopped[0].index
    stopped_leader(stage).replica_manager.skip_entry(1, index, keep_partial=True, force=False)
    assert stage.read(stage.key_of(1)).value == b"old"
    stage.wait(0.5)
    stage.cluster.crash("n1", power=True)
    stage.cluster.start("n1")
    stage.wait(1.0)
    assert stop_of(stage, "n1") is None
    assert stage.read(stage.key_of(1)).value == b"old"
