"""The base class of all non-string values, such as hashes and lists.

A collection keeps all its state in a few ``Elements`` containers, its *parts*. Copying, size
accounting, snapshots and transfer to other groups therefore work the same way for every type. A
stored collection is immutable: a write modifies a copy that shares almost all its memory. Tables
store collections in a more compact form (see ``native/storage/packed.h``).
"""

from collections.abc import Iterator, Sequence
from typing import Any, ClassVar, Final

import msgspec

from raftcache.cache.types.btree import walk
from raftcache.cache.types.meter import charge, join_in_steps
from raftcache.native import core

_PATCHED_SPLICES: Final = 1024
"""Number of logged changes that ``Collection.patch`` applies before it lets the event loop run."""

Value = Any
"""A stored value: ``bytes`` or a ``Collection``."""
Chunk = tuple[int, int, list[bytes], list[bytes]]
"""Consecutive elements of one part: (type number, index of the part, keys, values)."""

TYPES: Final[dict[int, type[Collection]]] = {}
"""All collection types, by type number."""


class Collection(core.Collection):
    """The base class of the collection types.

    A subclass names its ``parts``, which become attributes that hold ``Elements``. Their order and
    the type's ``number`` are part of the snapshot format and must never change.
    """

    __slots__ = ()
    name: ClassVar[str]
    """The type name that ``TYPE`` returns."""
    number: ClassVar[int]
    part_names: ClassVar[tuple[str, ...]]
    queue: ClassVar[bool]
    """Whether job queues use this type, so that ``cache-*`` policies pin it unless it has a TTL."""

    def __init_subclass__(cls, name: str, number: int, parts: str, queue: bool = False) -> None:
        cls.name = name
        cls.number = number
        cls.queue = queue
        cls.part_names = tuple(parts.split())
        if TYPES.setdefault(number, cls) is not cls:
            raise ValueError(
                f"{name}: type number {number} is already used by {TYPES[number].name}"
            )
        core.declare_collection(cls, number, queue, cls.part_names)

    def __eq__(self, other: object) -> bool:
        return type(other) is type(self) and pack(self) == pack(other)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"{type(self).__name__}{[part.items(0, 8) for part in self.parts]}"

    def encoding(self) -> str:
        """Return the encoding that Redis would use (``OBJECT ENCODING``)."""
        raise NotImplementedError

    def patch(self, splices: Sequence[bytes]) -> None:
        """Apply the result of ``splices``, or raise ``ValueError`` if it is malformed."""
        for part, each in zip(self.parts, splices, strict=True):
            count = _PATCHED_SPLICES if len(each) <= _PACKED_BYTES else 4  # elements may be large
            start = 0
            offset = part.patch(each, 0, count) if each else 0
            while offset < len(each):
                charge(count, offset - start)
                start, offset = offset, part.patch(each, offset, count)


def length_of(value: Value) -> int:
    """Return the size of a value in bytes, as counted toward the memory budget."""
    return len(value) if type(value) is bytes else value.size


def type_name(number: int) -> str:
    """Return the name of the type with this number, where 0 is ``string``."""
    return TYPES[number].name if number else "string"


def chunks_of(collection: Collection, max_elements: int, max_bytes: int) -> Iterator[Chunk]:
    """Yield at least one chunk. A chunk ends once it reaches either limit."""
    number = collection.number
    yielded = False
    for index, part in enumerate(collection.parts):
        if 0 < len(part) <= max_elements and part.size <= max_bytes:
            yielded = True
            yield number, index, part.keys(), part.values()
            continue
        keys = []
        values = []
        size = 0
        for remaining, (key, value) in zip(range(len(part) - 1, -1, -1), walk(part), strict=True):
            keys.append(key)
            values.append(value)
            size += len(key) + len(value)
            if not remaining or size >= max_bytes or len(keys) >= max_elements:
                yielded = True
                yield number, index, keys, values
                keys = []
                values = []
                size = 0
    if not yielded:
        yield number, 0, [], []


def append_chunk(collection: Collection | None, chunk: Chunk) -> Collection:
    """Append a chunk to ``collection`` or to a new one. Raise ``ValueError`` if it is invalid."""
    number, index, keys, values = chunk
    kind = TYPES.get(number)
    if kind is None or not 0 <= index < len(kind.part_names) or len(keys) != len(values):
        raise ValueError(f"invalid chunk in a serialized collection (type number {number})")
    collection = kind() if collection is None else collection
    if type(collection) is not kind:
        raise ValueError(f"chunk of a {kind.name} cannot be added to a {collection.name}")
    collection.parts[index].extend(keys, values)
    return collection


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
_decode_chunk: Final = msgspec.msgpack.Decoder(Chunk).decode
_PACKED_ELEMENTS: Final = 4096
_PACKED_BYTES: Final = 1024 * 1024
"""Size of the chunks in which ``pack`` and ``unpack`` work. The event loop can run between chunks.
"""


def pack(collection: Collection) -> bytes:
    """Serialize a collection as a MessagePack array of chunks."""
    chunks = [*map(_encode, chunks_of(collection, _PACKED_ELEMENTS, _PACKED_BYTES))]
    return join_in_steps([array_header(len(chunks)), *chunks])


def array_header(length: int) -> bytes:
    """Return the MessagePack header of an array with ``length`` items."""
    return _encode([msgspec.Raw(b"")] * length)


def unpack(data: bytes) -> Collection:
    """Deserialize the output of ``pack``, or raise ``ValueError``."""
    collection = None
    try:
        for chunk in _decode(data):
            collection = append_chunk(collection, _decode_chunk(chunk))
    except msgspec.MsgspecError as error:
        raise ValueError(str(error)) from None
    if collection is None:
        raise ValueError("serialized collection has no chunks")
    return collection


class WaitCondition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The availability of elements in ``key``, whose ``Collection.number`` must be ``kind``.

    For a stream, these are the entries not yet delivered to the consumer group ``group`` or,
    without a group, the entries after the packed ID ``after``.
    """

    key: bytes
    kind: int
    after: bytes = b""
    group: bytes | None = None
