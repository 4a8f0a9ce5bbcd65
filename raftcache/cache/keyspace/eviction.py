"""Eviction policies, which select the entry to evict (see ``docs/concepts/eviction.md``).

LRU tracks the evictable keys in one queue. S3-FIFO has two, and an access count for each key,
which the code calls its *mark*. ``RULES`` maps each policy to an eviction algorithm and the set of
entries that it may evict.

The eviction order is replicated state: every replica evicts the same entry at the same log
position, and snapshots include the order.

These classes are the reference implementation for ``native/storage/table.c``.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, Protocol

from raftcache.cache.types.hashing import hash_of
from raftcache.cache.types.meter import charge

if TYPE_CHECKING:
    from raftcache.cache.keyspace.table import Ghosts

S3_MAX_COUNT: Final = 3
"""Maximum access count under ``s3fifo``."""

Queue = OrderedDict[bytes, int]
"""Keys from oldest to newest, each with its access count under S3-FIFO, or else 0."""


class PolicyTable(Protocol):
    """The interface through which an eviction policy accesses the key table."""

    ghosts: Ghosts
    budget: int
    seed: int

    @property
    def evictable(self) -> int:
        """Number of evictable entries."""
        ...

    def cost(self, key: bytes) -> int:
        """Return the memory used by the entry of ``key``, in bytes."""
        ...


class Lru:
    """The least recently used policy, and the base class of ``S3Fifo``."""

    marked = False
    """Whether the policy keeps an access count per key, which snapshots must then include."""

    def __init__(self, table: PolicyTable) -> None:
        # A reference to the table would create a cycle, and every script allocates a table.
        self.queues = [Queue()]

    def add(self, key: bytes) -> None:
        """Start tracking a new key."""
        self.queues[0][key] = 0

    def use(self, key: bytes) -> None:
        """Record a read or write of ``key``."""
        self.queues[0].move_to_end(key)

    def remove(self, key: bytes) -> None:
        """Stop tracking ``key``. Called before its entry is removed from the table."""
        del self.queues[0][key]

    def grow(self, key: bytes, delta: int) -> None:
        """Record that the entry of ``key`` grew by ``delta`` bytes."""

    def victim(self, spared: Collection[bytes]) -> bytes:
        """Return the next key to evict that is not in ``spared``. One must exist."""
        queue = self.queues[0]
        while True:
            oldest = next(iter(queue))
            if oldest not in spared:
                return oldest
            queue.move_to_end(oldest)

    def small(self) -> int:
        """Return the length of S3-FIFO's small queue."""
        return 0

    def order(self) -> list[tuple[bytes, int]]:
        """Return the keys in eviction order, each with its mark."""
        return [item for queue in self.queues for item in queue.items()]

    def restore(self, key: bytes, queue: int, mark: int) -> None:
        """Append a key from a snapshot, as ``Table.add`` describes."""
        if queue or mark:
            raise ValueError("snapshot has a queue or access count that the policy does not use")
        self.add(key)


class S3Fifo(Lru):
    """The S3-FIFO policy (Yang et al., SOSP 2023), with sizes in bytes.

    New keys enter a small queue (10% of the memory budget). Keys that are accessed again move to
    the main queue. A ghost queue remembers keys evicted from the small queue, at most one per
    evictable entry.

    A write never evicts its own keys. If such a key reaches the head of the small queue, it moves
    to the main queue instead.
    """

    marked = True
    small_bytes = 0

    def __init__(self, table: PolicyTable) -> None:
        self.table = table
        self.queues = [Queue(), Queue()]

    def queue_of(self, key: bytes) -> Queue:
        small, main = self.queues
        return small if key in small else main

    def add(self, key: bytes) -> None:
        small, main = self.queues
        was_evicted = self.table.ghosts.remove(hash_of(key, self.table.seed))
        if was_evicted:
            main[key] = 0
        else:
            small[key] = 0
            self.small_bytes += self.table.cost(key)

    def use(self, key: bytes) -> None:
        queue = self.queue_of(key)
        queue[key] = min(queue[key] + 1, S3_MAX_COUNT)

    def remove(self, key: bytes) -> None:
        if key in self.queues[0]:
            self.small_bytes -= self.table.cost(key)
        del self.queue_of(key)[key]

    def grow(self, key: bytes, delta: int) -> None:
        if key in self.queues[0]:
            self.small_bytes += delta

    def victim(self, spared: Collection[bytes]) -> bytes:
        strategies = [self._victim_from_main, self._victim_from_small, self._victim_from_main]
        if self.small_bytes >= self.table.budget // 10:
            strategies.insert(0, self._victim_from_small)
        candidates = (strategy(spared) for strategy in strategies)
        return next(key for key in candidates if key is not None)

    def _victim_from_small(self, spared: Collection[bytes]) -> bytes | None:
        small, main = self.queues
        while small:
            key, uses = next(iter(small.items()))
            if key not in spared and uses <= 1:
                ghost = hash_of(key, self.table.seed)
                self.table.ghosts.add(ghost, self.table.evictable, self.table.budget)
                return key
            self.small_bytes -= self.table.cost(key)
            del small[key]
            main[key] = 0
            charge(1, 0)
        return None

    def _victim_from_main(self, spared: Collection[bytes]) -> bytes | None:
        main = self.queues[1]
        if all(key in spared for key in main):
            return None
        while True:
            key, uses = next(iter(main.items()))
            if key not in spared and not uses:
                return key
            del main[key]
            main[key] = uses if key in spared else uses - 1
            charge(1, 0)

    def small(self) -> int:
        return len(self.queues[0])

    def restore(self, key: bytes, queue: int, mark: int) -> None:
        if not 0 <= mark <= S3_MAX_COUNT:
            raise ValueError("access count is out of range for s3fifo")
        self.queues[queue][key] = mark
        if queue == 0:
            self.small_bytes += self.table.cost(key)


class EvictionScope(enum.IntEnum):
    """The set of entries that a policy may evict."""

    ALL = enum.auto()
    VOLATILE = enum.auto()
    """Entries with a TTL."""
    NOTHING = enum.auto()
    CACHE = enum.auto()
    """All entries except those of job queues, locks and user sessions (see ``protection``)."""


ORDERS: Final[dict[str, type[Lru]]] = {"lru": Lru, "s3fifo": S3Fifo}
"""The eviction algorithms that a ``Table`` supports, by name."""
RULES: Final[dict[str, tuple[str, EvictionScope]]] = {
    **{f"cache-{name}": (name, EvictionScope.CACHE) for name in ORDERS},
    **{f"allkeys-{name}": (name, EvictionScope.ALL) for name in ORDERS},
    **{f"volatile-{name}": (name, EvictionScope.VOLATILE) for name in ORDERS},
    "noeviction": ("lru", EvictionScope.NOTHING),
}
"""The algorithm and the scope for each value of the ``policy`` setting."""
DEFAULT_POLICY: Final = "cache-lru"
