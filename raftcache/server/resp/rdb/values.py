"""Collections in dumps. They are read in the formats that Redis has written since 4.0, and are
written in the oldest one that can hold them."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from math import isnan
from typing import Final

from raftcache.cache.commands.context import MAX_COMMAND_ELEMENTS, too_many_elements
from raftcache.cache.commands.hashes import Hash
from raftcache.cache.commands.lists import List
from raftcache.cache.commands.sets import Set
from raftcache.cache.commands.sorted_sets import SortedSet
from raftcache.cache.commands.streams.stream import Stream
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX
from raftcache.cache.types.collection import Collection
from raftcache.server.resp.rdb import streams
from raftcache.server.resp.rdb.packed import read_intset, read_listpack, read_ziplist
from raftcache.server.resp.rdb.payload import BAD, Reader, footer, length, require, string

LIST, SET, HASH, SORTED_SET, EXPIRING_HASH = 1, 2, 4, 5, 22
"""The formats that are written."""
VALKEY_VERSION: Final = 80
"""Valkey 9's. From ``EXPIRING_HASH`` on, its formats are others than Redis's of the same number."""
_DOUBLE: Final = struct.Struct("<d")
_TIME: Final = struct.Struct("<q")
_PLAIN_NODE: Final = 1
"""A node of a list that is one long element."""


def dump_of(value: Collection) -> bytes:
    """The dump of a collection."""
    form, version, body = _written(value)
    head = bytes([form])
    return head + body + footer(version, head, body)


def _written(value: Collection) -> tuple[int, int, bytes]:
    """The format, the earliest version that knows it, and the value in it."""

    def counted(elements: Iterable[bytes]) -> bytes:
        return length(len(value)) + b"".join(elements)

    match value:
        case List():
            return LIST, 6, counted(map(string, value.items.keys()))
        case Set():
            return SET, 6, counted(map(string, value))
        case SortedSet():
            scored = value.scored(reverse=True)  # which Redis inserts most quickly
            return SORTED_SET, 8, counted(string(m) + _DOUBLE.pack(score) for m, score in scored)
        case Hash() if not value.deadlines:
            return HASH, 6, counted(map(string, chain.from_iterable(value.items())))
        case Hash():
            fields = (
                string(field) + string(text) + _TIME.pack(value.deadline(field) or -1)
                for field, text in value.items()
            )
            return EXPIRING_HASH, VALKEY_VERSION, counted(fields)
    assert isinstance(value, Stream)
    return streams.WITH_COUNTS, streams.VERSION, streams.written(value)


def read_collection(reader: Reader) -> Collection:
    """The collection of a dump. ``RedisError``: it is damaged, too large, or in another format."""
    own = _OF_VALKEY if reader.version >= VALKEY_VERSION else _OF_REDIS
    read = _READERS.get(reader.format) or own.get(reader.format)
    if read is None:
        raise RedisError(f"{BAD}: raftcache does not read values of RDB type {reader.format}")
    try:
        value = read(reader)
    except (LookupError, ValueError, OverflowError, struct.error):
        raise RedisError(BAD) from None
    reader.charge(0)
    require(value.exists)
    return value


def _few(count: int) -> None:
    if count > MAX_COMMAND_ELEMENTS:
        raise too_many_elements("the dump has")


def _count(reader: Reader, strings: int = 1) -> range:
    count = reader.count(strings)
    _few(len(count))
    return count


def _strings(reader: Reader, each: int = 1) -> list[bytes]:
    return [reader.string() for _ in range(each * len(_count(reader, each)))]


def _list(elements: list[bytes]) -> List:
    _few(len(elements))
    made = List()
    made.items.extend(elements, [b""] * len(elements))
    return made


def _node(reader: Reader) -> list[bytes]:
    return [reader.string()] if reader.length() == _PLAIN_NODE else read_listpack(reader)


def _set(members: list[bytes]) -> Set:
    _few(len(members))
    made = Set.of(members)
    require(len(made) == len(members))
    return made


def _paired(strings: Sequence[bytes]) -> dict[bytes, bytes]:
    """Names, which all differ, and values in turn."""
    _few(len(strings) // 2)
    pairs = dict(zip(strings[::2], strings[1::2], strict=True))
    require(2 * len(pairs) == len(strings))
    return pairs


def _sorted_set(scored: Sequence[tuple[bytes, float]]) -> SortedSet:
    require(len(dict(scored)) == len(scored) and not any(isnan(score) for _, score in scored))
    return SortedSet.of(scored)


def _binary_scores(reader: Reader) -> SortedSet:
    scored = [(reader.string(), _DOUBLE.unpack(reader.take(8))[0]) for _ in _count(reader)]
    return _sorted_set(scored)


def _written_scores(strings: Sequence[bytes]) -> SortedSet:
    return _sorted_set([(member, float(text[:128])) for member, text in _paired(strings).items()])


def _hash(strings: Sequence[bytes]) -> Hash:
    made = Hash()
    made.fill(_paired(strings))
    return made


def _expiring_hash(fields: Sequence[tuple[bytes, bytes, int]]) -> Hash:
    """``fields``: each with its value and its deadline, 0 if it has none."""
    made = _hash([text for field in fields for text in field[:2]])
    for field, _, deadline in fields:
        require(0 <= deadline <= INT64_MAX)
        made.set_deadline(field, deadline)
    return made


def _valkey_hash(reader: Reader) -> Hash:
    fields = [(reader.string(), reader.string(), reader.time()) for _ in _count(reader, 3)]
    return _expiring_hash([(name, text, 0 if at == -1 else at or 1) for name, text, at in fields])


def _redis_hash(reader: Reader) -> Hash:
    before = reader.time() - 1
    fields = [(reader.length(), reader.string(), reader.string()) for _ in _count(reader, 3)]
    return _expiring_hash([(name, text, later and before + later) for later, name, text in fields])


def _small_redis_hash(reader: Reader) -> Hash:
    reader.time()  # the earliest deadline
    strings = read_listpack(reader)
    deadlines = (int(text[:32]) for text in strings[2::3])
    return _expiring_hash(list(zip(strings[::3], strings[1::3], deadlines, strict=True)))


_READERS: Final[dict[int, Callable[[Reader], Collection]]] = {
    LIST: lambda reader: _list(_strings(reader)),
    SET: lambda reader: _set(_strings(reader)),
    HASH: lambda reader: _hash(_strings(reader, 2)),
    SORTED_SET: _binary_scores,
    11: lambda reader: _set(read_intset(reader)),
    12: lambda reader: _written_scores(read_ziplist(reader)),
    13: lambda reader: _hash(read_ziplist(reader)),
    14: lambda reader: _list([each for _ in _count(reader) for each in read_ziplist(reader)]),
    16: lambda reader: _hash(read_listpack(reader)),
    17: lambda reader: _written_scores(read_listpack(reader)),
    18: lambda reader: _list([each for _ in _count(reader) for each in _node(reader)]),
    20: lambda reader: _set(read_listpack(reader)),
    **dict.fromkeys((streams.OLDEST, streams.WITH_COUNTS, streams.WITH_ACTIVITY), streams.read),
}
"""By Redis's ``RDB_TYPE_...``."""
_OF_VALKEY: Final = {EXPIRING_HASH: _valkey_hash}
_OF_REDIS: Final[dict[int, Callable[[Reader], Collection]]] = {
    24: _redis_hash,
    25: _small_redis_hash,
    **dict.fromkeys((streams.WITH_PRODUCERS, streams.WITH_RELEASED), streams.read),
}
