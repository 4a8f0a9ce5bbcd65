"""Touches: keys that were read, to be written into the log.

All replicas must evict the same entries, so all must know which keys were used lately. A leader
therefore writes the keys that were read into its next log entry; other replicas send theirs to the
leader.

The cost is bounded for each node, however many groups it has: after a touch, further touches of the
same key are not noted for a while, and when there are too many touches, some are dropped. Eviction
then relies on a sample.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from typing import Final

from raftcache.cache.keyspace.table import AnyTable

MAX_WAITING: Final = 4096
"""Most touches that a node notes in one touch interval, in all its groups together. Also the most
that may wait in one group."""
MAX_TOGETHER: Final = 512
"""Most touched keys in one log entry. Replicas do nothing else while they look them up, which takes
2 us for each in a cache of a million keys."""
MAX_MESSAGE_BYTES: Final = 256 * 1024
"""Most bytes of keys in one message to the leader."""
NOTED_FOR: Final = 5
"""Touch intervals for which further touches of the same key are ignored, or up to twice as many: 1
to 2 s by default. For comparison: Redis's LRU clock has a resolution of 1 s, and memcached moves an
item at most once a minute."""
MOST_GENERATIONS: Final = 255
"""Numbers of generations begin again at 1 after this one."""
REPLACED: Final = 16
"""A new generation begins early when one in so many entries of the cache is new. A busy cache may
replace all its entries within a second, and would otherwise evict keys in use before their next
touch is noted."""


class TokenBucket:
    """The limit on touches that all groups of a node share: each takes one of the ``tokens``."""

    __slots__ = ("_per_s", "_refilled", "tokens")

    def __init__(self, interval_s: float) -> None:
        self._per_s = MAX_WAITING / interval_s
        self._refilled = -1e18
        self.tokens = 0

    def refill(self, now: float) -> None:
        """Add the tokens for the time since the last call."""
        more = (now - self._refilled) * self._per_s
        if more >= MAX_TOGETHER:
            self.tokens, self._refilled = int(min(self.tokens + more, MAX_WAITING)), now


class Recency:
    """The touches of one group at one replica. They leave with the next write, or after
    ``interval_s`` in a log entry of their own."""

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
        """Time at which the first key in ``waiting`` was noted."""
        self.generation = 1
        """The table remembers for each entry in which generation its use was last noted."""
        self._generation_since = now()
        self._created = 0
        """``Table.creations`` at that time."""

    @property
    def room(self) -> int:
        """Number of keys that may be noted now."""
        return max(0, min(self._bucket.tokens, MAX_WAITING - len(self.waiting)))

    def note(self, table: AnyTable, key: bytes) -> None:
        """``key`` was read. The caller also has to call ``age`` now and then."""
        if self.room and table.note_use(key, self.generation):
            self.add((key,))

    def add(self, keys: Sequence[bytes]) -> None:
        """Let these keys, whose use is noted, wait for the next log entry."""
        if not self.waiting:
            self._since = self._now()
        self._bucket.tokens -= len(keys)
        self.waiting.update(dict.fromkeys(keys))

    def age(self, table: AnyTable) -> None:
        """Begin a new generation when it is time, so that keys noted long ago are noted again."""
        now = self._now()
        self._bucket.refill(now)
        replaced = (table.creations - self._created) * REPLACED >= max(1, len(table))
        if replaced or now - self._generation_since >= NOTED_FOR * self._interval_s:
            self.generation = self.generation % MOST_GENERATIONS + 1
            self._generation_since, self._created = now, table.creations

    @property
    def due(self) -> bool:
        """Whether the touches should get a log entry of their own: they have waited for
        ``interval_s``, or are many."""
        waiting = len(self.waiting)
        return waiting >= MAX_TOGETHER or (
            waiting > 0 and self._now() - self._since >= self._interval_s
        )

    def take(self) -> tuple[bytes, ...]:
        """Remove and return the keys that have waited longest, for the next log entry."""
        waiting = self.waiting
        if not waiting:
            return ()
        keys = tuple(islice(waiting, MAX_TOGETHER))
        if len(keys) == len(waiting):
            waiting.clear()
        else:
            for key in keys:
                del waiting[key]
        return keys

    def forget(self) -> None:
        """Drop all waiting touches."""
        self.waiting.clear()

    def messages(self) -> Iterator[list[bytes]]:
        """Remove all waiting keys, and return them in pieces of bounded size, to be sent to the
        leader."""
        piece, size = list[bytes](), 0
        waiting, self.waiting = self.waiting, {}
        for key in waiting:
            if piece and size + len(key) > MAX_MESSAGE_BYTES:
                yield piece
                piece, size = [], 0
            piece.append(key)
            size += len(key)
        if piece:
            yield piece
