"""Scenarios for creating and deleting replicas on full nodes (``cluster.replica.manager``)."""

import pytest
from msgspec.structs import replace

from raftcache.cache.ops import Set, Status
from raftcache.cluster.messages import GroupReport, RemoveRequest
from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from tests.support.cluster.stage import Stage
from tests.support.raft.scenario import scenario


def cluster_with_spare(*, durable: bool = True) -> Stage:
    """Start 4 members, of which n1, n2 and n3 host the only group, and write one key."""
    stage = Stage(size=4, groups=1, replication=3, durable=durable)
    stage.write(Set(b"key", b"value"))
    stage.until(lambda: all(x.topology.member_list.revision for x in stage.cluster.nodes.values()))
    assert stage.leader(0) == "n1" and not stage.node("n4").hosted
    return stage


def remove(stage: Stage, name: str) -> None:
    node = stage.node()
    node.removals.submit(RemoveRequest((name,)), node.now() + 5.0)


def until_moved(stage: Stage, *voters: str) -> None:
    nodes = stage.cluster.nodes.values()
    stage.until(lambda: all({*x.topology.placement[0]} == {*voters} for x in nodes))


@scenario("delete-after-commit")
def test_replica_is_not_deleted_during_configuration_change(guarded: bool) -> None:
    """With slow disks, n4 is briefly neither a learner nor in a committed configuration."""
    stage = cluster_with_spare()
    for disk in stage.cluster.disks.values():
        disk.sync_seconds = (0.04, 0.04)
    remove(stage, "n3")
    stage.until(lambda: "n4" in stage.node().replicas[0].raft.voters)
    replica = stage.node("n4").hosted[0]
    stage.wait(0.2)
    assert replica.raft.closed is not guarded


def test_removed_node_deletes_replica_after_restart() -> None:
    stage = cluster_with_spare()
    stage.cluster.crash("n3", power=False)
    remove(stage, "n3")
    until_moved(stage, "n1", "n2", "n4")
    term = stage.node().replicas[0].raft.log.term
    stage.cluster.start("n3")
    stage.until(lambda: "n3" in stage.cluster.nodes)
    assert stage.node("n3").replicas[0].raft.is_voter, "n3 must not know yet that it was removed"
    stage.until(lambda: not stage.node("n3").hosted)
    assert stage.read(b"key", "n3").value == b"value"
    assert stage.node().replicas[0].raft.log.term == term


def test_report_from_earlier_leader_does_not_delete_replica() -> None:
    """A later leader may have made the replica a voter again."""
    stage = cluster_with_spare(durable=False)
    node = stage.node("n3")
    term = node.replicas[0].raft.log.term
    configuration = Configuration(2, ("n1", "n2"))
    node.topology.on_committed(0, configuration)
    report = GroupReport(0, term, configuration, True, None, 0, 0, 0, 0)
    node.replica_manager.on_leader_report("n1", replace(report, term=term - 1))
    node.replica_manager.on_leader_report("n1", replace(report, learner="n3"))
    assert node.hosted
    node.replica_manager.on_leader_report("n1", report)
    assert not node.hosted


@pytest.mark.parametrize("durable", [False, True])
def test_replica_created_by_delayed_message_is_inert_and_deleted(durable: bool) -> None:
    stage = cluster_with_spare(durable=durable)
    node = stage.node("n4")
    stage.cluster.network.partition([["n4"], ["n1", "n2", "n3"]])
    node.on_absent_group("n1", wire.Append(0, 1, 1, 0, 1, [], 0))
    stage.wait(0.5)
    assert not node.hosted[0].raft.may_vote and not node.replicas
    stage.cluster.network.heal()
    stage.until(lambda: not node.hosted)


def test_message_for_unknown_group_is_ignored() -> None:
    node = Stage(size=1, groups=1, durable=False).node()
    node.on_absent_group("n2", wire.Append(1, 1, 1, 0, 1, [], 0))
    assert [*node.hosted] == [0]


@pytest.mark.parametrize("durable", [False, True])
def test_forced_recovery_without_replicas_starts_empty_group(durable: bool) -> None:
    stage = cluster_with_spare(durable=durable)
    lost = ("n1", "n2", "n3")
    for name in lost:
        stage.cluster.lose_permanently(name, power=False)
    stage.wait(0.1)
    assert stage.node("n4").forced_recovery.force(lost) == [0]
    assert stage.write(Set(b"key", b"other"), "n4").status is Status.CREATED


# -- preconditions


@pytest.mark.slow
def test_node_receives_group_only_after_budgets_shrink() -> None:
    """One of 4 nodes is removed from a cluster with 6 groups."""
    stage = Stage(size=4, groups=6, replication=3, durable=False)
    stage.until(lambda: stage.node().topology.member_list.revision > 0)

    def moved() -> bool:
        for node in stage.cluster.nodes.values():
            leaders = [stage.cluster.leader(group) for group in node.hosted]
            if None not in leaders:
                pairs = zip(map(stage.node, filter(None, leaders)), node.hosted, strict=True)
                budgets = [x.replicas[group].machine.settings.budget_bytes for x, group in pairs]
                assert sum(budgets) <= node.topology.me.memory_bytes, node.name
        return not stage.node("n4").hosted

    stage.wait(1.0)
    remove(stage, "n4")
    stage.until(moved, 10.0)


def test_cluster_version_does_not_rise_while_member_is_down() -> None:
    """The member may run an older release, which could not rejoin afterward."""
    stage = cluster_with_spare(durable=False)
    version = stage.node().topology.member_list.cluster_version
    stage.cluster.crash("n4", power=False)
    for node in stage.cluster.nodes.values():
        node.topology.me = replace(node.topology.me, cluster_version=version + 1)
    topology = stage.node().topology
    stage.until(
        lambda: all(
            topology.listed[x].profile.cluster_version > version for x in stage.cluster.nodes
        )
    )
    stage.wait(1.5)
    assert topology.member_list.cluster_version == version
