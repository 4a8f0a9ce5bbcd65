"""Checker for the replica moves that the controller plans.

A run has time for only a few moves, in a cluster of nearly identical nodes. The planner is a pure
function, so this check also gives it variants of the run's final placement, with further groups and
with nodes that differ in zone, memory and health. The plans must follow
``docs/concepts/sharding.md``.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from jepsen_like.simulation.cluster import Cluster
from raftcache.cluster.control.decommission import rejection_reason
from raftcache.cluster.control.planner import ClusterState, NodeState, ReplicaMove, Voters, plan
from raftcache.cluster.messages import RemoveRequest

VARIANTS: Final = 30
MAX_MOVES: Final = 200
"""Number of replica moves after which a rebalancing plan is considered nonterminating."""
MEMORY: Final = 1000


def check_plans(cluster: Cluster) -> None:
    """Report a violation if the plan for a variant of ``cluster`` breaks a placement rule."""
    rng = cluster.scheduler.make_rng("plans")
    placement = [cluster.committed(group).voters for group in range(cluster.groups)]
    for _ in range(VARIANTS):
        state = variant(rng, cluster.names, placement)
        if problem := next(chain(plan_problems(state), _removal_problems(rng, state)), None):
            cluster.scheduler.violation("wrong rebalancing plan", f"{problem} in {state}")
            return


def variant(rng: random.Random, names: Sequence[str], placement: Sequence[Voters]) -> ClusterState:
    """Return a random cluster that includes the nodes ``names`` and the groups in ``placement``."""
    names = [*names, *(f"new{number}" for number in range(rng.randint(0, 3)))]
    zones, sizes = rng.choice(("", "ab", "abc", "aabcd")), rng.choice(((1,), (1, 1, 2, 4)))
    nodes = {
        name: NodeState(MEMORY * rng.choice(sizes), rng.choice([*zones] or [""])) for name in names
    }
    for name in rng.sample(names, min(len(names) - 1, rng.choice((0, 0, 1, 2, 3)))):
        up, leaving = rng.random() < 0.5, rng.random() < 0.5
        lost, draining = not up and rng.random() < 0.5, up and not leaving
        nodes[name] = nodes[name]._replace(up=up, leaving=leaving, lost=lost, draining=draining)
    replication = rng.choice((1, 3, 3, 3, 5))
    counts = [replication + rng.choice((0, 0, 0, -1, 1)) for _ in range(rng.randint(0, 6))]
    groups = [*placement, *((*rng.sample(names, min(max(1, x), len(names))),) for x in counts)]
    total = MEMORY * rng.choice((2, 4))
    used = [rng.randrange(total // len(groups)) for _ in groups]
    if rng.random() < 0.4:
        used = [0] * len(groups)
    pinned = [size * rng.randint(0, 2) // 2 for size in used]
    leaderless = frozenset(x for x in range(len(groups)) if rng.random() < 0.05)
    nodes[names[-1]] = nodes[names[-1]]._replace(joining=rng.random() < 0.3)
    return ClusterState(groups, nodes, replication, used, leaderless, pinned)


def plan_problems(state: ClusterState) -> Iterator[str]:
    """Describe each placement rule that the rebalancing plan for ``state`` violates."""
    moves, placement = [*islice(plan(state), MAX_MOVES)], [*state.placement]
    if len(moves) == MAX_MOVES:
        yield f"the plan does not end: {moves[-2:]}"
    for move in moves:
        for problem in _move_problems(state._replace(placement=placement), move):
            yield f"{move} {problem}"
        placement[move.group] = move.voters
    healthy = all(node.up and not node.draining for node in state.nodes.values())
    if healthy and not state.leaderless and not any(state.sizes):
        for problem in _result_problems(state._replace(placement=placement)):
            yield f"the final placement {placement} {problem}"


def _shared_zones(state: ClusterState, voters: Voters) -> int:
    """Return the number of ordered pairs of ``voters`` that are in the same zone."""
    zones = [state.nodes[name].zone for name in voters]
    return sum(zones.count(zone) - 1 for zone in zones if zone)


def _move_problems(state: ClusterState, move: ReplicaMove) -> Iterator[str]:
    nodes, before, after = state.nodes, state.placement[move.group], move.voters
    source = None if move.source is None else nodes[move.source]
    drains = any(nodes[name].draining for name in before)
    replaced = source is not None and not source.up and any(x.joining for x in nodes.values())
    departs = drains or replaced or (source is not None and (source.leaving or source.lost))
    if move.group in state.leaderless:
        yield "changes a group without a leader"
    if 2 * sum(nodes[name].up for name in after) <= len(after):
        yield "leaves no majority of live voters"
    if len(after) < min(len(before), state.target_replicas) and not drains:
        yield "leaves too few replicas"
    if source and not departs and _shared_zones(state, after) > _shared_zones(state, before):
        yield "puts more replicas into one zone"
    if move.target is None:
        return
    target = nodes[move.target]
    hosted = [x for x, voters in enumerate(state.placement) if move.target in voters]
    if not target.up or target.leaving or target.draining:
        yield "adds a replica to an unavailable node"
    if sum(state.pinned[x] for x in (*hosted, move.group)) > target.memory_bytes:
        yield "exceeds the capacity for non-evictable keys"
    evicts = sum(state.sizes[x] for x in (*hosted, move.group)) > target.memory_bytes
    if evicts and source and not departs and target.memory_bytes < source.memory_bytes:
        yield "evicts keys in order to move a replica to a smaller node"
    if evicts and source and (source.lost or replaced) and not source.leaving:
        # Balancing may also move such a replica, but only to a node with more memory per group.
        count = sum(move.source in voters for voters in state.placement)
        balances = target.memory_bytes * count > source.memory_bytes * (len(hosted) + 1)
        if not balances:
            yield "evicts keys in order to replace a dead node"
    others_down = any(not nodes[name].up for name in before if name != move.source)
    if others_down and not departs and len(before) % 2:
        yield "raises the quorum while a voter is down"


def _removal_problems(rng: random.Random, state: ClusterState) -> Iterator[str]:
    """Describe why a random request to remove nodes should not have been accepted."""
    staying = [name for name, node in state.nodes.items() if not node.leaving]
    names = rng.sample(staying, min(len(staying), rng.randint(1, 2)))
    request = RemoveRequest((*names,), rng.random() < 0.3, rng.random() < 0.5)
    if rejection_reason(state, [*state.nodes], request) is not None:
        return
    minimum = 1 if request.allow_under_replication else min(state.replication, len(staying))
    if len(staying) - len(names) < minimum:
        yield f"{request} is accepted, but leaves too few nodes"
    nodes = {
        name: NodeState(node.memory_bytes, node.zone, leaving=node.leaving or name in names)
        for name, node in state.nodes.items()
    }
    before = dict(enumerate(state.placement))
    moves = plan(state._replace(nodes=nodes, leaderless=frozenset()))
    after = before | {move.group: move.voters for move in moves}
    for name, node in nodes.items():
        hosted = [group for group, voters in after.items() if name in voters]
        if hosted and name in names:
            yield f"{request} is accepted, but cannot complete"
        overfull = sum(state.sizes[group] for group in hosted) > node.memory_bytes
        if overfull and not request.evict and any(name not in before[x] for x in hosted):
            yield f"{request} is accepted, but evicts keys on {name}"


def _result_problems(state: ClusterState) -> Iterator[str]:
    """Describe the defects left after rebalancing, given healthy nodes and ample memory."""
    staying = {name: node for name, node in state.nodes.items() if not node.leaving}
    zones = {node.zone for node in staying.values()} - {""}
    for voters in state.placement:
        if len(voters) != min(state.replication, len(staying)) or {*voters} - {*staying}:
            yield f"has the voters {voters}"
        elif _shared_zones(state, voters) and zones - {staying[x].zone for x in voters}:
            yield f"has two of {voters} in one zone"
    hosted = Counter(name for voters in state.placement for name in voters)
    for name, node in staying.items():
        if any(node == twin and hosted[name] > hosted[x] + 1 for x, twin in staying.items()):
            yield f"has more replicas on {name} than on an identical node"
