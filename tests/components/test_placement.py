"""Fuzzer for replica placement: plans for random clusters follow ``control.planner``."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import combinations, product
from random import Random

from raftcache.cluster.control.decommission import rejection_reason
from raftcache.cluster.control.planner import (
    ClusterState,
    NodeState,
    ReplicaMove,
    blocked_reason,
    hosted,
    plan,
)
from raftcache.cluster.messages import RemoveRequest
from tests.components.cases import run_cases
from tests.support.cluster.planner import MAX_MOVES, apply_plan, names, with_voters

MEMORY = 1000
HOSTS = (("/1", "/2", "/3"), ("a/1", "a/2", "a/3"), ("a/1", "a/2", "a/3", "b/4", "b/5", "c/6"))


def empty_cluster(rng: Random, *, equal_nodes: bool = False) -> ClusterState:
    """Return live nodes, of which some are leaving, and groups with too few or too many voters."""
    zones = "" if equal_nodes else rng.choice(("", ("", "a", "b"), "ab", "abc", "aabcd", *HOSTS))
    scales = (1,) if equal_nodes else rng.choice(((1,), (0.5, 1, 1, 1.05, 4)))
    nodes = {
        name: NodeState(
            int(MEMORY * rng.choice(scales)),
            rng.choice(zones) if zones else "",
            leaving=name != "n1" and rng.random() < 0.15,
            joining=rng.random() < 0.1,
        )
        for name in names(rng.randint(1, 9))
    }
    replication = rng.choice((1, 2, 3, 3, 3, 5))
    deviations = rng.choice(((0,), (-1, 0, 1)))
    counts = [max(1, replication + rng.choice(deviations)) for _ in range(rng.randint(1, 12))]
    placement = [(*rng.sample([*nodes], min(len(nodes), count)),) for count in counts]
    return ClusterState(placement, nodes, replication, [0] * len(placement))


def filled(rng: Random, cluster: ClusterState) -> ClusterState:
    limit = MEMORY * rng.choice((1, 2, 4)) // len(cluster.placement)
    sizes = [rng.randrange(limit) for _ in cluster.placement]
    return cluster._replace(sizes=sizes, pinned=[x * rng.randint(0, 2) // 2 for x in sizes])


def degraded_cluster(rng: Random) -> ClusterState:
    """Return a cluster with data, unequal groups, and up to 3 nodes that are down or draining."""
    cluster = filled(rng, empty_cluster(rng))
    nodes = {**cluster.nodes}
    for name in rng.sample([*nodes], min(len(nodes), rng.randint(0, 3))):
        down = nodes[name]._replace(up=False)
        states = (
            down,
            down._replace(disk_full=True),
            down._replace(absent=True),
            down._replace(absent=True, lost=True),
            nodes[name]._replace(draining=True),
        )
        nodes[name] = rng.choice(states)
    weights = rng.choices(rng.choice(((1,), (1, 2))), k=len(cluster.placement))
    cluster = cluster._replace(nodes=nodes, weights=weights)
    leaderless = frozenset(
        group
        for group, voters in enumerate(cluster.placement)
        if not has_majority(cluster, voters) or rng.random() < 0.03
    )
    return cluster._replace(leaderless=leaderless)


def has_majority(cluster: ClusterState, voters: Sequence[str]) -> bool:
    return 2 * sum(cluster.nodes[name].up for name in voters) > len(voters)


def staying(cluster: ClusterState) -> list[str]:
    return [name for name, node in cluster.nodes.items() if not node.leaving]


def replica_count(cluster: ClusterState) -> int:
    return min(cluster.replication, len(staying(cluster)))


def pairs_in_one_zone(cluster: ClusterState, voters: Iterable[str]) -> tuple[int, int]:
    """Return the pairs on one host, and those in one zone."""
    pairs = [*combinations((cluster.nodes[name].zone.split("/") for name in voters), 2)]
    return sum(x == y != [""] for x, y in pairs), sum(x[0] == y[0] != "" for x, y in pairs)


def loses_distinct_zones(cluster: ClusterState, old: Iterable[str], new: Iterable[str]) -> bool:
    levels = zip(pairs_in_one_zone(cluster, old), pairs_in_one_zone(cluster, new), strict=True)
    return any(after > before == 0 for before, after in levels)


def check_move(cluster: ClusterState, move: ReplicaMove) -> None:
    nodes = cluster.nodes
    before = cluster.placement[move.group]
    after = move.voters
    assert move.group not in cluster.leaderless
    assert {*before} - {*after} == {move.source} - {None}
    assert {*after} - {*before} == {move.target} - {None}
    assert len({*after}) == len(after) and has_majority(cluster, after)
    drains = any(nodes[name].draining for name in before)
    assert drains or len(after) >= min(len(before), replica_count(cluster))
    if move.target is None:
        return

    target = nodes[move.target]
    source = nodes[move.source] if move.source else None
    groups = [move.group, *(i for i, x in enumerate(cluster.placement) if move.target in x)]
    assert target.up and not (target.leaving or target.draining)
    assert sum(cluster.pinned[group] for group in groups) <= target.memory_bytes
    if source and not (source.leaving or source.draining):
        assert not loses_distinct_zones(cluster, before, after)
    replaces = source and not source.up and any(node.joining for node in nodes.values())
    if drains or replaces or (source and (source.leaving or source.lost)):
        return  # the remaining rules do not delay a repair or a removal

    if len(before) % 2:  # the additional voter raises the quorum
        assert all(nodes[name].up for name in before if name != move.source)
    if source:
        assert pairs_in_one_zone(cluster, after) <= pairs_in_one_zone(cluster, before)
        evicts = sum(cluster.sizes[group] for group in groups) > target.memory_bytes
        separates = pairs_in_one_zone(cluster, after) < pairs_in_one_zone(cluster, before)
        assert not evicts or separates or target.memory_bytes >= source.memory_bytes


def test_plan_is_safe_and_ends_complete_or_with_a_reason() -> None:
    def case(rng: Random) -> None:
        cluster = degraded_cluster(rng)
        for move in apply_plan(cluster)[1]:
            check_move(cluster, move)
            cluster = with_voters(cluster, move.group, move.voters)
        assert [*plan(cluster)] == []
        usable = {name for name in staying(cluster) if not cluster.nodes[name].lost}
        done = all(len(x) == replica_count(cluster) and {*x} <= usable for x in cluster.placement)
        reason = blocked_reason(cluster)
        assert (reason is None) == done
        assert "  " not in (reason or ""), "the reason must name the awaited nodes"

    run_cases(case, 500)


def test_replica_stays_on_dead_node_only_for_protected_keys_or_distinct_zones() -> None:
    def case(rng: Random) -> None:
        cluster = apply_plan(degraded_cluster(rng))[0]
        nodes = cluster.nodes
        placement = cluster.placement
        eligible = {x for x in staying(cluster) if nodes[x].up and not nodes[x].draining}
        for group, voters in enumerate(placement):
            for old, name in product(voters, eligible.difference(voters)):
                new = {*voters, name} - {old}
                waits = loses_distinct_zones(cluster, voters, new) and not nodes[old].leaving
                if nodes[old].lost and not waits and group not in cluster.leaderless:
                    pinned = sum(cluster.pinned[i] for i, x in enumerate(placement) if name in x)
                    assert pinned + cluster.pinned[group] > nodes[name].memory_bytes

    run_cases(case, 300)


def test_replanning_continues_a_move_and_never_cycles() -> None:
    """The controller may plan again after a leader has added the target of a move."""

    def case(rng: Random) -> None:
        cluster = degraded_cluster(rng)
        seen = {(*cluster.placement,)}
        while (move := next(plan(cluster), None)) is not None:
            if move.target and move.source and rng.random() < 0.8:
                voters = *cluster.placement[move.group], move.target
                cluster = with_voters(cluster, move.group, voters)
                if len(voters) > replica_count(cluster):
                    following = next(plan(cluster))
                    assert following.group == move.group and move.target in following.voters
            else:
                cluster = with_voters(cluster, move.group, move.voters)
            assert (*cluster.placement,) not in seen and len(seen) < MAX_MOVES
            seen.add((*cluster.placement,))

    run_cases(case, 200)


def test_plan_spreads_replicas_over_zones_and_identical_nodes() -> None:
    def case(rng: Random) -> None:
        cluster = apply_plan(empty_cluster(rng))[0]
        choices = [{*x} for x in combinations(staying(cluster), replica_count(cluster))]
        minimum = min(pairs_in_one_zone(cluster, voters) for voters in choices)
        for voters in cluster.placement:
            assert {*voters} in choices and pairs_in_one_zone(cluster, voters) == minimum
        replicas = hosted(cluster.placement)
        for first, second in combinations(cluster.nodes, 2):
            if cluster.nodes[first] == cluster.nodes[second]:
                assert abs(replicas[first] - replicas[second]) <= 1

    run_cases(case, 150)


def test_plan_balances_replicas_and_leaders_on_equal_nodes() -> None:
    def case(rng: Random) -> None:
        cluster = filled(rng, empty_cluster(rng, equal_nodes=True))
        cluster = apply_plan(cluster._replace(pinned=()))[0]
        nodes = {name: cluster.nodes[name] for name in staying(cluster)}
        placement = apply_plan(cluster._replace(nodes=nodes))[0].placement
        for counts in (hosted(placement), Counter(voters[0] for voters in placement)):
            assert max(counts.values()) - min(counts[name] for name in nodes) <= 1

    run_cases(case, 100)


def test_accepted_removal_keeps_enough_nodes_and_completes_once_all_are_up() -> None:
    def case(rng: Random) -> None:
        cluster = degraded_cluster(rng)
        removed = {*rng.choices(staying(cluster), k=rng.randint(1, 2))}
        request = RemoveRequest((*removed,), rng.random() < 0.3)
        if rejection_reason(cluster, [*cluster.nodes], request) is not None:
            return
        minimum = 1 if request.allow_under_replication else replica_count(cluster)
        assert len(staying(cluster)) - len(removed) >= minimum
        assert all(has_majority(cluster, voters) for voters in cluster.placement)
        nodes = {
            name: NodeState(node.memory_bytes, node.zone, leaving=node.leaving or name in removed)
            for name, node in cluster.nodes.items()
        }
        after = apply_plan(cluster._replace(nodes=nodes, leaderless=frozenset()))[0]
        assert removed.isdisjoint(hosted(after.placement))

    run_cases(case, 300)
