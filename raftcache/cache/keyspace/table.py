"""The table of a group's entries, indexed by key, by eviction order and by expiration time.

``native/storage/table.c`` implements it, and ``native/_core.pyi`` describes its methods. This
module has the types that it exchanges with Python.
"""

from collections.abc import Callable, Iterator
from functools import partial
from io import BytesIO
from typing import Any, Final, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.types.collection import Value, length_of
from raftcache.cache.types.hashing import hash_of
from raftcache.native import core

MAX_KEY_BYTES: Final = 65_535
REMOVAL_BUCKETS: Final = 4096
"""Number of hash buckets in ``Table.removals``: C's ``REMOVAL_CELLS``, as part of the format."""
HASH_BITS: Final = 28
"""Bits of a key's hash in its rank. With the database, they fill 32 bits."""

OLDER: Final = 2
UNCLASSIFIED: Final = 3
"""Values of ``queue`` in ``Table.add`` for entries that predate a policy change.

*Unclassified* entries have not been checked against the new policy. *Older* entries are evictable
and have not been accessed since the change, so they are evicted first.
"""
CONDEMNED: Final = 4
"""Value of ``queue`` for a *condemned* entry: a victim that a near cache may hold.

It stays readable until the leader deletes it (see ``cluster.replica.near_eviction``), but counts
neither as ``used`` nor as ``evictable``. An access or a policy change makes it count again.
"""

Table = core.Table

Columns = tuple[
    list[bytes],
    list[Value],
    list[int],
    list[int],
    list[int],
    list[tuple[int, int]],
    list[tuple[int, int]],
    list[tuple[int, int]],
]
"""Entries as parallel lists, in the layout that ``engine.snapshot`` describes."""


class Entry(NamedTuple):
    """A value and its metadata."""

    value: Value
    version: int
    deadline: int = 0
    """The expiration time in group clock milliseconds, or 0 for none."""
    flags: int = 0
    date: int = 0
    """The exact expiration in Unix milliseconds if the client set it that way, otherwise 0."""
    token: int = 0
    """The fencing token if it differs from ``version``, otherwise 0 (see ``cache.ops``)."""


EntryFields = tuple[Value, int, int, int, int, int]
"""An ``Entry`` or a plain tuple, which is much faster to create."""
Chunks = tuple[tuple[int, bytes], ...]
"""(Offset, bytes) writes to a value, applied in order. Gaps are filled with zeros."""


class Edit(NamedTuple):
    """A partial overwrite, with the resulting length and the new version and fencing token."""

    chunks: Chunks
    size: int
    version: int = 0


new_entry: Final[Callable[[tuple[Any, ...]], Entry]] = partial(tuple.__new__, Entry)
"""Builds an ``Entry`` from a tuple of all fields, twice as fast as the constructor."""


IndexItem = tuple[int, bytes]
"""A rank and a key, by which the ordered index is sorted (see ``scan``)."""
Survey = tuple[tuple[int, int, int], list[tuple[int, bytes]]]
"""The number, cost and pinned cost of some entries, and the costs and names of a sample."""


def index_item(key: bytes, hashed: bool, seed: int) -> IndexItem:
    """Return the item of ``key``. Its rank is the database, followed by a hash if ``hashed``."""
    database = database_of(key)
    rank = database << HASH_BITS | hash_of(key, seed) >> 64 - HASH_BITS if hashed else database
    return rank, key


def size_of(new: Entry | Edit) -> int:
    """Return the length of the value after ``new`` is applied."""
    return new.size if isinstance(new, Edit) else length_of(new.value)


def overwrite(entries: dict[bytes, Entry], key: bytes, chunks: Chunks, version: int) -> None:
    """Write ``chunks`` into ``entries[key]``, in place unless the value has other references."""
    value, _, deadline, flags, date, _ = entries[key]
    entries[key] = _NOTHING
    size = len(value)
    stream = BytesIO(value)
    del value  # ``BytesIO`` copies a buffer that has other references
    for offset, new in chunks:
        stream.seek(offset)
        stream.write(new)
        size = max(size, offset + len(new))
    stream.seek(size)
    stream.write(b"\0")  # resizing clears the value's cached hash
    stream.truncate(size)
    entries[key] = Entry(stream.getvalue(), version, deadline, flags, date)


_NOTHING: Final = Entry(b"", 0)


BUDGET_PER_GHOST: Final = 4096
"""Bytes of the memory budget per ghost, which uses about 2% of this, outside the budget."""
MIN_GHOSTS: Final = 1024
MAX_DROPPED_GHOSTS: Final = 4
"""Limits the work of one eviction after the budget or the number of entries has fallen."""
_GHOST: Final = Entry(b"", 0)


class Ghosts:
    """The ghost queue of S3-FIFO: hashes of recently evicted keys, oldest first.

    They are the keys of a table, because a ``dict`` is resized and copied in a single step.
    """

    def __init__(self) -> None:
        self.table: Table | None = None
        self.budget_per_ghost = BUDGET_PER_GHOST

    def __len__(self) -> int:
        return len(self.table or ())

    def append(self, key_hash: int) -> None:
        if self.table is None:
            self.table = Table("lru", Ghosts(), indexed=False)
        self.table.store(b"%x" % key_hash, _GHOST, False, True)

    def add(self, key_hash: int, entries: int, budget: int) -> None:
        """Add a hash, and drop the oldest beyond the limits that ``entries`` and ``budget`` set."""
        if table := self.table:
            limit = min(entries, max(MIN_GHOSTS, budget // self.budget_per_ghost))
            kept = max(limit - 1, len(table) - MAX_DROPPED_GHOSTS)
            while len(table) > kept and (oldest := table.oldest()):
                table.forget(oldest[0])
        self.append(key_hash)

    def remove(self, key_hash: int) -> bool:
        """Remove a key hash and return whether it was present."""
        return self.table is not None and self.table.remove(b"%x" % key_hash)

    def freeze(self) -> Iterator[int]:
        """Return the current hashes, which later changes do not affect."""
        return (int(key, 16) for key, _ in (rows(self.table) if self.table else ()))


def entries_in(columns: Columns) -> Iterator[tuple[bytes, EntryFields, int]]:
    """Yield (key, fields, mark). Raise ``ValueError`` if the columns differ in length."""
    keys, values, versions, deadlines, marks, *others = columns
    zeros = [0] * len(keys)
    sparse = [map(dict(each).get, range(len(keys)), zeros) if each else zeros for each in others]
    entries = zip(values, versions, deadlines, *sparse, strict=True)
    return zip(keys, entries, marks or zeros, strict=True)


def rows(table: Table) -> Iterator[tuple[bytes, Entry]]:
    """Iterate over the evictable entries in eviction order, then over the non-evictable entries."""
    return rows_in(table.freeze())


def rows_in(frozen: core.Frozen) -> Iterator[tuple[bytes, Entry]]:
    """Like ``rows``, for a point-in-time view."""
    for pinned in (False, True):
        while (columns := frozen.read(pinned, 1024, 2**20))[0]:
            for key, fields, _ in entries_in(columns):
                yield key, new_entry(fields)
