"""The table of a group's entries, indexed by key, by eviction order and by expiration time.

This is the reference implementation. ``raftcache.native`` provides an equivalent table in C that is
about 10 times faster, which nodes use if it is built (see ``DEFAULT_TABLE``). Both tables evict
the same entries, so replicas stay identical even if they use different ones.

A short write can evict any number of entries. Loops over stored entries therefore charge a step per
entry to the active meter, which may suspend them (see ``Machine.apply_entry``).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from heapq import heapify, heappop, heappush
from io import BytesIO
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.eviction import ORDERS, Queue
from raftcache.cache.types.collection import Value, length_of
from raftcache.cache.types.hashing import hash_of
from raftcache.cache.types.meter import charge
from raftcache.cache.types.packed import Packed
from raftcache.native import ENABLED, core

MAX_KEY_BYTES: Final = 65_535
REMOVAL_BUCKETS: Final = 4096
HASH_BITS: Final = 28
"""Bits of a key's hash in its rank. With the database, they fill 32 bits."""
_SLACK: Final = 256
"""The expiration heap is rebuilt above twice the number of entries with a TTL plus this number."""

RANDOM_PROBES: Final = 4096
"""Bounds ``random_key``, because millions of expired entries may still be in memory."""
MAX_SURVEYED: Final = 4096
"""The Python table extrapolates a ``survey`` of more entries. The C table is always exact."""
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


def _packed(entry: Entry) -> Entry:
    """Return the entry with a ``Packed`` in place of a collection.

    Its containers are pure Python, so this table is an independent check of the C extension.
    """
    return entry if type(entry[0]) is bytes else new_entry((Packed.of(entry[0]), *entry[1:]))


def _unpacked(entry: Entry) -> Entry:
    return entry if type(entry[0]) is bytes else new_entry((entry[0].unpack(), *entry[1:]))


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


