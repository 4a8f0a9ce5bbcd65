"""The list type."""

from typing import Final

from raftcache.cache.types.btree import Elements, keys_between
from raftcache.cache.types.collection import Collection

LISTPACK_BYTES: Final = 8192
"""Size up to which Redis stores a list as a single listpack."""


class List(Collection, name="list", number=2, parts="items", queue=True):
    """A list, whose elements are the keys of ``items`` from left to right."""

    __slots__ = ()
    items: Elements

    def encoding(self) -> str:
        return "listpack" if self.items.size + 2 * len(self) <= LISTPACK_BYTES else "quicklist"

    def push(self, element: bytes, left: bool) -> None:
        self.items.insert(0 if left else len(self.items), element)

    def pop(self, count: int, left: bool) -> list[bytes]:
        """Remove and return up to ``count`` elements from one end, outermost first."""
        length = len(self.items)
        start, stop = (0, min(count, length)) if left else (max(0, length - count), length)
        popped = keys_between(self.items, start, stop)
        self.items.delete(start, stop)
        return popped if left else popped[::-1]
