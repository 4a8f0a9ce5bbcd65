"""Execution of ``SCAN`` and related commands from an index of a replica's keys.

The index is built incrementally and shared by all iterations.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from raftcache.cache import Machine
from raftcache.cache.command_batch import Results
from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.scan import SLICE_BYTES, KeyIndex, matcher, span
from raftcache.cache.ops import Result, Scan, Status, encode_keys
from raftcache.cluster.batches import Batch
from raftcache.cluster.slots import SlotMap
from raftcache.raft.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Cancellable, Runtime

INDEX_IDLE_TIMEOUT_S: Final = 60.0
"""Time without a ``SCAN`` after which the key index that serves scans is dropped."""
MAX_COUNT: Final = 10_000
"""Approximate maximum number of keys that one ``Scan`` examines."""
MAX_EXTRA_PAGE_KEYS: Final = 500
"""Keys per follow-up fetch, which is needed if many belong to other databases."""
KEYS_PER_TIME_CHECK: Final = 8
"""Time is checked because long keys and patterns can be 100 times slower to match."""


class Scans:
    """The handler of one replica's ``Scan`` operations."""

    def __init__(self, runtime: Runtime, machine: Callable[[], Machine], slots: SlotMap) -> None:
        self._runtime = runtime
        self._slots = slots
        self._machine = machine
        self.closed = False
        """Whether the replica's keys may be gone, so that scans end as ``NOT_APPLIED``."""
        self._used_at = 0.0
        self._expiry: Cancellable | None = None
        self._waiting: list[Batch] = []
        self._next: list[Batch] = []

    def serve(self, batch: Batch) -> None:
        """Serve one ``Scan``, after updating the index with every key that exists now."""
        self._next.append(batch)
        if not self._waiting:
            self._begin()

    def close(self) -> None:
        """Fail the scans in progress, and cancel the timer that references the replica."""
        self.closed = True
        if self._expiry is not None:
            self._expiry.cancel()

    def _begin(self) -> None:
        """Update the index for the queued batches. Later ones wait for the next update."""
        self._waiting, self._next = self._next, []
        self._build()

    def _build(self) -> None:
        index = self._machine().cache.key_index()
        self._build_step(index, index.steps())

    def _build_step(self, index: KeyIndex, steps: Iterator[None]) -> None:
        if self._machine().cache.index is not index:
            self._build()  # the indexed table has been replaced
            return
        if next(steps, self) is not self:
            self._runtime.call_soon(self._build_step, index, steps)
            return
        if buggify("scan index built slowly"):
            self._runtime.call_later(0.1, self._build_step, index, steps)
            return
        self._touch()
        waiting, self._waiting = self._waiting, []
        for batch in waiting:
            self._runtime.tick.defer(partial(self._run_scan, batch, index), long=True)
        if self._next and not self._waiting:
            self._begin()

    def _run_scan(self, batch: Batch, index: KeyIndex) -> None:
        if self._machine().cache.index is not index:
            self.serve(batch)  # the index has been dropped and is incomplete
            return
        op = batch.ops[0]
        assert isinstance(op, Scan)
        walk = _Walk(index, op, lambda: self._machine().cache.index is index)
        matches = matcher(op.pattern, op.slot, op.database, self._slots.slot_of)
        self._match(batch, walk, iter(walk), matches, [])

    def _match(
        self,
        batch: Batch,
        walk: _Walk,
        found: Iterator[bytes],
        matches: Callable[[bytes], bool],
        keys: list[bytes],
    ) -> None:
        """Filter ``found`` into ``keys`` and complete ``batch``, over several ticks if needed."""
        cache, tick = self._machine().cache, self._runtime.tick
        op = batch.ops[0]
        assert isinstance(op, Scan)
        kind = op.kind.decode("latin-1")
        for number, key in enumerate(found, 1):
            entry = cache.table.get(key) if matches(key) else None
            if entry is not None and (not kind or kind == getattr(entry.value, "name", "string")):
                keys.append(key)
            if number % KEYS_PER_TIME_CHECK == 0 and tick.exhausted:
                tick.defer(partial(self._match, batch, walk, found, matches, keys), long=True)
                return
        if self.closed:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return
        value = encode_keys(keys)
        expected = min(span(op.count, cache.size_of(op.database)), span(MAX_COUNT, len(cache)))
        result = Result(Status.OK, expected, value=value, number=walk.cursor)
        batch.end_attempt(ProposalOutcome.APPLIED, Results([result]))

    def _touch(self) -> None:
        self._used_at = self._runtime.now()
        if self._expiry is None and not self.closed:
            self._expiry = self._runtime.call_later(INDEX_IDLE_TIMEOUT_S, self._expire_index)

    def _expire_index(self) -> None:
        remaining_s = self._used_at + INDEX_IDLE_TIMEOUT_S - self._runtime.now()
        if remaining_s > 0:
            self._expiry = self._runtime.call_later(remaining_s, self._expire_index)
        else:
            self._machine().cache.drop_index()
            self._expiry = None


class _Walk:
    """Iterator over the keys that one ``Scan`` examines.

    All databases share one index, but only keys of the scanned one count toward ``COUNT``.
    Otherwise, scanning a small database would take as many calls as scanning all databases.
    """

    def __init__(self, index: KeyIndex, op: Scan, is_current: Callable[[], bool]) -> None:
        self._index = index
        self._database = op.database
        self._count = 1 if buggify("page of one key") else min(max(1, op.count), MAX_COUNT)
        self._is_current = is_current
        self.cursor = op.cursor
        """Cursor of the next page; 0 when the iteration has ended."""

    def __iter__(self) -> Iterator[bytes]:
        step, examined, in_database, size = self._count, 0, 0, 0
        while True:
            found, self.cursor = self._index.page(self.cursor, step)
            examined, size = examined + step, size + sum(map(len, found))
            for key in found:
                in_database += database_of(key) == self._database
                yield key
            missing = self._count - in_database
            is_full = missing <= 0 or examined >= MAX_COUNT or size >= SLICE_BYTES
            if not self.cursor or is_full or not self._is_current():
                return
            step = min(
                missing * examined // in_database if in_database else 2 * step, MAX_EXTRA_PAGE_KEYS
            )
