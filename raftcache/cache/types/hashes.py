"""The hash type."""

from collections.abc import Iterator

from raftcache.cache.types.btree import walk_keys, walk_values
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.member_map import HASH_BYTES, MemberMap


class Hash(MemberMap, Collection, name="hash", number=1, parts="small large"):
    """A hash."""

    __slots__ = ()
    max_small_members = 512

    def field_at(self, rank: int) -> bytes:
        """Return the field at ``rank`` in the order of ``items``, without copying its value."""
        if self.large:
            return self.large.keys(rank, rank + 1)[0][HASH_BYTES:]
        return self.small.keys(rank, rank + 1)[0]

    def fields(self) -> Iterator[bytes]:
        """Yield the fields in the order of ``items``, without copying their values."""
        if self.large:
            return (key[HASH_BYTES:] for key in walk_keys(self.large))
        return walk_keys(self.small)

    def values(self) -> Iterator[bytes]:
        """Yield the values in the order of ``items``, without copying their fields."""
        return walk_values(self.large or self.small)
