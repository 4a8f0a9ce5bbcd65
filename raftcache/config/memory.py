"""The division of ``max_memory``, and the resulting bound on a node's resident memory.

``docs/operate/sizing.md`` lists what each part holds, and ``benchmarks/cluster_memory.py`` checks
the bound. All sizes are in bytes.
"""

from __future__ import annotations

from typing import Final

MIN_RESERVE_BYTES: Final = 16 * 1024**2
"""Enough for a few of the largest regular log entries."""
MIN_HISTORY_BYTES: Final = 64 * 1024**2
PROCESS_BYTES: Final = 100 * 1024**2
"""Memory that does not depend on the settings: the interpreter, code and I/O buffers."""
OUTSIDE_BOUND_BYTES: Final = 668 * 1024**2
"""Allowance for Lua, the kernel and the other memory that ``resident_bound`` excludes."""


def reserve_bytes(max_memory: int) -> int:
    """Return the memory for Raft logs and for the old values that snapshots and backups retain."""
    return max(max_memory // 4, MIN_RESERVE_BYTES)


def capacity_bytes(max_memory: int) -> int:
    """Return the memory for cache entries: 75% of ``max_memory``, or at least 50% below 64 MB."""
    return max(max_memory - reserve_bytes(max_memory), max_memory // 2)


def history_bytes(max_memory: int) -> int:
    """Return the size up to which the WAL keeps the entries that a lagging replica lacks.

    The WAL of a full node reaches this size between two snapshots anyway.
    """
    return max(2 * capacity_bytes(max_memory), MIN_HISTORY_BYTES)


def effective_max_memory(max_memory: int, memory_limit: int) -> int:
    """Return ``max_memory``, plus the capacity added by ``CONFIG SET maxmemory memory_limit``."""
    return max_memory + max(0, memory_limit - capacity_bytes(max_memory))


def resident_bound(max_memory: int, max_memory_clients: int, max_work_bytes: int) -> int:
    """Return the bound on a node's peak resident memory.

    The 25% beyond ``max_memory`` covers fragmentation, the resizing of hash tables, idempotency
    sessions and the ghost queues of S3-FIFO.
    """
    return max_memory + max_memory // 4 + max_memory_clients + max_work_bytes + PROCESS_BYTES


def container_limit(max_memory: int, max_memory_clients: int, max_work_bytes: int) -> int:
    """Return the recommended cgroup memory limit. The Helm chart repeats this formula."""
    return resident_bound(max_memory, max_memory_clients, max_work_bytes) + OUTSIDE_BOUND_BYTES
