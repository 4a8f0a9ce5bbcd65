"""Listpacks, ziplists and intsets: the compact encodings of small Redis collections.

Listpacks (https://github.com/antirez/listpack/blob/master/listpack.md) replaced ziplists in Redis
7. Integer elements are decoded to decimal strings.
"""

from collections.abc import Sequence
from typing import Final

from raftcache.cache.types.runs import paced
from raftcache.compat.redis.commands.rdb.payload import PayloadReader, require

_END: Final = 0xFF
_UNKNOWN_COUNT: Final = 0xFFFF
"""Element count in a header that means 65,535 or more."""
_AMBIGUOUS_SIZES: Final = (2**14 - 1, 2**21 - 1)
_LISTPACK_INTEGERS: Final = {0xF1: 2, 0xF2: 3, 0xF3: 4, 0xF4: 8}
_ZIPLIST_INTEGERS: Final = {0xFE: 1, 0xC0: 2, 0xF0: 3, 0xD0: 4, 0xE0: 8}
"""Size of an integer in bytes, by its encoding byte."""


def _decode_integer(data: bytes) -> bytes:
    return b"%d" % int.from_bytes(data, "little", signed=True)


def _read_container(reader: PayloadReader, header_bytes: int) -> tuple[bytes, int]:
    """Read a listpack or ziplist, validate its header, and return its data and element count."""
    data = reader.string()
    require(len(data) > header_bytes and int.from_bytes(data[:4], "little") == len(data))
    require(data[-1] == _END)
    count = int.from_bytes(data[header_bytes - 2 : header_bytes], "little")
    require(count != _UNKNOWN_COUNT)
    reader.charge(count)
    return data, count


def _back_length_bytes(size: int) -> int:
    """Return the size of the back-length field after a listpack element of ``size`` bytes.

    For ``_AMBIGUOUS_SIZES``, it starts with a zero byte, which Valkey 9 and Redis 8.8 omit.
    """
    return 1 if size < 128 else 2 if size < 2**14 - 1 else 3 if size < 2**21 - 1 else 4


def read_listpack(reader: PayloadReader) -> list[bytes]:
    data, count = _read_container(reader, 6)
    offset = 6
    elements = []
    for _ in range(count):
        first = data[offset]
        if first < 0x80:
            size = 1
            element = b"%d" % first
        elif first < 0xC0:
            size = first - 0x7F
            element = data[offset + 1 : offset + size]
        elif first < 0xE0:
            number = (first & 0x1F) << 8 | data[offset + 1]
            size = 2
            element = b"%d" % (number - (number >> 12 << 13))
        elif first < 0xF0:
            size = 2 + ((first & 0x0F) << 8 | data[offset + 1])
            element = data[offset + 2 : offset + size]
        elif first == 0xF0:
            size = 5 + int.from_bytes(data[offset + 1 : offset + 5], "little")
            element = data[offset + 5 : offset + size]
        else:
            size = 1 + _LISTPACK_INTEGERS[first]
            element = _decode_integer(data[offset + 1 : offset + size])
        elements.append(element)
        offset += size
        offset += (
            1
            if size < 128
            else _back_length_bytes(size) - (size in _AMBIGUOUS_SIZES and data[offset] > 0)
        )
    require(offset == len(data) - 1)
    return elements


def read_ziplist(reader: PayloadReader) -> list[bytes]:
    data, count = _read_container(reader, 10)
    offset = 10
    elements = []
    for _ in range(count):
        offset += 1 if data[offset] < 0xFE else 5  # skip the length of the previous entry
        first = data[offset]
        if first < 0xC0:
            start = offset + (1, 2, 5)[first >> 6]
            offset = start + int.from_bytes(bytes([first & 0x3F]) + data[offset + 1 : start])
            elements.append(data[start:offset])
        elif 0xF0 < first < 0xFE:
            offset += 1
            elements.append(b"%d" % (first - 0xF1))
        else:
            start = offset + 1
            offset += 1 + _ZIPLIST_INTEGERS[first]
            elements.append(_decode_integer(data[start:offset]))
    require(offset == len(data) - 1)
    return elements


def read_intset(reader: PayloadReader) -> list[bytes]:
    data = reader.string()
    size = int.from_bytes(data[:4], "little")
    count = int.from_bytes(data[4:8], "little")
    require(size in (2, 4, 8) and len(data) == 8 + size * count)
    reader.charge(count)
    offsets = paced(range(8, len(data), size))
    return [_decode_integer(data[offset : offset + size]) for offset in offsets]


def listpack(elements: Sequence[bytes | int]) -> bytes:
    """Encode strings and signed 64-bit integers as a listpack."""
    body = b"".join(map(_encode_element, paced(elements)))
    count = min(len(elements), _UNKNOWN_COUNT).to_bytes(2, "little")
    return b"%b%b%b\xff" % ((len(body) + 7).to_bytes(4, "little"), count, body)


def _encode_element(element: bytes | int) -> bytes:
    if isinstance(element, int):
        if 0 <= element < 0x80:
            return b"%c\1" % element
        if -(2**15) <= element < 2**15:
            return b"\xf1%b\3" % element.to_bytes(2, "little", signed=True)
        return b"\xf4%b\x09" % element.to_bytes(8, "little", signed=True)
    if len(element) < 0x40:
        return b"%c%b%c" % (0x80 + len(element), element, len(element) + 1)
    size = 5 + len(element)
    back_length = [
        size >> 7 * index & 0x7F | 0x80 for index in reversed(range(_back_length_bytes(size)))
    ]
    back_length[0] &= 0x7F
    return b"\xf0%b%b%b" % (len(element).to_bytes(4, "little"), element, bytes(back_length))
