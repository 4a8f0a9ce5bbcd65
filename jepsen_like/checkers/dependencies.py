"""Dependency graph of a history, inferred as in Elle.

Nodes are transactions. An edge means that one transaction precedes another in every serial order
that is consistent with the results, and it records the reason. A cycle is therefore an anomaly,
which ``cycles`` classifies.

Adya's dependencies derive from the version order of each key. A key must be written only by
``append``, so that a read returns all earlier writes in order.

Real-time order uses an auxiliary node for each interval between a completion and the next
invocation, which keeps the number of edges linear in the history. For the same reason, all-to-all
dependencies between two sets of transactions pass through an auxiliary node.

The inference is conservative, so it produces no false positives. An operation with an unknown
outcome counts only if its write was observed. Keys whose versions cannot be distinguished are
listed in ``skipped``.

Sources: Kingsbury and Alvaro, Elle (VLDB 2020); Adya, Weak Consistency (1999), chapter 4.
"""

import enum
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from jepsen_like.checkers.history import Evidence, Operation


class Dependency(enum.IntEnum):
    """Why one transaction follows another. Lower values are *stronger* (see ``cycles``)."""

    WW = 0
    """Write-write: the later transaction overwrote a version written by the earlier transaction."""
    WR = 1
    """Write-read: the later transaction read a version written by the earlier transaction."""
    RW = 2
    """Anti-dependency: the later transaction overwrote a version that the earlier one read."""
    REAL_TIME = 3
    """The earlier transaction completed before the later one began."""


Value = str | None
Edge = tuple[Dependency, str, Value, Value]
"""The dependency type, the key, and the versions that the earlier and the later transaction
accessed. This is a plain tuple because there are millions of edges.
"""


class AnomalyType(enum.Enum):
    """Anomaly classes, named as in Adya and Elle."""

    ABORTED_READ = "aborted read (G1a)"
    INTERMEDIATE_READ = "intermediate read (G1b)"
    UNWRITTEN = "read of a value that was never written"
    DUPLICATE_ELEMENTS = "duplicate elements"
    INCOMPATIBLE_ORDER = "incompatible version orders"
    INTERNAL = "internal inconsistency (a transaction does not see its own writes)"
    DIRTY_WRITE = "dirty write (G0)"
    CIRCULAR_FLOW = "circular information flow (G1c)"
    LOST_UPDATE = "lost update"
    READ_SKEW = "read skew (G-single)"
    WRITE_SKEW = "write skew (G2)"
    REAL_TIME = "real-time order violation (not strictly serializable)"


@dataclass(frozen=True, slots=True)
class Anomaly:
    """An anomaly, with the operations involved and a human-readable proof."""

    kind: AnomalyType
    operations: tuple[Operation, ...]
    """The transactions involved. ``proof`` calls the first one T1, the second one T2, and so on."""
    proof: tuple[str, ...]

    @property
    def evidence(self) -> Evidence:
        named = [(x, f"T{number}") for number, x in enumerate(self.operations, 1)]
        return tuple(sorted(named, key=lambda each: -each[0].start))

    def __str__(self) -> str:
        names = [f"  T{number} = {x}" for number, x in enumerate(self.operations, 1)]
        return "\n".join([f"{self.kind.value}:", *names, *(f"  {line}" for line in self.proof)])


KeyOp = tuple[str, tuple[Any, ...], Any]
"""Name, arguments and result of a single-key operation, standalone or within a transaction."""
KeyAccesses = list[tuple[int, list[KeyOp]]]
"""The index of each transaction that accesses a key, with its operations on that key."""


