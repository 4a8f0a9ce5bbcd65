"""LRU/LFU access updates (*touches*): records of key reads, replicated through the log for
eviction.

All replicas must evict the same entries, so all must know which keys were used recently. The leader
therefore includes the keys that were read in its next log entry, and followers send the keys that
they served to the leader.

The cost is bounded per node, regardless of its number of groups. Time is divided into short
*generations*, and repeated reads of a key are not recorded again for one to two generations.
Updates beyond a rate limit are dropped, in which case eviction relies on a sample of the reads.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice
from typing import Final

from raftcache.cache.keyspace.table import AnyTable

MAX_WAITING: Final = 4096
"""Maximum number of key reads that one group may queue for updating the LRU/LFU eviction order.

This is also the node's rate limit: it records at most this many reads per ``touch_interval``,
across all groups.
"""
MAX_TOUCHES_PER_ENTRY: Final = 512
"""Maximum number of LRU/LFU access updates (records of key reads) per log entry.

Replicas block while they look up the keys, which takes 2 us per key in a cache of 1 million keys.
"""
MAX_MESSAGE_BYTES: Final = 256 * 1024
"""Maximum total size of the recently read keys in one message to the leader or in one log entry."""
BYTES_PER_TOKEN: Final = 256
"""Key bytes per token of the rate limiter for reports of recently read keys.

Shorter keys also cost one token each.
"""
GENERATION_INTERVALS: Final = 5
"""Length of a *generation*, the period used to deduplicate LRU/LFU access updates, in multiples of
``touch_interval``.

Repeated reads of a key are ignored for one to two generations: 1 to 2 s by default. For comparison,
Redis's LRU clock has a resolution of 1 s, and memcached bumps an item at most once a minute.
"""
MAX_GENERATION: Final = 255
"""Highest value of ``Recency.generation``, after which it wraps to 1.

A generation is a short period in which only the first read of each key updates the LRU/LFU eviction
order.
"""
TURNOVER_DIVISOR: Final = 16
"""Key turnover that ends a read deduplication period early: 16 means 1/16 of the cache's keys.

For LRU/LFU eviction, only the first read of a key in each period is recorded. A busy cache may
replace all its entries within a second, and could evict hot keys before their next read is
recorded. A period therefore ends once the number of keys created during it reaches this fraction of
the cache.
"""


class TokenBucket:
    """Rate limiter for LRU/LFU access updates, shared by all groups on a node. Each update takes
    one token.
    """

    __slots__ = ("_per_s", "_refilled", "tokens")

    def __init__(self, interval_s: float) -> None:
        self._per_s = MAX_WAITING / interval_s
        self._refilled = -1e18
        self.tokens = 0

    def refill(self, now: float) -> None:
        """Add the tokens accrued since the last refill.

        Each token permits one LRU/LFU access update. Nothing is added until at least
        ``MAX_TOUCHES_PER_ENTRY`` tokens have accrued, which is enough to fill a log entry with
        updates.
        """
        accrued = (now - self._refilled) * self._per_s
        if accrued >= MAX_TOUCHES_PER_ENTRY:
            self.tokens, self._refilled = int(min(self.tokens + accrued, MAX_WAITING)), now


class Recency:
    """The LRU/LFU access updates of one replica that are not in the log yet.

    The updates are logged with the next write, or in their own log entry after ``interval_s``.
    """

    __slots__ = (
        "_bucket",
        "_created",
        "_generation_since",
        "_interval_s",
        "_now",
        "_since",
        "generation",
        "waiting",
    )

    def __init__(self, now: Callable[[], float], interval_s: float, bucket: TokenBucket) -> None:
        self._now = now
        self._interval_s = interval_s
        self._bucket = bucket
        self.waiting: dict[bytes, None] = {}
        self._since = 0.0
        """Monotonic time at which the oldest key in ``waiting`` was queued."""
        self.generation = 1
        """Sequence number of the current deduplication period for LRU/LFU access updates.

        Repeated reads of a key within a period are recorded only once. To detect them, the key
        table stores the period of each key's last recorded read.
        """
        self._generation_since = now()
        self._created = 0
        """The value of ``Table.creations``, the count of created keys, at the start of the current
        ``generation``.

        The next generation starts early once the number of keys created since then reaches ``1 /
        TURNOVER_DIVISOR`` of the keys in the table.
        """

    @property
    def capacity(self) -> int:
        """Number of LRU/LFU access updates that can be queued now without exceeding the node's rate
        limit or this replica's queue size.
        """
        return max(0, min(self._bucket.tokens, MAX_WAITING - len(self.waiting)))

    def record(self, table: AnyTable, key: bytes) -> None:
        """Queue an LRU/LFU access update for ``key``, unless one was recorded recently or the rate
        limit is reached.

        The caller must call ``age`` periodically to refill the rate limiter and allow keys to be
        recorded again.
        """
        if self.capacity and table.record_access(key, self.generation):
            self.add((key,))

    def add(self, keys: Sequence[bytes]) -> None:
        """Queue LRU/LFU access updates for ``keys``, to be included in the next log entry.

        Unlike ``record``, this method does not filter out repeated reads. The caller must already
        have recorded the reads in the key table.
        """
        if not self.waiting:
            self._since = self._now()
        self._bucket.tokens -= max(len(keys), sum(map(len, keys)) // BYTES_PER_TOKEN)
        self.waiting.update(dict.fromkeys(keys))

    def age(self, table: AnyTable) -> None:
        """Advance ``generation`` if its period has ended, and refill the rate limiter.

        Within a period, repeated reads of a key are recorded only once for LRU/LFU eviction.
        Starting a new period allows them to be recorded again.
        """
        now = self._now()
        self._bucket.refill(now)
        replaced = (table.creations - self._created) * TURNOVER_DIVISOR >= max(1, len(table))
        if replaced or now - self._generation_since >= GENERATION_INTERVALS * self._interval_s:
            self.generation = self.generation % MAX_GENERATION + 1
            self._generation_since, self._created = now, table.creations

    @property
    def due(self) -> bool:
        """Whether the queued LRU/LFU access updates should be proposed now, in a log entry of their
        own.

        This is true once the oldest update has waited ``interval_s``, or there are enough updates
        to fill an entry.
        """
        waiting = len(self.waiting)
        return waiting >= MAX_TOUCHES_PER_ENTRY or (
            waiting > 0 and self._now() - self._since >= self._interval_s
        )

    def take(self) -> tuple[bytes, ...]:
        """Dequeue the oldest LRU/LFU access updates that fit in one log entry, and return their
        keys.
        """
        waiting = self.waiting
        if not waiting:
            return ()
        keys = tuple(islice(waiting, MAX_TOUCHES_PER_ENTRY))
        if sum(map(len, keys)) > MAX_MESSAGE_BYTES:
            keys = keys[: bisect_right([*accumulate(map(len, keys))], MAX_MESSAGE_BYTES) or 1]
        if len(keys) == len(waiting):
            waiting.clear()
        else:
            for key in keys:
                del waiting[key]
        return keys

    def clear(self) -> None:
        """Drop all queued LRU/LFU access updates."""
        self.waiting.clear()

    def messages(self) -> Iterator[list[bytes]]:
        """Remove all queued LRU/LFU access updates and yield their keys in chunks of bounded size,
        to send to the leader.
        """
        chunk, size = list[bytes](), 0
        waiting, self.waiting = self.waiting, {}
        for key in waiting:
            if chunk and size + len(key) > MAX_MESSAGE_BYTES:
                yield chunk
                chunk, size = [], 0
            chunk.append(key)
            size += len(key)
        if chunk:
            yield chunk
