"""Reads of a group's cache, which need no log entry.

Each batch has a budget of work. The reads beyond it get the result ``POSTPONED``, and the router
resubmits them.
"""

from collections.abc import Sequence
from typing import Any, Final, Protocol

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.engine.apply import peek, read_entry
from raftcache.cache.engine.export import to_export_result
from raftcache.cache.engine.long_replies import LongReplies
from raftcache.cache.engine.registry import (
    keys_used,
    spec_of,
)
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Entry, Table
from raftcache.cache.ops import (
    POSTPONED,
    AcquireLease,
    Count,
    Export,
    Get,
    Peek,
    Query,
    RandomKey,
    ReadUnchanged,
    Result,
    Status,
)
from raftcache.cache.result_views import GroupRead
from raftcache.cache.types.meter import UNLIMITED, Meter, charge
from raftcache.native import core

EXPIRY_PENDING: Final = Result(Status.UNAVAILABLE)
"""Result of a read that finds a key whose expiration has not been committed yet.

A log entry with the current time must commit before the key is reported as missing. Otherwise,
another replica could still return the key.
"""
MAX_READ_WORK: Final = 4 * 1024 * 1024
"""The work budget of one read batch."""
_READ_STEPS: Final = 16
"""The fixed cost of a read that is served in Python."""


class AccessRecorder(Protocol):
    """A collector of touches, implemented by ``cluster.replica.touches``."""

    generation: int
    """The current interval. After a touch, a key's reads are ignored in it and in the next one."""

    @property
    def capacity(self) -> int:
        """Number of additional touches that can be queued."""
        ...

    def record(self, table: Table, key: bytes) -> None:
        """Queue a touch of ``key``, unless it has been touched recently."""
        ...

    def add(self, keys: Sequence[bytes]) -> None:
        """Queue touches that the table has already deduplicated."""
        ...