class DependencyGraph:
    """Graph whose nodes are the indexes of ``operations``. Higher numbers are auxiliary nodes."""

    def __init__(self, history: Sequence[Operation]) -> None:
        self.operations = history
        self.successors: list[dict[int, Edge]] = [{} for _ in history]
        """Adjacency list: the outgoing edges of each graph node, keyed by the edge's target."""
        self.anomalies: dict[tuple[AnomalyType, str], Anomaly] = {}
        """The first anomaly of each type and key that was found while building the graph."""
        self.longest_reads: dict[str, tuple[int, str]] = {}
        """The longest read of each append-only key, as (operation index, value)."""
        self.skipped: dict[str, str] = {}
        """Keys that are not checked, with the reason for each."""
        self.applied = {number for number, x in enumerate(history) if x.ok is True}
        accesses: dict[str, KeyAccesses] = {}
        for number, operation in enumerate(history):
            for key, parts in _parts_by_key(operation).items():
                accesses.setdefault(key, []).append((number, parts))
        lists = []
        for key, found in accesses.items():
            if others := {name for _, parts in found for name, _, _ in parts} - {"get", "append"}:
                self.skipped[key] = f"unsupported operations: {', '.join(sorted(others))}"
            else:
                lists.append(_List(self, key, found))
        for each in lists:
            each.order_unobserved()
        self._add_real_time_edges()

    def report(self, kind: AnomalyType, key: str, proof: str, *numbers: int) -> None:
        """Record an anomaly on ``key`` that involves the operations at the indexes ``numbers``."""
        operations = tuple(self.operations[number] for number in numbers)
        anomaly = Anomaly(kind, operations, (f"key {key}: {proof}",))
        self.anomalies.setdefault((kind, key), anomaly)

    def add_edge(self, first: int, second: int, reason: Edge) -> None:
        """Record that ``first`` precedes ``second``. An edge keeps its strongest reason."""
        if first != second:
            known = self.successors[first].get(second)
            if known is None or reason[0] < known[0]:
                self.successors[first][second] = reason

    def add_all_edges(self, earlier: Mapping[int, Edge], later: Mapping[int, Value]) -> None:
        """Add an edge from each transaction in ``earlier`` to each other one in ``later``.

        ``earlier`` supplies the labels, except for the written versions, which ``later`` supplies.
        """
        if not earlier or not later:
            return
        auxiliary = len(self.successors)
        self.successors.append({})
        for number, version in later.items():
            self.add_edge(auxiliary, number, (Dependency.WW, "", None, version))
        # An auxiliary node would give a transaction in both sets a path to itself. Two or more such
        # transactions always form a cycle, so each needs an edge only to the first one.
        both = [number for number in earlier if number in later]
        for number, (kind, key, version, _) in earlier.items():
            if number not in later:
                self.add_edge(number, auxiliary, (kind, key, version, None))
            elif number == both[0]:
                for other, replaced in later.items():
                    self.add_edge(number, other, (kind, key, version, replaced))
            else:
                self.add_edge(number, both[0], (kind, key, version, later[both[0]]))

    def _add_real_time_edges(self) -> None:
        events: list[tuple[int, bool, int]] = []
        for number, operation in enumerate(self.operations):
            if number in self.applied:
                events.append((operation.start, False, number))
                if operation.ok and operation.end is not None:
                    events.append((operation.end, True, number))
        # Equal timestamps do not establish an order, so starts sort before ends.
        events.sort()
        reason: Edge = (Dependency.REAL_TIME, "", None, None)
        previous_interval: int | None = None
        current_interval: int | None = None
        for _, is_end, number in events:
            if is_end:
                if current_interval is None:
                    current_interval = len(self.successors)
                    self.successors.append({})
                    if previous_interval is not None:
                        self.successors[previous_interval][current_interval] = reason
                self.successors[number].setdefault(current_interval, reason)
            else:
                if current_interval is not None:
                    previous_interval, current_interval = current_interval, None
                if previous_interval is not None:
                    self.successors[previous_interval][number] = reason


def _parts_by_key(operation: Operation) -> dict[str, list[KeyOp]]:
    """Split an operation by key, ignoring stale reads and ``commands``."""
    match operation.op:
        case "txn":
            found: dict[str, list[KeyOp]] = {}
            results = operation.result if operation.ok else [None] * len(operation.args)
            for (name, key, *args), part_result in zip(operation.args, results, strict=True):
                found.setdefault(key, []).append((name, tuple(args), part_result))
            return found
        case "stale" | "commands":
            return {}
    return {operation.key: [(operation.op, operation.args, operation.result)]}


