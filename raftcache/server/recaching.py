"""Markers for cache stampede protection, stored in the 32-bit flags of a value.

One client gets a refresh lease and recomputes the value (``cache.keyspace.refresh_leases``).
Meanwhile, other clients keep using the old value or wait.
"""

from typing import Final

from raftcache.cache.ops import PLACEHOLDER, STALE, Result

MAX_FLAGS: Final = STALE - 1
"""Largest flags value that a client may store."""


def is_stale(flags: int) -> bool:
    return STALE <= flags < PLACEHOLDER


def flags_of(result: Result) -> int:
    """Return the flags that the client stored, without any marker."""
    flags = result.flags
    if flags <= MAX_FLAGS:
        return flags
    return flags - STALE if is_stale(flags) else 0
