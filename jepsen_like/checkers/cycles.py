"""Elle-style detection of transactional anomalies as cycles in the dependency graph.

The ``linearizability`` checker requires all keys of a transaction to share a hash tag, and its
search grows with the number of concurrent operations. This checker runs in time linear in the
history, regardless of which keys the transactions access. In exchange, it finds only the anomalies
that the ``dependencies`` module can infer.

A cycle means that no serial order is consistent with all results. ``Dependency`` ranks the edge
types from strong (write-write) to weak (real time). A cycle of strong edges is the most severe,
because the fewest isolation levels allow it. The graph is therefore searched for strongly connected
components repeatedly, adding the next weaker edge type each time.

One cycle is reported per component. To keep the report small, the checker orders the operations by
completion time, finds the shortest prefix that contains a cycle, and reports the simplest cycle in
that prefix.
"""

import heapq
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from jepsen_like.checkers.dependencies import (
    Anomaly,
    AnomalyType,
    Dependency,
    DependencyGraph,
    Edge,
    Value,
)
from jepsen_like.checkers.history import Operation

MAX_SHOWN_CHARS: Final = 200
"""The explanation of an anomaly quotes only the end of a longer value."""


@dataclass(frozen=True, slots=True)
class CycleReport:
    """Result of the cycle check. The history is valid if ``anomalies`` is empty."""

    anomalies: tuple[Anomaly, ...]
    skipped: dict[str, str]
    """Keys that could not be checked, with the reason for each."""


def check(history: Sequence[Operation]) -> CycleReport:
    """Check a history of reads and appends for dependency cycles and other anomalies.

    The ``key`` field of a ``txn`` is ignored. The history must include every append that was read.
    """
    numbered = [x if x.index >= 0 else replace(x, index=i) for i, x in enumerate(history)]
    graph = DependencyGraph(numbered)
    found = list(graph.anomalies.values())
    suspects = [
        x
        for part in _components(graph, range(len(graph.successors)), Dependency.REAL_TIME)
        for x in part
    ]
    reported: set[int] = set()
    for weakest in Dependency if suspects else ():
        for component in _components(graph, suspects, weakest):
            if reported.isdisjoint(component):
                reported.update(component)
                found.append(_build_anomaly(graph, _first_cycle(graph, component, weakest)))
    return CycleReport(tuple(found), graph.skipped)


def _components(
    graph: DependencyGraph, nodes: Collection[int], weakest: Dependency
) -> list[list[int]]:
    """Return the strongly connected components with more than one node (Tarjan 1972).

    Only ``nodes`` and the edges that are at least as strong as ``weakest`` count.
    """
    found: list[list[int]] = []
    unvisited = -1
    rank = dict.fromkeys(nodes, unvisited)
    """Each node's discovery index, then its low-link, and ``done`` once it is in a component."""
    done = len(graph.successors)
    visited = 0
    stack: list[int] = []
    for root in nodes:
        if rank[root] != unvisited:
            continue
        path = [root]
        discovery = [visited]
        rank[root] = visited
        visited += 1
        stack.append(root)
        successors = [iter(graph.successors[root].items())]
        while path:
            node = path[-1]
            for other, reason in successors[-1]:
                if reason[0] > weakest:
                    continue
                other_rank = rank.get(other, done)
                if other_rank == unvisited:
                    rank[other] = visited
                    path.append(other)
                    discovery.append(visited)
                    visited += 1
                    stack.append(other)
                    successors.append(iter(graph.successors[other].items()))
                    break
                if other_rank < rank[node]:
                    rank[node] = other_rank
            else:
                path.pop()
                successors.pop()
                if rank[node] == discovery.pop():
                    index = len(stack) - 1
                    while stack[index] != node:
                        index -= 1
                    component = stack[index:]
                    del stack[index:]
                    for member in component:
                        rank[member] = done
                    if len(component) > 1:
                        found.append(component)
                elif rank[node] < rank[path[-1]]:
                    rank[path[-1]] = rank[node]
    return found


