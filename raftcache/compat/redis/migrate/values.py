"""Conversion between Redis values and Python objects, with chunked reads and writes.

A reader is a generator that yields commands and receives their replies, so the readers of many keys
can share each round trip. A value that is modified while being read may be inconsistent. Change
tracking reports the modification, and the key is read again.
"""

from collections.abc import Callable, Container, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final, NamedTuple

from hiredis import ReplyError

from raftcache.compat.redis.migrate.servers import Command, RedisServer

CHUNK_ELEMENTS: Final = 1000
"""Number of elements read per command."""
CHUNK_ARGS: Final = 250
CHUNK_BYTES: Final = 512 * 1024
"""Limits of one write command. The fast path handles at most 256 arguments."""
EXPIRY_TOLERANCE_MS: Final = 2000
"""Tolerance for comparing expiration times that a server derives from the remaining TTL."""
MISSING: Final = "is missing on the target"

type ValueReader[T] = Generator[Sequence[Command], list[Any], T]
EntryId = tuple[int, int]


class RedisValue(NamedTuple):
    """The value of a key. Expiration times are Unix times in milliseconds."""

    kind: bytes
    """The type name, as returned by ``TYPE``."""
    data: Any
    """``bytes``, a ``list``, a ``dict`` keyed by member or field, or a ``Stream``."""
    expires: int | None = None


class Unreadable(NamedTuple):
    """A marker that replaces the value of a key that cannot be read. ``reason`` gives the cause."""

    reason: str


ReadResult = RedisValue | Unreadable | None
FIELD_TTLS: Final = Unreadable(
    "raftcache does not support hash field TTLs; remove them with HPERSIST"
)


@dataclass(slots=True)
class ConsumerGroupState:
    last_delivered: bytes
    consumers: list[bytes]
    pending: dict[bytes, tuple[bytes, int]]
    """The consumer and delivery count of each pending entry."""
    delivered_at: dict[bytes, int] = field(compare=False, repr=False)
    entries_read: int | None = field(compare=False, repr=False)


@dataclass(slots=True)
class Stream:
    """A stream. Equality ignores the counters that versions before Redis 7 do not report."""

    last_id: bytes
    groups: dict[bytes, ConsumerGroupState]
    entries: list[list[Any]] = field(repr=False)
    """Entries, each as an ID and a flat list of alternating fields and values."""
    added: int | None = field(compare=False, repr=False)
    max_deleted: bytes | None = field(compare=False, repr=False)

    @property
    def fingerprint(self) -> int:
        """A hash of the last ID and the consumer groups, which excludes the entries."""
        return hash(repr(self))


def is_large(value: RedisValue | None) -> bool:
    """Return whether reading ``value`` takes more than 10 round trips."""
    if value is None or value.kind == b"string":
        return False
    elements = value.data.entries if value.kind == b"stream" else value.data
    return len(elements) > 10 * CHUNK_ELEMENTS


# -- reading


async def read(
    server: RedisServer,
    database: int,
    keys: Sequence[bytes],
    kinds: Sequence[Any],
    persistent: Container[bytes] = (),
) -> list[ReadResult]:
    """Read ``keys``, given the expected ``TYPE`` of each, or None where it is unknown.

    ``persistent`` has the keys that are expected to have no TTL.
    """
    kind_of = dict(zip(keys, kinds, strict=True))
    strings = [key for key, kind in kind_of.items() if kind == b"string"]
    found = await _read_strings(server, database, strings, persistent)
    others = [key for key in kind_of if key not in found]
    readers = [_read_value(server, key, kind_of[key]) for key in others]
    found.update(zip(others, await _run_readers(server, database, others, readers), strict=True))
    return [*map(found.__getitem__, keys)]


async def _read_strings(
    server: RedisServer, database: int, keys: Sequence[bytes], persistent: Container[bytes]
) -> dict[bytes, ReadResult]:
    """Return the strings among ``keys`` that one round trip reads, without a reader for each.

    ``PTTL`` confirms the lack of a TTL, because ``PEXPIRETIME`` costs raftcache 6 times as much.
    """
    expiry_command = b"PEXPIRETIME" if server.supports_expiretime else b"PTTL"
    jobs = [
        (key, ((b"GET", key), (b"PTTL" if key in persistent else expiry_command, key)))
        for key in keys
    ]
    replies = await server.run(database, jobs)
    base_ms = 0 if server.supports_expiretime else server.now_ms()
    found: dict[bytes, ReadResult] = {}
    for key, (data, expiry) in zip(keys, replies, strict=True):
        if type(data) is bytes and expiry == -1:
            found[key] = RedisValue(b"string", data)
        elif type(data) is bytes and type(expiry) is int and expiry >= 0 and key not in persistent:
            found[key] = RedisValue(b"string", data, base_ms + expiry)
    return found


