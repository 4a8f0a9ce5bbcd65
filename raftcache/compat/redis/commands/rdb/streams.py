"""The RDB encoding of streams.

A stream is encoded as its entries, a header and its consumer groups. The entries are grouped into
*stream nodes*, each of which consists of the ID of its first entry and a listpack. The listpack
starts with the counts of live and deleted entries, the first entry's field count and field names,
and a 0. Each entry then consists of:

- its flags;
- the differences between the two parts of its ID and those of the first entry's ID;
- only its values if it has the same fields as the first entry, otherwise its field count, fields
  and values;
- the number of listpack elements that the preceding three items occupy.
"""

from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import paced, runs
from raftcache.cache.types.streams import (
    ID_BYTES,
    NODE_BYTES,
    NODE_ENTRIES,
    UNKNOWN,
    Consumer,
    ConsumerGroup,
    PendingEntry,
    Stream,
    StreamHeader,
    pack_id,
    unpack_id,
)
from raftcache.compat.redis.commands.rdb.packed import listpack, read_listpack
from raftcache.compat.redis.commands.rdb.payload import PayloadReader, length, require, string
from raftcache.compat.redis.commands.streams.common import check_name
from raftcache.compat.redis.commands.streams.ids import MAX_PART

# The stream types of Redis 5, 7.0, 7.2, 8.6 and 8.8. Producer deduplication state is ignored.
OLDEST = 15
WITH_COUNTS = 19
WITH_ACTIVITY = 21
WITH_PRODUCERS = 26
WITH_RELEASED = 27

VERSION: Final = 10
"""The RDB version that introduced ``WITH_COUNTS``, the stream encoding that raftcache writes."""
_DELETED: Final = 1
_SAME_FIELDS: Final = 2
_PENDING_STRINGS: Final = 6
"""A pending entry, consumer or consumer group is charged as this many strings."""

StreamEntry = tuple[int, list[bytes]]
"""An entry ID, and the entry's alternating fields and values."""


# -- writing


def encode_stream(stream: Stream) -> list[bytes]:
    """Encode a stream in the RDB format of Redis 7.0 (type ``WITH_COUNTS``)."""
    nodes = [
        string(pack_id(node[0][0])) + string(_encode_node(node))
        for node in _split_into_nodes(stream)
    ]
    last, deleted, added = stream.read_header()
    header = (
        length(len(stream)),
        _encode_id(last),
        _encode_id(stream.first_id),
        _encode_id(deleted),
        length(added),
    )
    groups = [*map(_encode_group, stream.all_groups())]
    return [length(len(nodes)), *nodes, *header, length(len(groups)), *groups]


def _with_count(parts: Sequence[bytes]) -> bytes:
    return length(len(parts)) + b"".join(map(b"".join, runs(parts)))


def _encode_id(entry_id: int) -> bytes:
    return length(entry_id >> 64) + length(entry_id & MAX_PART)


def _encode_time(ms: int) -> bytes:
    return ms.to_bytes(8, "little", signed=True)


def _signed(number: int) -> int:
    return (number + 2**63 & MAX_PART) - 2**63


def _split_into_nodes(stream: Stream) -> Iterator[list[StreamEntry]]:
    node: list[StreamEntry] = []
    size = 0
    for entry in stream.all_entries():
        node.append(entry)
        size += sum(map(len, entry[1]))
        if len(node) == NODE_ENTRIES or size >= NODE_BYTES:
            yield node
            node = []
            size = 0
    if node:
        yield node


