"""Dependency graph of a history, inferred as in Elle.

Nodes are transactions. An edge means that one transaction precedes another in every serial order
that is consistent with the results, and it records the reason. A cycle is therefore an anomaly,
which ``cycles`` classifies.

Adya's dependencies derive from the version order of each key. How much of that order can be
inferred depends on the operations on the key, which must all belong to one family:

=========== ==================== ===================================================================
family      operations           version order
=========== ==================== ===================================================================
list        get, append, del     total: a read returns all earlier appends in order
counter     get, incr > 0, del   total: the value increases monotonically
register    get, set, cas, del   partial: inferred from read-modify-write transactions, reads of
                                 an absent key, and real time. Written values must be unique
=========== ==================== ===================================================================

Real-time order uses an auxiliary node for each interval between a completion and the next
invocation, which keeps the number of edges linear in the history. For the same reason, all-to-all
dependencies between two sets of transactions pass through an auxiliary node.

The inference is conservative, so it produces no false positives. An operation with an unknown
outcome counts only if its write was observed. Lists and counters are checked until they are
deleted. Keys whose versions cannot be distinguished are skipped.

Sources: Kingsbury and Alvaro, Elle (VLDB 2020); Adya, Weak Consistency (1999), chapter 4.
"""

from __future__ import annotations

import enum
import json
import math
from bisect import bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final, Protocol

from jepsen_like.checkers.history import INITIAL_TIME, Operation

NEVER: Final = math.inf


class Dependency(enum.IntEnum):
    """Why one transaction follows another. Lower values are *stronger* (see ``cycles``)."""

    WW = 0
    """Write-write: the later transaction overwrote a version written by the earlier transaction."""
    WR = 1
    """Write-read: the later transaction read a version written by the earlier transaction."""
    RW = 2
    """Anti-dependency: the later transaction overwrote a version that the earlier one read."""
    RW_BY_TIME = 3
    """A read-write dependency for which the order of the two versions is known only from real time.

    This inference assumes that each key is linearizable.
    """
    REAL_TIME = 4
    """The earlier transaction completed before the later one began."""


Value = str | int | None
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

    def __str__(self) -> str:
        names = [f"  T{number} = {x}" for number, x in enumerate(self.operations, 1)]
        return "\n".join([f"{self.kind.value}:", *names, *(f"  {line}" for line in self.proof)])


KeyOp = tuple[str, tuple[Any, ...], Any]
"""Name, arguments and result of a single-key operation, standalone or within a transaction."""
KeyAccesses = list[tuple[int, list[KeyOp]]]
"""The index of each transaction that accesses a key, with its operations on that key."""


class DependencyGraph:
    """Graph whose nodes are the indexes of ``operations``. Higher numbers are auxiliary nodes."""

    def __init__(self, history: Sequence[Operation], evictable: Callable[[str], bool]) -> None:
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
        self._evictable = evictable
        accesses: dict[str, KeyAccesses] = {}
        values: dict[str, tuple[int, str]] = {}
        for number, operation in enumerate(history):
            if operation.start == INITIAL_TIME and operation.op == "set":
                values[operation.key] = number, operation.args[0]
                continue
            for key, parts in _parts_by_key(operation).items():
                accesses.setdefault(key, []).append((number, parts))
        for key, (number, value) in values.items():
            found = accesses.setdefault(key, [])
            found.append((number, [_initial_write(value, found)]))
        families = [self._family(key, found) for key, found in accesses.items()]
        for family in families:
            family.order_unobserved()
        self._add_real_time_edges()

    def _family(self, key: str, accesses: KeyAccesses) -> _Family:
        names = {name for _, parts in accesses for name, _, _ in parts} - {"get"}
        writes, evictable = names - {"del"}, self._evictable(key)
        if names and writes <= {"set"}:
            return _Register(self, key, accesses, evictable)
        if len(writes) > 1 or evictable:
            reason = (
                "the key may be evicted"
                if evictable
                else "the key is accessed by an unsupported mix of operations:"
                f" {', '.join(sorted(names))}"
            )
            self.skipped[key] = reason
            return _Skipped()
        family = _Counter if writes == {"incr"} else _List
        return family(self, key, accesses, self._after_delete(accesses))

    def _after_delete(self, accesses: KeyAccesses) -> frozenset[int]:
        """Return the operations that may have taken effect after the key's first ``del``."""
        deleted = min(
            (
                self.operations[number].start
                for number, parts in accesses
                if self.operations[number].ok is not False and any(x[0] == "del" for x in parts)
            ),
            default=None,
        )
        if deleted is None:
            return frozenset()
        return frozenset(
            number for number, _ in accesses if _end(self.operations[number]) >= deleted
        )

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
    """Split an operation by key, ignoring stale reads, ``commands`` and a mismatched ``cas``."""
    known, result = operation.ok is True, operation.result
    match operation.op:
        case "txn":
            found: dict[str, list[KeyOp]] = {}
            results = result if known else [None] * len(operation.args)
            for (name, key, *args), part_result in zip(operation.args, results, strict=True):
                found.setdefault(key, []).append((name, tuple(args), part_result))
            return found
        case "cas" if result is not False:
            expected, new = operation.args
            return {operation.key: [("get", (), expected), ("set", (new,), None)]}
        case "stale" | "cas" | "commands":
            return {}
    return {operation.key: [(operation.op, operation.args, result)]}