async def fingerprints(
    server: RedisServer, database: int, keys: Sequence[bytes]
) -> list[int | None]:
    """Return each key's ``Stream.fingerprint``, or None if the key is not a stream."""

    def fingerprint(key: bytes) -> ValueReader[int | None]:
        try:
            return (yield from _read_stream_metadata(server, key)).fingerprint
        except ReplyError:
            return None

    return await _run_readers(server, database, keys, [*map(fingerprint, keys)])


async def _run_readers[T](
    server: RedisServer, database: int, keys: Sequence[bytes], readers: Sequence[ValueReader[T]]
) -> list[T]:
    """Run one reader per key. The next commands of all readers share a pipeline."""
    results: list[Any] = [None] * len(keys)
    indexes: Sequence[int] = range(len(keys))
    replies: Sequence[Any] = [None] * len(keys)
    while indexes:
        active = []
        jobs = []
        for index, reply in zip(indexes, replies, strict=True):
            try:
                jobs.append((keys[index], readers[index].send(reply)))
                active.append(index)
            except StopIteration as end:
                results[index] = end.value
        indexes = active
        replies = await server.run(database, jobs)
    return results


def _check_reply(reply: Any) -> Any:
    if isinstance(reply, ReplyError):
        raise reply
    return reply


def _read_value(server: RedisServer, key: bytes, kind: Any) -> ValueReader[ReadResult]:
    expiry_command = "PEXPIRETIME" if server.supports_expiretime else "PTTL", key
    for _ in range(5):
        try:
            if kind is None:
                (kind,) = yield [("TYPE", key)]
            if kind == b"string":
                data, expiry = yield [("GET", key), expiry_command]
                if _check_reply(data) is None:
                    return None
            elif _check_reply(kind) == b"none":
                return None
            elif kind in _COLLECTIONS:
                data = yield from _COLLECTIONS[kind](server, key)
                if not data:
                    return None
                if kind == b"hash" and (yield from _has_field_ttls(server, key, data)):
                    return FIELD_TTLS
                (expiry,) = yield [expiry_command]
            else:
                return Unreadable(f"unsupported module type {kind.decode(errors='replace')}")
            if _check_reply(expiry) == -2 or not (data or kind == b"string"):
                return None
            base_ms = 0 if server.supports_expiretime else server.now_ms()
            return RedisValue(kind, data, None if expiry < 0 else base_ms + expiry)
        except ReplyError as error:
            kind = None
            reason = str(error)
            if not any(x in reason for x in ("WRONGTYPE", "NOGROUP", "no such key")):
                break  # otherwise the key's type has changed, so retry
    return Unreadable(reason)


