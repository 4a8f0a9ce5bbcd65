"""``RefreshLeases``: one client computes the new value of a key, while the others go on with the
old one, or wait (*stale-while-revalidate*, RFC 5861; memcached's ``W`` flag; "leases" in Nishtala
et al., Scaling Memcache at Facebook, NSDI 2013).

A lease is for one version of a value, or for one absence of a key. It ends after its time, or when
the key is stored, deleted, expires or is evicted: what its client makes of older data is no reason
for others to wait. ``take`` sees that by the versions, and needs to be told only what these do not
say: that a missing key was deleted (``end``), or that only a value's expiry has changed (``keep``).

Leases are bounded by number. When one is lost to others, two clients compute the same value.
"""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

import mmh3

from raftcache.cache.keyspace.table import AnyTable
from raftcache.cache.ops import MAX_TTL_MS, Result, Status, TakeRefreshLease

MAX_LEASES: Final = 16_384
"""Most leases at a time, of about 300 bytes each. The oldest one goes first."""
DROPS: Final = 2
"""So many of the oldest leases are forgotten with each new one, if they are over."""


class RefreshLease(NamedTuple):
    """A client computes a value."""

    until_ms: int
    """Machine time."""
    replaces: int
    """The version that is replaced, 0 for a missing key."""
    since: int
    """The version of the group when the lease was taken."""


class RefreshLeases:
    """All leases of a group by hash of the key, oldest first."""

    def __init__(self) -> None:
        self.table: dict[bytes, RefreshLease] = {}

    def take(self, table: AnyTable, op: TakeRefreshLease) -> Result:
        """``CREATED``: the client has the lease. ``PRECONDITION_FAILED``: another one has it, or
        the key has changed since the client has read it."""
        if not 0 < op.ttl_ms <= MAX_TTL_MS:
            return Result(Status.INVALID)
        entry, name = table.get(op.key), hash_of(op.key)
        version = 0 if entry is None else entry.version
        lease, now_ms = self.table.get(name), table.time_ms
        if lease is not None:
            if now_ms < lease.until_ms and self.is_for(lease, table, op.key, version):
                return Result(Status.PRECONDITION_FAILED)
            del self.table[name]
        # A value that the client has read may have expired since; then the absence has its lease.
        expired = not version and table.removed(op.key) == op.version
        if version != op.version and not expired:
            return Result(Status.PRECONDITION_FAILED)
        for oldest in [*islice(self.table, DROPS)]:
            if self.table[oldest].until_ms <= now_ms or len(self.table) >= MAX_LEASES:
                del self.table[oldest]
        self.table[name] = RefreshLease(now_ms + op.ttl_ms, version, table.version)
        return Result(Status.CREATED)

    def is_for(self, lease: RefreshLease, table: AnyTable, key: bytes, version: int) -> bool:
        """Whether a lease is for the present version of a key, or for its present absence."""
        return lease.replaces == version and (version > 0 or table.removed(key) <= lease.since)

    def end(self, key: bytes) -> None:
        """The missing key was deleted once more: what is computed for it now is outdated."""
        if self.table:
            self.table.pop(hash_of(key), None)

    def keep(self, key: bytes, old: int, new: int) -> None:
        """The same value has another expiry, and ``new`` as its version."""
        if self.table:
            name = hash_of(key)
            lease = self.table.get(name)
            if lease is not None and lease.replaces == old:
                self.table[name] = lease._replace(replaces=new)


def hash_of(key: bytes) -> bytes:
    """A 128-bit hash, so that long keys cost no more than short ones."""
    digest: bytes = mmh3.mmh3_x64_128_digest(key)
    return digest
