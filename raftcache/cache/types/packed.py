"""The compact form in which a table stores a collection.

Most collections are small, and the objects of a ``Collection`` would need several times the memory
of its elements. A table therefore stores each small part inline, as Redis does with listpacks, and
keeps only the root of the tree of a larger part. Every access creates a new ``Collection``, in time
that is independent of the collection's size.

Packing affects neither results nor ``Collection.size``. If all parts are small, the packed bytes
depend only on the elements. Snapshots contain this *inline form*.
"""

from __future__ import annotations

import struct
from contextlib import suppress
from itertools import accumulate, chain
from typing import Any, Final

import msgspec

from raftcache.cache.types.btree import Node, PythonElements
from raftcache.cache.types.collection import ELEMENT_BYTES, LEAF_PART_BYTES, TYPES, Collection

INLINE_PART_BYTES = LEAF_PART_BYTES
"""Maximum size of an inline part, including ``ELEMENT_BYTES`` per element."""
_HEADER_BYTES: Final = 3
_PART_HEADER: Final = struct.Struct("<HH")


class Packed(msgspec.Struct, frozen=True, gc=False):
    """A collection in the compact form in which a table stores it."""

    data: bytes
    """A header of 3 bytes, followed by the inline parts.

    The header is the type number, a bit mask of the inline parts and a bit mask of the parts in
    ``roots``. The remaining parts are empty. An inline part consists of the number of elements,
    their total length, the offset of each key and value, and then the keys and values. These
    numbers have 16 bits and are little-endian, like all machines that the C extension supports.
    """
    roots: tuple[Node, ...]
    size: int
    """The collection's size in bytes, as counted toward the memory budget (``Collection.size``)."""

    @classmethod
    def of(cls, collection: Collection, inline_bytes: int = 0) -> Packed:
        """Pack a collection, after converting its containers to pure Python."""
        collection.convert_to_python()
        parts: list[Any] = collection.parts
        header = bytearray((collection.number, 0, 0))
        chunks = []
        roots = []
        for index, part in enumerate(parts):
            root = part.root
            if root.size + ELEMENT_BYTES * root.count > (inline_bytes or INLINE_PART_BYTES):
                header[2] |= 1 << index
                roots.append(root)
            elif root.count:
                header[1] |= 1 << index
                strings = [*chain.from_iterable(part.between(0, root.count))]
                offsets = accumulate(map(len, strings[:-1]), initial=0)
                chunks.append(struct.pack(f"<{2 + len(strings)}H", root.count, root.size, *offsets))
                chunks += strings
        return cls(b"".join((header, *chunks)), tuple(roots), collection.size)

    def unpack(self) -> Collection:
        """Return a new ``Collection`` with these contents. The work is not metered."""
        data = self.data
        roots = iter(self.roots)
        offset = _HEADER_BYTES
        kind = TYPES[data[0]]
        collection = object.__new__(kind)
        for index, slot in enumerate(kind.__slots__):
            part = PythonElements()
            if data[2] >> index & 1:
                part.root = next(roots)
            elif data[1] >> index & 1:
                count, size = _PART_HEADER.unpack_from(data, offset)
                if size + ELEMENT_BYTES * count > LEAF_PART_BYTES:
                    raise ValueError("invalid packed collection")
                starts = struct.unpack_from(f"<{2 * count}H", data, offset + _PART_HEADER.size)
                offset += _PART_HEADER.size + ELEMENT_BYTES * count + size
                body = data[offset - size : offset]
                strings = map(body.__getitem__, map(slice, starts, (*starts[1:], size)))
                part.root = Node([*zip(strings, strings, strict=True)], leaf=True)
            setattr(collection, slot, part)
        return collection


def inline_form(collection: Collection) -> bytes | None:
    """Return the inline form, or None if a part is too large."""
    if any(part.size + ELEMENT_BYTES * len(part) > LEAF_PART_BYTES for part in collection.parts):
        return None
    return Packed.of(collection.copy(), LEAF_PART_BYTES).data


def from_inline_form(data: bytes) -> Collection:
    """Return the collection with this inline form, or raise ``ValueError`` if there is none."""
    with suppress(LookupError, StopIteration, struct.error):
        collection = Packed(data, (), 0).unpack()
        if inline_form(collection) == data:
            return collection
    raise ValueError("invalid packed collection")
