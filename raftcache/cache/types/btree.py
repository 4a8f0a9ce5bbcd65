"""``Elements``: the container in which hashes, lists, sets, sorted sets and streams are kept.

An element is a pair of bytes, a key and a value. Elements are in an order, and are found by their
rank in it, from 0. If the user keeps them in the order of their keys, they are found by key, too.

A copy costs nothing: copies share the nodes of a tree, and a change makes new ones only on the path
to its element. Snapshots, transactions, ``COPY`` and long reads depend on that. No library has all
three of rank, free copies and an order that is the same in every process.

``native`` has the same in C, in a sixth of the memory, and nodes use that where it was built."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from itertools import chain
from operator import attrgetter, itemgetter
from sys import maxsize
from typing import TYPE_CHECKING, Any, Final

from raftcache.native import ENABLED, core

Element = tuple[bytes, bytes]

FANOUT = 32
"""Largest number of elements of a leaf, and of children of a branch."""
_LONGEST_PIECE: Final = 256
"""Elements that ``walk`` takes at once."""


class _Node:
    """A leaf, whose parts are elements, or a branch, whose parts are nodes. Never changed."""

    __slots__ = ("count", "first", "leaf", "parts", "size")

    def __init__(self, parts: list[Any], leaf: bool) -> None:
        self.parts, self.leaf = parts, leaf
        self.count: int = len(parts) if leaf else sum(map(_COUNT, parts))
        self.size: int = sum(map(len, chain.from_iterable(parts)) if leaf else map(_SIZE, parts))
        self.first: bytes = b"" if not parts else parts[0][0] if leaf else parts[0].first


_COUNT, _SIZE, _FIRST = attrgetter("count"), attrgetter("size"), attrgetter("first")
_KEY: Final = itemgetter(0)
_EMPTY: Final = _Node([], leaf=True)


def _nodes(parts: list[Any], leaf: bool) -> list[_Node]:
    """As few nodes as hold these parts, evenly filled."""
    total = len(parts)
    count = -(-total // FANOUT)
    return [_Node(parts[n * total // count : (n + 1) * total // count], leaf) for n in range(count)]


def _spliced(node: _Node, start: int, stop: int, new: list[Element]) -> list[_Node]:
    """The nodes that replace ``node`` when ``new`` replaces its elements of these ranks."""
    if node.leaf:
        return _nodes(node.parts[:start] + new + node.parts[stop:], leaf=True)
    children, at = node.parts, 0
    while start >= children[at].count and at < len(children) - 1:
        start, stop, at = start - children[at].count, stop - children[at].count, at + 1
    result = children[:at] + _spliced(children[at], start, stop, new)
    stop, at = stop - children[at].count, at + 1
    while stop > 0 and at < len(children):
        if stop < children[at].count:
            result += _spliced(children[at], 0, stop, [])
        stop, at = stop - children[at].count, at + 1
    return _nodes(result + children[at:], leaf=False)


def _collect(node: _Node, start: int, stop: int, into: list[Element]) -> None:
    """Append the elements of these ranks below ``node``."""
    if node.leaf:
        into += node.parts[start:stop]
        return
    for child in node.parts:
        if stop <= 0:
            break
        if start < child.count:
            _collect(child, start, stop, into)
        start, stop = max(start - child.count, 0), stop - child.count


class PythonElements:
    """Pairs of bytes in an order. ``IndexError``: a rank is negative, or no element has it. Of a
    range of ranks, what is beyond the end is ignored."""

    __slots__ = ("_root", "changed")

    def __init__(self) -> None:
        self._root = _EMPTY
        self.changed = False
        """Whether a call has changed something since this object was made."""

    def __len__(self) -> int:
        return self._root.count

    @property
    def size(self) -> int:
        """Bytes of all keys and values."""
        return self._root.size

    def copy(self) -> PythonElements:
        """The same elements; a change of either does not show in the other."""
        copy = type(self)()
        copy._root = self._root
        return copy

    # -- where the elements are in the order of their keys

    def get(self, key: bytes, /) -> bytes | None:
        """The value of a key."""
        return self._search(key)[1]

    def rank(self, key: bytes, /) -> int:
        """Number of lesser keys."""
        return self._search(key)[0]

    def put(self, key: bytes, value: bytes = b"", /) -> bytes | None:
        """Add an element, or give a key another value. Returns the old one."""
        rank, old = self._search(key)
        if old != value:
            self._splice(rank, rank + (old is not None), [(key, value)])
        return old

    def remove(self, key: bytes, /) -> bytes | None:
        """Remove the element of a key. Returns its value."""
        rank, old = self._search(key)
        if old is not None:
            self._splice(rank, rank + 1, [])
        return old

    # -- in any order

    def at(self, rank: int, /) -> Element:
        """The element of a rank."""
        return self.items(rank, rank + 1)[0]

    def insert(self, rank: int, key: bytes, value: bytes = b"", /) -> None:
        """Add an element that gets this rank; ``len(self)`` appends it."""
        if not 0 <= rank <= len(self):
            raise IndexError("no element has this rank")
        self._splice(rank, rank, [(key, value)])

    def replace(self, rank: int, key: bytes, value: bytes = b"", /) -> None:
        """Put another element in the place of one."""
        if self.at(rank) != (key, value):
            self._splice(rank, rank + 1, [(key, value)])

    def extend(self, keys: Sequence[bytes], values: Sequence[bytes], /) -> None:
        """Append elements. ``ValueError``: there are not as many keys as values."""
        if new := list(zip(keys, values, strict=True)):
            self._splice(len(self), len(self), new)

    def delete(self, start: int, stop: int, /) -> None:
        """Remove a range of ranks, in a time that does not grow with its length."""
        if start < (stop := self._clamped(start, stop)):
            self._splice(start, stop, [])

    def items(self, start: int = 0, stop: int = maxsize, /) -> list[Element]:
        """The elements of a range of ranks."""
        found: list[Element] = []
        _collect(self._root, start, self._clamped(start, stop), found)
        return found

    def keys(self, start: int = 0, stop: int = maxsize, /) -> list[bytes]:
        """The keys of a range of ranks."""
        return [key for key, _ in self.items(start, stop)]

    def values(self, start: int = 0, stop: int = maxsize, /) -> list[bytes]:
        """The values of a range of ranks."""
        return [value for _, value in self.items(start, stop)]

    def find(self, key: bytes, start: int = 0, stop: int = maxsize, reverse: bool = False) -> int:
        """The first rank in a range, or the last, whose element has this key; -1 if none has. Looks
        at each element on the way."""
        ranks = range(start, self._clamped(start, stop))
        elements = walk(self, start, stop, reverse)
        for rank, (other, _) in zip(ranks[::-1] if reverse else ranks, elements, strict=True):
            if other == key:
                return rank
        return -1

    def _clamped(self, start: int, stop: int) -> int:
        if start < 0 or stop < 0:
            raise IndexError("a rank is negative")
        return min(stop, len(self))

    def _search(self, key: bytes) -> tuple[int, bytes | None]:
        """Number of lesser keys, and the key's value."""
        node, rank = self._root, 0
        while not node.leaf:
            at = bisect_right(node.parts, key, 1, key=_FIRST) - 1
            rank += sum(map(_COUNT, node.parts[:at]))
            node = node.parts[at]
        at = bisect_left(node.parts, key, key=_KEY)
        found = at < node.count and node.parts[at][0] == key
        return rank + at, node.parts[at][1] if found else None

    def _splice(self, start: int, stop: int, new: list[Element]) -> None:
        nodes = _spliced(self._root, start, stop, new)
        while len(nodes) > 1:
            nodes = _nodes(nodes, leaf=False)
        root = nodes[0] if nodes else _EMPTY
        while not root.leaf and len(root.parts) == 1:
            root = root.parts[0]
        self._root, self.changed = root, True


if TYPE_CHECKING or ENABLED:
    Elements = core.Elements
else:
    Elements = PythonElements


def walk(
    elements: Elements | PythonElements,
    start: int = 0,
    stop: int | None = None,
    reverse: bool = False,
) -> Iterator[Element]:
    """The elements of a range of ranks as they are now, taken in pieces when they are asked for."""
    stop = len(elements) if stop is None else min(stop, len(elements))
    return chain.from_iterable(_pieces(elements.copy(), start, stop, reverse))


def _pieces(
    elements: Elements | PythonElements, start: int, stop: int, reverse: bool
) -> Iterator[list[Element]]:
    length = 4  # most walks end early
    while start < stop:
        if reverse:
            yield elements.items(max(start, stop - length), stop)[::-1]
            stop -= length
        else:
            yield elements.items(start, min(start + length, stop))
            start += length
        length = min(2 * length, _LONGEST_PIECE)


def free_dropped(most: int) -> bool:
    """Free elements that nobody has any more, for as long as ``most`` entries of a table take.
    Returns whether some are left. Only C leaves any for later; its table does this in ``tidy``."""
    return core.free_elements(most)
