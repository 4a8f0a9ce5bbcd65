"""Replicas are made and deleted on whole nodes (``raftcache.cluster.replica.manager``)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raftcache.cache.ops import Set, Status
from raftcache.cluster.messages import GroupReport, Remove
from raftcache.raft import messages as wire
from raftcache.raft.configuration import Configuration
from tests.support.cluster.stage import Stage
from tests.support.raft.scenario import scenario


def with_a_spare(*, durable: bool = True) -> Stage:
    """n1, n2 and n3 have the only group, which has a key. n4 is a member, too."""
    stage = Stage(size=4, groups=1, replication=3, durable=durable)
    stage.write(Set(b"key", b"value"))
    stage.until(lambda: all(x.topology.member_list.revision for x in stage.cluster.nodes.values()))
    assert stage.leader(0) == "n1" and not stage.node("n4").hosted
    return stage


def remove(stage: Stage, name: str) -> None:
    node = stage.node()
    node.remove_nodes(Remove((name,)), node.now() + 5.0)


def until_moved(stage: Stage, *voters: str) -> None:
    nodes = stage.cluster.nodes.values()
    stage.until(lambda: all({*x.topology.placement[0]} == {*voters} for x in nodes))


@scenario("goes-when-committed")
def test_a_replica_is_not_deleted_while_a_change_is_under_way(guarded: bool) -> None:
    """n4 is no learner any more, and not yet in a committed configuration: disks are slow."""
    stage = with_a_spare()
    for disk in stage.cluster.disks.values():
        disk.sync_seconds = (0.04, 0.04)
    remove(stage, "n3")
    stage.until(lambda: "n4" in stage.node().replicas[0].raft.voters)
    replica = stage.node("n4").hosted[0]
    stage.wait(0.2)
    assert replica.raft.closed is not guarded


def test_a_removed_node_that_was_away_is_told_and_deletes_its_replica() -> None:
    stage = with_a_spare()
    stage.cluster.crash("n3", power=False)
    remove(stage, "n3")
    until_moved(stage, "n1", "n2", "n4")
    term = stage.node().replicas[0].raft.log.term
    stage.cluster.start("n3")
    stage.until(lambda: "n3" in stage.cluster.nodes)
    assert stage.node("n3").replicas[0].raft.is_voter, "as far as it knows"
    stage.until(lambda: not stage.node("n3").hosted)
    assert stage.read(b"key", "n3").value == b"value"
    assert stage.node().replicas[0].raft.log.term == term


def test_an_earlier_leader_has_no_replica_deleted() -> None:
    """A later one may have made it a voter again."""
    stage = with_a_spare(durable=False)
    node = stage.node("n3")
    term = node.replicas[0].raft.log.term
    without = Configuration(2, ("n1", "n2"))
    node.topology.on_committed(0, without)
    led = GroupReport(0, term, without, True, None, 0, 0, 0, 0)
    node.hosting.on_led("n1", replace(led, term=term - 1))
    node.hosting.on_led("n1", replace(led, learner="n3"))
    assert node.hosted
    node.hosting.on_led("n1", led)
    assert not node.hosted


@pytest.mark.parametrize("durable", [False, True])
def test_a_replica_that_a_late_message_makes_does_not_vote_and_is_deleted(durable: bool) -> None:
    stage = with_a_spare(durable=durable)
    node = stage.node("n4")
    stage.cluster.network.partition([["n4"], ["n1", "n2", "n3"]])
    node.on_absent_group("n1", wire.Append(0, 1, 1, 0, 1, [], 0))
    stage.wait(0.5)
    assert not node.hosted[0].raft.may_vote and not node.replicas
    stage.cluster.network.heal()
    stage.until(lambda: not node.hosted)


def test_a_message_of_a_group_that_does_not_exist_breaks_the_protocol() -> None:
    node = Stage(size=1, groups=1, durable=False).node()
    with pytest.raises(wire.WireError, match="there is no group 1"):
        node.on_absent_group("n2", wire.Append(1, 1, 1, 0, 1, [], 0))


@pytest.mark.parametrize("durable", [False, True])
def test_a_group_of_which_no_replica_is_left_begins_empty_when_it_is_forced(durable: bool) -> None:
    stage = with_a_spare(durable=durable)
    lost = ("n1", "n2", "n3")
    for name in lost:
        stage.cluster.lose_for_good(name, power=False)
    stage.wait(0.1)
    assert stage.node("n4").force_recovery(lost) == [0]
    assert stage.write(Set(b"key", b"other"), "n4").status is Status.CREATED


# -- what has to come first


def test_a_node_gets_a_group_only_when_its_others_have_made_room() -> None:
    """Six groups on four nodes, and one of these leaves."""
    stage = Stage(size=4, groups=6, replication=3, durable=False)
    stage.until(lambda: stage.node().topology.member_list.revision > 0)

    def moved() -> bool:
        for node in stage.cluster.nodes.values():
            leaders = [stage.cluster.leader(group) for group in node.hosted]
            if None not in leaders:
                led = zip(map(stage.node, filter(None, leaders)), node.hosted, strict=True)
                budgets = [x.replicas[group].machine.settings.budget_bytes for x, group in led]
                assert sum(budgets) <= node.topology.me.memory_bytes, node.name
        return not stage.node("n4").hosted

    stage.wait(1.0)
    remove(stage, "n4")
    stage.until(moved, 10.0)


def test_the_level_does_not_rise_while_a_member_is_down() -> None:
    """It may have the earlier release, and could not come back."""
    stage = with_a_spare(durable=False)
    level = stage.node().topology.member_list.level
    stage.cluster.crash("n4", power=False)
    for node in stage.cluster.nodes.values():
        node.topology.me = replace(node.topology.me, level=level + 1)
    topology = stage.node().topology
    stage.until(lambda: all(topology.listed[x].profile.level > level for x in stage.cluster.nodes))
    stage.wait(1.5)
    assert topology.member_list.level == level