def _initial_write(value: str, accesses: KeyAccesses) -> KeyOp:
    """Return a write of ``value`` in the key's family, since mixed writes cannot be analyzed."""
    names = {name for _, parts in accesses for name, _, _ in parts}
    if "append" in names:
        return "append", (value,), None
    if "incr" in names and _counter_value(value, "get"):
        return "incr", (int(value),), value
    return "set", (value,), None


class _Family(Protocol):
    """Inference of the version order of one key. The constructor handles the observed writes."""

    def order_unobserved(self) -> None:
        """Add the dependency edges for writes whose values no transaction read.

        Call this only after all keys have been analyzed. A write with an unknown outcome gets edges
        only if its transaction is known to have been applied, and the evidence may be a read of
        another key.
        """
        ...


class _Skipped:
    def order_unobserved(self) -> None:
        pass


class _List:
    """Dependency inference for a key that is written only by ``append``.

    The key is skipped if one element is a prefix of another, because a value could then be split in
    several ways. Reads that may have followed a deletion (``after_delete``) are ignored.
    """

    def __init__(
        self, graph: DependencyGraph, key: str, accesses: KeyAccesses, after_delete: Collection[int]
    ) -> None:
        self._graph, self._key = graph, key
        self._writers: dict[str, int] = {}
        self._last: dict[int, str] = {}
        self._after_delete = after_delete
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
                elif name == "get" and graph.operations[number].ok and number not in after_delete:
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
        graph, key, writers = self._graph, self._key, self._writers
        reader, longest = max(reads, key=lambda read: len(read[1]))
        graph.longest_reads[key] = reader, longest
        elements, offset = self._elements, 0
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
        graph, key, elements = self._graph, self._key, self._elements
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
        seen, applied = set(self._elements), self._graph.applied
        unseen = {
            number: element
            for element, number in self._writers.items()
            if element not in seen and number in applied and number not in self._after_delete
        }
        self._graph.add_all_edges(self._newest, unseen)


class _Counter:
    """Dependency inference for a key that is written only by positive increments.

    An increment is ignored if its outcome is unknown, or if it may have taken effect after the key
    was deleted. A read of a value that no increment returned is normally an anomaly. It is accepted
    if any increment was ignored, because that increment may have produced the value.
    """

    def __init__(
        self, graph: DependencyGraph, key: str, accesses: KeyAccesses, after_delete: Collection[int]
    ) -> None:
        reads: list[tuple[int, int]] = []
        increments: list[tuple[int, int, int]] = []
        gaps = False
        for number, parts in accesses:
            known = graph.operations[number].ok and number not in after_delete
            total_delta, before = 0, 0
            for name, args, result in parts:
                delta = args[0] if name == "incr" else 0
                total_delta += delta
                if delta < 0 or (name == "incr" and delta == 0):
                    graph.skipped[key] = "the counter has a zero or negative increment"
                    return
                if known:
                    value = _counter_value(result, name)
                    if value is None:
                        graph.skipped[key] = f"{result!r} is not a valid counter value"
                        return
                    before = value - total_delta
                    reads.append((number, before))
            if total_delta and known:
                increments.append((before + total_delta, before, number))
            elif total_delta and graph.operations[number].ok is not False:
                gaps = True
        increments.sort()
        self._check(graph, key, reads, increments, gaps)

    def _check(
        self,
        graph: DependencyGraph,
        key: str,
        reads: Sequence[tuple[int, int]],
        increments: Sequence[tuple[int, int, int]],
        gaps: bool,
    ) -> None:
        """Add the dependencies between reads and increments, and report impossible values.

        Args:
            reads: (transaction, value before it) pairs.
            increments: Sorted (new value, old value, transaction) tuples.
            gaps: Whether there are further increments with unknown results.
        """
        for (one, _, first), (other, _, second) in pairwise(increments):
            graph.add_edge(first, second, (Dependency.WW, key, one, other))
        after = [value for value, _, _ in increments]
        known = {0, *after}
        for number, value in reads:
            index = bisect_right(after, value)
            if index:
                reason = (Dependency.WR, key, after[index - 1], value)
                graph.add_edge(increments[index - 1][2], number, reason)
            if index < len(after):
                _, before, writer = increments[index]
                graph.add_edge(number, writer, (Dependency.RW, key, value, after[index]))
                if before < value and writer != number:
                    proof = (
                        f"T1 atomically changed the counter from {before} to {after[index]}, but"
                        f" T2 saw the intermediate value {value}"
                    )
                    graph.report(AnomalyType.INTERMEDIATE_READ, key, proof, writer, number)
                    continue
            if value not in known and not gaps:
                proof = (
                    f"the counter was {value} before transaction T1, but no increment produced"
                    " that value"
                )
                graph.report(AnomalyType.UNWRITTEN, key, proof, number)

    def order_unobserved(self) -> None:
        pass


