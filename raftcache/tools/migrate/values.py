"""Values of any size as Python's own, and the commands that read and write them in pieces.

A reader is a generator: it yields commands and is sent their replies, so that the readers of many
keys share each round trip. A value that changes while it is read may come out as none that the key
ever had; the change is heard of, and the key is read again.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Final, NamedTuple, TypeVar

from hiredis import ReplyError

from raftcache.tools.migrate.servers import Command, Server

PIECE_ELEMENTS: Final = 1000
"""Elements that one command reads."""
PIECE_WORDS: Final = 250
PIECE_BYTES: Final = 512 * 1024
"""Words and bytes beyond which one command names no further element: raftcache does up to 256 words
in C."""
DATE_SLACK_MS: Final = 2000
"""Difference that expiry dates may have where a server tells only the time that is left."""
MISSING: Final = "is missing at the target"

T = TypeVar("T")
Reader = Generator[Sequence[Command], list[Any], T]
EntryId = tuple[int, int]


class Value(NamedTuple):
    """A key's value. Dates are Unix times in milliseconds."""

    kind: bytes
    """As ``TYPE`` says."""
    data: Any
    """``bytes``, a ``list``, a ``dict`` by member or by field, or a ``Stream``."""
    expires: int | None = None
    field_dates: dict[bytes, int] | None = None


class Unreadable(NamedTuple):
    """A key whose value cannot be had."""

    reason: str


Found = Value | Unreadable | None


@dataclass(slots=True)
class Group:
    """A consumer group."""

    last_delivered: bytes
    consumers: list[bytes]
    pending: dict[bytes, tuple[bytes, int]]
    """The consumer of each pending entry, and how often that was delivered."""
    delivered_at: dict[bytes, int] = field(compare=False, repr=False)
    entries_read: int | None = field(compare=False, repr=False)


@dataclass(slots=True)
class Stream:
    """A stream. Servers before Redis 7 have no counters, so these are not compared."""

    last_id: bytes
    groups: dict[bytes, Group]
    entries: list[list[Any]] = field(repr=False)
    """Each is an ID and a list of fields and values in turn."""
    added: int | None = field(compare=False, repr=False)
    max_deleted: bytes | None = field(compare=False, repr=False)

    @property
    def fingerprint(self) -> int:
        """Another number when anything but the entries is different."""
        return hash(repr(self))


def is_large(value: Value | None) -> bool:
    """Whether a value takes many round trips."""
    if value is None or value.kind == b"string":
        return False
    elements = value.data.entries if value.kind == b"stream" else value.data
    return len(elements) > 10 * PIECE_ELEMENTS


# -- reading


async def read(
    server: Server, database: int, keys: Sequence[bytes], kinds: Sequence[Any]
) -> list[Found]:
    """The values of keys. ``kinds``: what ``TYPE`` is likely to say of each, or ``None``."""
    readers = [_value(server, key, kind) for key, kind in zip(keys, kinds, strict=True)]
    return await _together(server, database, keys, readers)


async def fingerprints(server: Server, database: int, keys: Sequence[bytes]) -> list[int | None]:
    """``Stream.fingerprint`` of each key; ``None`` where there is no stream."""

    def fingerprint(key: bytes) -> Reader[int | None]:
        try:
            return (yield from _without_entries(server, key)).fingerprint
        except ReplyError:
            return None

    return await _together(server, database, keys, [*map(fingerprint, keys)])


async def _together(
    server: Server, database: int, keys: Sequence[bytes], readers: Sequence[Reader[T]]
) -> list[T]:
    """Run readers to their ends, with one pipeline for the next step of all."""
    results: list[Any] = [None] * len(keys)
    places: Sequence[int] = range(len(keys))
    replies: Sequence[Any] = [None] * len(keys)
    while places:
        going_on, jobs = [], []
        for place, reply in zip(places, replies, strict=True):
            try:
                jobs.append((keys[place], readers[place].send(reply)))
                going_on.append(place)
            except StopIteration as end:
                results[place] = end.value
        places, replies = going_on, await server.run(database, jobs)
    return results