class Frozen:
    """A point-in-time view of a table, with separate cursors for evictable and pinned entries."""

    def __init__(self, table: Table) -> None:
        evictable, pinned = table.unclassified_keys
        before = [(key, 0) for key in chain(evictable, table.condemned_keys, table.older)]
        order = [*before, *table.order.order()]
        self.small = table.order.small()
        self.unclassified = len(evictable)
        self.unclassified_pinned = len(pinned)
        self.condemned, self.older = len(table.condemned_keys), len(table.older)
        """Numbers of entries that the policy does not track.

        The evictable and the pinned entries each start with their unclassified ones. Among the
        evictable entries, the ``condemned`` and then the ``older`` ones come next.
        """
        self.entries, self.pinned = len(order), len(pinned) + len(table.pinned_keys)
        """``entries`` counts only the evictable entries."""
        self._marked = table.order.marked
        self._rows = (
            iter([(key, table.entries[key], mark) for key, mark in order]),
            iter([(key, table.entries[key], 0) for key in chain(pinned, table.pinned_keys)]),
        )

    def read(self, pinned: bool, entries: int, size: int) -> Columns:
        """Return more entries, stopping once they number ``entries`` or total ``size`` bytes."""
        columns: Columns = ([], [], [], [], [], [], [], [])
        keys, values, versions, deadlines, marks, flags, dates, tokens = columns
        for index, (key, entry, mark) in enumerate(islice(self._rows[pinned], entries)):
            keys.append(key)
            values.append(_unpacked(entry).value)
            versions.append(entry.version)
            deadlines.append(entry.deadline)
            if self._marked and not pinned:
                marks.append(mark)
            if entry.flags:
                flags.append((index, entry.flags))
            if entry.date:
                dates.append((index, entry.date))
            if entry.token:
                tokens.append((index, entry.token))
            size -= len(key) + length_of(entry.value)
            if size <= 0:
                break
        return columns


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
        self.table: AnyTable | None = None

    def __len__(self) -> int:
        return len(self.table or ())

    def append(self, key_hash: int) -> None:
        if self.table is None:
            self.table = DEFAULT_TABLE("lru", Ghosts(), indexed=False)
        self.table.store(b"%x" % key_hash, _GHOST, False, True)

    def add(self, key_hash: int, entries: int, budget: int) -> None:
        """Add a hash, and drop the oldest beyond the limits that ``entries`` and ``budget`` set."""
        if table := self.table:
            limit = min(entries, max(MIN_GHOSTS, budget // BUDGET_PER_GHOST))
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


class Table:
    """The cache entries of a group. ``policy`` is a key of ``eviction.ORDERS``.

    Changes to the policy or to the protected keys are applied lazily. Each existing entry is
    *unclassified* until it is checked against the new settings, on its next access or by
    ``classify``. The latter moves evictable entries to the ``older`` queue, in the old policy's
    order. They are evicted before any that the new policy tracks.
    """

    def __init__(self, policy: str, ghosts: Ghosts, indexed: bool = True) -> None:
        self.policy = policy
        self.ghosts = ghosts
        self.entries: dict[bytes, Entry] = {}
        """The entries by key, with their collections packed."""
        self.pinned_keys = Queue()
        """Keys of non-evictable (pinned) entries, in insertion order."""
        self.older = Queue()
        self.near_prefixes: tuple[bytes, ...] = ()
        """Prefixes of the victims that are condemned instead of removed."""
        self.condemned_keys = Queue()
        self.condemned_bytes = 0
        self.unclassified_keys = Queue(), Queue()
        """The keys that were evictable before the policy change, and those that were pinned."""
        self.seed = 0
        """The hash seed. It can change only while the table is empty."""
        self.time_ms = 0
        """The timestamp of the last applied log entry, in milliseconds."""
        self.version = 0
        """The group's version counter, which is the version assigned to the most recent change."""
        self.entry_bytes = 0
        """Memory overhead of an entry beyond its key and value."""
        self.budget = 0
        """Maximum memory for all entries, or 0 for no limit."""
        self.used = self.pinned_bytes = 0
        """Bytes used by all entries that are not condemned, and by the pinned ones."""
        self.unclassified_bytes = self.unclassified_pinned_bytes = self.older_bytes = 0
        self.evictions = self.evictions_early = self.expirations = 0
        """``evictions_early`` counts the entries that were evicted before their TTL elapsed."""
        self.hits = self.misses = 0
        self.removals: dict[int, int] = {}
        """Highest version of any removed entry, by key hash bucket (see ``missing_since``)."""
        self.cleared = 0
        """Value of the group's version counter when all keys were last deleted at once."""
        self._databases: Counter[int] = Counter()
        self._expiring: Counter[int] = Counter()
        """Number of entries with a TTL in each database. ``_databases`` counts all entries."""
        self.creations = 0
        """Total number of entries ever created."""
        self._access_generations: dict[bytes, int] = {}
        self._sorted: dict[bool, list[IndexItem]] = {False: [], True: []} if indexed else {}
        """The ordered index, by ``hashed``."""
        self.expected = 0
        """Number of entries that a snapshot has yet to ``add``.

        Until it is 0, the C table's ordered index is unsorted, so call only ``add`` and ``drop``.
        """
        self.evicted: list[bytes] | None = None
        """If not None, collects the keys of the policy's victims."""
        self.on_eviction: Callable[[bytes], int] | None = None
        """Receives an evicted key, and returns how many evictions to skip before the next call."""
        self.unreported_evictions = 0
        self.changed: list[bytes] | None = None
        """If not None, collects the keys that are written or removed.

        The C table resets it to None if appending to it or to ``events`` runs out of memory.
        """
        self.events: list[tuple[str, bytes]] | None = None
        """If not None, collects notifications. The table adds only ``expired`` and ``evicted``."""
        self.order = ORDERS[policy](self)
        self._deadlines: list[tuple[int, bytes]] = []
        """A min-heap of (expiration time, key), including outdated pairs."""

    def __len__(self) -> int:
        return len(self.entries)

    def __contains__(self, key: object) -> bool:
        return key in self.entries

    def databases(self) -> list[tuple[int, int, int]]:
        """Return (database number, entries, expiring entries) for each non-empty database."""
        return sorted(
            (number, entries, self._expiring[number])
            for number, entries in self._databases.items()
            if entries > 0
        )

    def _count(self, key: bytes, number: int) -> None:
        """Add ``number`` (1 or -1) to the counts for the database of ``key``."""
        database = database_of(key)
        self._databases[database] += number
        self._expiring[database] += number if self.deadline(key) else 0

    @property
    def volatile(self) -> int:
        """Number of entries with a TTL."""
        return sum(self._expiring.values())

    @property
    def pinned(self) -> int:
        """Number of entries that cannot be evicted at present."""
        return len(self.pinned_keys) + self.unclassified

    @property
    def evictable(self) -> int:
        return len(self.entries) - self.pinned - len(self.condemned_keys)

    @property
    def unclassified(self) -> int:
        return sum(map(len, self.unclassified_keys))

    @property
    def unclassified_pinned(self) -> int:
        return len(self.unclassified_keys[1])

    def is_unclassified(self, key: bytes) -> bool:
        return any(key in queue for queue in self.unclassified_keys)

    def _awaits_queue(self, key: bytes) -> bool:
        """Return whether the entry is neither pinned nor tracked by the policy."""
        return key in self.older or key in self.condemned_keys or self.is_unclassified(key)

    def condemned(self, limit: int) -> list[tuple[bytes, int]]:
        """Return the keys and costs of the first ``limit`` condemned entries."""
        return [(key, self.cost(key)) for key in islice(self.condemned_keys, limit)]

    def cost(self, key: bytes) -> int:
        """Return the memory used by the entry of ``key``, in bytes."""
        return self.entry_bytes + len(key) + length_of(self.entries[key].value)

    def deadline(self, key: bytes) -> int:
        return self.entries[key].deadline

    def find(self, key: bytes) -> Entry | None:
        """Return the entry of ``key`` even if it has expired, or None if it is not in memory."""
        entry = self.entries.get(key)
        return None if entry is None else _unpacked(entry)

    def versions(self, keys: list[bytes]) -> dict[bytes, int]:
        """Return the version that ``find`` reports for each key, or 0, without copying values."""
        return {key: entry.version if (entry := self.entries.get(key)) else 0 for key in keys}

    def get(self, key: bytes) -> Entry | None:
        """Return the entry of ``key``, or None if it is missing or expired."""
        entry = self.entries.get(key)
        return None if entry is None or 0 < entry.deadline <= self.time_ms else _unpacked(entry)

    def _is_live(self, key: bytes) -> bool:
        return key in self.entries and not 0 < self.deadline(key) <= self.time_ms

    def random_key(self, draw: int) -> bytes | None:
        """Return an unexpired key selected by ``draw``. None does not prove that there is none."""
        start = draw % max(1, len(self))
        keys = chain(islice(self.entries, start, None), islice(self.entries, start))
        for key in islice(keys, RANDOM_PROBES):
            if self._is_live(key):
                return key
        return None

    def walk(self, hashed: bool, rank: int, start: bytes, count: int) -> list[IndexItem]:
        """Return up to ``count`` items from (``rank``, ``start``) on, including expired keys."""
        items = self._sorted.get(hashed, [])
        first = bisect_left(items, (rank, start))
        return items[first : first + count]

    def survey(self, first: IndexItem, end: IndexItem, points: int, name_bytes: int) -> Survey:
        """Measure a range in key order, and sample its ends and up to ``points`` other entries.

        An entry's chance depends half on its cost, so the sample covers both the ranges with many
        entries and those with many bytes. Names are truncated to ``name_bytes``.
        """
        items = self._sorted.get(False, [])
        span = range(bisect_left(items, first), bisect_left(items, end))
        if not (count := min(len(span), MAX_SURVEYED)):
            return (0, 0, 0), []
        keys = [items[span[x * (len(span) - 1) // max(1, count - 1)]][1] for x in range(count)]
        costs = [*map(self.cost, keys)]
        size = sum(costs)
        pinned = 0
        position = 0
        sample = []
        for key, cost in zip(keys, costs, strict=True):
            pinned += cost if key in self.pinned_keys or key in self.unclassified_keys[1] else 0
            passed, position = divmod(position + cost + size // count, 2 * size // points + 1)
            if passed or key in (keys[0], keys[-1]):
                sample.append((cost, key[:name_bytes]))
        return (len(span), size * len(span) // count, pinned * len(span) // count), sample

    def _index(self, key: bytes) -> None:
        self.expected = max(0, self.expected - 1)
        for hashed, items in self._sorted.items():
            insort(items, index_item(key, hashed, self.seed))

    def oldest(self) -> tuple[bytes, int] | None:
        """Return the key and version of the LRU entry, in a table that has only used ``lru``."""
        key = next(iter(self.order.queues[0]), None)
        return None if key is None else (key, self.entries[key].version)

    def missing_since(self, key: bytes) -> int:
        """Return a version since which ``key`` has been missing, for ``WATCH``.

        It can exceed the key's last version, because removals are recorded per hash bucket.
        """
        entry = self.entries.get(key)
        expired = 0 if entry is None else entry.version
        removed = self.removals.get(hash_of(key, self.seed) % REMOVAL_BUCKETS, 0)
        return max(self.cleared, removed, expired)

    def record_removal(self, key: bytes, version: int) -> None:
        """Record that ``key`` was removed at ``version``, and add the key to ``changed``.

        This includes keys that were created and deleted within one commit, because a read in the
        same batch may have returned the value to a caching client.
        """
        bucket = hash_of(key, self.seed) % REMOVAL_BUCKETS
        self.removals[bucket] = max(version, self.removals.get(bucket, 0))
        if self.changed is not None:
            self.changed.append(key)

    # -- mutation

    def store(self, key: bytes, entry: Entry, pinned: bool, space_reserved: bool) -> bool:
        """Store an entry, evicting others unless ``space_reserved``. Return whether it is new."""
        old = self.entries.get(key)
        if old is not None and 0 < old.deadline <= self.time_ms:
            self.remove_expired(key)
            old = None
        elif self._awaits_queue(key):
            self._assign_queue(key, pinned, used=True)
        elif old is not None and (key in self.pinned_keys) != pinned:
            # Setting or removing the TTL changed whether the entry is evictable.
            self.remove(key)
            old = None
        delta = self.entry_bytes + len(key) + length_of(entry.value)
        if old is not None:
            delta -= self.cost(key)
        if not space_reserved:
            self.evict_for(delta, (key,))
        if old is not None:
            self._count(key, -1)
        self.used += delta
        self.pinned_bytes += delta if pinned else 0
        self.entries[key] = _packed(entry)
        self._count(key, 1)
        if self.changed is not None:
            self.changed.append(key)
        if old is not None:
            if not pinned:
                self.order.grow(key, delta)
                self.order.use(key)
        else:
            if pinned:
                self.pinned_keys[key] = 0
            else:
                self.order.add(key)
            self.creations += 1
            self._index(key)
        if entry.deadline:
            heappush(self._deadlines, (entry.deadline, key))
        return old is None

    def edit(self, key: bytes, edit: Edit, pinned: bool, space_reserved: bool) -> None:
        """Apply ``edit`` to an unexpired entry, evicting others unless ``space_reserved``."""
        if self._awaits_queue(key):
            self._assign_queue(key, pinned, used=True)
        delta = edit.size - len(self.entries[key].value)
        if not space_reserved:
            self.evict_for(delta, (key,))
        overwrite(self.entries, key, edit.chunks, edit.version)
        if self.changed is not None:
            self.changed.append(key)
        self.used += delta
        if key in self.pinned_keys:
            self.pinned_bytes += delta
        else:
            self.order.grow(key, delta)
            self.order.use(key)

    def remove(self, key: bytes) -> bool:
        """Remove an entry and return whether it existed."""
        if key not in self.entries:
            return False
        self.record_removal(key, self.entries[key].version)
        self.forget(key)
        return True

    def forget(self, key: bytes) -> None:
        """Remove an existing entry without recording a change, as it moves to another table."""
        self.used -= self.cost(key)
        self._dequeue(key)
        self._count(key, -1)
        del self.entries[key]
        for hashed, items in self._sorted.items():
            del items[bisect_left(items, index_item(key, hashed, self.seed))]
        self._access_generations.pop(key, None)

    def copy_records(self, target: Any) -> None:
        """Copy the strings and versions of an ``lru`` table to an empty one without ``indexed``."""
        for key in self.order.queues[0]:
            target.store(key, Entry(*self.entries[key][:2]), False, True)
            charge(1, 0)

    def remove_expired(self, key: bytes) -> None:
        """Remove an expired entry and record the expiration."""
        self.remove(key)
        self.expirations += 1
        if self.events is not None:
            self.events.append(("expired", key))

    def remove_evicted(self, key: bytes) -> None:
        """Remove an existing entry and record the eviction."""
        if self.on_eviction is not None:
            left = self.unreported_evictions
            self.unreported_evictions = left - 1 if left else self.on_eviction(key)
        self.evictions += 1
        self.evictions_early += self.deadline(key) > self.time_ms
        self.remove(key)
        if self.events is not None:
            self.events.append(("evicted", key))

    def _condemn(self, key: bytes) -> None:
        self.condemned_keys[key] = 0
        self.used -= self.cost(key)
        self.condemned_bytes += self.cost(key)

    def _dequeue(self, key: bytes) -> None:
        """Remove ``key`` from whichever queue contains it."""
        if self.condemned_keys.pop(key, None) is not None:
            self.used += self.cost(key)
            self.condemned_bytes -= self.cost(key)
            return
        self.pinned_bytes -= self.cost(key) if key in self.pinned_keys else 0
        self.unclassified_bytes -= self.cost(key) if self.is_unclassified(key) else 0
        self.unclassified_pinned_bytes -= self.cost(key) if key in self.unclassified_keys[1] else 0
        self.older_bytes -= self.cost(key) if key in self.older else 0
        for queue in (self.pinned_keys, self.older, *self.unclassified_keys):
            if queue.pop(key, None) is not None:
                return
        self.order.remove(key)

    def drop(self, limit: int) -> bool | None:
        """Free about ``limit`` entries. Return whether any remain, or None if in a snapshot."""
        for key in [*islice(self.entries, limit)]:
            self.remove(key)
        return len(self.entries) > 0

    held_for_snapshots = 0
    """Number of objects that the C table keeps alive for snapshots."""

    def shrink(self, limit: int) -> bool:
        """In C, shrink the indexes at the cost of ``limit`` frees. Return whether work remains."""
        return False

    def defragment(self, work: int) -> bool:
        """In C, move entries out of sparse slabs, and return whether work remains."""
        return False

    def reclaim(self, limit: int) -> bool:
        """In C, free ``limit`` values of finished snapshots, and return whether any remain."""
        return False

    def touch(self, keys: tuple[bytes, ...]) -> None:
        """Update the eviction order for a read of ``keys``. Missing keys are ignored."""
        for key in keys:
            if self._is_live(key) and self._classify_on_access(key):
                self.order.use(key)

    def record_access(self, key: bytes, generation: int) -> bool:
        """Record a read, and return whether it needs a touch.

        It does not if the key had one in this ``generation`` (1 to 255) or in the previous one.
        """
        if (
            key not in self.entries
            or (generation - self._access_generations.get(key, generation - 2)) % 255 < 2
        ):
            return False
        self._access_generations[key] = generation
        return True

    # -- eviction

    def evict_for(self, needed: int, spared: tuple[bytes, ...]) -> None:
        """Evict entries other than ``spared`` until ``needed`` more bytes fit in the budget.

        Above a recently reduced budget, evict only enough to keep usage from growing.
        """
        if needed > 0 and 0 < self.budget < self.used + needed:
            present = {
                key for key in spared if key in self.entries and self._classify_on_access(key)
            }
            self._evict(max(self.budget, self.used) - needed, None, present)

    def evict(self, limit: int) -> None:
        """Evict up to ``limit`` entries while memory usage exceeds the budget."""
        if self.budget:
            self._evict(self.budget, limit, set())

    def _evict(self, target: int, limit: int | None, spared: set[bytes]) -> None:
        """Evict up to ``limit`` entries other than ``spared``, down to ``target`` bytes."""
        evicted = 0
        while self.used > target and evicted != limit and self.evictable > len(spared):
            self._evict_entry(self._victim(spared))
            evicted += 1

    def evict_unclassified(self, size: int) -> None:
        """Free ``size`` bytes of unclassified entries that the previous rule did not pin.

        Stop at a near key: a sweep would miss it if it were condemned.
        """
        target = self.used - size
        queue = self.unclassified_keys[0]
        while self.used > target and queue and not next(iter(queue)).startswith(self.near_prefixes):
            self._evict_entry(next(iter(queue)))

    def _evict_entry(self, key: bytes) -> None:
        if self.evicted is not None:
            self.evicted.append(key)
        if key.startswith(self.near_prefixes):
            self._dequeue(key)
            self._condemn(key)
        else:
            self.remove_evicted(key)
        charge(1, 0)

    def _victim(self, spared: set[bytes]) -> bytes:
        if self.older:
            return next(iter(self.older))  # ``_classify_on_access`` has removed the ``spared`` keys
        return self.order.victim(spared)

    # -- policy changes

    def change_policy(self, policy: str) -> None:
        """Switch to ``policy``, and mark all entries as unclassified.

        ``classify`` must have completed the previous change. Also call this when only the protected
        keys change.
        """
        evictable = chain(self.condemned_keys, self.older, (key for key, _ in self.order.order()))
        self.unclassified_keys = Queue.fromkeys(evictable, 0), self.pinned_keys
        self.condemned_keys = Queue()
        self.older = Queue()
        self.pinned_keys = Queue()
        self.used += self.condemned_bytes
        self.condemned_bytes = 0
        self.unclassified_bytes = self.used
        self.unclassified_pinned_bytes = self.pinned_bytes
        self.pinned_bytes = self.older_bytes = 0
        self.policy = policy
        self.ghosts = Ghosts()
        self.order = ORDERS[policy](self)

    def classify(self, limit: int, is_pinned: Callable[[bytes, Entry], bool]) -> None:
        """Move up to ``limit`` unclassified entries to their new queues."""
        for _ in range(min(limit, self.unclassified)):
            key = next(chain(*self.unclassified_keys))
            pinned = is_pinned(key, _unpacked(self.entries[key]))
            self._assign_queue(key, pinned, used=False)
            charge(1, 0)

    def _classify_on_access(self, key: bytes) -> bool:
        """Classify an accessed key if possible, and return whether the policy now tracks it."""
        if key in self.older or key in self.condemned_keys:
            self._assign_queue(key, False, used=True)
        return key not in self.pinned_keys and not self.is_unclassified(key)

    def _assign_queue(self, key: bytes, pinned: bool, used: bool) -> None:
        """Requeue an entry that ``_awaits_queue``. ``used`` means that it is being accessed."""
        self._dequeue(key)
        if pinned:
            self.pinned_keys[key] = 0
            self.pinned_bytes += self.cost(key)
        elif used:
            self.order.add(key)
        else:
            self.older[key] = 0
            self.older_bytes += self.cost(key)

    # -- expiration

    def _earliest(self) -> tuple[int, bytes] | None:
        """Return the earliest expiration time and its key. Ties are broken by key order."""
        heap = self._deadlines
        if len(heap) > 2 * self.volatile + _SLACK:
            heap[:] = [
                (entry.deadline, key) for key, entry in self.entries.items() if entry.deadline
            ]
            heapify(heap)
        while heap:
            deadline, key = heap[0]
            if key in self.entries and self.deadline(key) == deadline:
                return heap[0]
            heappop(heap)
        return None

    def next_deadline(self) -> int:
        """Return the earliest ``Entry.deadline``, or 0 if no entry has a TTL."""
        earliest = self._earliest()
        return 0 if earliest is None else earliest[0]

    def expire(self, limit: int) -> None:
        """Remove up to ``limit`` expired entries, in order of expiration time."""
        for _ in range(limit):
            earliest = self._earliest()
            if earliest is None or earliest[0] > self.time_ms:
                break
            self.remove_expired(earliest[1])

    # -- snapshots

    def freeze(self) -> Frozen:
        """Return a point-in-time view that later changes do not affect."""
        return Frozen(self)

    def add(self, key: bytes, fields: EntryFields, pinned: bool, queue: int, mark: int) -> None:
        """Add the next entry of a snapshot, or raise ``ValueError`` if it is invalid.

        ``queue`` is 0, 1 for S3-FIFO's main queue, ``OLDER``, ``UNCLASSIFIED`` or ``CONDEMNED``.
        """
        if key in self.entries:
            raise ValueError("duplicate key")
        entry = self.entries[key] = _packed(new_entry(fields))
        self._count(key, 1)
        self._index(key)
        cost = self.cost(key)
        self.used += cost
        if queue == UNCLASSIFIED:
            self.unclassified_keys[pinned][key] = 0
            self.unclassified_bytes += cost
            self.unclassified_pinned_bytes += cost if pinned else 0
        elif pinned:
            self.pinned_keys[key] = 0
            self.pinned_bytes += cost
        elif queue == CONDEMNED:
            self._condemn(key)
        elif queue == OLDER:
            self.older[key] = 0
            self.older_bytes += cost
        else:
            self.order.restore(key, queue, mark)
        if entry.deadline:
            heappush(self._deadlines, (entry.deadline, key))


if TYPE_CHECKING:
    # Both implementations can be in use in one process, so type-check callers against both.
    AnyTable = Table | core.Table
    AnyFrozen = Frozen | core.Frozen
else:
    AnyTable = Table
    AnyFrozen = Frozen


def entries_in(columns: Columns) -> Iterator[tuple[bytes, EntryFields, int]]:
    """Yield (key, fields, mark). Raise ``ValueError`` if the columns differ in length."""
    keys, values, versions, deadlines, marks, *others = columns
    zeros = [0] * len(keys)
    sparse = [map(dict(each).get, range(len(keys)), zeros) if each else zeros for each in others]
    entries = zip(values, versions, deadlines, *sparse, strict=True)
    return zip(keys, entries, marks or zeros, strict=True)


def rows(table: AnyTable) -> Iterator[tuple[bytes, Entry]]:
    """Iterate over the evictable entries in eviction order, then over the non-evictable entries."""
    return rows_in(table.freeze())


def rows_in(frozen: AnyFrozen) -> Iterator[tuple[bytes, Entry]]:
    """Like ``rows``, for a point-in-time view."""
    for pinned in (False, True):
        while (columns := frozen.read(pinned, 1024, 2**20))[0]:
            for key, fields, _ in entries_in(columns):
                yield key, new_entry(fields)


DEFAULT_TABLE: Final[type[AnyTable]] = core.Table if ENABLED else Table
"""The C table if the extension is enabled, otherwise the Python table."""