def _counter_value(result: Any, name: str) -> int | None:
    """Return ``result`` as an integer, or None. A ``get`` of an absent key counts as 0."""
    if result is None:
        return 0 if name == "get" else None
    try:
        return int(result)
    except ValueError:
        return None


class _Register:
    """Dependency inference for a key that is overwritten with a unique value by each write.

    A read that finds the key absent normally precedes all writes. This does not hold if the key can
    be deleted, expire or be evicted, so such reads are then ignored.
    """

    def __init__(
        self, graph: DependencyGraph, key: str, accesses: KeyAccesses, evictable: bool
    ) -> None:
        self._graph, self._key = graph, key
        self._writers: dict[str, int] = {}
        self._last: dict[int, str | None] = {}
        """The last value that each transaction writes, or None for a deletion."""
        self._reads: dict[str | None, list[int]] = {}
        self._written_by: dict[str, float] = {}
        """The time by which each value that was read had certainly been written."""
        repeated: set[str] = set()
        for number, parts in accesses:
            for name, args, result in parts:
                if name != "get":
                    value = args[0] if name == "set" else None
                    evictable |= value is None or len(args) == 2  # deleted, or has a TTL
                    self._last[number] = value
                    if value in self._writers:
                        repeated.add(value)
                    if value is not None:
                        self._writers[value] = number
                elif graph.operations[number].ok:
                    if number not in self._last:
                        self._reads.setdefault(result, []).append(number)
                    elif self._last[number] != result:
                        own_writes = json.dumps(self._last[number])
                        proof = (
                            f"T1 did not see its own write: it wrote {own_writes} and then read"
                            f" {json.dumps(result)}"
                        )
                        graph.report(AnomalyType.INTERNAL, key, proof, number)
        for value in repeated:
            self._reads.pop(value, None)
        if evictable:
            self._reads.pop(None, None)
        for value, readers in self._reads.items():
            if value is not None:
                self._order_observed(value, readers)

    def _order_observed(self, value: str, readers: Sequence[int]) -> None:
        """Add the write-read edges for ``value``, and report it if no commit produced it."""
        graph, key, text = self._graph, self._key, json.dumps(value)
        writer = self._writers.get(value)
        if writer is None or writer in readers:
            proof = f"T1 read {text}, which had not been written"
            graph.report(
                AnomalyType.UNWRITTEN, key, proof, readers[0] if writer is None else writer
            )
            return
        graph.applied.add(writer)
        if graph.operations[writer].ok is False:
            proof = f"T1 aborted, but T2 read {text}, which T1 wrote"
            graph.report(AnomalyType.ABORTED_READ, key, proof, writer, readers[0])
        elif self._last[writer] != value:
            proof = f"T2 read {text}, an intermediate value that T1 overwrote"
            graph.report(AnomalyType.INTERMEDIATE_READ, key, proof, writer, readers[0])
        for number in readers:
            graph.add_edge(writer, number, (Dependency.WR, key, value, value))
        self._written_by[value] = min(_end(graph.operations[x]) for x in (writer, *readers))
        self._order_read_modify_writes(value, readers)

    def _order_read_modify_writes(self, value: str | None, readers: Iterable[int]) -> None:
        """Order each transaction that read and overwrote ``value`` after its other readers."""
        earlier = dict.fromkeys(readers, (Dependency.RW, self._key, value, None))
        later = {number: self._last[number] for number in earlier if number in self._last}
        self._graph.add_all_edges(earlier, later)

    def order_unobserved(self) -> None:
        graph, key = self._graph, self._key
        operations = graph.operations
        writes = [number for number in self._last if number in graph.applied]
        if None in self._reads:
            reason: Edge = (Dependency.RW, key, None, None)
            absent = dict.fromkeys(self._reads[None], reason)
            graph.add_all_edges(absent, {number: self._last[number] for number in writes})
        writes.sort(key=lambda number: operations[number].start)
        starts = [operations[number].start for number in writes]
        for value, since in self._written_by.items():
            for reader in self._reads[value]:
                for writer in self._overwriting_writes(reader, since, writes, starts):
                    if writer != self._writers[str(value)]:
                        reason = (Dependency.RW_BY_TIME, key, value, self._last[writer])
                        graph.add_edge(reader, writer, reason)

    def _overwriting_writes(
        self, reader: int, since: float, writes: Sequence[int], starts: Sequence[int]
    ) -> Iterator[int]:
        """Yield the writes that began between ``since`` and the end of the read, latest first.

        Iteration stops after a write that completed before the read began, which alone proves that
        the read was stale. ``writes`` must be sorted by their ``starts``.
        """
        operation = self._graph.operations[reader]
        for index in range(bisect_right(starts, _end(operation)) - 1, -1, -1):
            if starts[index] <= since:
                return
            yield writes[index]
            written = self._last[writes[index]]
            ended = _end(self._graph.operations[writes[index]])
            if written is not None:
                ended = min(ended, self._written_by.get(written, NEVER))
            if ended < operation.start:
                return


def _end(operation: Operation) -> float:
    return NEVER if operation.end is None or not operation.ok else operation.end
