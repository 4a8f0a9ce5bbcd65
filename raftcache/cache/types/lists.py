"""The list type."""

from __future__ import annotations

from typing import Final

from raftcache.cache.types.btree import Elements, keys_between
from raftcache.cache.types.collection import Collection

LISTPACK_BYTES: Final = 8192
"""Size up to which Redis stores a list as a single listpack."""


class List(Collection, name="list", number=2, queue=True):
    """A Redis list.

    The elements are stored from left to right as the keys of ``items``. The values in ``items`` are
    empty.
    """

    __slots__ = ("items",)
    items: Elements

    def __len__(self) -> int:
        return len(self.items)

    def encoding(self) -> str:
        return "listpack" if self.items.size + 2 * len(self) <= LISTPACK_BYTES else "quicklist"

    def push(self, element: bytes, left: bool) -> None:
        """Add an element at the left or right end."""
        self.items.insert(0 if left else len(self.items), element)

    def pop(self, count: int, left: bool) -> list[bytes]:
        """Remove and return up to ``count`` elements from one end, outermost first."""
        length = len(self.items)
        start, stop = (0, min(count, length)) if left else (max(0, length - count), length)
        popped = keys_between(self.items, start, stop)
        self.items.delete(start, stop)
        return popped if left else popped[::-1]

    def rank(self, index: int) -> int | None:
        """Convert a Redis list index to a 0-based position from the left, or return None if it is
        out of range.

        A negative index counts from the right.
        """
        return index % len(self) if -len(self) <= index < len(self) else None

    def span(self, first: int, last: int) -> range:
        """Return the 0-based positions from Redis list index ``first`` to index ``last``,
        inclusive.
        """
        first, last = (index + len(self) if index < 0 else index for index in (first, last))
        return range(max(first, 0), min(last + 1, len(self)))