class _List:
    """Dependency inference for one key. The constructor handles the observed appends.

    The key is skipped if one element is a prefix of another, because a value could then be split in
    several ways.
    """

    def __init__(self, graph: DependencyGraph, key: str, accesses: KeyAccesses) -> None:
        self._graph = graph
        self._key = key
        self._writers: dict[str, int] = {}
        self._last: dict[int, str] = {}
        self._elements: list[str] = []
        self._newest: dict[int, Edge] = {}
        """Edge labels of the transactions that read or produced the longest observed value.

        These transactions precede the append of any element that was never read.
        """
        reads: list[tuple[int, str]] = []
        for number, parts in accesses:
            own_writes = ""
            for name, args, result in parts:
                if name == "append":
                    if args[0] in self._writers:
                        graph.skipped[key] = (
                            f"appended elements must be unique, but {json.dumps(args[0])} was"
                            " appended twice"
                        )
                        return
                    self._writers[args[0]] = number
                    self._last[number] = args[0]
                    own_writes += args[0]
                elif graph.operations[number].ok:
                    value = result or ""
                    if value.endswith(own_writes):
                        reads.append((number, value[: len(value) - len(own_writes)]))
                    else:
                        proof = (
                            f"T1 appended {json.dumps(own_writes)} and then read"
                            f" {json.dumps(value)}"
                        )
                        graph.report(AnomalyType.INTERNAL, key, proof, number)
        sizes = sorted({len(element) for element in self._writers})
        if any(x[:size] in self._writers for x in self._writers for size in sizes if size < len(x)):
            graph.skipped[key] = (
                "appended elements are ambiguous, because one is a prefix of another"
            )
        elif reads:
            self._order_observed(reads, sizes)

    def _order_observed(self, reads: Sequence[tuple[int, str]], sizes: Sequence[int]) -> None:
        """Order the appends by the longest read, of which every other read must be a prefix."""
        graph = self._graph
        key = self._key
        writers = self._writers
        reader, longest = max(reads, key=lambda read: len(read[1]))
        graph.longest_reads[key] = reader, longest
        elements = self._elements
        offset = 0
        count_by_offset = {0: 0}
        while offset < len(longest):
            found = (longest[offset : offset + size] for size in sizes)
            element = next((x for x in found if x in writers), None)
            if element is None:
                proof = (
                    f"T1 read a value in which {json.dumps(longest[:offset])} is followed by an"
                    " element that was never appended"
                )
                graph.report(AnomalyType.UNWRITTEN, key, proof, reader)
                break
            elements.append(element)
            offset += len(element)
            count_by_offset[offset] = len(elements)
        if len(set(elements)) < len(elements):
            element = next(x for x in elements if elements.count(x) > 1)
            proof = (
                f"T1 appended {json.dumps(element)} once, but it occurs more than once in the"
                " value that T2 read"
            )
            graph.report(AnomalyType.DUPLICATE_ELEMENTS, key, proof, writers[element], reader)
            elements.clear()
            return
        for element in elements:
            graph.applied.add(writers[element])
            if graph.operations[writers[element]].ok is False:
                proof = f"T1 aborted, but T2 read {json.dumps(element)}, which T1 appended"
                graph.report(AnomalyType.ABORTED_READ, key, proof, writers[element], reader)
        for one, other in pairwise(elements):
            graph.add_edge(writers[one], writers[other], (Dependency.WW, key, one, other))
        for number, value in reads:
            if len(value) in count_by_offset and longest.startswith(value):
                self._order_read(number, count_by_offset[len(value)])
            elif len(value) < offset or not longest.startswith(value):
                proof = f"T1 read {json.dumps(value)}, but T2 read {json.dumps(longest)}"
                graph.report(AnomalyType.INCOMPATIBLE_ORDER, key, proof, number, reader)
        if elements:
            self._newest[writers[elements[-1]]] = (Dependency.WW, key, elements[-1], None)

    def _order_read(self, number: int, count: int) -> None:
        """Add the edges for transaction ``number``, which read ``count`` elements."""
        graph = self._graph
        key = self._key
        elements = self._elements
        newest = elements[count - 1] if count else None
        if newest is not None:
            writer = self._writers[newest]
            if writer == number:
                proof = f"the value contained {json.dumps(newest)} before T1 appended it"
                graph.report(AnomalyType.INTERNAL, key, proof, number)
            elif self._last[writer] != newest:
                proof = (
                    f"T2 saw only part of T1: it read {json.dumps(newest)}, but not the element"
                    " that T1 appended next"
                )
                graph.report(AnomalyType.INTERMEDIATE_READ, key, proof, writer, number)
            graph.add_edge(writer, number, (Dependency.WR, key, newest, newest))
        if count < len(elements):
            following = elements[count]
            writer = self._writers[following]
            graph.add_edge(number, writer, (Dependency.RW, key, newest, following))
            if number in self._last:  # the reader's own append was not visible, so it is later
                reason = (Dependency.WW, key, following, self._last[number])
                graph.add_edge(writer, number, reason)
        else:
            self._newest[number] = (Dependency.RW, key, newest, None)

    def order_unobserved(self) -> None:
        """Add the edges for the appends that no transaction read.

        Call this only after all keys have been analyzed. An append with an unknown outcome gets
        edges only if its transaction was applied, and the evidence may be a read of another key.
        """
        seen = set(self._elements)
        applied = self._graph.applied
        unseen = {
            number: element
            for element, number in self._writers.items()
            if element not in seen and number in applied
        }
        self._graph.add_all_edges(self._newest, unseen)
