"""Eviction policies, which select the entry to evict (see ``docs/concepts/eviction.md``).

A policy tracks the evictable keys in one or more queues. LFU and S3-FIFO also keep an access count
for each key, which the code calls its *mark*. ``RULES`` maps each value of the ``policy`` setting
to an eviction algorithm and the set of entries that it may evict.

The eviction order is replicated state: every replica evicts the same entry at the same log
position, and snapshots include the order.

These classes are the reference implementation for ``native/storage/table.h``.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Collection
from heapq import heapify, heappop, heappush
from typing import TYPE_CHECKING, Final, Protocol

from raftcache.cache.types.hashing import hash_of
from raftcache.cache.types.meter import charge

if TYPE_CHECKING:
    from raftcache.cache.keyspace.table import Ghosts

LFU_MAX_COUNT: Final = 16
"""Cap on an access count above the last evicted one, so that once-popular keys are evicted."""
S3_MAX_COUNT: Final = 3
"""Maximum access count under ``s3fifo``."""
_SLACK: Final = 256
"""The ``volatile-ttl`` heap is rebuilt above twice the number of keys plus this number."""

Queue = OrderedDict[bytes, int]
"""Keys from oldest to newest, each with its access count under S3-FIFO, or else 0."""


class PolicyTable(Protocol):
    """The interface through which an eviction policy accesses the key table."""

    age: int
    """LFU's aging offset: the lowest access count at the last eviction."""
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

    def deadline(self, key: bytes) -> int:
        """Return the expiration time in group clock milliseconds, or 0 for none."""
        ...


class Lru:
    """The least recently used policy, and the base class of the other policies."""

    uses_recency = True
    """Whether reads affect the eviction order, so that touches must be logged."""
    marked = False
    """Whether the policy keeps an access count per key, which snapshots must then include."""

    def __init__(self, table: PolicyTable) -> None:
        # Only policies that need the table keep a reference to it. That creates a reference cycle,
        # and every script allocates a table.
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
        while (key := next(iter(queue))) in spared:
            queue.move_to_end(key)
        return key

    def split(self) -> int:
        """Return a snapshot's extra state: S3-FIFO's small queue length, or LFU's aging offset."""
        return 0

    def order(self) -> list[tuple[bytes, int]]:
        """Return the keys in eviction order, each with its mark."""
        return [item for queue in self.queues for item in queue.items()]

    def restore(self, key: bytes, queue: int, mark: int) -> None:
        """Append a key from a snapshot, as ``Table.add`` describes."""
        if queue or mark:
            raise ValueError("snapshot has a queue or access count that the policy does not use")
        self.add(key)


class Lfu(Lru):
    """The least frequently used policy, with one LRU queue per access count.

    A new key starts with the count of the last evicted key plus 1, as in LFU with dynamic aging
    (Arlitt et al., "Evaluating content management techniques for web proxy caches", 1999).
    """

    marked = True

    def __init__(self, table: PolicyTable) -> None:
        self.table = table
        self.queues = [Queue() for _ in range(LFU_MAX_COUNT + 1)]

    def queue(self, count: int) -> Queue:
        """Return the queue of the keys with this access count."""
        return self.queues[count % len(self.queues)]

    def count(self, key: bytes) -> int:
        """Return the access count of ``key``."""
        age = self.table.age
        return next(c for c in range(age, age + LFU_MAX_COUNT + 1) if key in self.queue(c))

    def add(self, key: bytes) -> None:
        self.queue(self.table.age + 1)[key] = 0

    def use(self, key: bytes) -> None:
        count = self.count(key)
        del self.queue(count)[key]
        self.queue(min(count + 1, self.table.age + LFU_MAX_COUNT))[key] = 0

    def remove(self, key: bytes) -> None:
        del self.queue(self.count(key))[key]

    def victim(self, spared: Collection[bytes]) -> bytes:
        count = self.table.age
        while not self.queue(count):
            count += 1
        self.table.age = count
        while True:
            for key in self.queue(count):
                if key not in spared:
                    for before in list(self.queue(count)):
                        if before == key:
                            break
                        self.queue(count).move_to_end(before)
                    return key
            count += 1

    def split(self) -> int:
        return self.table.age

    def order(self) -> list[tuple[bytes, int]]:
        age = self.table.age
        return [(key, c) for c in range(age, age + LFU_MAX_COUNT + 1) for key in self.queue(c)]

    def restore(self, key: bytes, queue: int, mark: int) -> None:
        if not max(1, self.table.age) <= mark <= self.table.age + LFU_MAX_COUNT:
            raise ValueError("access count is out of range for lfu")
        self.queue(mark)[key] = 0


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
        return self.queues[key not in self.queues[0]]

    def add(self, key: bytes) -> None:
        if self.table.ghosts.remove(hash_of(key, self.table.seed)):
            self.queues[1][key] = 0
        else:
            self.queues[0][key] = 0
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
        return next(key for strategy in strategies if (key := strategy(spared)) is not None)

    def _victim_from_small(self, spared: Collection[bytes]) -> bytes | None:
        small, main = self.queues
        while small:
            key, uses = next(iter(small.items()))
            if key not in spared and uses <= 1:
                self.table.ghosts.add(
                    hash_of(key, self.table.seed), self.table.evictable, self.table.budget
                )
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

    def split(self) -> int:
        return len(self.queues[0])

    def restore(self, key: bytes, queue: int, mark: int) -> None:
        if not 0 <= mark <= S3_MAX_COUNT:
            raise ValueError("access count is out of range for s3fifo")
        self.queues[queue][key] = mark
        if queue == 0:
            self.small_bytes += self.table.cost(key)


