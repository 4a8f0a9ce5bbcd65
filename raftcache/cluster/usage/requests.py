"""Sampling of client requests, on the node that receives them.

All protocols submit their operations to ``Service``. Forwarding, rerouting, two-phase commit and
replication happen below it, so they count nothing twice.

Keys are sampled rather than operations, because a few large operations can have most of the keys.
To avoid decoding them, each operation of a request gets the same number of *lanes*, and its keys
are dealt to the lanes in turn. The sampler selects lanes. Their number affects only the variance.
"""

from collections.abc import Sequence
from typing import Any, Final

from raftcache.cache.command_batch import LIGHT, CommandBatch
from raftcache.cache.engine.registry import OPERATIONS
from raftcache.cache.ops import (
    AcquireLease,
    Atomic,
    Check,
    DeleteMany,
    Eval,
    Get,
    Idempotent,
    Packed,
    Peek,
    Query,
    ReadUnchanged,
    Restore,
    Result,
    SetMany,
    Status,
)
from raftcache.cluster.batches import Callers, FinishCallback, PartialResults
from raftcache.cluster.packing import operations_in
from raftcache.cluster.usage.traffic import HITS, MISSES, OTHER_READS, WRITES, Sampler, Traffic

MAX_SAMPLES: Final = 1024
MAX_CHUNKS: Final = 8
"""Limits on the samples of one request, and on the chunks of a ``Packed`` that are decoded."""

_LOOKUPS: Final = frozenset((Get, AcquireLease))
_IGNORED: Final = frozenset((Check, Peek, Restore))
_EXECUTED: Final = frozenset(
    (
        Status.OK,
        Status.CREATED,
        Status.NOT_FOUND,
        Status.PRECONDITION_FAILED,
        Status.WRONG_TYPE,
        Status.OUT_OF_BOUNDS,
    )
)
_NOT_DECODED: Final = Result(Status.OK)


def sample_batch(
    traffic: Traffic, ops: CommandBatch, callers: Callers, finish: FinishCallback
) -> FinishCallback:
    """Return ``finish``, wrapped to record samples if the fast path's batch has any."""
    sampler = traffic.writes if ops.writes else traffic.reads
    count = len(ops)
    lanes = (ops.changes + ops.heavy) // count or 1
    if sampler.skip >= count * lanes:
        sampler.skip -= count * lanes
        return finish
    return _Sampled(traffic, sampler, ops, lanes, finish, callers)


def sample(traffic: Traffic, ops: Sequence[Any], finish: FinishCallback) -> FinishCallback:
    """Like ``sample_batch``, for operations from Python."""
    if not ops:
        return finish
    first = type(ops[0])
    count = len(ops)
    if first is Packed:  # too large to leave to chance
        return _Sampled(traffic, Sampler(traffic.random), ops, 1, finish)
    sampler = traffic.reads if first in _LOOKUPS or first is Query else traffic.writes
    lanes = 1 if first in LIGHT else _width(ops[0]) or 1
    if sampler.skip >= count * lanes:
        sampler.skip -= count * lanes
        return finish
    return _Sampled(traffic, sampler, ops, lanes, finish)


def _width(op: Any) -> int:
    """Estimate the number of keys in ``op``."""
    if type(op) is Idempotent:
        op = op.op
    if type(op) is Atomic:
        return _width(op.ops[0]) if len(op.ops) == 1 else len(op.ops)
    return len(_items(op))


def _items(op: object) -> Sequence[Any]:
    return op.items if type(op) is SetMany else op.keys if type(op) is DeleteMany else ()


