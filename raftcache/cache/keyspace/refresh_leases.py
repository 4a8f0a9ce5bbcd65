"""Refresh leases, which let one client recompute a value while others use the stale one or wait.

See *stale-while-revalidate* (RFC 5861), memcached's ``W`` flag, and "leases" in Nishtala et al.,
Scaling Memcache at Facebook, NSDI 2013.

A lease covers one version of a value, or one period in which the key is missing. It ends when it
times out, or when the key is stored, deleted, expired or evicted, because other clients should not
wait for a value computed from outdated data. ``acquire`` detects these cases from the versions.
Only three cases need an explicit call: ``invalidate`` when a missing key is deleted,
``invalidate_prefix`` when keys are deleted by prefix, and ``carry_over`` when only the expiration
of a value changes.

The number of leases is bounded. If a lease is displaced, two clients may compute the same value.
"""

from __future__ import annotations

from itertools import islice
from typing import Final, NamedTuple

import mmh3

from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.glob import MAX_PREFIX_BYTES
from raftcache.cache.keyspace.table import AnyTable
from raftcache.cache.ops import MAX_TTL_MS, Result, Status, TakeRefreshLease

MAX_LEASES: Final = 16_384
"""Maximum number of leases, at 350 to 600 bytes each. The oldest is dropped first."""
PRUNED_PER_GRANT: Final = 2
"""Number of refresh leases to consider for removal whenever one is granted, oldest first.

A lease is removed if it has expired, or if the number of leases has reached ``MAX_LEASES``.
"""
LEASE_WORK: Final = 64
"""Cost of comparing one lease with a prefix, expressed in bytes copied (``Meter.work``)."""


class RefreshLease(NamedTuple):
    """One client's exclusive claim to recompute a value."""

    until_ms: int
    """Time at which the lease expires, in state machine time (the timestamp of the last applied log
    entry).
    """
    replaces: int
    """The version of the stale entry that the lease holder will replace, or 0 if the key is
    missing.
    """
    since: int
    """The last version that the group had assigned to any write when the lease was granted.

    It is used to check that a missing key has stayed missing since then.
    """
    key_prefix: bytes
    """The first ``MAX_PREFIX_BYTES`` bytes of the key, for revocation by prefix."""


class RefreshLeases:
    """The refresh leases of a group, each of which lets one client recompute a key's value.

    They are indexed by key hash, oldest first.
    """

    def __init__(self) -> None:
        self.table: dict[bytes, RefreshLease] = {}

    def acquire(self, table: AnyTable, op: TakeRefreshLease) -> Result:
        """Try to grant a client the exclusive lease to recompute a key's value.

        Return ``CREATED`` on success. Return ``PRECONDITION_FAILED`` if another client holds the
        lease or the key has changed since the client read it.
        """
        if not 0 < op.ttl_ms <= MAX_TTL_MS:
            return Result(Status.INVALID)
        entry, key_hash = table.get(op.key), hash_of(op.key)
        version = 0 if entry is None else entry.version
        lease, now_ms = self.table.get(key_hash), table.time_ms
        if lease is not None:
            if now_ms < lease.until_ms and self.covers(lease, table, op.key, version):
                return Result(Status.PRECONDITION_FAILED)
            del self.table[key_hash]
        # If the value that the client read has expired since, grant a lease for the missing key.
        expired = not version and table.missing_since(op.key) == op.version
        if version != op.version and not expired:
            return Result(Status.PRECONDITION_FAILED)
        for oldest in [*islice(self.table, PRUNED_PER_GRANT)]:
            if self.table[oldest].until_ms <= now_ms or len(self.table) >= MAX_LEASES:
                del self.table[oldest]
        self.table[key_hash] = RefreshLease(
            now_ms + op.ttl_ms, version, table.version, op.key[:MAX_PREFIX_BYTES]
        )
        return Result(Status.CREATED)

    def covers(self, lease: RefreshLease, table: AnyTable, key: bytes, version: int) -> bool:
        """Return whether ``key`` is unchanged since ``lease`` was granted, so that the lease still
        applies.

        ``version`` is the key's current version, or 0 if the key is missing. A missing key counts
        as unchanged only if it was not created and deleted again in the meantime.
        """
        return lease.replaces == version and (
            version > 0 or table.missing_since(key) <= lease.since
        )

    def invalidate(self, key: bytes) -> None:
        """Revoke the refresh lease (a client's right to recompute the value) on a missing key that
        a client has deleted.

        The deletion means that the lease holder is computing an outdated value.
        """
        if self.table:
            self.table.pop(hash_of(key), None)

    def invalidate_prefix(self, prefix: bytes) -> None:
        """Revoke the refresh leases on all keys of database 0 that start with ``prefix``."""
        for key_hash in [x for x, each in self.table.items() if each.key_prefix.startswith(prefix)]:
            if not database_of(self.table[key_hash].key_prefix):
                del self.table[key_hash]

    def carry_over(self, key: bytes, old: int, new: int) -> None:
        """Keep the refresh lease on ``key`` (a client's right to recompute the value) valid when
        only the key's TTL changes.

        A lease applies to one version of the key, so the version change from ``old`` to ``new``
        would otherwise end it.
        """
        if self.table:
            key_hash = hash_of(key)
            lease = self.table.get(key_hash)
            if lease is not None and lease.replaces == old:
                self.table[key_hash] = lease._replace(replaces=new)


def hash_of(key: bytes) -> bytes:
    """Return a 128-bit hash of ``key``, so that the size of a lease is bounded for any key."""
    digest: bytes = mmh3.mmh3_x64_128_digest(key)
    return digest