class Random(Lru):
    """Random eviction. So that all replicas agree, the last key's hash is the random number."""

    uses_recency = False

    def __init__(self, table: PolicyTable) -> None:
        super().__init__(table)
        self.table = table
        self.keys: list[bytes] = []
        self.indexes: dict[bytes, int] = {}

    def add(self, key: bytes) -> None:
        self.indexes[key] = len(self.keys)
        self.keys.append(key)

    def use(self, key: bytes) -> None:
        pass

    def remove(self, key: bytes) -> None:
        index, last = self.indexes.pop(key), self.keys.pop()
        if last != key:
            self.keys[index] = last
            self.indexes[last] = index

    def victim(self, spared: Collection[bytes]) -> bytes:
        index = hash_of(self.keys[-1], self.table.seed) % len(self.keys)
        while self.keys[index] in spared:
            index = (index + 1) % len(self.keys)
        return self.keys[index]

    def order(self) -> list[tuple[bytes, int]]:
        return [(key, 0) for key in self.keys]


class SoonestToExpire(Lru):
    """The policy that evicts the entry that expires soonest. All tracked entries have a TTL."""

    uses_recency = False

    def __init__(self, table: PolicyTable) -> None:
        super().__init__(table)
        self.table = table
        self._deadlines: list[tuple[int, bytes]] = []
        """A min-heap of (expiration time, key), including outdated pairs."""

    def add(self, key: bytes) -> None:
        super().add(key)
        self.use(key)

    def use(self, key: bytes) -> None:
        heap, deadline = self._deadlines, self.table.deadline
        if len(heap) > 2 * len(self.queues[0]) + _SLACK:
            heap[:] = [(deadline(key), key) for key in self.queues[0]]
            heapify(heap)
        heappush(heap, (deadline(key), key))

    def victim(self, spared: Collection[bytes]) -> bytes:
        popped = []
        while True:
            deadline, key = item = heappop(self._deadlines)
            if key not in self.queues[0] or self.table.deadline(key) != deadline:
                continue
            popped.append(item)
            if key not in spared:
                break
        for item in popped:
            heappush(self._deadlines, item)
        return key


class EvictionScope(enum.IntEnum):
    """The set of entries that a policy may evict."""

    ALL = enum.auto()
    VOLATILE = enum.auto()
    """Entries with a TTL."""
    NOTHING = enum.auto()
    CACHE = enum.auto()
    """All entries except those of job queues, locks and user sessions (see ``protection``)."""


POLICIES: Final[dict[str, type[Lru]]] = {
    "lru": Lru,
    "lfu": Lfu,
    "s3fifo": S3Fifo,
    "random": Random,
}
ORDERS: Final[dict[str, type[Lru]]] = {**POLICIES, "ttl": SoonestToExpire}
"""The eviction algorithms that a ``Table`` supports, by name."""
RULES: Final[dict[str, tuple[str, EvictionScope]]] = {
    **{f"cache-{name}": (name, EvictionScope.CACHE) for name in POLICIES},
    **{f"allkeys-{name}": (name, EvictionScope.ALL) for name in POLICIES},
    **{f"volatile-{name}": (name, EvictionScope.VOLATILE) for name in POLICIES},
    "volatile-ttl": ("ttl", EvictionScope.VOLATILE),
    "noeviction": ("random", EvictionScope.NOTHING),
}
"""The algorithm and the scope for each value of the ``policy`` setting."""
DEFAULT_POLICY: Final = "cache-lru"
