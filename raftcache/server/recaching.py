"""Marks of values of which one client computes new ones, while the others go on with the old, or
wait (``cache.keyspace.refresh_leases``)."""

from __future__ import annotations

from typing import Final

from raftcache.cache.ops import Result

STALE: Final = 0xFFFF_0000
"""These bits are all set in the flags of a value that is to be replaced: a memcached client has
marked it. The others are what was stored with it."""
PLACEHOLDER: Final = 0xFFFF_FFFF
"""Flags of an empty value that stands for one which a client is about to store."""
MAX_FLAGS: Final = STALE - 1
"""The largest flags that a client may store."""


def is_stale(flags: int) -> bool:
    """Whether a value with these flags was marked."""
    return STALE <= flags < PLACEHOLDER


def flags_of(result: Result) -> int:
    """The flags that the client stored with a value."""
    if result.flags == PLACEHOLDER:
        return 0
    return result.flags - STALE if is_stale(result.flags) else result.flags
