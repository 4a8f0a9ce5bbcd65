"""Markers for cache stampede protection, stored in the 32-bit flags of a value.

One client gets a refresh lease and recomputes the value (``cache.keyspace.refresh_leases``).
Meanwhile, other clients keep using the old value or wait.
"""

from __future__ import annotations

from typing import Final

from raftcache.cache.ops import Result

STALE: Final = 0xFFFF_0000
"""Marks a value as outdated but still served. The low 16 bits keep the client's flags."""
PLACEHOLDER: Final = 0xFFFF_FFFF
"""Marks the empty value that memcached's ``mg`` stores on a miss if it has the ``N`` flag."""
MAX_FLAGS: Final = STALE - 1
"""Largest flags value that a client may store."""


def is_stale(flags: int) -> bool:
    return STALE <= flags < PLACEHOLDER


def flags_of(result: Result) -> int:
    """Return the flags that the client stored, without any marker."""
    if result.flags == PLACEHOLDER:
        return 0
    return result.flags - STALE if is_stale(result.flags) else result.flags
