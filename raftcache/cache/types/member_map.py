"""The storage layout shared by hashes and sets. A set member is stored like a field without a
value.

A small collection of short members keeps insertion order, as in Redis, because applications
implicitly rely on it. Other collections are ordered by the hashes of their members. That order is
the same on every replica regardless of concurrent writes, so a scan cursor is just a hash and is
valid on any node.

A page cannot end between equal hashes. Collections move between groups and clusters, so the hash
has no seed. It is cryptographic instead: each member with a given hash takes 2**48 attempts.

``native/storage/members.c`` finds, adds and removes single members.
"""

from collections.abc import Iterator, Mapping
from hashlib import blake2b
from itertools import chain
from typing import ClassVar, Final

from raftcache.cache.types.btree import Element, Elements, walk
from raftcache.cache.types.runs import append_in_runs, paced, sort_in_runs
from raftcache.native import core

HASH_BYTES: Final = 6
"""Cursors must be exact as Lua and JavaScript numbers."""
SMALL_BYTES: Final = 64
"""Maximum length of a member or value in a small collection (``hash-max-listpack-value``)."""
PAGE_MEMBERS: Final = 1000
PAGE_BYTES: Final = 64 * 1024
"""Limits on one call of ``HSCAN``, ``SSCAN`` or ``ZSCAN``."""


def scan_key(member: bytes) -> bytes:
    """Return the storage key of a member in scan order: its hash, followed by the member."""
    return blake2b(member).digest()[:HASH_BYTES] + member


def page(elements: Elements, cursor: int, count: int) -> tuple[list[Element], int]:
    """Return about ``count`` members in ``scan_key`` order, and the next cursor or 0."""
    if cursor >> 8 * HASH_BYTES:
        return [], 0
    found: list[Element] = []
    count = min(count, PAGE_MEMBERS)
    size = 0
    last = b""
    for key, value in walk(elements, elements.rank(cursor.to_bytes(HASH_BYTES))):
        prefix = key[:HASH_BYTES]
        full = len(found) >= count or size >= PAGE_BYTES
        if full and prefix != last:
            return found, int.from_bytes(prefix)
        found.append((key[HASH_BYTES:], value))
        size += len(key) + len(value)
        last = prefix
    return found, 0


class MemberMap(core.MemberMap):
    """A mixin that stores the members of a hash or set in either ``small`` or ``large``."""

    __slots__ = ()
    small: Elements
    """Members in insertion order."""
    large: Elements
    """Members by ``scan_key``."""
    max_small_members: ClassVar[int]

    def encoding(self) -> str:
        return "hashtable" if self.large else "listpack"

    def fill(self, members: Mapping[bytes, bytes]) -> None:
        """Populate an empty collection with ``members``."""
        lengths = map(len, chain(members, members.values()))
        if len(members) <= self.max_small_members and max(lengths, default=0) <= SMALL_BYTES:
            self.small.extend(list(members), list(members.values()))
            return
        keys = sort_in_runs([*map(scan_key, paced(members))])
        append_in_runs(self.large, keys, (members[key[HASH_BYTES:]] for key in keys))

    def at(self, rank: int) -> Element:
        """Return the member and value at ``rank``, in the order of ``items``."""
        if not self.large:
            return self.small.at(rank)
        key, value = self.large.at(rank)
        return key[HASH_BYTES:], value

    def items(self) -> Iterator[Element]:
        """Iterate over a point-in-time copy of the members and their values."""
        if not self.large:
            return walk(self.small)
        return ((key[HASH_BYTES:], value) for key, value in walk(self.large))

    def page(self, cursor: int, count: int) -> tuple[list[Element], int]:
        """Return one page of a scan and the next cursor. A small collection is returned in full."""
        return page(self.large, cursor, count) if self.large else (list(self.items()), 0)
