"""The list type."""

from typing import Final

from raftcache.cache.types.btree import Elements, keys_between
from raftcache.cache.types.collection import Collection

LISTPACK_BYTES: Final = 8192
"""Size up to which Redis stores a list as a single listpack."""


class List(Collection, name="list", number=2, queue=True):
    """A list, whose elements are the keys of ``items`` from left to right."""

    __slots__ = ("items",)
    items: Elements

    def __len__(self) -> int:
        return len(self.items)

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

    def rank(self, index: int) -> int | None:
        """Return the position of a possibly negative index, or None if it is out of range."""
        return index % len(self) if -len(self) <= index < len(self) else None

    def span(self, first: int, last: int) -> range:
        """Return the positions between two inclusive, possibly negative indexes."""
        first, last = (index + len(self) if index < 0 else index for index in (first, last))
        return range(max(first, 0), min(last + 1, len(self)))
