"""Eviction policies, which select the entry to evict (see ``docs/concepts/eviction.md``).

``RULES`` maps each policy to an algorithm and the set of entries that it may evict. The algorithms
are in ``native/storage/table.c``.

The eviction order is replicated state: every replica evicts the same entry at the same log
position, and snapshots include the order.

A write is an access even if it changes nothing, as with a failed condition or an aborted batch. A
retry that only returns a recorded result is not. ``EXISTS``, ``TYPE``, the TTL queries, ``OBJECT``
and ``MEMORY USAGE`` are accesses only in a transaction or a script, or in a pipeline with commands
that change collections or read several groups. After a change of the policy, the evictable keys
that have not been accessed since are evicted first.

A ``cachetools.LRUCache`` cannot replace the table. It needs twice the memory, and has no public way
to list the eviction order for a snapshot. It also blocks the node whenever Python rebuilds its
dictionaries, which with a million keys takes about as long as the election timeout.
``benchmarks/memory.py --cachetools`` measures the memory and the pause.
"""

import enum
from typing import Final


class EvictionScope(enum.IntEnum):
    """The set of entries that a policy may evict."""

    ALL = enum.auto()
    VOLATILE = enum.auto()
    """Entries with a TTL."""
    NOTHING = enum.auto()
    CACHE = enum.auto()
    """All entries except those of job queues, locks and user sessions (see ``protection``)."""


ORDERS: Final = ("lru", "s3fifo")
"""The eviction algorithms that a ``Table`` supports."""
RULES: Final[dict[str, tuple[str, EvictionScope]]] = {
    **{f"cache-{name}": (name, EvictionScope.CACHE) for name in ORDERS},
    **{f"allkeys-{name}": (name, EvictionScope.ALL) for name in ORDERS},
    **{f"volatile-{name}": (name, EvictionScope.VOLATILE) for name in ORDERS},
    "noeviction": ("lru", EvictionScope.NOTHING),
}
"""The algorithm and the scope for each value of the ``policy`` setting."""
DEFAULT_POLICY: Final = "cache-lru"
