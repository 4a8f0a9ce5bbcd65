"""Groups with the same replicas share a leader, unless that unbalances a larger cluster."""

from collections import Counter

import pytest

from jepsen_like.faults.partitions import CutMode, bidirectional_links
from raftcache.cluster.control.leader_balancer import FLAPPING_INTERVALS
from raftcache.cluster.control.planner import ClusterState, NodeState, plan
from raftcache.cluster.placement import place_groups, shared_leaders
from tests.support.cluster.busy import also_busy_nightly
from tests.support.cluster.stage import Stage
from tests.support.logs import discard_logs  # noqa: F401

pytestmark = pytest.mark.slow


def leaders(stage: Stage) -> list[str]:
    return [stage.leader(group) for group in range(stage.cluster.groups)]


def terms(stage: Stage) -> list[int]:
    return [stage.node(x).replicas[group].raft.log.term for group, x in enumerate(leaders(stage))]


def settled_leaders(stage: Stage, after_s: float = 4) -> list[str]:
    stage.wait(after_s)
    before = terms(stage)
    stage.wait(3)
    assert terms(stage) == before
    return leaders(stage)


@pytest.fixture
def stage() -> Stage:
    return Stage(groups=4, leader_placement="follow")


@pytest.mark.parametrize(
    ("placement", "expected"),
    [
        ("bca cab abc bca", "aaaa"),
        ("abc bcd cab dbc bda cda", "adadbc"),
        ("abc bda cda dbc abc bda cda dbc", "abcdabcd"),
        ("bc bc ac ac ab ab", "bbccaa"),  # the second set makes room for the third
        ("abc def bca efd", "adbe"),  # sharing would double a leader's load
    ],
)
def test_replica_sets_get_different_leaders(placement: str, expected: str) -> None:
    assert "".join(shared_leaders((*map(tuple, placement.split()),))) == expected


@pytest.mark.parametrize(("replication", "zones"), [(3, 99), (3, 3), (3, 2), (5, 99), (5, 3)])
def test_sharing_adds_no_group_to_the_busiest_leader(replication: int, zones: int) -> None:
    for size in range(replication + 1, 13):
        zone_of = {f"n{number}": number % zones for number in range(size)}
        nodes = {name: NodeState(2**30, str(zone)) for name, zone in zone_of.items()}
        for groups in 2, 4, 7, 8, 16:
            initial = place_groups(groups, (*nodes,), replication, (*zone_of.values(),))
            grown = [*place_groups(groups, (*nodes,)[:replication], replication)]
            for move in plan(ClusterState((*grown,), nodes, replication, [0] * groups)):
                grown[move.group] = move.voters
            for placement in initial, tuple(grown):
                shared = shared_leaders(placement)
                spread = Counter(x[0] for x in placement)
                assert all(x in voters for x, voters in zip(shared, placement, strict=True))
                assert max(Counter(shared).values()) <= max(spread.values())


def test_new_groups_elect_the_shared_leader(stage: Stage) -> None:
    assert leaders(stage) == settled_leaders(stage) == ["n1"] * 4


def test_groups_gather_while_the_shared_leader_is_down(stage: Stage) -> None:
    stage.cluster.crash("n1", power=False)
    (other,) = {"n2", "n3"} - {*settled_leaders(stage, 2)}
    stage.node(stage.leader(0)).replicas[0].raft.transfers.begin(other)
    assert settled_leaders(stage, 2) == [other] * 4
    stage.cluster.start("n1")
    assert settled_leaders(stage) == [other] * 4
    assert settled_leaders(stage, FLAPPING_INTERVALS - 10) == ["n1"] * 4


@also_busy_nightly
def test_groups_gather_after_a_full_restart(stage: Stage) -> None:
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    for name in stage.cluster.names:
        stage.cluster.start(name)
    assert settled_leaders(stage) == ["n1"] * 4


def test_groups_leave_a_broken_link_together() -> None:
    stage = Stage(size=5, groups=4, leader_placement="follow")
    before = terms(stage)
    stage.cluster.network.block_all(bidirectional_links(["n1"], ["n2"]), CutMode.REFUSE)
    assert settled_leaders(stage, 6) == ["n3"] * 4
    assert terms(stage) == [term + 1 for term in before]


def test_operator_transfer_moves_only_its_group(stage: Stage) -> None:
    stage.result(stage.node().balancer.transfer(0, "n2", stage.node().now() + 5))
    assert settled_leaders(stage) == ["n2", "n1", "n1", "n1"]


def test_groups_share_leaders_after_growth_and_splits() -> None:
    stage = Stage(size=1, groups=1, replication=1, leader_placement="follow")
    for name in "n2", "n3":
        stage.cluster.join(name, {"groups": 4, "replication": 3})
    stage.until(lambda: stage.node().topology.slots.groups == 4, 30)
    assert settled_leaders(stage) == ["n1"] * 4
    stage.cluster.join("n4", {"groups": 4, "replication": 3})
    assert sorted(settled_leaders(stage, 8)) == ["n1", "n2", "n3", "n4"]
