"""Access updates (*touches*): records of key reads, replicated through the log for eviction.

All replicas must evict the same entries, so all must know which keys were used recently. The leader
therefore includes the keys that were read in its next log entry, and followers send the keys that
they served to the leader.

The cost is bounded per node, regardless of its number of groups. Time is divided into short
*generations*, and repeated reads of a key are not recorded again for one to two generations.
Updates beyond a rate limit are dropped, in which case eviction relies on a sample of the reads.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, islice
from typing import Final

from raftcache.cache.keyspace.table import Table
from raftcache.cluster.packing import in_chunks

MAX_WAITING: Final = 4096
"""Maximum queued touches per group, and also touches per node and ``touch_interval``."""
MAX_TOUCHES_PER_ENTRY: Final = 512
"""Each touch blocks a replica for 2 us in a cache of 1 million keys."""
MAX_MESSAGE_BYTES: Final = 256 * 1024
"""Maximum total size of the recently read keys in one message to the leader or in one log entry."""
BYTES_PER_TOKEN: Final = 256
"""A key costs one token per this many bytes, and at least one."""
GENERATION_INTERVALS: Final = 5
"""Length of a generation, in multiples of ``touch_interval``: 1 s by default, as in Redis."""
MAX_GENERATION: Final = 255
"""``Recency.generation`` wraps to 1 after this value."""
TURNOVER_DIVISOR: Final = 16
"""A generation ends early once it has created this fraction (1/N) of the cache's keys.

A busy cache could otherwise evict hot keys before their next read is recorded.
"""


class TokenBucket:
    """Rate limiter for touches, shared by all groups on a node."""

    __slots__ = ("_per_s", "_refilled", "tokens")

    def __init__(self, interval_s: float) -> None:
        self._per_s = MAX_WAITING / interval_s
        self._refilled = -1e18
        self.tokens = 0

    def refill(self, now: float) -> None:
        """Add the accrued tokens, once there are enough to fill a log entry."""
        accrued = (now - self._refilled) * self._per_s
        if accrued >= MAX_TOUCHES_PER_ENTRY:
            self.tokens = int(min(self.tokens + accrued, MAX_WAITING))
            self._refilled = now


class Recency:
    """One replica's touches that wait for the next write, or for at most ``interval_s``."""

    def __init__(self, now: Callable[[], float], interval_s: float, bucket: TokenBucket) -> None:
        self._now = now
        self._interval_s = interval_s
        self._bucket = bucket
        self.waiting: dict[bytes, None] = {}
        self._since = 0.0
        """Monotonic time at which the oldest key in ``waiting`` was queued."""
        self.generation = 1
        """The key table stores the generation of each key's last recorded read."""
        self._generation_since = now()
        self._created = 0
        """``Table.creations`` at the start of the generation."""

    @property
    def capacity(self) -> int:
        """Number of touches that can be queued now."""
        return max(0, min(self._bucket.tokens, MAX_WAITING - len(self.waiting)))

    def record(self, table: Table, key: bytes) -> None:
        """Queue a touch unless it is a repeat or over the limit. Call ``age`` periodically."""
        if self.capacity and table.record_access(key, self.generation):
            self.add((key,))

    def add(self, keys: Sequence[bytes]) -> None:
        """Queue touches that the caller has already recorded in the key table."""
        if not self.waiting:
            self._since = self._now()
        size = sum(map(len, keys))
        room = self._bucket.tokens * BYTES_PER_TOKEN
        if size > room:
            keys = keys[: bisect_right([*accumulate(map(len, keys))], room) + 1]
            size = sum(map(len, keys))
        self._bucket.tokens -= max(len(keys), size // BYTES_PER_TOKEN)
        self.waiting.update(dict.fromkeys(keys))

    def age(self, table: Table) -> None:
        """Advance ``generation`` if it has ended, and refill the rate limiter."""
        now = self._now()
        self._bucket.refill(now)
        replaced = (table.creations - self._created) * TURNOVER_DIVISOR >= max(1, len(table))
        if replaced or now - self._generation_since >= GENERATION_INTERVALS * self._interval_s:
            self.generation = self.generation % MAX_GENERATION + 1
            self._generation_since = now
            self._created = table.creations

    @property
    def due(self) -> bool:
        """Whether the queued touches should get a log entry of their own now."""
        waiting = len(self.waiting)
        return waiting >= MAX_TOUCHES_PER_ENTRY or (
            waiting > 0 and self._now() - self._since >= self._interval_s
        )

    def take(self) -> tuple[bytes, ...]:
        """Dequeue the oldest touches that fit in one log entry."""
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
        self.waiting.clear()

    def messages(self) -> Iterator[list[bytes]]:
        """Dequeue all touches, in chunks for the leader."""
        waiting, self.waiting = self.waiting, {}
        return in_chunks(waiting, len, MAX_MESSAGE_BYTES)