def _read_chunk(command: Callable[[int], Command]) -> ValueReader[tuple[Any, int]]:
    """Return a chunk and its requested size, which shrinks to fit ``max_response_bytes``."""
    count = CHUNK_ELEMENTS
    while True:
        (reply,) = yield [command(count)]
        if count == 1 or not (isinstance(reply, ReplyError) and "max_response_bytes" in str(reply)):
            return _check_reply(reply), count
        count = max(1, count // 4)


def _read_list(server: RedisServer, key: bytes) -> ValueReader[list[bytes]]:
    elements: list[bytes] = []
    while True:
        chunk, count = yield from _read_chunk(
            lambda count: ("LRANGE", key, len(elements), len(elements) + count - 1)
        )
        elements.extend(chunk)
        if len(chunk) < count:
            return elements


def _scan_all(name: str, key: bytes) -> ValueReader[list[bytes]]:
    items: list[bytes] = []
    cursor = b"0"
    while True:
        (cursor, chunk), _ = yield from _read_chunk(
            lambda count: (name, key, cursor, "COUNT", count)  # noqa: B023
        )
        items += chunk
        if cursor == b"0":
            return items


def _pairs(items: Sequence[Any]) -> dict[bytes, Any]:
    return dict(zip(items[::2], items[1::2], strict=True))


def _read_set(server: RedisServer, key: bytes) -> ValueReader[dict[bytes, None]]:
    """Read a set into a ``dict``, because small sets preserve the order of their members."""
    return dict.fromkeys((yield from _scan_all("SSCAN", key)))


def _read_hash(server: RedisServer, key: bytes) -> ValueReader[dict[bytes, bytes]]:
    return _pairs((yield from _scan_all("HSCAN", key)))


def _read_sorted_set(server: RedisServer, key: bytes) -> ValueReader[dict[bytes, float]]:
    """Read a sorted set by rank, because ``ZSCAN`` rounds scores in some versions."""
    scores: dict[bytes, float] = {}
    start = 0
    while True:
        chunk, count = yield from _read_chunk(
            lambda count: ("ZRANGE", key, start, start + count - 1, "WITHSCORES")  # noqa: B023
        )
        scores.update(zip(chunk[::2], map(float, chunk[1::2]), strict=True))
        start += count
        if len(chunk) < 2 * count:
            return scores


def _has_field_ttls(
    server: RedisServer, key: bytes, fields: dict[bytes, bytes]
) -> ValueReader[bool]:
    """Return whether a field has a TTL. Remove the fields that no longer exist from ``fields``."""
    if not server.supports_field_ttls:
        return False
    all_names = [*fields]
    for start in range(0, len(all_names), CHUNK_ELEMENTS):
        names = all_names[start : start + CHUNK_ELEMENTS]
        (reply,) = yield [("HPEXPIRETIME", key, "FIELDS", len(names), *names)]
        for name, expiry in zip(names, _check_reply(reply) or [-2] * len(names), strict=True):
            if expiry == -2:
                del fields[name]
            elif expiry >= 0:
                return True
    return False


def _parse_id(text: bytes) -> EntryId:
    ms, _, sequence = text.partition(b"-")
    return int(ms), int(sequence)


def _read_by_id(command: Callable[[str, int], Command]) -> ValueReader[list[list[Any]]]:
    """Read all of ``XRANGE`` or ``XPENDING``. ``command`` takes a start ID and a count."""
    rows: list[list[Any]] = []
    start = "-"
    while True:
        chunk, count = yield from _read_chunk(lambda count: command(start, count))  # noqa: B023
        rows += chunk
        if len(chunk) < count:
            return rows
        ms, sequence = _parse_id(chunk[-1][0])
        ms, sequence = divmod((ms << 64 | sequence) + 1, 2**64)
        if ms >> 64:
            return rows
        start = f"{ms}-{sequence}"


def _read_stream(server: RedisServer, key: bytes) -> ValueReader[Stream]:
    entries = yield from _read_by_id(
        lambda start, count: ("XRANGE", key, start, "+", "COUNT", count)
    )
    stream = yield from _read_stream_metadata(server, key)
    stream.entries = entries
    return stream


def _read_stream_metadata(server: RedisServer, key: bytes) -> ValueReader[Stream]:
    """Read a stream's metadata and consumer groups, but not its entries.

    ``XINFO STREAM`` is sent last, so that the stream's ``last-generated-id`` is at least as high as
    every ID read earlier.
    """
    (listing,) = yield [("XINFO", "GROUPS", key)]
    groups = {}
    for group in sorted(map(_pairs, _check_reply(listing)), key=lambda group: group[b"name"]):
        groups[group[b"name"]] = yield from _read_group(server, key, group)
    (reply,) = yield [("XINFO", "STREAM", key)]
    header = _pairs(_check_reply(reply))
    counters = header.get(b"entries-added"), header.get(b"max-deleted-entry-id")
    return Stream(header[b"last-generated-id"], groups, [], *counters)


def _read_group(
    server: RedisServer, key: bytes, group: dict[bytes, Any]
) -> ValueReader[ConsumerGroupState]:
    name = group[b"name"]
    delivered_at = {}
    pending = {}
    if group[b"pending"]:
        rows = yield from _read_by_id(
            lambda start, count: ("XPENDING", key, name, start, "+", count)
        )
        now = server.now_ms()
        pending = {entry: (consumer, deliveries) for entry, consumer, _, deliveries in rows}
        delivered_at = {entry: now - idle for entry, _, idle, _ in rows}
    (listing,) = yield [("XINFO", "CONSUMERS", key, name)]
    consumers = sorted(_pairs(consumer)[b"name"] for consumer in _check_reply(listing))
    last = group[b"last-delivered-id"]
    entries_read = group.get(b"entries-read")
    return ConsumerGroupState(last, consumers, pending, delivered_at, entries_read)


_COLLECTIONS: Final[dict[bytes, Callable[[RedisServer, bytes], ValueReader[Any]]]] = {
    b"list": _read_list,
    b"set": _read_set,
    b"hash": _read_hash,
    b"zset": _read_sorted_set,
    b"stream": _read_stream,
}


# -- writing


def write_commands(key: bytes, value: RedisValue | None, target: RedisServer) -> list[Command]:
    """Return the commands that replace ``key`` with ``value``, or delete it if that is None."""
    if value is None:
        return [("UNLINK", key)]
    kind, data, expires = value
    if kind == b"string":
        return [("SET", key, data) if expires is None else ("SET", key, data, "PXAT", expires)]
    result: list[Command] = [("UNLINK", key)]
    if kind == b"stream":
        result += _stream_commands(key, data, counters=target.supports_expiretime)
    elif kind == b"hash":
        result += [("HSET", key, *items) for items in _chunk_args(data.items())]
    elif kind == b"zset":
        scored = ((b"%r" % score, member) for member, score in data.items())
        result += [("ZADD", key, *items) for items in _chunk_args(scored)]
    else:
        name = "RPUSH" if kind == b"list" else "SADD"
        result += [(name, key, *items) for items in _chunk_args(zip(data))]
    return result if expires is None else [*result, ("PEXPIREAT", key, expires)]


def _chunk_args(elements: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
    """Flatten ``elements`` into argument lists that each fit into one command."""
    items: list[bytes] = []
    size = 0
    for element in elements:
        items += element
        size += sum(map(len, element))
        if len(items) >= CHUNK_ARGS or size >= CHUNK_BYTES:
            yield items
            items = []
            size = 0
    if items:
        yield items


def _stream_commands(key: bytes, stream: Stream, *, counters: bool) -> Iterator[Command]:
    """Yield the commands that recreate a stream.

    A consumer group's pending entries list may refer to deleted entries, but ``XCLAIM`` can add
    only existing entries to that list. Such entries are therefore added to the stream, claimed, and
    removed again. They are removed with ``XTRIM`` where possible, because it does not update
    ``max-deleted-entry-id``.
    """
    entries = stream.entries
    pending = set(chain.from_iterable(group.pending for group in stream.groups.values()))
    deleted = sorted(pending.difference(entry for entry, _ in entries), key=_parse_id)
    if deleted:
        entries = sorted(
            [*entries, *([x, [b"", b""]] for x in deleted)], key=lambda x: _parse_id(x[0])
        )
    for entry, items in entries:
        yield "XADD", key, entry, *items
    if not entries:
        yield "XGROUP", "CREATE", key, "empty", 0, "MKSTREAM"
        yield "XGROUP", "DESTROY", key, "empty"
    for name, group in stream.groups.items():
        yield "XGROUP", "CREATE", key, name, 0
        for consumer in group.consumers:
            yield "XGROUP", "CREATECONSUMER", key, name, consumer
        for entry, (consumer, deliveries) in group.pending.items():
            options = "TIME", group.delivered_at[entry], "RETRYCOUNT", deliveries, "FORCE", "JUSTID"
            yield "XCLAIM", key, name, consumer, 0, entry, *options
    if deleted and not stream.entries:
        yield "XTRIM", key, "MAXLEN", 0
    elif deleted:
        first = stream.entries[0][0]
        yield "XTRIM", key, "MINID", first
        for ids in _chunk_args([entry] for entry in deleted if _parse_id(entry) > _parse_id(first)):
            yield "XDEL", key, *ids
    if counters and stream.added is not None and stream.max_deleted is not None:
        header: Command = "ENTRIESADDED", stream.added, "MAXDELETEDID", stream.max_deleted
        yield "XSETID", key, stream.last_id, *header
    elif stream.last_id != b"0-0":
        yield "XSETID", key, stream.last_id
    for name, group in stream.groups.items():
        position: Command = "XGROUP", "SETID", key, name, group.last_delivered
        read = group.entries_read if counters else None
        yield position if read is None else (*position, "ENTRIESREAD", read)


# -- comparison


def difference(
    source: RedisValue | None, target: ReadResult, now_ms: int, slack_ms: int
) -> str | None:
    """Describe how the target value differs from the source value, or return None if they match.

    Keys that expire by ``now_ms`` are treated as deleted. Expiration times may differ by
    up to ``slack_ms``.
    """
    if source == target:
        return None
    if target is FIELD_TTLS:
        return "has field TTLs on the target"
    if isinstance(target, Unreadable):
        return source and f"cannot be read on the target: {target.reason}"
    source = _without_expired(source, now_ms)
    target = _without_expired(target, now_ms)
    if source is None:
        return target and "exists only on the target"
    if target is None:
        return MISSING
    if source.kind != target.kind:
        return (
            f"is a {source.kind.decode()} on the source but a {target.kind.decode()} on the target"
        )
    if source.data != target.data:
        return "has a different value on the target"
    if source.expires is None or target.expires is None:
        same_expiry = source.expires == target.expires
    else:
        same_expiry = abs(source.expires - target.expires) <= slack_ms
    return None if same_expiry else "has a different expiration time on the target"


def _without_expired(value: RedisValue | None, now_ms: int) -> RedisValue | None:
    if value is None or (value.expires is not None and value.expires <= now_ms):
        return None
    return value