def _ok(reply: Any) -> Any:
    if isinstance(reply, ReplyError):
        raise reply
    return reply


def _value(server: Server, key: bytes, kind: Any) -> Reader[Found]:
    date_command = "PEXPIRETIME" if server.knows_dates else "PTTL", key
    for _ in range(5):
        try:
            if kind is None:
                (kind,) = yield [("TYPE", key)]
            field_dates = None
            if kind == b"string":
                data, date = yield [("GET", key), date_command]
                if _ok(data) is None:
                    return None
            elif _ok(kind) == b"none":
                return None
            elif kind in _COLLECTIONS:
                data = yield from _COLLECTIONS[kind](server, key)
                if not data:
                    return None
                if kind == b"hash" and server.knows_field_dates:
                    field_dates = yield from _field_dates(key, data)
                (date,) = yield [date_command]
            else:
                return Unreadable(f"its type {kind.decode(errors='replace')} is a module's")
            if _ok(date) == -2 or not (data or kind == b"string"):
                return None
            since = 0 if server.knows_dates else server.now_ms()
            return Value(kind, data, None if date < 0 else since + date, field_dates)
        except ReplyError as error:
            kind, reason = None, str(error)
            if not any(x in reason for x in ("WRONGTYPE", "NOGROUP", "no such key")):
                break  # else the key has another type by now
    return Unreadable(reason)


