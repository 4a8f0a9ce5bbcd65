"""Examples of rebalancing plans. ``tests/components/test_placement.py`` checks random ones."""

from typing import Any

import pytest

from raftcache.cluster.control.planner import (
    ClusterState,
    NodeState,
    ReplicaMove,
    blocked_reason,
    can_restore_redundancy,
    hosted,
    plan,
)
from raftcache.cluster.placement import place_groups
from tests.support.cluster.planner import (
    MB,
    apply_plan,
    names,
    new_cluster,
    with_nodes,
    with_voters,
)


def budgets(cluster: ClusterState) -> list[int]:
    count = hosted(cluster.placement)
    nodes = cluster.nodes
    return [min(nodes[x].memory_bytes // count[x] for x in each) for each in cluster.placement]


@pytest.mark.parametrize("count", range(1, 13))
def test_plan_is_empty_for_default_initial_placement(count: int) -> None:
    for groups in (1, 2, 4, 8):
        assert [*plan(new_cluster(count, groups))] == []


def test_scale_out_adds_capacity_and_moves_only_new_shares() -> None:
    cluster = new_cluster(3)
    first = sum(budgets(cluster))
    found = []
    for name in ("n4", "n5", "n6"):
        cluster, moves = apply_plan(with_nodes(cluster, **{name: NodeState(240 * MB)}))
        targets = [move.target for move in moves if move.target]
        assert {*targets} == {name}
        found.append((sum(budgets(cluster)) / first, len(targets)))
    assert found == [(1.2, 4), (1.5, 3), (2.0, 3)]


def test_scale_from_one_node_has_one_two_replica_group_at_a_time() -> None:
    cluster = with_nodes(new_cluster(1), n2=NodeState(240 * MB), n3=NodeState(240 * MB))
    for move in apply_plan(cluster)[1]:
        cluster = with_voters(cluster, move.group, move.voters)
        assert sum(len(voters) == 2 for voters in cluster.placement) <= 1
    assert hosted(cluster.placement) == {"n1": 6, "n2": 6, "n3": 6}


def test_zone_repair_evicts_unless_keys_are_protected() -> None:
    cluster = new_cluster(4, 8, 40 * MB)
    zones = dict(zip(names(4), ("a", "a", "b", "c"), strict=True))
    nodes = {name: NodeState(240 * MB, zone) for name, zone in zones.items()}
    cluster = cluster._replace(nodes=nodes)
    assert hosted(apply_plan(cluster)[0].placement) == {"n1": 4, "n2": 4, "n3": 8, "n4": 8}
    assert [*plan(cluster._replace(pinned=cluster.sizes))] == []


def test_plan_gives_larger_node_more_groups() -> None:
    after = apply_plan(with_nodes(new_cluster(3), n4=NodeState(960 * MB)))[0]
    assert hosted(after.placement) == {"n1": 4, "n2": 4, "n3": 4, "n4": 6}


def test_plan_keeps_replicas_on_unreachable_node_until_dead() -> None:
    unreachable = NodeState(240 * MB, up=False)
    cluster = with_nodes(new_cluster(4, 8, 30 * MB), n2=unreachable)
    assert ([*plan(cluster)], blocked_reason(cluster)) == ([], None)
    after = apply_plan(with_nodes(cluster, n2=unreachable._replace(lost=True)))[0]
    assert hosted(after.placement) == {"n1": 8, "n3": 8, "n4": 8}


def zoned(zones: str, voters: int = 3, **states: dict[str, Any]) -> ClusterState:
    """Return one group on the first nodes. Each letter is a node's zone, and a space is none."""
    nodes = {
        name: NodeState(MB, zone.strip(), **states.get(name, {}))
        for name, zone in zip(names(len(zones)), zones, strict=True)
    }
    return ClusterState([names(voters)], nodes, voters, [0])


DOWN = {"up": False}
LOST = {"up": False, "lost": True}


@pytest.mark.parametrize(
    ("cluster", "target"),
    [
        pytest.param(zoned("abcb", n1=LOST), None, id="dead zone"),
        pytest.param(zoned("abcb", n1=LOST | {"disk_full": True}), None, id="failed disk"),
        pytest.param(zoned("abcba", n1=LOST, n5=DOWN), None, id="later timeout"),
        pytest.param(zoned("abcb", n1=LOST, n4={"joining": True}), None, id="join in used zone"),
        pytest.param(zoned("abcdeb", 5, n1=LOST), None, id="five zones"),
        pytest.param(zoned(" bcb", n1=LOST), None, id="never started"),
        pytest.param(zoned("abca", n1=DOWN, n4={"joining": True}), "n4", id="join in own zone"),
        pytest.param(zoned("abcba", n1=LOST), "n5", id="own zone"),
        pytest.param(zoned("abcbd", n1=LOST), "n5", id="fourth zone"),
        pytest.param(zoned("abcb", n1=LOST | {"leaving": True}), "n4", id="removal"),
        pytest.param(zoned("abcb", n1={"draining": True}, n3=DOWN), "n4", id="drain"),
        pytest.param(zoned("abbb", n1=LOST), "n4", id="two zones"),
        pytest.param(zoned("abbccb", 5, n1=LOST), "n6", id="five replicas in three zones"),
        pytest.param(zoned("    ", n1=LOST), "n4", id="no zones"),
    ],
)
def test_repair_keeps_distinct_zones(cluster: ClusterState, target: str | None) -> None:
    after, moves = apply_plan(cluster)
    assert [(x.source, x.target) for x in moves] == ([("n1", target)] if target else [])
    assert str(blocked_reason(after)).endswith("remove-node n1") == (target is None)


def test_joining_node_replaces_unreachable_one_while_the_group_shrinks() -> None:
    """The target is 2 replicas, but the third voter is not the new one of a move."""
    leaving = {"leaving": True}
    cluster = zoned("abab", n1=leaving, n2=DOWN, n3=leaving, n4={"joining": True})
    assert can_restore_redundancy(cluster)


@pytest.mark.parametrize(("zones", "removed"), [("abcb", {"n2", "n4"}), ("abbc", {"n1"})])
@pytest.mark.parametrize("state", [DOWN, LOST])
def test_failure_during_a_move_keeps_distinct_zones(
    zones: str, removed: set[str], state: dict[str, Any]
) -> None:
    assert next(plan(with_voters(zoned(zones, n1=state), 0, names(4)))).source in removed


def test_plan_adds_fifth_replica_while_a_voter_is_unreachable() -> None:
    unreachable = NodeState(240 * MB, up=False)
    cluster = ClusterState(
        [names(4)], {**new_cluster(6).nodes, "n4": unreachable, "n5": unreachable}, 5, [0]
    )
    assert [*plan(cluster)] == [ReplicaMove(0, ("n1", "n2", "n3", "n4", "n6"), "n6")]


def test_plan_replaces_dead_node_with_one_that_has_capacity() -> None:
    placement = [("n1", "n2", "n3"), ("n1", "n2", "n4"), *[("n1", "n2", "n5")] * 2]
    cluster = ClusterState(placement, new_cluster(5).nodes, 3, [50 * MB, 200 * MB, MB, MB])
    cluster = with_nodes(cluster, n3=NodeState(240 * MB, up=False, lost=True))
    assert next(plan(cluster)).target == "n5"


def test_repair_prefers_a_node_on_which_protected_keys_can_grow() -> None:
    placement = [("n1",), ("n2",), ("n3",), ("n3",)]
    sizes = [100 * MB, 240 * MB, 120 * MB, 120 * MB]
    pinned = [100 * MB, 135 * MB, 0, 0]
    cluster = ClusterState(placement, new_cluster(3).nodes, 1, sizes, pinned=pinned)
    assert next(plan(with_nodes(cluster, n1=NodeState(240 * MB, leaving=True)))).target == "n3"


@pytest.mark.parametrize(("absent", "disk_full"), [(False, False), (True, False), (False, True)])
def test_removal_delays_eviction_only_for_a_restarting_node(absent: bool, disk_full: bool) -> None:
    cluster = with_nodes(
        new_cluster(4, 8, 40 * MB),
        n4=NodeState(240 * MB, leaving=True),
        n5=NodeState(240 * MB, up=False, absent=absent, disk_full=disk_full),
    )
    assert hosted(apply_plan(cluster)[0].placement)["n4"] == (0 if absent or disk_full else 6)


def test_drain_evicts_instead_of_reducing_the_replicas() -> None:
    draining = NodeState(240 * MB, draining=True)
    cluster = with_nodes(new_cluster(4, 8, 40 * MB), n3=draining, n4=draining)
    for voters in apply_plan(cluster)[0].placement:
        assert len(voters) == 3 and {"n1", "n2"} < {*voters}


def test_repair_ignores_a_maxmemory_that_protected_keys_already_exceed() -> None:
    cluster = new_cluster(4, 8, 20 * MB)._replace(pinned=[20 * MB] * 8)
    cluster = with_nodes(cluster, n2=NodeState(240 * MB, up=False, lost=True))
    assert [len([*plan(cluster._replace(memory_limit=x * MB))]) for x in (130, 110)] == [0, 6]


def test_plan_never_evicts_to_fill_a_smaller_node() -> None:
    nodes = {"n1": NodeState(240 * MB), "n2": NodeState(120 * MB)}
    cluster = ClusterState([("n1",)] * 3, nodes, 1, [MB, MB, 200 * MB])
    assert [move.group for move in plan(cluster)] == [1]


@pytest.mark.parametrize(
    ("cluster", "reason"),
    [
        (
            new_cluster(3),
            "n2 is unreachable, and no other node can host group 0: restart it, or add a node",
        ),
        (
            new_cluster(4, 8, 40 * MB)._replace(pinned=[35 * MB] * 8),
            "the other nodes have no capacity for the protected keys of group ",
        ),
    ],
)
def test_dead_node_replacement_drops_neither_replicas_nor_protected_keys(
    cluster: ClusterState, reason: str
) -> None:
    cluster = with_nodes(cluster, n2=NodeState(240 * MB, up=False, lost=True))
    assert [*plan(cluster)] == []
    assert (blocked_reason(cluster) or "").startswith(reason)


@pytest.mark.parametrize(("disk_full", "need"), [(False, "return"), (True, "have free disk space")])
def test_blocked_reason_mentions_disk_only_if_full(disk_full: bool, need: str) -> None:
    nodes = {"n1": NodeState(100), "n2": NodeState(100, up=False, disk_full=disk_full)}
    cluster = ClusterState(nodes=nodes, placement=[("n1",)], sizes=[0], replication=2)
    assert blocked_reason(cluster) == f"group 0 is waiting for n2 to {need}"


def test_blocked_reason_names_leaderless_group() -> None:
    cluster = ClusterState([("n1",), ("n1",)], new_cluster(3).nodes, 3, [MB, MB], frozenset({1}))
    assert blocked_reason(cluster) == "group 1 is waiting for a leader"


@pytest.mark.parametrize("zones", ["aaabbbcccddd", "abcdabcdabcd", "aaaabbbbcccc"])
@pytest.mark.parametrize("before", [1, 2, 4])
def test_plan_uses_every_node_of_equal_zones_after_splits(zones: str, before: int) -> None:
    placement = place_groups(before, names(12), 3, tuple(zones.encode())) * (4 // before)
    nodes = {name: NodeState(MB, zone) for name, zone in zip(names(12), zones, strict=True)}
    after, _ = apply_plan(ClusterState(placement, nodes, 3, [0] * 4))
    assert hosted(after.placement) == dict.fromkeys(nodes, 1)


def test_plan_balances_slots_if_groups_are_unequal() -> None:
    cluster = new_cluster(6, 3)._replace(placement=[names(3)] * 3, weights=[1, 2, 1])
    first, large, last = map(set, apply_plan(cluster)[0].placement)
    assert not large & (first | last)


@pytest.mark.parametrize(
    "hosts", ["/1 /2 /3", "a/1 a/2 a/3", "a/1 a/2 b/3", "a/1 a/2 b/3 b/4 c/5 c/6"]
)
@pytest.mark.parametrize(("count", "groups"), [(6, 2), (12, 4), (12, 8)])
def test_plan_separates_hosts_and_uses_all_nodes(hosts: str, count: int, groups: int) -> None:
    zones = dict(zip(names(count), sorted((hosts.split() * count)[:count]), strict=True))
    nodes = {name: NodeState(240 * MB, zone) for name, zone in zones.items()}
    placement = apply_plan(with_nodes(new_cluster(3, groups), **nodes))[0].placement
    for voters in placement:
        assert len({zones[x] for x in voters}) == 3
        assert {zones[x][0] for x in voters} == {x[0] for x in zones.values()}
    assert {*hosted(placement).values()} == {3 * groups // count}


def test_redundancy_can_be_restored_after_a_leaving_surplus_voter_is_removed() -> None:
    nodes = dict.fromkeys(("n2", "n4"), NodeState(2**20)) | {
        "n1": NodeState(2**20, up=False),
        "n3": NodeState(2**20, leaving=True),
        "n5": NodeState(2**20, joining=True),
    }
    assert can_restore_redundancy(ClusterState([("n3", "n1", "n2", "n4")], nodes, 3, [0]))
