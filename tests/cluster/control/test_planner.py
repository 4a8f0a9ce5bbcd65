"""Properties of the rebalancing planner for arbitrary clusters, and the documented examples."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import combinations, islice
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cluster.control.planner import (
    ClusterState,
    NodeState,
    ReplicaMove,
    Voters,
    blocked_reason,
    hosted,
    plan,
    zone_conflicts,
)
from raftcache.cluster.placement import place_groups
from tests.support.cluster.planner import MB, names, new_cluster, with_nodes

MAX_MOVES = 500
"""Number of moves at which a plan is considered non-terminating."""


def with_voters(cluster: ClusterState, group: int, voters: Voters) -> ClusterState:
    placement = [*cluster.placement]
    placement[group] = voters
    return cluster._replace(placement=placement)


def apply_plan(cluster: ClusterState) -> tuple[ClusterState, list[ReplicaMove]]:
    """Apply all moves of one plan, and return the resulting state and the moves."""
    moves = [*islice(plan(cluster), MAX_MOVES)]
    assert len(moves) < MAX_MOVES
    for move in moves:
        cluster = with_voters(cluster, move.group, move.voters)
    return cluster, moves


def apply_first_step(cluster: ClusterState, move: ReplicaMove) -> ClusterState:
    """Return the state after the first membership change that a leader makes for ``move``."""
    voters = cluster.placement[move.group]
    if move.target is None or move.source is None:
        return with_voters(cluster, move.group, move.voters)
    return with_voters(cluster, move.group, (*voters, move.target))


def budgets(cluster: ClusterState) -> list[int]:
    count, nodes = hosted(cluster.placement), cluster.nodes
    return [min(nodes[x].memory_bytes // count[x] for x in each) for each in cluster.placement]


def spread(counts: Counter[str], among: Sequence[str]) -> int:
    return max(counts[x] for x in among) - min(counts[x] for x in among)


def random_cluster(rng: Random, faults: bool, equal: bool) -> ClusterState:
    zones = [""] if equal else rng.choice([[""], ["", "a", "b"], "ab", "abc", "abcd"])
    memories = [240] if equal else rng.choice([[240], [120, 240, 240, 250, 960]])
    nodes = {}
    for name in names(rng.randint(1, 9)):
        state = rng.choice(["up", "up", "up", "up", "away", "lost"]) if faults else "up"
        leaving = name != "n1" and rng.random() < 0.15
        nodes[name] = NodeState(
            rng.choice(memories) * MB, rng.choice(zones), state == "up", leaving, state == "lost"
        )
    replication, groups = rng.choice([3, 3, 3, 1, 2, 5]), range(rng.randint(1, 12))
    counts = [replication, *rng.choice([[], [replication + 1, max(1, replication - 1)]])]
    placement = [(*rng.sample([*nodes], min(len(nodes), rng.choice(counts))),) for _ in groups]
    leaderless = frozenset(
        group
        for group, voters in enumerate(placement)
        if 2 * sum(nodes[x].up for x in voters) <= len(voters)
    )
    sizes = [rng.choice([0, 10, 40, 60]) * MB for _ in groups]
    nodes["n1"] = nodes["n1"]._replace(joining=rng.random() < 0.3)
    return ClusterState(placement, nodes, replication, sizes, leaderless)


def clusters(*, faults: bool = True, equal: bool = False) -> st.SearchStrategy[ClusterState]:
    """Return a strategy for arbitrary clusters, including under- and over-replicated groups.

    Each example derives from one seed, because drawing every part takes 10 times as long as
    planning.

    Args:
        faults: Allow unreachable or dead nodes, and leaderless groups.
        equal: Give all nodes the same memory and no zones.
    """
    return st.integers(min_value=0).map(lambda seed: random_cluster(Random(seed), faults, equal))


# -- properties


@given(clusters())
def test_plan_reaches_fixed_point(cluster: ClusterState) -> None:
    assert [*plan(apply_plan(cluster)[0])] == []


@given(clusters())
def test_plan_moves_are_safe(cluster: ClusterState) -> None:
    nodes = cluster.nodes
    for move in apply_plan(cluster)[1]:
        before, after = {*cluster.placement[move.group]}, {*move.voters}
        assert move.group not in cluster.leaderless
        assert len(after) == len(move.voters) >= min(len(before), cluster.target_replicas)
        assert (after - before, before - after) == ({move.target} - {None}, {move.source} - {None})
        assert all(nodes[x].up and not nodes[x].leaving for x in after - before)
        assert 2 * sum(nodes[x].up for x in after) > len(after)
        cluster = with_voters(cluster, move.group, move.voters)


@given(clusters(), st.randoms(use_true_random=True))
def test_replanning_mid_move_never_cycles(cluster: ClusterState, rng: Random) -> None:
    """The controller replans after each step. Sometimes the leader finishes the move first."""
    seen = {(*cluster.placement,)}
    while (move := next(plan(cluster), None)) is not None:
        completed = with_voters(cluster, move.group, move.voters)
        cluster = completed if rng.random() > 0.8 else apply_first_step(cluster, move)
        assert (*cluster.placement,) not in seen and len(seen) < MAX_MOVES
        seen.add((*cluster.placement,))


@given(clusters())
def test_replanning_continues_move_in_progress(cluster: ClusterState) -> None:
    move = next((x for x in apply_plan(cluster)[1][:1] if x.target and x.source), None)
    if move is not None:
        following = next(plan(apply_first_step(cluster, move)))
        assert following.group == move.group and move.target in following.voters


@given(clusters())
def test_plan_reports_reason_when_blocked(cluster: ClusterState) -> None:
    after = apply_plan(cluster)[0]
    staying = {name for name, node in after.nodes.items() if not (node.leaving or node.lost)}
    done = all(
        len(each) == after.target_replicas and {*each} <= staying for each in after.placement
    )
    reason = blocked_reason(after)
    assert (reason is None) == done
    assert "  " not in (reason or ""), "the reason must name the awaited nodes"


@given(clusters(faults=False))
def test_plan_maximizes_zone_spread_when_all_nodes_are_up(
    cluster: ClusterState,
) -> None:
    empty = cluster._replace(sizes=[0] * len(cluster.sizes))
    after, nodes = apply_plan(empty)[0], cluster.nodes
    zones = [node.zone for node in nodes.values() if not node.leaving]
    minimum = min(map(zone_conflicts, combinations(zones, cluster.target_replicas)))
    assert blocked_reason(after) is None
    assert {zone_conflicts(nodes[x].zone for x in voters) for voters in after.placement} == {
        minimum
    }


@given(clusters(faults=False, equal=True))
def test_plan_balances_replicas_and_leaders_on_equal_nodes(cluster: ClusterState) -> None:
    after = apply_plan(cluster)[0]
    nodes = {name: node for name, node in after.nodes.items() if not node.leaving}
    placement = apply_plan(after._replace(nodes=nodes))[0].placement
    assert spread(hosted(placement), [*nodes]) <= 1
    assert spread(Counter(voters[0] for voters in placement), [*nodes]) <= 1


@pytest.mark.parametrize("count", range(1, 13))
def test_plan_is_empty_for_default_initial_placement(count: int) -> None:
    for groups in (1, 2, 4, 8):
        assert [*plan(new_cluster(count, groups))] == []


# -- examples


def test_scale_out_adds_capacity_and_moves_only_new_shares() -> None:
    cluster = new_cluster(3)
    first, found = sum(budgets(cluster)), []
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


def test_zone_of_one_node_evicts_nothing() -> None:
    cluster = new_cluster(4, 8, 40 * MB)
    zones = dict(zip(names(4), ("a", "a", "b", "typo"), strict=True))
    nodes = {name: NodeState(240 * MB, zone) for name, zone in zones.items()}
    assert min(budgets(apply_plan(cluster._replace(nodes=nodes))[0])) >= 40 * MB


def test_plan_gives_larger_node_more_groups() -> None:
    after = apply_plan(with_nodes(new_cluster(3), n4=NodeState(960 * MB)))[0]
    assert hosted(after.placement) == {"n1": 4, "n2": 4, "n3": 4, "n4": 6}


def test_plan_keeps_replicas_on_unreachable_node_until_dead() -> None:
    unreachable = NodeState(240 * MB, up=False)
    cluster = with_nodes(new_cluster(4, 8, 30 * MB), n2=unreachable)
    assert ([*plan(cluster)], blocked_reason(cluster)) == ([], None)
    after = apply_plan(with_nodes(cluster, n2=unreachable._replace(lost=True)))[0]
    assert hosted(after.placement) == {"n1": 8, "n3": 8, "n4": 8}


@pytest.mark.parametrize("zone", "ac")
def test_plan_replaces_unreachable_node_with_joining_node_of_any_zone(zone: str) -> None:
    cluster = with_nodes(
        new_cluster(3),
        n1=NodeState(240 * MB, "a"),
        n2=NodeState(240 * MB, "b"),
        n3=NodeState(240 * MB, "c", up=False),
        n4=NodeState(240 * MB, zone, joining=True),
    )
    assert hosted(apply_plan(cluster)[0].placement) == {"n1": 6, "n2": 6, "n4": 6}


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
            new_cluster(4, 8, 40 * MB),
            "n2 is unreachable, and the other nodes have no capacity for group ",
        ),
    ],
)
def test_dead_node_replacement_neither_drops_replicas_nor_evicts(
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
