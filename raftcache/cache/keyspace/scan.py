"""Iteration over the keys of a database, with the *ordered index* of the table.

The index has two orders, which are the same on all replicas and after a split. An iteration can
therefore continue on another leader, and returns every key that exists throughout.

- *Key order* is bytewise, so the keys with a prefix are adjacent. A cursor is a key.
- *Hash order* serves ``SCAN``, whose cursors are integers. A cursor is a hash, called a *position*.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Final

from msgspec.structs import replace

from raftcache.cache.databases import PREFIXES, database_of, name_of
from raftcache.cache.keyspace.glob import Glob, literal_prefix
from raftcache.cache.keyspace.ring import Arc, halves
from raftcache.cache.keyspace.table import HASH_BITS, IndexItem, Table, index_item
from raftcache.cache.ops import ARC_SPLIT, Result, Scan
from raftcache.cache.result_views import ScanPage

MAX_POSITION: Final = 1 << HASH_BITS
FETCHED_KEYS: Final = 16
"""Number of keys that are copied from the index at a time. Each can have 32 KB."""
FEW_KEYS: Final = 64
"""Fewer keys with a prefix are read in key order and sorted, to skip all other keys."""


def scan_position(key: bytes, seed: int) -> int:
    """Return the position of ``key`` in hash order, from 1 to ``MAX_POSITION``."""
    return index_item(key, True, seed)[0] % MAX_POSITION + 1


def span(count: int, keys: int) -> int:
    """Estimate how far a ``SCAN`` cursor advances when it passes ``count`` keys.

    ``keys`` is the total number of keys. It is rounded up to a power of two, so that the result
    does not reveal the exact number.
    """
    return min(max(1, (count << HASH_BITS) >> keys.bit_length()), MAX_POSITION)


def prefix_of(op: Scan) -> bytes:
    """Return a prefix of the names of all keys that ``op`` returns."""
    return op.prefix or literal_prefix(op.pattern or b"")


def candidates(table: Callable[[], Table], op: Scan) -> Iterator[IndexItem]:
    """Yield the items that ``op`` examines. The table may change or be replaced in between."""

    def fetch(hashed: bool, rank: int, start: bytes, prefix: bytes) -> Iterator[list[IndexItem]]:
        end = op.database + 1 << HASH_BITS * hashed

        def is_beyond(item: IndexItem) -> bool:
            return item[0] >= end or not item[1].startswith(prefix)

        while items := table().walk(hashed, rank, start, FETCHED_KEYS):
            if is_beyond(items[-1]):
                yield items[: bisect_left(items, True, key=is_beyond)]
                return
            yield items
            rank, key = items[-1]
            start = key + b"\0"

    def walk(hashed: bool, rank: int, start: bytes, prefix: bytes) -> Iterator[IndexItem]:
        return chain.from_iterable(fetch(hashed, rank, start, prefix))

    base = PREFIXES[op.database]
    prefix = prefix_of(op)
    with_prefix = walk(False, op.database, base + max(prefix, op.start), base + prefix)
    if op.in_key_order:
        return with_prefix
    first = (op.database << HASH_BITS) + max(0, op.cursor - 1)
    if prefix and len(few := [*islice(with_prefix, FEW_KEYS)]) < FEW_KEYS:
        seed = table().seed
        return (x for x in sorted(index_item(key, True, seed) for _, key in few) if x[0] >= first)
    return walk(True, first, b"", b"")


class FullScan:
    """The steps that return each key of ``arcs`` that matches ``op`` once.

    Iteration yields an operation and its arc. Pass the result to ``advance`` before the next step.

    Keys with a prefix are read in key order, where a writer of ascending keys could stay ahead of
    the cursor forever. After as many keys as the database had at first, the remaining ones are
    therefore read in hash order, which has a finite number of positions.
    """

    def __init__(self, op: Scan, arcs: Iterable[Arc]) -> None:
        op = replace(op, in_key_order=bool(prefix_of(op)))
        self._pending: list[tuple[Scan, Arc, int | None]] = [(op, x, None) for x in arcs]
        """The next operation for each arc, and how many more keys to examine in key order."""

    def __iter__(self) -> Iterator[tuple[Scan, Arc]]:
        while self._pending:
            yield self._pending[0][:2]

    def advance(self, result: Result) -> list[bytes]:
        """Advance past a step, and return its keys. After ``ARC_SPLIT``, both halves repeat it."""
        op, arc, left = self._pending.pop(0)
        page = ScanPage(result)
        if result == ARC_SPLIT:
            self._pending[:0] = [(op, half, left) for half in halves(arc)]
        elif not page.is_last:
            if op.in_key_order:
                left = (page.database_size if left is None else left) - page.examined
                op = replace(op, start=page.next_start, in_key_order=left > 0)
            else:
                op = replace(op, cursor=page.cursor)
            self._pending.insert(0, (op, arc, left))
        return page.decode_keys()


def matcher(pattern: bytes | None, database: int = 0) -> Callable[[bytes], bool]:
    """Return a filter for the stored keys of ``database``. A pattern of None matches every name."""
    if pattern is None or pattern == b"*":
        return lambda key: database_of(key) == database
    matches = Glob(pattern).matches
    return lambda key: database_of(key) == database and matches(name_of(key))
