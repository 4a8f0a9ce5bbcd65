"""Inputs for the rebalancing planner."""

from itertools import islice

from raftcache.cluster.control.planner import ClusterState, NodeState, ReplicaMove, Voters, plan
from raftcache.cluster.placement import place_groups

MB = 2**20
MAX_MOVES = 500
"""Number of moves at which a plan is considered non-terminating."""


def names(count: int) -> tuple[str, ...]:
    return tuple(f"n{i + 1}" for i in range(count))


def new_cluster(count: int, groups: int = 6, size: int = 0) -> ClusterState:
    """Return the initial state of ``count`` nodes with 240 MB each and groups of ``size`` bytes."""
    placement = place_groups(groups, names(count), min(3, count))
    return ClusterState(
        placement, dict.fromkeys(names(count), NodeState(240 * MB)), 3, [size] * groups
    )


def with_nodes(cluster: ClusterState, **nodes: NodeState) -> ClusterState:
    return cluster._replace(nodes={**cluster.nodes, **nodes})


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
