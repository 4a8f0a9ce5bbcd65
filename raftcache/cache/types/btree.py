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
them on the original (see ``compat.redis.evaluation.overlay``).

``native/storage/btree.c`` implements the tree, and ``native/_core.pyi`` describes its methods. This
module iterates over it.
"""

from collections.abc import Callable, Iterator
from itertools import chain
from sys import maxsize
from typing import Final

from raftcache.native import core

Element = tuple[bytes, bytes]
Elements = core.Elements

_MAX_CHUNK_ELEMENTS: Final = 256
"""Maximum number of elements that ``walk`` copies at a time."""
_CHUNK_BYTES: Final = 256 * 1024
"""Maximum number of bytes that ``walk`` copies at a time. A larger element is copied on its own."""
_EAGER_ELEMENTS: Final = 32
_EAGER_BYTES: Final = 4096
"""Size up to which ``walk`` copies all elements at once, which is cheaper."""


def walk(
    elements: Elements,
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


def walk_keys(elements: Elements, start: int = 0, stop: int = maxsize) -> Iterator[bytes]:
    """Like ``walk``, but yield only the keys. The values are not copied."""
    stop = min(stop, len(elements))
    elements = elements.copy()
    return chain.from_iterable(_chunks(elements, elements.keys, start, stop, False))


def keys_between(elements: Elements, start: int, stop: int) -> list[bytes]:
    """Return ``elements.keys(start, stop)``, copying a long range in chunks."""
    if stop - start <= _MAX_CHUNK_ELEMENTS:
        return elements.keys(start, stop)
    return [*walk_keys(elements, start, stop)]


def walk_values(elements: Elements) -> Iterator[bytes]:
    """Like ``walk``, but yield only the values. The keys are not copied."""
    elements = elements.copy()
    return chain.from_iterable(_chunks(elements, elements.values, 0, len(elements), False))


def _chunks[T](
    elements: Elements,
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