class _Sampled:
    """The callback of a request with samples."""

    def __init__(
        self,
        traffic: Traffic,
        sampler: Sampler,
        ops: Sequence[Any],
        lanes: int,
        finish: FinishCallback,
        callers: Callers | None = None,
    ) -> None:
        self._traffic = traffic
        self._sampler = sampler
        self._ops = ops
        self._lanes = lanes
        self._finish = finish
        self._callers = callers
        position = sampler.skip
        end = len(ops) * lanes
        if end > MAX_SAMPLES * sampler.stride:
            position = sampler.restart(-(-end // MAX_SAMPLES))
        self._weight = sampler.stride
        self._selected: list[int] = []
        while position < end:
            self._selected.append(position)
            position += 1 + sampler.gap()
        sampler.restart()

    def __call__(self, results: Sequence[Result]) -> None:
        try:
            self._record(results)
        finally:
            self._finish(results)

    def _record(self, results: Any) -> None:
        if is_partial := type(results) is PartialResults:
            results = dict(zip(results.indexes, results, strict=True))
        clients: Any = None
        previous = -1
        limit = MAX_SAMPLES // (len(self._selected) or 1) or 1
        for position in self._selected:
            index, lane = divmod(position, self._lanes)
            if is_partial and index not in results:
                continue
            if index != previous:
                previous = index
                op = self._ops[index]
                result = results[index]
            if type(op) is ReadUnchanged and self._callers is not None and result.parts:
                clients = clients or self._callers.clients()
                if not clients[index].attempts:  # otherwise, the fast path is repeating the read
                    op = Get(op.key)
                    result = result.parts[0]
            self._visit(op, result, lane, self._lanes, self._weight, limit)

    def _visit(
        self, op: Any, result: Result, lane: int, lanes: int, weight: int, limit: int
    ) -> None:
        """Record up to about ``limit`` keys in one lane of ``op``."""
        if type(op) is Idempotent:
            op = op.op
        kind = type(op)
        if result.status not in _EXECUTED:
            self._sampler.recent += weight  # so that failures are cheap too
        elif kind in LIGHT or kind is AcquireLease:
            if not lane:
                self._add(_outcome(result) if kind in _LOOKUPS else WRITES, op.key, weight)
                if getattr(op, "get", False):
                    self._add(MISSES if result.value is None else HITS, op.key, weight)
        elif kind is Atomic and result.status is Status.OK:
            if len(result.parts) == 1:
                self._visit(op.ops[0], result.parts[0], lane, lanes, weight, limit)
                return
            indexes, weight = self._select(range(lane, len(op.ops), lanes), weight, limit)
            for index in indexes:
                part = result.parts[index] if result.parts else _NOT_DECODED
                self._visit(op.ops[index], part, 0, 1, weight, limit // len(indexes))
        elif kind is Packed and result.status is Status.OK and not lane:
            chunks, weight = self._select(op.chunks, weight, MAX_CHUNKS)
            for chunk in chunks:
                decoded = Atomic(operations_in(chunk))
                self._visit(decoded, _NOT_DECODED, 0, 1, weight, limit // len(chunks) or 1)
        elif kind is SetMany or kind is DeleteMany:
            items, weight = self._select(_items(op)[lane::lanes], weight, limit)
            for item in items:
                self._add(WRITES, item[0] if kind is SetMany else item, weight)
        elif not lane and kind not in _IGNORED and (spec := OPERATIONS.get(kind)) is not None:
            # Finding these keys takes linear time, so they are all in the first lane.
            reads = spec.reads or (kind is Eval and op.read_only)
            used = spec.keys(op)
            read = _outcome(result) if spec.reads and len(used) == 1 else OTHER_READS
            keys, weight = self._select(used, weight, limit)
            for key in keys:
                self._add(read if reads else WRITES, key, weight)

    def _select(self, items: Sequence[Any], weight: int, limit: int) -> tuple[Sequence[Any], int]:
        """Return at most ``limit`` items, one from each run of equal length, and their weight."""
        if (count := len(items)) <= limit:
            return items, weight
        run = -(-count // limit)
        random = self._traffic.random
        drawn = (start + int(random() * run) for start in range(0, count, run))
        return [items[index] for index in drawn if index < count], weight * run

    def _add(self, figure: int, key: bytes, weight: int) -> None:
        self._sampler.recent += weight
        self._traffic.add(figure, key, weight)


def _outcome(read: Result) -> int:
    return HITS if read.version else OTHER_READS if read is _NOT_DECODED else MISSES