class CacheReader:
    """Serves the reads of one ``Machine``. They change only local statistics."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self.long_replies = LongReplies()
        """Unencoded replies of the last batch, which the caller must ``take`` and encode."""
        self.meter = Meter()
        """Counter of the CPU cost of the last batch."""

    def count(self, result: Result) -> None:
        """Count the result of a read as a hit or a miss."""
        if result.version:
            self._cache.table.hits += 1
        else:
            self._cache.table.misses += 1

    def read(self, key: bytes, now_ms: int = 0) -> Result:
        """Serve a ``Get`` at ``now_ms`` on the group clock, or return ``EXPIRY_PENDING``."""
        cache = self._cache
        entry = cache.table.get(key)
        if entry is None:
            cache.table.misses += 1
            return Result(Status.NOT_FOUND, number=cache.table.missing_since(key))
        result = read_entry(cache, entry, max(now_ms, cache.time_ms))
        if result.number and result.ttl_ms <= 0:
            return EXPIRY_PENDING
        cache.table.hits += 1
        return result

    def query(
        self, ops: CommandBatch, now_ms: int, accesses: AccessRecorder | None = None
    ) -> tuple[Results, bool]:
        """Serve a batch of reads without a log entry, at ``now_ms`` on the group clock.

        Beyond ``MAX_READ_WORK``, the next ``Query`` or ``Export`` and all later reads are
        ``POSTPONED``. The reads of one command are never split.

        Returns:
            The results, and whether a key is reported as missing whose expiration is not committed.
            If so, a log entry with the current time must commit before the results are sent.
        """
        self.meter = Meter()
        if self.long_replies.elements:
            self.long_replies.take()
        return self._query(ops, now_ms, accesses)

    def _query(
        self, ops: CommandBatch, now_ms: int, accesses: AccessRecorder | None
    ) -> tuple[Results, bool]:
        results = Results()
        expiry_pending = False
        index = 0
        count = len(ops)
        generation = 0 if accesses is None else accesses.generation
        limit = 0 if accesses is None else accesses.capacity
        cache = self._cache
        recorded = list[bytes]()
        while index < count:
            if cache.shortcuts and type(cache.table) is Table:
                index, pending = core.serve_reads(
                    cache.table,
                    ops,
                    index,
                    results,
                    now_ms,
                    cache.clock_origin_ms,
                    cache.changes,
                    cache.changes_known_from,
                    generation,
                    limit,
                    recorded,
                )
                expiry_pending = expiry_pending or pending
            if index == count:
                break
            op = ops[index]
            if type(op) in (Query, Export) and self.meter.work >= MAX_READ_WORK:
                postpone(results, count - index)
                break
            result, pending = self._query_one(op, now_ms, accesses)
            results.append(result)
            expiry_pending = expiry_pending or pending
            index += 1
        if recorded and accesses is not None:
            accesses.add(recorded)
        return results, expiry_pending

    # native="serve_reads"
    def _query_one(
        self, op: Any, now_ms: int, accesses: AccessRecorder | None
    ) -> tuple[Result, bool]:
        if type(op) is ReadUnchanged:
            self._charge_read(_READ_STEPS + len(op.keys))
            gets = CommandBatch([Get(key) for key in op.keys])
            parts, expiry_pending = self._query(gets, now_ms, accesses)
            return self._unchanged(op, parts), expiry_pending
        if type(op) is Query:
            return self._query_call(op, now_ms, accesses)
        if type(op) is Export:
            result, expiry_pending = self._query_one(Get(op.key), now_ms, accesses)
            self.meter.allow(UNLIMITED, UNLIMITED)  # ``to_export_result`` has its own limits
            entry = self._cache.table.get(op.key)
            exported = self.meter.run(to_export_result, result, entry, self.long_replies)
            return exported, expiry_pending
        if type(op) is Peek:
            entry = self._cache.table.get(op.key)
            result = peek(self._cache, entry, max(now_ms, self._cache.time_ms))
            return result, entry is not None and not result.version
        if type(op) is not Get and type(op) is not AcquireLease:
            return self.query_keyless(op), False
        result = self.read(op.key, now_ms)
        if result is EXPIRY_PENDING:
            self._cache.table.misses += 1
            return Result(Status.NOT_FOUND), True
        is_access = type(op) is not Get or op.is_access
        if accesses is not None and is_access and result.value is not None:
            accesses.record(self._cache.table, op.key)
        return result, False

    def _query_call(
        self, op: Query, now_ms: int, accesses: AccessRecorder | None
    ) -> tuple[Result, bool]:
        table = self._cache.table
        now_ms = max(now_ms, self._cache.time_ms)
        live: dict[bytes, Entry] = {}
        expiry_pending = False
        keys = keys_used(op)
        if len(op.args) > _READ_STEPS:  # a deferred read is not otherwise charged
            self._charge_read(4 * len(keys) + len(op.args) // 4)
        for key in keys:
            entry = table.get(key)
            if entry is None:
                continue
            if 0 < entry.deadline <= now_ms:
                expiry_pending = True
                continue
            live[key] = entry
            if accesses is not None:
                accesses.record(table, key)
        result = spec_of(op).serve(self._cache, op, live.get, now_ms, self.long_replies, self.meter)
        self.count(result)
        return result, expiry_pending

    def _charge_read(self, steps: int) -> None:
        self.meter.allow(UNLIMITED, UNLIMITED)
        self.meter.run(charge, steps, 0)

    def _unchanged(self, op: ReadUnchanged, parts: Sequence[Result]) -> Result:
        changed = self._cache.changed_since(op.version, op.keys)
        return GroupRead.build(tuple(parts), self._cache.table.version, changed=changed)

    def query_keyless(self, op: Any) -> Result:
        if type(op) is Count:
            return Result(Status.OK, number=self._cache.size_of(op.database))
        if type(op) is RandomKey:
            return self._cache.random_key(op.draw)
        return Result(Status.INVALID)


def postpone(results: Results, count: int) -> None:
    for _ in range(count):
        results.append(POSTPONED)