def _first_cycle(
    graph: DependencyGraph, component: Sequence[int], weakest: Dependency
) -> list[int]:
    """Return the simplest cycle in the shortest cyclic prefix of ``component``, by end time.

    Every cycle in that prefix passes through its last operation.
    """
    operations = graph.operations
    auxiliary = [node for node in component if node >= len(operations)]
    ordered = sorted(
        (node for node in component if node < len(operations)),
        key=lambda node: (operations[node].end or operations[node].start, node),
    )
    low = 1
    high = len(ordered)
    step = 1
    while high - low > 1:
        # Gallop back from the end, because the last operation usually closes all cycles.
        middle = max(high - step, (low + high) // 2)
        if _components(graph, [*ordered[:middle], *auxiliary], weakest):
            high = middle
            step = 2 * step
        else:
            low = middle
    last = ordered[high - 1]
    return _shortest_cycle(graph, last, {*ordered[:high], *auxiliary}, weakest)


def _shortest_cycle(
    graph: DependencyGraph, start: int, nodes: Collection[int], weakest: Dependency
) -> list[int]:
    """Return the simplest cycle through ``start``, using Dijkstra's algorithm.

    The simplest cycle has the fewest real-time edges. Ties are broken by the fewest
    anti-dependencies, and then by the fewest operations.
    """
    queue = [((0, 0, 0), start, start)]
    predecessor: dict[int, int] = {}
    while queue:
        cost, node, previous = heapq.heappop(queue)
        if node in predecessor:
            continue
        if cost != (0, 0, 0):
            predecessor[node] = previous
            if node == start:
                break
        for other, (kind, *_) in graph.successors[node].items():
            if kind <= weakest and other in nodes and other not in predecessor:
                is_operation = node < len(graph.operations)
                costs = (
                    cost[0] + (is_operation and kind == Dependency.REAL_TIME),
                    cost[1] + (kind == Dependency.RW),
                    cost[2] + is_operation,
                )
                heapq.heappush(queue, (costs, other, node))
    cycle = [start]
    while predecessor[cycle[-1]] != start:
        cycle.append(predecessor[cycle[-1]])
    return [start, *cycle[:0:-1]]


def _build_anomaly(graph: DependencyGraph, cycle: Sequence[int]) -> Anomaly:
    """Classify a dependency cycle and return it as an ``Anomaly`` that explains each edge."""
    operations = graph.operations
    start = cycle.index(min(cycle, key=lambda x: (x >= len(operations), x)))
    ring = [*cycle[start:], *cycle[: start + 1]]
    steps: list[tuple[int, Edge, int]] = []
    first = ring[0]
    reason = None
    for node, other in pairwise(ring):
        found = graph.successors[node][other]
        # Collapse paths through auxiliary nodes. The first edge has the dependency type and the
        # last edge has the written version.
        reason = found if reason is None else (*reason[:3], found[3])
        if other < len(operations):
            steps.append((first, reason, other))
            first = other
            reason = None
    names = {number: f"T{position}" for position, (number, _, _) in enumerate(steps, 1)}
    proof = [
        f"{names[one]} precedes {names[other]}: {_describe_edge(names[one], reason, names[other])}"
        for one, reason, other in steps
    ]
    proof.append("These dependencies form a cycle, so no serial order explains the results.")
    for key in dict.fromkeys(key for _, (kind, key, *_), _ in steps if kind != Dependency.WR):
        if key in graph.longest_reads:
            reader, value = graph.longest_reads[key]
            qualifier = "" if len(value) <= MAX_SHOWN_CHARS else "the end of "
            text = json.dumps(value[-MAX_SHOWN_CHARS:])
            proof.append(
                f"The version order of {key} comes from the read by [{reader}]: {qualifier}{text}"
            )
    reasons = [reason for _, reason, _ in steps]
    return Anomaly(_classify(reasons), tuple(operations[number] for number in names), tuple(proof))


def _classify(reasons: Sequence[Edge]) -> AnomalyType:
    kinds = [kind for kind, *_ in reasons]
    anti_dependencies = kinds.count(Dependency.RW)
    if Dependency.REAL_TIME in kinds:
        return AnomalyType.REAL_TIME
    if anti_dependencies == 0:
        return AnomalyType.CIRCULAR_FLOW if Dependency.WR in kinds else AnomalyType.DIRTY_WRITE
    if Dependency.WR not in kinds and len({key for _, key, *_ in reasons}) == 1:
        return AnomalyType.LOST_UPDATE
    return AnomalyType.READ_SKEW if anti_dependencies == 1 else AnomalyType.WRITE_SKEW


def _describe_edge(one: str, reason: Edge, other: str) -> str:
    """Describe why transaction ``one`` precedes ``other``."""
    kind, key, first, second = reason
    match kind:
        case Dependency.WW:
            return (
                f"{one} wrote {_format_version(first)} to {key}, and {other} later wrote"
                f" {_format_version(second)}"
            )
        case Dependency.WR:
            return f"{other} read {key} after {one} wrote {_format_version(first)}"
        case Dependency.RW:
            return (
                f"{one} read {_format_version(first)} from {key} before {other} wrote"
                f" {_format_version(second)}"
            )
    return f"{one} completed before {other} began"


def _format_version(version: Value) -> str:
    return "nothing" if version is None else json.dumps(version)
