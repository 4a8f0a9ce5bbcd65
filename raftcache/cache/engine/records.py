"""Records: a release-independent format for keys with complete values of any size.

Backups consist of records (docs/reference/backup-format.md), and ``ops.Restore`` stores them. A
collection is a sequence of *rows*, split over as many records as needed. The first record replaces
the key, and later ones add to it. Records are transferred in *pages*, MessagePack arrays that each
take a node a few milliseconds to process.

Rows describe the client-visible content rather than the storage layout, and they are added through
the methods of each type. A page therefore cannot create a value that violates the invariants of its
type.
"""

import math
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Annotated, Any, ClassVar, Final

import msgspec
from msgspec import Meta, Raw

from raftcache.cache.engine.apply import MAX_FLAGS
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.engine.registry import operation
from raftcache.cache.engine.transaction import Transaction
from raftcache.cache.keyspace.notifications import with_implicit_events
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import INT64_MAX, INT64_MIN, MAX_TTL_MS, Restore, Result, Status
from raftcache.cache.result_views import RestoredPage
from raftcache.cache.types import hashes, lists, sets, streams
from raftcache.cache.types.btree import walk
from raftcache.cache.types.collection import Collection, Value, length_of
from raftcache.cache.types.sorted_sets import SCORE_BYTES, SortedSet, unpack_score
from raftcache.cache.types.streams import ID_BYTES, pack_id, unpack_id

MAX_ROWS: Final = 1024
"""Maximum number of rows in a page, fixed by the backup format. A string counts as one row."""
MAX_PAGE_BYTES: Final = 1024 * 1024
"""Maximum encoded size of a page with several rows. It bounds the elements to decode."""
PAGE_ROWS: Final = MAX_ROWS
PAGE_BYTES: Final = 512 * 1024
"""Limits on a page that is written. A page with a single row may exceed the byte limit."""

_Count = Annotated[int, Meta(ge=0, le=INT64_MAX)]
_Signed = Annotated[int, Meta(ge=INT64_MIN, le=INT64_MAX)]
_Id = Annotated[bytes, Meta(min_length=ID_BYTES, max_length=ID_BYTES)]
_Name = Annotated[bytes, Meta(max_length=streams.MAX_NAME_BYTES)]
_ROWS: Final = Meta(max_length=MAX_ROWS)