def _encode_node(node: list[StreamEntry]) -> bytes:
    charge(8 * len(node), 0)
    first_id = node[0][0]
    names = node[0][1][::2]
    elements: list[bytes | int] = [len(node), 0, len(names), *names, 0]
    for entry_id, fields in node:
        same_fields = fields[::2] == names
        elements += _SAME_FIELDS * same_fields, _signed((entry_id >> 64) - (first_id >> 64))
        rest = fields[1::2] if same_fields else [len(fields) // 2, *fields]
        elements += _signed(entry_id - first_id), *rest, 3 + len(rest)
    return listpack(elements)


def _encode_group(group: ConsumerGroup) -> bytes:
    last, read = group.position
    pending = list(group.pending_in(group.span()))
    owned: dict[bytes, list[bytes]] = {}
    for each in paced(pending):
        owned.setdefault(each.consumer, []).append(pack_id(each.id))
    deliveries = [
        pack_id(p.id) + _encode_time(p.delivered_ms) + length(p.deliveries) for p in paced(pending)
    ]
    consumers = [
        string(name) + _encode_time(seen_ms) + _with_count(owned.get(name, []))
        for name, seen_ms, _ in group.consumers()
    ]
    head = string(group.name) + _encode_id(last) + length(read & MAX_PART)
    return head + _with_count(deliveries) + _with_count(consumers)


# -- reading


def read(reader: PayloadReader) -> Stream:
    """Read a stream of any supported type."""
    stream = Stream()
    last = -1
    for _ in reader.count():
        for entry_id, fields in _read_node(reader):
            require(entry_id > last)
            stream.append(entry_id, fields)
            last = entry_id
    require(reader.length() == len(stream))
    header = StreamHeader(_read_id(reader), 0, len(stream))
    if reader.format != OLDEST:
        _read_id(reader)  # skip the ID of the first entry
        header = StreamHeader(header.last_id, _read_id(reader), reader.length())
    require(header.last_id >= last and header.added >= len(stream))
    stream.write_header(header)
    for _ in reader.count(_PENDING_STRINGS):
        _read_group(reader, stream)
    return stream


def _read_id(reader: PayloadReader) -> int:
    return reader.length() << 64 | reader.length()


def _read_node(reader: PayloadReader) -> Iterator[StreamEntry]:
    """Read the next stream node and yield its entries, skipping deleted ones."""
    key = reader.string()
    elements = read_listpack(reader)
    require(len(key) == ID_BYTES)
    ms, sequence = divmod(unpack_id(key), 2**64)
    rest = iter(elements)

    def take(count: int) -> list[bytes]:
        items = list(islice(rest, count))
        require(len(items) == count)
        return items

    def numbers(count: int) -> list[int]:
        return [int(text[:32]) for text in take(count)]

    live, deleted, count = numbers(3)
    *names, _ = take(count + 1)
    names_bytes = sum(map(len, names))
    for _ in range(live + deleted):
        flags, ms_delta, sequence_delta = numbers(3)
        if flags & _SAME_FIELDS:
            reader.charge(0, names_bytes)
            fields = [*chain(*zip(names, take(count), strict=True))]
        else:
            fields = take(2 * numbers(1)[0])
        require(fields and take(1))
        if not flags & _DELETED:
            yield (ms + ms_delta & MAX_PART) << 64 | sequence + sequence_delta & MAX_PART, fields
    require(next(rest, None) is None)


def _read_group(reader: PayloadReader, stream: Stream) -> None:
    name = reader.string()
    last = _read_id(reader)
    check_name(name, "group")
    require(stream.group(name) is None)
    read = stream.added_up_to(last) if reader.format == OLDEST else _signed(reader.length())
    group = ConsumerGroup(stream, name)
    group.set_position(last, max(read, UNKNOWN))
    unowned = {}
    for _ in paced(count := reader.count(_PENDING_STRINGS)):
        entry_id = unpack_id(reader.take(ID_BYTES))
        unowned[entry_id] = reader.time(), min(reader.length(), INT64_MAX)
    require(len(unowned) == len(count))
    for _ in reader.count(_PENDING_STRINGS):
        consumer = reader.string()
        seen_ms = reader.time()
        check_name(consumer, "consumer")
        require(group.consumer(consumer) is None)
        active_ms = reader.time() if reader.format >= WITH_ACTIVITY else seen_ms
        group.put_consumer(Consumer(consumer, seen_ms, active_ms))
        for _ in reader.count(0):
            reader.charge(0, 2 * (len(name) + len(consumer)))
            entry_id = unpack_id(reader.take(ID_BYTES))
            group.put_pending(PendingEntry(entry_id, consumer, *unowned.pop(entry_id)))
    require(not unowned)
    require(reader.format < WITH_RELEASED or not reader.length())