def _piece(command: Callable[[int], Command]) -> Reader[tuple[Any, int]]:
    """The reply to a command for so many elements, and their number: fewer than usual if raftcache
    refuses a reply of that size."""
    count = PIECE_ELEMENTS
    while True:
        (reply,) = yield [command(count)]
        if count == 1 or not (isinstance(reply, ReplyError) and "max_answer_bytes" in str(reply)):
            return _ok(reply), count
        count = max(1, count // 4)


def _list(server: Server, key: bytes) -> Reader[list[bytes]]:
    elements: list[bytes] = []
    while True:
        piece, count = yield from _piece(
            lambda count: ("LRANGE", key, len(elements), len(elements) + count - 1)
        )
        elements.extend(piece)
        if len(piece) < count:
            return elements


def _scanned(name: str, key: bytes) -> Reader[list[bytes]]:
    words: list[bytes] = []
    cursor = b"0"
    while True:
        (cursor, piece), _ = yield from _piece(lambda count: (name, key, cursor, "COUNT", count))  # noqa: B023
        words += piece
        if cursor == b"0":
            return words


def _pairs(words: Sequence[Any]) -> dict[bytes, Any]:
    return dict(zip(words[::2], words[1::2], strict=True))


def _set(server: Server, key: bytes) -> Reader[dict[bytes, None]]:
    """A ``dict``, since small sets keep the order of their members."""
    return dict.fromkeys((yield from _scanned("SSCAN", key)))


def _hash(server: Server, key: bytes) -> Reader[dict[bytes, bytes]]:
    return _pairs((yield from _scanned("HSCAN", key)))


def _sorted_set(server: Server, key: bytes) -> Reader[dict[bytes, float]]:
    """By rank: ``ZSCAN`` of some versions rounds scores."""
    scores: dict[bytes, float] = {}
    start = 0
    while True:
        piece, count = yield from _piece(
            lambda count: ("ZRANGE", key, start, start + count - 1, "WITHSCORES")  # noqa: B023
        )
        scores.update(zip(piece[::2], map(float, piece[1::2]), strict=True))
        start += count
        if len(piece) < 2 * count:
            return scores


def _field_dates(key: bytes, fields: dict[bytes, bytes]) -> Reader[dict[bytes, int] | None]:
    """The dates of the fields that have one. Those that have expired by now are removed."""
    dates = {}
    every = [*fields]
    for start in range(0, len(every), PIECE_ELEMENTS):
        names = every[start : start + PIECE_ELEMENTS]
        (reply,) = yield [("HPEXPIRETIME", key, "FIELDS", len(names), *names)]
        for name, date in zip(names, _ok(reply) or [-2] * len(names), strict=True):
            if date == -2:
                del fields[name]
            elif date >= 0:
                dates[name] = date
    return dates or None


def _id(text: bytes) -> EntryId:
    ms, _, sequence = text.partition(b"-")
    return int(ms), int(sequence)


def _by_id(command: Callable[[str, int], Command]) -> Reader[list[list[Any]]]:
    """All rows of ``XRANGE`` or ``XPENDING``, whose command is made of a first ID and a count."""
    rows: list[list[Any]] = []
    start = "-"
    while True:
        piece, count = yield from _piece(lambda count: command(start, count))  # noqa: B023
        rows += piece
        if len(piece) < count:
            return rows
        ms, sequence = _id(piece[-1][0])
        ms, sequence = divmod((ms << 64 | sequence) + 1, 2**64)
        if ms >> 64:
            return rows
        start = f"{ms}-{sequence}"


def _stream(server: Server, key: bytes) -> Reader[Stream]:
    entries = yield from _by_id(lambda start, count: ("XRANGE", key, start, "+", "COUNT", count))
    stream = yield from _without_entries(server, key)
    stream.entries = entries
    return stream


def _without_entries(server: Server, key: bytes) -> Reader[Stream]:
    """The header is read last, so that its last ID is none before those of the rest."""
    (listed,) = yield [("XINFO", "GROUPS", key)]
    groups = {}
    for group in sorted(map(_pairs, _ok(listed)), key=lambda group: group[b"name"]):
        groups[group[b"name"]] = yield from _group(server, key, group)
    (reply,) = yield [("XINFO", "STREAM", key)]
    header = _pairs(_ok(reply))
    counters = header.get(b"entries-added"), header.get(b"max-deleted-entry-id")
    return Stream(header[b"last-generated-id"], groups, [], *counters)


def _group(server: Server, key: bytes, group: dict[bytes, Any]) -> Reader[Group]:
    name, delivered_at = group[b"name"], {}
    pending = {}
    if group[b"pending"]:
        rows = yield from _by_id(lambda start, count: ("XPENDING", key, name, start, "+", count))
        now = server.now_ms()
        pending = {entry: (consumer, deliveries) for entry, consumer, _, deliveries in rows}
        delivered_at = {entry: now - idle for entry, _, idle, _ in rows}
    (listed,) = yield [("XINFO", "CONSUMERS", key, name)]
    consumers = sorted(_pairs(consumer)[b"name"] for consumer in _ok(listed))
    last, entries_read = group[b"last-delivered-id"], group.get(b"entries-read")
    return Group(last, consumers, pending, delivered_at, entries_read)


_COLLECTIONS: Final[dict[bytes, Callable[[Server, bytes], Reader[Any]]]] = {
    b"list": _list,
    b"set": _set,
    b"hash": _hash,
    b"zset": _sorted_set,
    b"stream": _stream,
}


# -- writing


def commands(key: bytes, value: Value | None, target: Server) -> list[Command]:
    """The commands that give a key this value, whatever it had."""
    if value is None:
        return [("UNLINK", key)]
    kind, data, expires, field_dates = value
    if kind == b"string":
        return [("SET", key, data) if expires is None else ("SET", key, data, "PXAT", expires)]
    made: list[Command] = [("UNLINK", key)]
    if kind == b"stream":
        made += _stream_commands(key, data, counters=target.knows_dates)
    elif kind == b"hash":
        made += [("HSET", key, *words) for words in _pieces(data.items())]
    elif kind == b"zset":
        scored = ((b"%r" % score, member) for member, score in data.items())
        made += [("ZADD", key, *words) for words in _pieces(scored)]
    else:
        name = "RPUSH" if kind == b"list" else "SADD"
        made += [(name, key, *words) for words in _pieces(zip(data))]
    by_date: dict[int, list[bytes]] = {}
    for field_name, date in (field_dates or {}).items():
        by_date.setdefault(date, []).append(field_name)
    for date, names in by_date.items():
        made += [("HPEXPIREAT", key, date, "FIELDS", len(x), *x) for x in _pieces(zip(names))]
    return made if expires is None else [*made, ("PEXPIREAT", key, expires)]


def _pieces(elements: Iterable[Sequence[bytes]]) -> Iterator[list[bytes]]:
    """The words of elements, as many at a time as one command takes."""
    words: list[bytes] = []
    size = 0
    for element in elements:
        words += element
        size += sum(map(len, element))
        if len(words) >= PIECE_WORDS or size >= PIECE_BYTES:
            yield words
            words, size = [], 0
    if words:
        yield words


def _stream_commands(key: bytes, stream: Stream, *, counters: bool) -> Iterator[Command]:
    """Only an entry that exists can be made pending. So those that are pending and were deleted
    are added, too, and go again: by ``XTRIM`` where they can, which ``max-deleted-entry-id`` does
    not count."""
    entries = stream.entries
    pending = set(chain.from_iterable(group.pending for group in stream.groups.values()))
    deleted = sorted(pending.difference(entry for entry, _ in entries), key=_id)
    if deleted:
        entries = sorted([*entries, *([x, [b"", b""]] for x in deleted)], key=lambda x: _id(x[0]))
    for entry, words in entries:
        yield "XADD", key, entry, *words
    if not entries:
        yield "XGROUP", "CREATE", key, "empty", 0, "MKSTREAM"
        yield "XGROUP", "DESTROY", key, "empty"
    for name, group in stream.groups.items():
        yield "XGROUP", "CREATE", key, name, 0
        for consumer in group.consumers:
            yield "XGROUP", "CREATECONSUMER", key, name, consumer
        for entry, (consumer, deliveries) in group.pending.items():
            how = "TIME", group.delivered_at[entry], "RETRYCOUNT", deliveries, "FORCE", "JUSTID"
            yield "XCLAIM", key, name, consumer, 0, entry, *how
    if deleted and not stream.entries:
        yield "XTRIM", key, "MAXLEN", 0
    elif deleted:
        first = stream.entries[0][0]
        yield "XTRIM", key, "MINID", first
        for ids in _pieces([entry] for entry in deleted if _id(entry) > _id(first)):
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


# -- comparing


def difference(source: Value | None, target: Found, now_ms: int, slack_ms: int) -> str | None:
    """How the target's value differs, if it does. What expires by ``now_ms`` is as good as gone;
    dates may differ by ``slack_ms``."""
    if source == target:
        return None
    if isinstance(target, Unreadable):
        return source and f"cannot be read at the target: {target.reason}"
    source, target = _lasting(source, now_ms), _lasting(target, now_ms)
    if source is None:
        return target and "is only at the target"
    if target is None:
        return MISSING
    if source.kind != target.kind:
        return f"is a {source.kind.decode()}, but a {target.kind.decode()} at the target"
    if source.data != target.data:
        return "has another value at the target"
    if source.field_dates != target.field_dates:
        return "has fields with other expiry dates at the target"
    if source.expires is None or target.expires is None:
        same_date = source.expires == target.expires
    else:
        same_date = abs(source.expires - target.expires) <= slack_ms
    return None if same_date else "has another expiry date at the target"


def _lasting(value: Value | None, now_ms: int) -> Value | None:
    if value is None or (value.expires is not None and value.expires <= now_ms):
        return None
    if not value.field_dates:
        return value
    dates = {name: date for name, date in value.field_dates.items() if date > now_ms}
    gone = value.field_dates.keys() - dates.keys()
    fields = {name: text for name, text in value.data.items() if name not in gone}
    return Value(value.kind, fields, value.expires, dates or None) if fields else None
