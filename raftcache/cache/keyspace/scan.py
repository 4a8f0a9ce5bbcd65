"""Iteration over all keys in hash order, for ``SCAN``.

The order is the same on every replica, regardless of concurrent writes, so a cursor is just a hash.
A scan can continue on another leader, and returns every key that exists for the whole duration of
the scan.

The index of keys in hash order is neither replicated nor included in snapshots. A replica builds
the index when a client starts a scan, and drops it after a while (see ``cluster.replica.scans``).
The build runs in steps of a few milliseconds so that it does not stall the event loop.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

import mmh3

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.keyspace import hash_slots
from raftcache.cache.keyspace.glob import glob
from raftcache.cache.keyspace.table import AnyTable

HASH_BITS: Final = 51
_BUCKET_BITS: Final = 10
_SHIFT: Final = HASH_BITS - _BUCKET_BITS
SLICE_KEYS: Final = 4096
"""Number of keys added to the index before yielding to the event loop, which takes about 2 ms."""
SLICE_BYTES: Final = 4 * 1024 * 1024
"""Approximate limit on the total key size per indexing step and per scan page."""
_POSITION_BYTES: Final = 7
_ENTRY_BYTES: Final = 56
"""Memory overhead per key in the ``SCAN`` index, in bytes, excluding the key itself."""
_SLACK: Final = 1024
"""The index is rebuilt above twice the number of existing keys plus this number."""


def scan_position(key: bytes) -> int:
    """Return the position of ``key`` in the scan order, from 1 to 2**51."""
    return (mmh3.mmh3_x64_128_uintdigest(key) >> (128 - HASH_BITS)) + 1


def span(count: int, keys: int) -> int:
    """Estimate how far a ``SCAN`` cursor advances when it passes ``count`` keys.

    ``keys`` is the total number of keys. It is rounded up to a power of two, so that the result
    does not reveal the exact number.
    """
    return min(max(1, (count << HASH_BITS) >> keys.bit_length()), 1 << HASH_BITS)


class KeyIndex:
    """The keys of ``table`` in scan order.

    Before each call of ``page``, exhaust the ``steps`` iterator, which indexes new keys
    incrementally. Deleted keys stay in the index but are omitted from pages.
    """

    def __init__(self, table: AnyTable) -> None:
        self._table = table
        self._buckets: list[list[bytes]] = [[] for _ in range(1 << _BUCKET_BITS)]
        """Keys prefixed with their ``scan_position``. Tuples would use 3 times the memory."""
        self._sorted = [False] * len(self._buckets)
        self._old = table.freeze()
        """The unindexed keys that predate the index. Later keys wait in ``_new``."""
        self._new = table.created = []
        self._size = len(table)
        self.memory = 0
        """Approximate memory used by the indexed keys, in bytes."""

    def close(self) -> None:
        """Stop the table from recording new keys. The index must not be used afterward."""
        self._table.created = None

    def drop(self, limit: int) -> bool:
        """Free about ``limit`` keys of the closed index, and return whether any remain."""
        del self._new[-limit:]
        while self._buckets and limit > 0:
            limit -= len(self._buckets.pop()) + 1
        return bool(self._new or self._buckets)

    @property
    def is_stale(self) -> bool:
        """Whether the index holds so many deleted keys that it should be rebuilt.

        Unindexed keys count toward its size, because they accumulate if a scan is abandoned.
        """
        return self._size + len(self._new) > 2 * len(self._table) + _SLACK

    def steps(self) -> Iterator[None]:
        """Index the remaining keys, yielding after at most ``SLICE_KEYS``."""
        average_bytes = 1 + self._table.used // max(1, len(self._table))
        step = min(SLICE_KEYS, 1 + SLICE_BYTES // average_bytes)
        while keys := self._old.keys(step):
            self._put(keys)
            yield
        keys = self._new[:]
        self._new.clear()
        self._size += len(keys)
        for start in range(0, len(keys), step):
            if start:
                yield
            self._put(keys[start : start + step])

    def _put(self, keys: list[bytes]) -> None:
        self.memory += sum(map(len, keys)) + _ENTRY_BYTES * len(keys)
        for key in keys:
            position = scan_position(key)
            number = (position - 1) >> _SHIFT
            self._buckets[number].append(position.to_bytes(_POSITION_BYTES, "big") + key)
            self._sorted[number] = False

    def page(self, start: int, count: int) -> tuple[list[bytes], int]:
        """Return about ``count`` keys from the cursor ``start``, and the next cursor or 0."""
        found, size = list[bytes](), 0
        examined, last, first = 0, b"", max(0, start).to_bytes(_POSITION_BYTES, "big")
        for number in range(max(0, start - 1) >> _SHIFT, len(self._buckets)):
            if not self._sorted[number]:
                # A key that was deleted and recreated appears twice in the bucket.
                self._buckets[number] = sorted(set(self._buckets[number]))
                self._sorted[number] = True
            bucket = self._buckets[number]
            for entry in islice(bucket, bisect_left(bucket, first), None):
                if (examined >= count or size >= SLICE_BYTES) and not entry.startswith(last):
                    return found, int.from_bytes(entry[:_POSITION_BYTES], "big")
                last = entry[:_POSITION_BYTES]
                examined += 1
                if (key := entry[_POSITION_BYTES:]) in self._table:
                    found.append(key)
                    size += len(key)
        return found, 0


def matcher(
    pattern: bytes | None,
    slot: int,
    database: int = 0,
    slot_of: Callable[[bytes], int] = hash_slots.slot_of,
) -> Callable[[bytes], bool]:
    """Return a filter for stored keys. A pattern of None and a negative slot match every key."""

    def in_scope(key: bytes) -> bool:
        return database_of(key) == database and (slot < 0 or slot_of(key) == slot)

    if pattern is None or pattern == b"*":
        return in_scope
    matches = glob(pattern).matches
    return lambda key: in_scope(key) and matches(name_of(key))
