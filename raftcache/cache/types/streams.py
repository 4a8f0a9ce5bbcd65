"""The stream type and the storage layout of its entries, consumers and pending entries.

A stream consists of the containers (*parts*) in the table below, each ordered by key. Numbers are
big-endian. ``[name]`` is a length-prefixed name, which keeps the keys of one group or consumer
contiguous.

============= ============================ ========================================================
part          key                          value
============= ============================ ========================================================
``header``    empty                        last ID, highest deleted ID, number of entries added
``entries``   ID                           alternating fields and values, as a MessagePack array
``groups``    group                        last delivered ID, number of entries read
``consumers`` [group] consumer             seen time and active time, as Unix times
``pending``   [group] ID                   delivery time, delivery count, consumer
``owned``     [group] [consumer] ID        empty (a per-consumer index of ``pending``)
============= ============================ ========================================================

An ID is a 128-bit integer, with the milliseconds in the high half and the sequence number in the
low half. It is stored big-endian, so byte order matches ID order.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

from msgspec import msgpack

from raftcache.cache.errors import LimitError
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.btree import Elements, walk, walk_keys
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import paced

ID_BYTES: Final = 16
MAX_ID: Final = 2**128 - 1
MAX_NAME_BYTES: Final = 1024
"""Limits group and consumer names, because every pending entry stores both."""
MAX_ENTRY_FIELDS: Final = 65_536
"""An entry is decoded in one step, by reads as well as by backups and restores."""
NODE_ENTRIES: Final = 100
NODE_BYTES: Final = 4096
"""Limits of a Redis stream node, for imitating approximate trimming."""
DELIVERY_STEPS: Final = 16
"""Cost of delivering or claiming an entry."""
UNKNOWN: Final = -1
"""An undetermined ``entries-read``, or the active time of a consumer that was never active."""

_HEADER: Final = Struct(">16s16sQ")
_GROUP: Final = Struct(">16sq")
_TWO_NUMBERS: Final = Struct(">qq")
decode_fields: Final = msgpack.Decoder(list[bytes]).decode


def pack_id(entry_id: int) -> bytes:
    return entry_id.to_bytes(ID_BYTES, "big")


def unpack_id(key: bytes) -> int:
    """Decode the ID at the end of a stored key."""
    return int.from_bytes(key[-ID_BYTES:], "big")


class StreamHeader(NamedTuple):
    """The IDs and counters of a stream that are retained when its entries are deleted."""

    last_id: int = 0
    max_deleted_id: int = 0
    """The highest explicitly deleted ID. Trimming does not update it."""
    added: int = 0


class Consumer(NamedTuple):
    name: bytes
    seen_ms: int
    """Unix time of the last attempt to read or claim."""
    active_ms: int = UNKNOWN
    """Unix time of the last successful read or claim."""


class PendingEntry(NamedTuple):
    """An entry that was delivered but not yet acknowledged."""

    id: int
    consumer: bytes
    delivered_ms: int
    deliveries: int


class Stream(
    Collection,
    name="stream",
    number=5,
    parts="header entries groups consumers pending owned",
    queue=True,
):
    """A stream. Unlike other collections, it can exist while empty."""

    __slots__ = ()
    header: Elements
    entries: Elements
    groups: Elements
    consumers: Elements
    pending: Elements
    owned: Elements

    def encoding(self) -> str:
        return "stream"

    def read_header(self) -> StreamHeader:
        """Return the header, which is all zeros if the stream does not exist."""
        stored = self.header.get(b"")
        if stored is None:
            return StreamHeader()
        last, deleted, added = _HEADER.unpack(stored)
        return StreamHeader(unpack_id(last), unpack_id(deleted), added)

    def write_header(self, header: StreamHeader) -> None:
        """Replace the header, creating the stream if it does not exist."""
        last, deleted, added = header
        self.header.assign(
            b"", _HEADER.pack(pack_id(last), pack_id(deleted), min(added, INT64_MAX))
        )

    @property
    def last_id(self) -> int:
        """The last generated ID, which a new entry's ID must exceed."""
        return self.read_header().last_id

    @property
    def first_id(self) -> int:
        """The ID of the first entry, or 0 if the stream is empty."""
        return self.id_at(0) if len(self) else 0

    @property
    def node_entries(self) -> int:
        """Estimated number of this stream's entries that fit in one Redis stream node."""
        return max(1, min(NODE_ENTRIES, NODE_BYTES * len(self) // max(1, self.entries.size)))

    def id_at(self, rank: int) -> int:
        return unpack_id(self.entries.keys(rank, rank + 1)[0])

    def append(self, entry_id: int, fields: Sequence[bytes]) -> None:
        """Append an entry without updating the header."""
        if len(fields) > 2 * MAX_ENTRY_FIELDS:
            raise LimitError(
                f"ERR a stream entry can have at most {MAX_ENTRY_FIELDS} fields; split it into"
                " several entries"
            )
        self.entries.insert(len(self), pack_id(entry_id), msgpack.encode(fields))

    def all_entries(self) -> Iterator[tuple[int, list[bytes]]]:
        """Iterate over the entries, each as an ID and a list of alternating fields and values."""
        return ((unpack_id(key), decode_fields(stored)) for key, stored in walk(self.entries))

    def has(self, entry_id: int) -> bool:
        return self.entries.has(pack_id(entry_id))

    def span(self, start: int = 0, end: int = MAX_ID) -> range:
        """Return the ranks of the entries with IDs from ``start`` to ``end``, inclusive."""
        return _span(self.entries, b"", start, end)

    def group(self, name: bytes) -> ConsumerGroup | None:
        return None if self.groups.get(name) is None else ConsumerGroup(self, name)

    def all_groups(self) -> Iterator[ConsumerGroup]:
        """Iterate over the consumer groups in name order."""
        return (ConsumerGroup(self, name) for name, _ in walk(self.groups))

    def added_up_to(self, entry_id: int) -> int:
        """Return how many entries were ever added up to ``entry_id``.

        As in Redis, the result is ``UNKNOWN`` unless the ID is at either end of the stream.
        """
        last, deleted, added = self.read_header()
        if not added or (not len(self) and entry_id <= last):
            return added
        if 0 < entry_id < deleted or entry_id > last:
            return UNKNOWN
        if entry_id == last:
            return added
        first = self.first_id
        if deleted < first and entry_id <= first:
            return added - len(self) + (entry_id == first)
        return UNKNOWN

    def has_gaps_from(self, entry_id: int) -> bool:
        """Return whether an entry with an ID of at least ``entry_id`` was deleted."""
        return len(self) > 0 and self.read_header().max_deleted_id >= max(entry_id, 1)


class ConsumerGroup:
    """A consumer group, implemented as a view of its stream's data."""

    __slots__ = ("_prefix", "name", "stream")

    def __init__(self, stream: Stream, name: bytes) -> None:
        self.stream = stream
        self.name = name
        self._prefix = _with_length(name)

    @property
    def position(self) -> tuple[int, int]:
        """The last delivered ID, and ``entries-read`` or ``UNKNOWN``."""
        last, entries_read = _GROUP.unpack(self.stream.groups.get(self.name) or b"")
        return unpack_id(last), entries_read

    @property
    def last_id(self) -> int:
        """The ID of the last entry delivered to this consumer group."""
        return self.position[0]

    def set_position(self, last_id: int, entries_read: int) -> None:
        """Set the last delivered ID and ``entries-read``, creating the consumer group if needed."""
        self.stream.groups.put(
            self.name, _GROUP.pack(pack_id(last_id), min(entries_read, INT64_MAX))
        )

    def advance(self, ids: Sequence[int]) -> None:
        """Advance the consumer group's read position past the newly delivered entries ``ids``."""
        stream = self.stream
        last, entries_read = self.position
        header = stream.read_header()
        gapless_from = max(stream.first_id, header.max_deleted_id + 1)
        for entry_id in paced(ids):
            if entries_read != UNKNOWN and last >= gapless_from:
                entries_read += 1
            elif header.added:
                entries_read = stream.added_up_to(entry_id)
            last = entry_id
        self.set_position(last, entries_read)

    def lag(self) -> int | None:
        """Return the number of entries not yet delivered, or None if it cannot be determined."""
        stream = self.stream
        last, entries_read = self.position
        added = stream.read_header().added
        if not added:
            return 0
        if entries_read == UNKNOWN or stream.has_gaps_from(last):
            entries_read = stream.added_up_to(last)
        return None if entries_read == UNKNOWN else added - entries_read

    def destroy(self) -> None:
        """Delete the group with its consumers and pending entries."""
        stream = self.stream
        stream.groups.remove(self.name)
        for part in (stream.consumers, stream.pending, stream.owned):
            span = _with_prefix(part, self._prefix)
            part.delete(span.start, span.stop)

    # -- consumers

    def consumer(self, name: bytes) -> Consumer | None:
        stored = self.stream.consumers.get(self._prefix + name)
        return None if stored is None else Consumer(name, *_TWO_NUMBERS.unpack(stored))

    def consumer_count(self) -> int:
        return len(_with_prefix(self.stream.consumers, self._prefix))

    def consumers(self) -> Iterator[Consumer]:
        """Iterate over the consumers in name order."""
        span = _with_prefix(self.stream.consumers, self._prefix)
        for key, stored in walk(self.stream.consumers, span.start, span.stop):
            yield Consumer(key[len(self._prefix) :], *_TWO_NUMBERS.unpack(stored))

    def put_consumer(self, consumer: Consumer) -> None:
        self.stream.consumers.put(self._prefix + consumer.name, _TWO_NUMBERS.pack(*consumer[1:]))

    def remove_consumer(self, name: bytes) -> None:
        """Delete a consumer and its pending entries."""
        stream = self.stream
        span = self.span(name)
        for key in walk_keys(stream.owned, span.start, span.stop):
            stream.pending.remove(self._prefix + pack_id(unpack_id(key)))
        stream.owned.delete(span.start, span.stop)
        stream.consumers.remove(self._prefix + name)

    # -- pending entries

    def span(self, consumer: bytes | None = None, start: int = 0, end: int = MAX_ID) -> range:
        """Return the ranks of the group's or a consumer's pending entries in an ID range."""
        if consumer is None:
            return _span(self.stream.pending, self._prefix, start, end)
        return _span(self.stream.owned, self._prefix + _with_length(consumer), start, end)

    def pending_in(self, span: range, consumer: bytes | None = None) -> Iterator[PendingEntry]:
        """Yield the pending entries in a ``span`` that was computed for the same consumer."""
        stream = self.stream
        part = stream.pending if consumer is None else stream.owned
        for key, stored in walk(part, span.start, span.stop) if span else ():
            entry_id = unpack_id(key)
            yield _pending(entry_id, stored or stream.pending.get(self._key(entry_id)) or b"")

    def pending(self, entry_id: int) -> PendingEntry | None:
        stored = self.stream.pending.get(self._key(entry_id))
        return None if stored is None else _pending(entry_id, stored)

    def put_pending(self, pending: PendingEntry) -> None:
        """Add or replace a pending entry, taking it from its previous consumer if it had one."""
        charge(DELIVERY_STEPS, 0)
        entry_id, consumer, delivered_ms, deliveries = pending
        stored = _TWO_NUMBERS.pack(delivered_ms, min(deliveries, INT64_MAX)) + consumer
        old = self.stream.pending.put(self._key(entry_id), stored)
        if old is not None:
            self.stream.owned.remove(self._owned_key(entry_id, old[_TWO_NUMBERS.size :]))
        self.stream.owned.put(self._owned_key(entry_id, consumer))

    def remove_pending(self, entry_id: int) -> bool:
        """Remove a pending entry and return whether it existed."""
        old = self.stream.pending.remove(self._key(entry_id))
        if old is not None:
            self.stream.owned.remove(self._owned_key(entry_id, old[_TWO_NUMBERS.size :]))
        return old is not None

    def _key(self, entry_id: int) -> bytes:
        return self._prefix + pack_id(entry_id)

    def _owned_key(self, entry_id: int, consumer: bytes) -> bytes:
        return self._prefix + _with_length(consumer) + pack_id(entry_id)


def _pending(entry_id: int, stored: bytes) -> PendingEntry:
    return PendingEntry(entry_id, stored[_TWO_NUMBERS.size :], *_TWO_NUMBERS.unpack_from(stored))


def _with_length(name: bytes) -> bytes:
    return len(name).to_bytes(4, "big") + name


def _span(part: Elements, prefix: bytes, start: int, end: int) -> range:
    """Return the ranks of the keys with ``prefix`` and an ID in the inclusive range."""
    if start > end:
        return range(0)
    return range(part.rank(prefix + pack_id(start)), part.rank(prefix + pack_id(end) + b"\0"))


def _with_prefix(part: Elements, prefix: bytes) -> range:
    """Return the range of ranks of the keys in ``part`` that start with ``prefix``."""
    stem = prefix.rstrip(b"\xff")
    return range(part.rank(prefix), part.rank(stem[:-1] + bytes([stem[-1] + 1])))
