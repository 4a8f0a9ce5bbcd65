"""The RDB encodings of collections.

Every encoding that Redis has written since 4.0 can be read. A value is written in the oldest
encoding that can represent it.
"""

import struct
from collections.abc import Callable, Iterable, Sequence
from io import BytesIO
from itertools import chain, repeat
from math import isnan
from typing import Final

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.types.btree import walk_keys
from raftcache.cache.types.collection import Collection
from raftcache.cache.types.hashes import Hash
from raftcache.cache.types.lists import List
from raftcache.cache.types.meter import charge
from raftcache.cache.types.runs import RUN_ITEMS, append_in_runs, paced
from raftcache.cache.types.sets import Set
from raftcache.cache.types.sorted_sets import SortedSet
from raftcache.cache.types.streams import Stream
from raftcache.compat.redis.commands.rdb import streams
from raftcache.compat.redis.commands.rdb.packed import read_intset, read_listpack, read_ziplist
from raftcache.compat.redis.commands.rdb.payload import (
    BAD_FORMAT,
    PayloadReader,
    footer,
    length,
    require,
    string,
)

MAX_DUMP_BYTES: Final = 64 * 1024 * 1024
"""Limits a collection's payload to the default ``max_frame``, above which ``RESTORE`` fails."""
# The RDB types that raftcache writes.
LIST = 1
SET = 2
HASH = 4
SORTED_SET = 5

VALKEY_VERSION: Final = 80
"""The RDB version of Valkey 9. Valkey and Redis assign different meanings to type numbers from 22
up.
"""
_VALKEY_FIELD_TTL_TYPES: Final = (22,)
_REDIS_FIELD_TTL_TYPES: Final = (22, 23, 24, 25)
_DOUBLE: Final = struct.Struct("<d")
_PLAIN_NODE: Final = 1
"""Type of a quicklist node that holds a single large element."""


def dump_collection(value: Collection) -> bytes:
    rdb_type, version, chunks = _encode(value)
    output = BytesIO()
    size = output.write(bytes([rdb_type]))
    for count, chunk in enumerate(chunks, 1):
        size += output.write(chunk)
        if size > MAX_DUMP_BYTES:
            raise LimitError(
                f"ERR the payload of DUMP exceeds {MAX_DUMP_BYTES} bytes (max_dump_bytes); read"
                " the collection in ranges"
            )
        if not count % RUN_ITEMS:
            charge(RUN_ITEMS, 0)
    output.write(footer(version, output.getvalue()))  # ``getvalue`` does not copy
    return output.getvalue()


def _encode(value: Collection) -> tuple[int, int, Iterable[bytes]]:
    """Return the RDB type, the oldest RDB version that has it, and the encoded value in chunks."""

    def with_count(elements: Iterable[bytes]) -> Iterable[bytes]:
        return chain((length(len(value)),), elements)

    match value:
        case List():
            return LIST, 6, with_count(map(string, walk_keys(value.items)))
        case Set():
            return SET, 6, with_count(map(string, value))
        case SortedSet():
            scored = value.scored(reverse=True)  # the order that Redis loads fastest
            return SORTED_SET, 8, with_count(string(m) + _DOUBLE.pack(score) for m, score in scored)
        case Hash():
            return HASH, 6, with_count(map(string, chain.from_iterable(value.items())))
    assert isinstance(value, Stream)
    return streams.WITH_COUNTS, streams.VERSION, streams.encode_stream(value)


def read_collection(reader: PayloadReader) -> Collection:
    """Read a collection. A corrupt, oversized or unsupported one raises ``RedisError``."""
    valkey = reader.version >= VALKEY_VERSION
    if reader.format in (_VALKEY_FIELD_TTL_TYPES if valkey else _REDIS_FIELD_TTL_TYPES):
        raise RedisError(
            "ERR cannot restore the hash: raftcache does not support hash field TTLs; copy its"
            " fields with HGETALL and HSET"
        )
    read = (_READERS if valkey else _REDIS_READERS).get(reader.format)
    if read is None:
        raise RedisError(f"{BAD_FORMAT}: RDB type {reader.format} is not supported")
    try:
        value = read(reader)
    except LookupError, ValueError, OverflowError, struct.error:
        raise RedisError(BAD_FORMAT) from None
    reader.charge(0)
    require(value.exists)
    return value


def _read_strings(reader: PayloadReader, per_item: int = 1) -> list[bytes]:
    return [reader.string() for _ in paced(range(per_item * len(reader.count(per_item))))]


def _make_list(elements: list[bytes]) -> List:
    collection = List()
    append_in_runs(collection.items, elements, repeat(b""))
    return collection


def _read_quicklist_node(reader: PayloadReader) -> list[bytes]:
    return [reader.string()] if reader.length() == _PLAIN_NODE else read_listpack(reader)


def _make_set(members: list[bytes]) -> Set:
    collection = Set.of(paced(members))
    require(len(collection) == len(members))
    return collection


def _to_dict(strings: Sequence[bytes]) -> dict[bytes, bytes]:
    """Convert alternating names and values to a dictionary, rejecting duplicate names."""
    pairs = dict(zip(paced(strings[::2]), strings[1::2], strict=True))
    require(2 * len(pairs) == len(strings))
    return pairs


def _make_sorted_set(scored: Sequence[tuple[bytes, float]]) -> SortedSet:
    require(len(dict(paced(scored))) == len(scored))
    require(not any(isnan(score) for _, score in paced(scored)))
    return SortedSet.of(scored)


def _read_binary_scores(reader: PayloadReader) -> SortedSet:
    scored = [(reader.string(), _DOUBLE.unpack(reader.take(8))[0]) for _ in paced(reader.count())]
    return _make_sorted_set(scored)


def _parse_text_scores(strings: Sequence[bytes]) -> SortedSet:
    return _make_sorted_set(
        [(member, float(text[:128])) for member, text in paced(_to_dict(strings).items())]
    )


def _make_hash(strings: Sequence[bytes]) -> Hash:
    collection = Hash()
    collection.fill(_to_dict(strings))
    return collection


_READERS: Final[dict[int, Callable[[PayloadReader], Collection]]] = {
    LIST: lambda reader: _make_list(_read_strings(reader)),
    SET: lambda reader: _make_set(_read_strings(reader)),
    HASH: lambda reader: _make_hash(_read_strings(reader, 2)),
    SORTED_SET: _read_binary_scores,
    11: lambda reader: _make_set(read_intset(reader)),
    12: lambda reader: _parse_text_scores(read_ziplist(reader)),
    13: lambda reader: _make_hash(read_ziplist(reader)),
    14: lambda reader: _make_list(
        [each for _ in paced(reader.count()) for each in read_ziplist(reader)]
    ),
    16: lambda reader: _make_hash(read_listpack(reader)),
    17: lambda reader: _parse_text_scores(read_listpack(reader)),
    18: lambda reader: _make_list(
        [each for _ in paced(reader.count()) for each in _read_quicklist_node(reader)]
    ),
    20: lambda reader: _make_set(read_listpack(reader)),
    **dict.fromkeys((streams.OLDEST, streams.WITH_COUNTS, streams.WITH_ACTIVITY), streams.read),
}
"""The reader for each of Redis's ``RDB_TYPE_*`` constants."""
_REDIS_READERS: Final = _READERS | dict.fromkeys(
    (streams.WITH_PRODUCERS, streams.WITH_RELEASED), streams.read
)
