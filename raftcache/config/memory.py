"""The division of ``max_memory``, which bounds a whole node. All sizes are in bytes.

A node needs a fixed part, and a *pool* for the requests in progress. Of the remainder, the
*capacity* holds cache entries. The rest grows with the data: the *reserve* for logs and snapshots,
idempotency records and fragmentation. Eviction depends only on the capacity, so it is the same on
all replicas.
"""

from __future__ import annotations

from typing import Final

MB: Final = 1024**2
MIN_BOUND_BYTES: Final = 512 * MB
"""The lowest ``max_memory`` that is a bound. Below it, the fixed part and the pool do not fit."""
FIXED_BYTES: Final = 202 * MB
"""The interpreter, connections, Lua workers, the kernel's memory and one command-line process."""
SMALL_FIXED_BYTES: Final = 160 * MB
"""What a node needs beside its capacity if it has few connections and no large requests."""
MIN_POOL_BYTES: Final = 96 * MB
MAX_POOL_BYTES: Final = 384 * MB
POOL_PER_REQUEST: Final = 3
"""Size of the pool relative to the largest request or reply, which is copied on its way."""
CAPACITY_PERCENT: Final = 90
MIN_CAPACITY_BYTES: Final = 32 * MB
"""The capacity that an enlarged pool must leave."""
TINY_CAPACITY_BYTES: Final = 16 * MB
"""Up to this capacity, a node below ``MIN_BOUND_BYTES`` gives half to entries, instead of 3/8."""
MIN_RESERVE_BYTES: Final = 16 * MB
"""Enough for a few of the largest regular log entries."""
MIN_HISTORY_BYTES: Final = 64 * MB
TOLERANCE: Final = 0.02
"""Relative difference between limits that count as equal, such as those of two kinds of host."""


def are_similar(size: int, other: int) -> bool:
    return abs(size - other) <= TOLERANCE * max(size, other)


def default_pool_bytes(max_memory: int) -> int:
    """Return 1/8 of the memory beyond 1 GB, between ``MIN_POOL_BYTES`` and ``MAX_POOL_BYTES``."""
    share = (max_memory - 1024 * MB) // 8
    return min(max(share, MIN_POOL_BYTES), MAX_POOL_BYTES)


def capacity_bytes(max_memory: int, pool: int = 0) -> int:
    """Return the memory for cache entries. A ``pool`` below the default adds none."""
    if max_memory < MIN_BOUND_BYTES:
        return max(max_memory * 3 // 8, min(max_memory // 2, TINY_CAPACITY_BYTES))
    remainder = max_memory - FIXED_BYTES - max(pool, default_pool_bytes(max_memory))
    return remainder * CAPACITY_PERCENT // 100 // MB * MB


def spare_container_bytes(limit: int) -> int:
    """Return what a container leaves for entries. Below 256 MB, that is less than 3/8 of it."""
    return max(limit - SMALL_FIXED_BYTES, TINY_CAPACITY_BYTES)


def resident_bound(capacity: int, pool: int) -> int:
    """Return the memory that a node needs for ``capacity`` and ``pool``."""
    return FIXED_BYTES + max(pool, MIN_POOL_BYTES) + capacity * 100 // CAPACITY_PERCENT


def reserve_bytes(capacity: int) -> int:
    """Return the memory for Raft logs and for the old values that snapshots and backups retain."""
    return max(capacity // 16, MIN_RESERVE_BYTES)


def history_bytes(capacity: int) -> int:
    """Return the size up to which the WAL keeps the entries that a lagging replica lacks.

    The WAL of a full node reaches this size between two snapshots anyway.
    """
    return max(2 * capacity, MIN_HISTORY_BYTES)
