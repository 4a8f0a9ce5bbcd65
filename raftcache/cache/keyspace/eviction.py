"""Eviction policies, which select the entry to evict (see ``docs/concepts/eviction.md``).

``RULES`` maps each policy to an algorithm and the set of entries that it may evict. The algorithms
are in ``native/storage/table.c``.

The eviction order is replicated state: every replica evicts the same entry at the same log
position, and snapshots include the order.
"""

from __future__ import annotations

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
