"""The persistent B-tree that stores the elements of hashes, lists, sets, sorted sets and streams.

An element is a (key, value) pair of bytes. Elements are ordered and addressed by their 0-based
rank. If the caller keeps them sorted by key, they can also be looked up by key.

Copying takes constant time: copies share tree nodes, and a change allocates new nodes only on the
path to its element. Snapshots, transactions, ``COPY`` and long reads rely on this. No existing
library combines access by rank, constant-time copies and an order that is the same in every
process.

Methods count their CPU cost toward the running command's limit (see ``meter``). If the limit would
be exceeded, they raise ``LimitError`` before they copy or change anything.

A *tracked* copy records its changes in a journal, as *splices*, so that other replicas can repeat
them on the original (see ``compat.redis.evaluation.overlay``). A splice is a sequence of LEB128
numbers: a rank, the number of elements to remove there, and 0 if nothing is inserted. Otherwise,
the third number is the length of the new key plus 1, followed by the length of the value, the key
and the value.

``native`` provides an equivalent in C that needs about 1/6 of the memory. Nodes use it if it is
built.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from operator import attrgetter, itemgetter
from sys import maxsize
from typing import TYPE_CHECKING, Any, Final

from raftcache.cache.types.meter import charge
from raftcache.native import ENABLED, core

Element = tuple[bytes, bytes]

FANOUT = 32
"""Maximum number of elements in a leaf, and of children in a branch."""
_MAX_CHUNK_ELEMENTS: Final = 256
"""Maximum number of elements that ``walk`` copies at a time."""
_CHUNK_BYTES: Final = 256 * 1024
"""Maximum number of bytes that ``walk`` copies at a time. A larger element is copied on its own."""
_EAGER_ELEMENTS: Final = 32
_EAGER_BYTES: Final = 4096
"""Size up to which ``walk`` copies all elements at once, which is cheaper."""


ALL_ELEMENTS: Final = 2**32
"""The removal count that makes a recorded change (a splice) empty the container."""
_SPLICE_BYTES: Final = 6
"""Approximate encoded size of a recorded change (a splice), excluding its key and value."""


class Node:
    """An immutable tree node. Its ``parts`` are elements in a leaf, and child nodes in a branch."""

    __slots__ = ("count", "first", "leaf", "parts", "size")

    def __init__(self, parts: list[Any], leaf: bool) -> None:
        self.parts = parts
        self.leaf = leaf
        self.count: int = len(parts) if leaf else sum(map(_COUNT, parts))
        self.size: int = sum(map(len, chain.from_iterable(parts)) if leaf else map(_SIZE, parts))
        self.first: bytes = b"" if not parts else parts[0][0] if leaf else parts[0].first


_COUNT = attrgetter("count")
_SIZE = attrgetter("size")
_FIRST = attrgetter("first")
_KEY: Final = itemgetter(0)
_EMPTY: Final = Node([], leaf=True)


def _nodes(parts: list[Any], leaf: bool) -> list[Node]:
    """Distribute ``parts`` evenly over as few nodes as possible."""
    total = len(parts)
    count = -(-total // FANOUT)
    return [Node(parts[n * total // count : (n + 1) * total // count], leaf) for n in range(count)]


def _spliced(node: Node, start: int, stop: int, new: list[Element]) -> list[Node]:
    """Return the nodes that result from replacing the elements ``start:stop`` with ``new``."""
    if node.leaf:
        return _nodes(node.parts[:start] + new + node.parts[stop:], leaf=True)
    children = node.parts
    index = 0
    while start >= children[index].count and index < len(children) - 1:
        start -= children[index].count
        stop -= children[index].count
        index += 1
    result = children[:index] + _spliced(children[index], start, stop, new)
    stop -= children[index].count
    index += 1
    while stop > 0 and index < len(children):
        if stop < children[index].count:
            result += _spliced(children[index], 0, stop, [])
        stop -= children[index].count
        index += 1
    return _nodes(result + children[index:], leaf=False)


def _collect(node: Node, start: int, stop: int, into: list[Element]) -> None:
    """Append the elements ``start:stop`` of the subtree ``node`` to ``into``."""
    if node.leaf:
        into += node.parts[start:stop]
        return
    for child in node.parts:
        if stop <= 0:
            break
        if start < child.count:
            _collect(child, start, stop, into)
        start, stop = max(start - child.count, 0), stop - child.count


def _size_of(elements: list[Element]) -> int:
    return sum(map(len, chain.from_iterable(elements)))


def _encode_splice(start: int, removed: int, new: Element | None) -> bytes:
    numbers = (start, removed, *((0,) if new is None else (len(new[0]) + 1, len(new[1]))))
    encoded = bytearray()
    for number in numbers:
        while number > 127:
            encoded.append(number & 127 | 128)
            number >>= 7
        encoded.append(number)
    return b"".join((encoded, *(new or ())))


def _decode_number(data: bytes, offset: int) -> tuple[int, int]:
    """Return the LEB128 number of at most 5 bytes at ``offset``, and the offset after it."""
    number = 0
    for index, byte in enumerate(data[offset : offset + 5]):
        number |= (byte & 127) << 7 * index
        if byte < 128:
            return number, offset + index + 1
    raise ValueError("invalid splice")


class PythonElements:
    """An ordered sequence of (key, value) pairs of bytes.

    Methods raise ``IndexError`` for a negative rank, or for a single rank that is out of range. A
    range of ranks is clamped to the end.
    """

    __slots__ = ("_journal", "changed", "origin", "root")

    def __init__(self) -> None:
        self.root = _EMPTY
        self.changed = False
        """Whether this object has been modified since it was created."""
        self.origin: bytes | None = None
        """The key whose stored value the journal applies to, or None if untracked."""
        self._journal: tuple[Any, bytes, int] | None = None
        """A linked list that copies share: (earlier splices, latest splice, total size)."""

    def __len__(self) -> int:
        return self.root.count

    @property
    def size(self) -> int:
        """Total size of all keys and values in bytes."""
        return self.root.size

    def copy(self) -> PythonElements:
        """Return an independent copy in constant time."""
        copy = type(self)()
        copy.root = self.root
        copy.origin = self.origin
        copy._journal = self._journal
        return copy

    # -- journal

    def tracked(self, origin: bytes, /) -> PythonElements:
        """Return a tracked copy, whose own copies are tracked too."""
        copy = self.copy()
        copy.origin = origin
        copy._journal = None
        return copy

    def splices(self, origin: bytes | None, /) -> bytes:
        """Return the journal if it starts at ``origin``, or else a replacement of all elements."""
        if origin is None or origin != self.origin:
            elements = enumerate(self.between(0, maxsize))
            inserts = [_encode_splice(rank, 0, element) for rank, element in elements]
            charge(0, sum(map(len, inserts)))
            return b"".join((_encode_splice(0, ALL_ELEMENTS, None), *inserts))
        latest_first = []
        journal = self._journal
        while journal is not None:
            journal, splice, _ = journal
            latest_first.append(splice)
        charge(0, sum(map(len, latest_first)))
        return b"".join(reversed(latest_first))

    def patch(self, splices: bytes, offset: int = 0, limit: int = maxsize, /) -> int:
        """Apply up to ``limit`` splices from the byte ``offset``, and return the next offset.

        The work is not metered. A malformed splice raises ``ValueError`` after those before it.
        """
        while offset < len(splices) and limit > 0:
            start, offset = _decode_number(splices, offset)
            removed, offset = _decode_number(splices, offset)
            key_bytes, offset = _decode_number(splices, offset)
            new = []
            if key_bytes:
                value_bytes, offset = _decode_number(splices, offset)
                middle = offset + key_bytes - 1
                new.append((splices[offset:middle], splices[middle : middle + value_bytes]))
                offset = middle + value_bytes
            if start > len(self) or offset > len(splices) or (new and removed > 1):
                raise ValueError("invalid splice")
            stop = min(start + removed, len(self))
            limit -= 1
            if new or start < stop:
                self._splice(start, stop, new)
        return offset

    def _record(self, start: int, removed: int, new: Element | None, count: int, size: int) -> None:
        """Record a splice. Stop tracking if the journal outgrows the new ``count`` and ``size``."""
        splice = _encode_splice(start, removed, new)
        total = len(splice) + (0 if self._journal is None else self._journal[2])
        self._journal = self._journal, splice, total
        if total > size + _SPLICE_BYTES * count:
            self.origin = self._journal = None

    # -- access by key, for elements sorted by key

    def get(self, key: bytes, /) -> bytes | None:
        value = self._search(key)[1]
        charge(1, len(key) + len(value or b""))
        return value

    def has(self, key: bytes, /) -> bool:
        """Return whether the key exists, without copying its value."""
        charge(1, len(key))
        return self._search(key)[1] is not None

    def rank(self, key: bytes, /) -> int:
        """Return the number of keys less than ``key``."""
        charge(1, len(key))
        return self._search(key)[0]

    def put(self, key: bytes, value: bytes = b"", /) -> bytes | None:
        """Insert or update an element. Return the old value, or None if the key is new."""
        return self._store(key, value, returns_old=True)

    def assign(self, key: bytes, value: bytes = b"", /) -> bool:
        """Store an element without copying the old value. Return whether the key is new."""
        return self._store(key, value, returns_old=False) is None

    def remove(self, key: bytes, /) -> bytes | None:
        """Remove the element with ``key``. Return its value, or None if the key is missing."""
        return self._remove(key, returns_old=True)

    def discard(self, key: bytes, /) -> bool:
        """Remove an element without copying its value. Return whether the key existed."""
        return self._remove(key, returns_old=False) is not None

    def _store(self, key: bytes, value: bytes, returns_old: bool) -> bytes | None:
        rank, old = self._search(key)
        charge(1, len(key) + len(value) + returns_old * len(old or b""))
        if old != value:
            self._splice(rank, rank + (old is not None), [(key, value)])
        return old

    def _remove(self, key: bytes, returns_old: bool) -> bytes | None:
        rank, old = self._search(key)
        charge(1, len(key) + returns_old * len(old or b""))
        if old is not None:
            self._splice(rank, rank + 1, [])
        return old

    # -- access by rank

    def at(self, rank: int, /) -> Element:
        return self.items(rank, rank + 1)[0]

    def insert(self, rank: int, key: bytes, value: bytes = b"", /) -> None:
        """Insert an element at ``rank``. A rank of ``len(self)`` appends it."""
        if not 0 <= rank <= len(self):
            raise IndexError("rank out of range")
        charge(1, len(key) + len(value))
        self._splice(rank, rank, [(key, value)])

    def replace(self, rank: int, key: bytes, value: bytes = b"", /) -> None:
        old = self.between(rank, rank + 1)[0]
        charge(1, len(key) + len(value))
        if old != (key, value):
            self._splice(rank, rank + 1, [(key, value)])

    def extend(self, keys: Sequence[bytes], values: Sequence[bytes], /) -> None:
        if new := list(zip(keys, values, strict=True)):
            charge(len(new), _size_of(new))
            self._splice(len(self), len(self), new)

    def delete(self, start: int, stop: int, /) -> None:
        """Remove the elements ``start:stop``, in time independent of their number."""
        if start < (stop := self._clamped(start, stop)):
            self._splice(start, stop, [])

    def size_between(self, start: int, stop: int, /) -> int:
        """Return the total bytes of the elements ``start:stop``. The work is not metered."""
        return _size_of(self.between(start, stop))

    def items(self, start: int = 0, stop: int = maxsize, /) -> list[Element]:
        found = self.between(start, stop)
        charge(len(found), _size_of(found))
        return found

    def keys(self, start: int = 0, stop: int = maxsize, /) -> list[bytes]:
        found = [key for key, _ in self.between(start, stop)]
        charge(len(found), sum(map(len, found)))
        return found

    def values(self, start: int = 0, stop: int = maxsize, /) -> list[bytes]:
        found = [value for _, value in self.between(start, stop)]
        charge(len(found), sum(map(len, found)))
        return found

    def find(
        self, key: bytes, start: int = 0, stop: int = maxsize, reverse: bool = False, skip: int = 0
    ) -> int:
        """Search linearly for ``key``, ignoring ``skip`` leading bytes. Return its rank or -1."""
        ranks = range(start, self._clamped(start, stop))
        elements = self.between(start, stop)
        found = -1
        compared = 0
        length = skip + len(key)
        for rank in ranks[::-1] if reverse else ranks:
            compared += 1
            stored = elements[rank - start][0]
            if len(stored) == length and stored.endswith(key):
                found = rank
                break
        charge(1 + compared // 128, min(compared * len(key), self.size) // 16)
        return found

    def between(self, start: int, stop: int) -> list[Element]:
        """Return the elements ``start:stop``. The work is not metered."""
        found: list[Element] = []
        _collect(self.root, start, self._clamped(start, stop), found)
        return found

    def _clamped(self, start: int, stop: int) -> int:
        if start < 0 or stop < 0:
            raise IndexError("negative rank")
        return min(stop, len(self))

    def _search(self, key: bytes) -> tuple[int, bytes | None]:
        """Return the rank and the value of ``key``."""
        node = self.root
        rank = 0
        while not node.leaf:
            index = bisect_right(node.parts, key, 1, key=_FIRST) - 1
            rank += sum(map(_COUNT, node.parts[:index]))
            node = node.parts[index]
        index = bisect_left(node.parts, key, key=_KEY)
        found = index < node.count and node.parts[index][0] == key
        return rank + index, node.parts[index][1] if found else None

    def _splice(self, start: int, stop: int, new: list[Element]) -> None:
        nodes = _spliced(self.root, start, stop, new)
        while len(nodes) > 1:
            nodes = _nodes(nodes, leaf=False)
        root = nodes[0] if nodes else _EMPTY
        while not root.leaf and len(root.parts) == 1:
            root = root.parts[0]
        self.root = root
        self.changed = True
        count = root.count - len(new)
        size = root.size - _size_of(new)
        for index, element in enumerate(new or (None,)):
            if self.origin is None:
                break
            if element is not None:
                count += 1
                size += len(element[0]) + len(element[1])
            self._record(start + index, stop - start, element, count, size)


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
    """Iterate lazily, in chunks, over a point-in-time copy of the elements ``start:stop``."""
    stop = len(elements) if stop is None else min(stop, len(elements))
    if 0 < stop - start <= _EAGER_ELEMENTS and elements.size_between(start, stop) <= _EAGER_BYTES:
        items = elements.items(start, stop)
        return reversed(items) if reverse else iter(items)
    elements = elements.copy()
    return chain.from_iterable(_chunks(elements, elements.items, start, stop, reverse))


def walk_keys(
    elements: Elements | PythonElements, start: int = 0, stop: int = maxsize
) -> Iterator[bytes]:
    """Like ``walk``, but yield only the keys. The values are not copied."""
    stop = min(stop, len(elements))
    elements = elements.copy()
    return chain.from_iterable(_chunks(elements, elements.keys, start, stop, False))


def keys_between(elements: Elements | PythonElements, start: int, stop: int) -> list[bytes]:
    """Return ``elements.keys(start, stop)``, copying a long range in chunks."""
    if stop - start <= _MAX_CHUNK_ELEMENTS:
        return elements.keys(start, stop)
    return [*walk_keys(elements, start, stop)]


def walk_values(elements: Elements | PythonElements) -> Iterator[bytes]:
    """Like ``walk``, but yield only the values. The keys are not copied."""
    elements = elements.copy()
    return chain.from_iterable(_chunks(elements, elements.values, 0, len(elements), False))


def _chunks[T](
    elements: Elements | PythonElements,
    take: Callable[[int, int], list[T]],
    start: int,
    stop: int,
    reverse: bool,
) -> Iterator[list[T]]:
    length = 4  # most walks end early
    while start < stop:
        length = min(length, stop - start)
        first = stop - length if reverse else start
        if length > 1 and elements.size_between(first, first + length) > _CHUNK_BYTES:
            length = max(1, length // 4)
            continue
        chunk = take(first, first + length)
        yield chunk[::-1] if reverse else chunk
        start, stop = (start, first) if reverse else (first + length, stop)
        length = min(2 * length, _MAX_CHUNK_ELEMENTS)


def free_dropped(limit: int) -> bool:
    """Free about ``limit`` entries of dropped C trees and tables. Return whether any remain."""
    return core.free_dropped(limit)
