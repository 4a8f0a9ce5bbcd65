"""Inputs for the rebalancing planner."""

from __future__ import annotations

from raftcache.cluster.control.planner import NodeState, Situation
from raftcache.cluster.placement import place_groups

MB = 2**20


def names(count: int) -> tuple[str, ...]:
    return tuple(f"n{i + 1}" for i in range(count))


def founded(count: int, groups: int = 6, size: int = 0) -> Situation:
    """Equal nodes with 240 MB each, as they begin."""
    placement = place_groups(groups, names(count), min(3, count))
    return Situation(
        placement, dict.fromkeys(names(count), NodeState(240 * MB)), 3, [size] * groups
    )


def changed(situation: Situation, **nodes: NodeState) -> Situation:
    return situation._replace(nodes={**situation.nodes, **nodes})