class _Array(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """A struct that is encoded as an array starting with its tag."""


class StringRecord(_Array, tag="string"):
    """A string. ``key`` has its database prefix. ``expires_ms`` is a Unix time, or 0 for none."""

    key: Annotated[bytes, Meta(max_length=65_535)]
    expires_ms: _Count
    value: bytes
    flags: Annotated[int, Meta(ge=0, le=MAX_FLAGS)] = 0


class CollectionRecord(_Array):
    """Consecutive rows of one collection. Each subclass adds a ``rows`` field."""

    key: Annotated[bytes, Meta(max_length=65_535)]
    expires_ms: _Count
    size: _Count
    """Size of the complete value in bytes, as counted toward the memory budget."""
    before: _Count
    """Number of the collection's rows in earlier records."""

    kind: ClassVar[type[Collection]]

    @staticmethod
    def rows_of(value: Any) -> Iterator[tuple[Any, int]]:
        """Yield every item of the collection ``value`` in backup format, with its size in bytes."""
        raise NotImplementedError

    def continues(self, value: Any) -> bool:
        """Return whether ``value`` can be the result of restoring the preceding records.

        A client may have changed or deleted the key in the meantime.
        """
        return bool(value.exists)

    def add_to(self, value: Any) -> None:
        """Add the rows that ``value`` lacks. Raise ``ValueError`` if they are invalid."""
        raise NotImplementedError


class ListRecord(CollectionRecord, tag="list"):
    """Elements of a list, from left to right."""

    rows: Annotated[list[bytes], _ROWS]
    kind = lists.List

    @staticmethod
    def rows_of(value: lists.List) -> Iterator[tuple[Any, int]]:
        return ((element, len(element)) for element, _ in walk(value.items))

    def continues(self, value: lists.List) -> bool:
        return len(value) in (self.before, self.before + len(self.rows))

    def add_to(self, value: lists.List) -> None:
        if len(value) == self.before:
            value.items.extend(self.rows, [b""] * len(self.rows))


class SetRecord(CollectionRecord, tag="set"):
    rows: Annotated[list[bytes], _ROWS]
    kind = sets.Set

    @staticmethod
    def rows_of(value: sets.Set) -> Iterator[tuple[Any, int]]:
        return ((member, len(member)) for member in value)

    def add_to(self, value: sets.Set) -> None:
        for member in self.rows:
            value.put(member)


class HashRecord(CollectionRecord, tag="hash"):
    """Fields of a hash, each with its value."""

    rows: Annotated[list[tuple[bytes, bytes]], _ROWS]
    kind = hashes.Hash

    @staticmethod
    def rows_of(value: hashes.Hash) -> Iterator[tuple[Any, int]]:
        return (((field, text), len(field) + len(text)) for field, text in value.items())

    def add_to(self, value: hashes.Hash) -> None:
        for field, text in self.rows:
            value.put(field, text)


class SortedSetRecord(CollectionRecord, tag="zset"):
    """Members of a sorted set, each with its score."""

    rows: Annotated[list[tuple[bytes, float]], _ROWS]
    kind = SortedSet

    @staticmethod
    def rows_of(value: SortedSet) -> Iterator[tuple[Any, int]]:
        return (((key[SCORE_BYTES:], unpack_score(key)), len(key)) for key, _ in walk(value.order))

    def add_to(self, value: SortedSet) -> None:
        for member, score in self.rows:
            _require(not math.isnan(score))
            value.put(member, score)


class StreamHeaderRow(_Array, tag="header"):
    """The first row of a stream. Each ID is two 8-byte big-endian integers."""

    last_id: _Id
    max_deleted_id: _Id
    added: _Count


class StreamEntryRow(_Array, tag="entry"):
    """A stream entry, with alternating fields and values. Entries are ordered by ID."""

    id: _Id
    fields: Annotated[list[bytes], Meta(min_length=2, max_length=2 * streams.MAX_ENTRY_FIELDS)]


class StreamGroupRow(_Array, tag="group"):
    """A consumer group. ``read`` is Redis's ``entries-read``, or -1 if it is unknown."""

    name: _Name
    last_id: _Id
    read: Annotated[int, Meta(ge=streams.UNKNOWN, le=INT64_MAX)]


class StreamConsumerRow(_Array, tag="consumer"):
    """A consumer, whose row follows that of its consumer group.

    ``active_ms`` is -1 if it has never received an entry.
    """

    group: _Name
    name: _Name
    seen_ms: _Signed
    active_ms: _Signed


class StreamPendingRow(_Array, tag="pending"):
    """The backup row of a delivered but unacknowledged entry. It comes after its consumer's row."""

    group: _Name
    consumer: _Name
    id: _Id
    delivered_ms: _Signed
    deliveries: _Signed


StreamRow = StreamHeaderRow | StreamEntryRow | StreamGroupRow | StreamConsumerRow | StreamPendingRow


class StreamRecord(CollectionRecord, tag="stream"):
    """Rows in order: the header, the entries, then each group, its consumers and pending rows."""

    rows: Annotated[list[StreamRow], _ROWS]
    kind = streams.Stream

    @staticmethod
    def rows_of(value: streams.Stream) -> Iterator[tuple[Any, int]]:
        last, deleted, added = value.read_header()
        yield StreamHeaderRow(pack_id(last), pack_id(deleted), added), 0
        for entry_id, fields in value.all_entries():
            yield StreamEntryRow(pack_id(entry_id), fields), sum(map(len, fields)) + 2 * len(fields)
        for group in value.all_groups():
            name = group.name
            last, read = group.position
            yield StreamGroupRow(name, pack_id(last), read), len(name)
            for consumer in group.consumers():
                yield StreamConsumerRow(name, *consumer), len(name) + len(consumer.name)
            for entry_id, owner, delivered_ms, deliveries in group.pending_in(group.span()):
                row = StreamPendingRow(name, owner, pack_id(entry_id), delivered_ms, deliveries)
                yield row, len(name) + len(owner)

    def add_to(self, value: streams.Stream) -> None:
        for row in self.rows:
            _require(value.exists != isinstance(row, StreamHeaderRow))
            if isinstance(row, StreamHeaderRow):
                last = unpack_id(row.last_id)
                deleted = unpack_id(row.max_deleted_id)
                value.write_header(streams.StreamHeader(last, deleted, row.added))
            elif isinstance(row, StreamEntryRow):
                entry_id = unpack_id(row.id)
                _require(entry_id <= value.last_id and len(row.fields) % 2 == 0)
                if not len(value) or entry_id > value.id_at(len(value) - 1):
                    value.append(entry_id, row.fields)
                else:
                    _require(value.has(entry_id))
            elif isinstance(row, StreamGroupRow):
                streams.ConsumerGroup(value, row.name).set_position(
                    unpack_id(row.last_id), row.read
                )
            else:
                _add_to_group(value, row)


def _add_to_group(stream: streams.Stream, row: StreamConsumerRow | StreamPendingRow) -> None:
    _require(stream.group(row.group) is not None)
    group = streams.ConsumerGroup(stream, row.group)
    if isinstance(row, StreamConsumerRow):
        group.put_consumer(streams.Consumer(row.name, row.seen_ms, row.active_ms))
    else:
        _require(group.consumer(row.consumer) is not None)
        entry_id = unpack_id(row.id)
        group.put_pending(
            streams.PendingEntry(entry_id, row.consumer, row.delivered_ms, row.deliveries)
        )


def _require(condition: bool) -> None:
    if not condition:
        raise ValueError("invalid rows for this value type")


Record = StringRecord | ListRecord | SetRecord | HashRecord | SortedSetRecord | StreamRecord
_RECORD_OF: Final[dict[type, Any]] = {each.kind: each for each in Record.__args__[1:]}

# -- pages

StoredKey = tuple[bytes, Value, int, int]
"""A key, its value, its expiration as a Unix time in milliseconds (0 for none), and its flags."""


class _SingleRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The outline of any record with at most one row."""

    tag: str
    key: Raw
    expires_ms: int
    value_or_size: Raw
    flags_or_before: int = 0
    rows: Annotated[tuple[Raw, ...], Meta(max_length=1)] = ()


_decode_single_row: Final = msgspec.msgpack.Decoder(tuple[_SingleRow]).decode
encode_page: Final = msgspec.msgpack.Encoder().encode
_decode_page: Final = msgspec.msgpack.Decoder(Annotated[list[Record], _ROWS]).decode


def decode_page(page: bytes) -> list[Record]:
    """Decode a page. Raise ``ValueError`` if it is malformed or exceeds a limit."""
    if len(page) > MAX_PAGE_BYTES:
        try:
            _decode_single_row(page)
        except msgspec.MsgspecError, RecursionError:
            raise ValueError(f"page exceeds {MAX_PAGE_BYTES} bytes and is not one row") from None
    try:
        records: list[Record] = _decode_page(page)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ValueError(str(error)) from None
    rows: list[int] = [1 if isinstance(x, StringRecord) else len(x.rows) for x in records]
    if sum(rows) > MAX_ROWS:
        raise ValueError(f"page has more than {MAX_ROWS} rows")
    return records


def is_first(record: Record) -> bool:
    """Return whether ``record`` is the first of the backup records that hold its key's value."""
    return isinstance(record, StringRecord) or not record.before


def longest_value(record: Record) -> int:
    """Return the length of the record's string, or of its longest element, field or value."""
    values: Iterable[bytes]
    if isinstance(record, StringRecord):
        return len(record.value)
    if isinstance(record, HashRecord):
        values = (part for row in record.rows for part in row)
    elif isinstance(record, SortedSetRecord):
        values = (member for member, _ in record.rows)
    elif isinstance(record, StreamRecord):
        values = chain(*(row.fields for row in record.rows if isinstance(row, StreamEntryRow)))
    else:
        values = record.rows
    return max(map(len, values), default=0)


def pages(keys: Iterable[StoredKey | None]) -> Iterator[bytes]:
    """Encode ``keys`` lazily as pages.

    None stands for a skipped key. It counts as a row, so that each page takes bounded time.
    """
    page: list[Record] = []
    page_rows = page_bytes = 0
    for stored in keys:
        for record, rows, size in _records(stored):
            if page_rows and (page_rows + rows > PAGE_ROWS or page_bytes + size > PAGE_BYTES):
                yield encode_page(page)
                page = []
                page_rows = 0
                page_bytes = 0
            if record is not None:
                page.append(record)
            page_rows += rows
            page_bytes += size
    if page:
        yield encode_page(page)


def _records(stored: StoredKey | None) -> Iterable[tuple[Record | None, int, int]]:
    """Return a key's records, each with its number of rows and its size in bytes."""
    if stored is None:
        return ((None, 1, 0),)
    key, value, expires_ms, flags = stored
    if type(value) is bytes:
        return ((StringRecord(key, expires_ms, value, flags), 1, len(key) + len(value)),)
    return _collection_records(key, value, expires_ms)


def _collection_records(
    key: bytes, value: Collection, expires_ms: int
) -> Iterator[tuple[Record, int, int]]:
    kind = _RECORD_OF[type(value)]
    total_size = value.size
    record = kind(key, expires_ms, total_size, 0, [])
    size = 0
    for row, row_bytes in kind.rows_of(value):
        if record.rows and (len(record.rows) >= PAGE_ROWS or size + row_bytes > PAGE_BYTES):
            yield record, len(record.rows), len(key) + size
            last = record
            size = 0
            record = kind(key, expires_ms, total_size, last.before + len(last.rows), [])
        record.rows.append(row)
        size += row_bytes
    yield record, len(record.rows), len(key) + size


# -- restore


def _keys(op: Restore) -> list[bytes]:
    try:
        return [record.key for record in decode_page(op.value)]
    except ValueError:
        return [op.key]


def _work(op: Restore, _length: object) -> int:
    return len(op.value) + ENTRY_WORK * min(MAX_ROWS, 1 + len(op.value) // 16)


@operation(Restore, multi_key=True, keys=_keys, needs_memory=True, work=_work)
def _restore(transaction: Transaction, op: Restore) -> Result:
    cache = transaction.cache
    try:
        entries, skipped = _entries(transaction, decode_page(op.value))
    except ValueError:
        return Result(Status.INVALID)
    if not op.evict and not _fits_without_eviction(cache, entries):
        return Result(Status.OUT_OF_MEMORY)
    new = [key for key in entries if transaction.live(key) is None] if cache.notifies else []
    if entries and not transaction.change(entries):
        return Result(Status.TOO_LARGE)
    if cache.notifies:
        removed = [key for key, entry in entries.items() if entry is None]
        events = [("restore", key) for key, entry in entries.items() if entry is not None]
        transaction.events += with_implicit_events(events, new, removed)
    return RestoredPage.build(skipped)


def _entries(
    transaction: Transaction, records: Iterable[Record]
) -> tuple[dict[bytes, Entry | None], int]:
    """Return the entries for ``records``, and the number of records that were skipped.

    A record is skipped if a client has changed its collection since the preceding record.
    """
    cache = transaction.cache
    version = transaction.next_version
    time_ms = cache.time_ms
    now_ms = cache.time_ms + cache.clock_origin_ms
    entries: dict[bytes, Entry | None] = {}
    skipped = 0
    for record in records:
        key = record.key
        date = record.expires_ms
        if 0 < date <= now_ms:
            continue
        deadline = date and time_ms + min(date - now_ms, MAX_TTL_MS)
        if isinstance(record, StringRecord):
            entries[key] = Entry(record.value, version, deadline, record.flags, date)
            continue
        old = entries[key] if key in entries else transaction.live(key)
        value: Any = old.value if record.before and old is not None else record.kind()
        same_type = type(value) is record.kind
        if record.before and not (same_type and record.continues(value)):
            skipped += 1
            continue
        value = value.copy()
        record.add_to(value)
        if value.exists:
            entries[key] = Entry(value, version, deadline, 0, date)
        elif old is not None:
            entries[key] = None
    return entries, skipped


def _fits_without_eviction(cache: Cache, entries: dict[bytes, Entry | None]) -> bool:
    table = cache.table
    needed = 0
    for key, new in entries.items():
        if new is not None:
            needed += cache.cost(key, length_of(new.value))
        if (old := table.find(key)) is not None:
            needed -= cache.cost(key, length_of(old.value))
    headroom = cache.headroom + cache.headroom_for(needed)
    return needed <= 0 or not table.budget or table.used + needed + headroom <= table.budget
