"""Refresh leases, which let one client recompute a value while others use the stale one or wait.

See *stale-while-revalidate* (RFC 5861), memcached's ``W`` flag, and "leases" in Nishtala et al.,
Scaling Memcache at Facebook, NSDI 2013.

A lease ends when it times out, or when a client modifies the value or deletes the key, even a
missing key. The holder is then computing an outdated value: other clients should not wait for it,
and a write that is conditional on the lease's token must not store it. A TTL change, expiration and
eviction do not indicate that the source data has changed, so they do not end the lease.

The C fast path leaves writes to a leased key to Python, which calls ``revoke``.

The number of leases is bounded. If a lease is displaced, two clients may compute the same value.
"""

from itertools import islice, takewhile
from typing import Final, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.glob import MAX_PREFIX_BYTES
from raftcache.cache.keyspace.table import Table
from raftcache.cache.ops import MAX_TTL_MS, ReleaseRefreshLease, Result, Status, TakeRefreshLease
from raftcache.cache.result_views import RefreshLeaseResult
from raftcache.cache.types.hashing import hash_of

MAX_LEASES: Final = 16_384
"""Limit per group, at 400 to 650 bytes each. The oldest lease is dropped first."""
LEASE_WORK: Final = 64
"""Work to compare one lease with a prefix."""


class RefreshLease(NamedTuple):
    """One client's exclusive claim to recompute a value."""

    until_ms: int
    """Expiration time on the group clock."""
    token: int
    """The lease's unique token, taken from the group's version counter."""
    key_prefix: bytes
    """The first ``MAX_PREFIX_BYTES`` bytes of the key, for revocation by prefix."""
    owner: int


class RefreshLeases:
    """The refresh leases of a group by key hash, oldest first.

    A collision can delay a recomputation, but never lets a lease outlive an invalidation.
    """

    def __init__(self, seed: int = 0) -> None:
        self._seed = seed
        self.table: dict[int, RefreshLease] = {}

    def acquire(self, table: Table, op: TakeRefreshLease) -> Result:
        """Grant a lease, unless another client holds it or the key has changed since the read."""
        if not 0 < op.ttl_ms <= MAX_TTL_MS:
            return Result(Status.INVALID)
        entry = table.get(op.key)
        version = 0 if entry is None else entry.version
        # If the value that the client read has expired since, grant a lease for the missing key.
        expired = not version and table.missing_since(op.key) == op.version
        current = self.token(op.key, table.time_ms) or 0
        if current and self._is_owner(op):
            return RefreshLeaseResult.granted(current)
        if current or not (version == op.version or expired):
            return RefreshLeaseResult.denied(current)
        key_hash = hash_of(op.key, self._seed)
        self.table.pop(key_hash, None)
        if len(self.table) >= MAX_LEASES:
            del self.table[next(iter(self.table))]
        table.version += 1
        until_ms = table.time_ms + op.ttl_ms
        self.table[key_hash] = RefreshLease(
            until_ms, table.version, op.key[:MAX_PREFIX_BYTES], op.owner
        )
        return RefreshLeaseResult.granted(table.version)

    def token(self, key: bytes, now_ms: int) -> int | None:
        """Return the token of the unexpired lease on ``key``, if any."""
        lease = self.table.get(hash_of(key, self._seed))
        return lease.token if lease is not None and now_ms < lease.until_ms else None

    def _is_owner(self, op: TakeRefreshLease | ReleaseRefreshLease) -> bool:
        return op.owner != 0 and op.owner == self.table[hash_of(op.key, self._seed)].owner

    def release(self, op: ReleaseRefreshLease, now_ms: int) -> None:
        """End the lease of a holder that has no value to store."""
        current = self.token(op.key, now_ms)
        if current and (op.token == current or self._is_owner(op)):
            self.revoke(op.key)

    def revoke(self, key: bytes) -> None:
        """End the lease on a key that a client has modified or deleted, if there is one."""
        if self.table:
            self.table.pop(hash_of(key, self._seed), None)

    def revoke_prefix(self, prefix: bytes) -> None:
        """End the leases on all keys of database 0 that start with ``prefix``."""
        for key_hash in [x for x, each in self.table.items() if each.key_prefix.startswith(prefix)]:
            if not database_of(self.table[key_hash].key_prefix):
                del self.table[key_hash]

    def expire(self, now_ms: int, limit: int) -> None:
        """Drop up to ``limit`` expired leases, oldest first, stopping at a valid one."""
        table = self.table
        expired = takewhile(lambda key_hash: table[key_hash].until_ms <= now_ms, table)
        for key_hash in [*islice(expired, limit)]:
            del table[key_hash]
