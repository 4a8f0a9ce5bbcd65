"""The ``DUMP`` payload: a type byte, the encoded value, the RDB version and a CRC-64."""

import struct
from typing import Final, NamedTuple

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands.context import TEMPORARY_BYTES
from raftcache.native import core

FOOTER_BYTES: Final = 10
STRING: Final = 0
"""The RDB type of a string."""
STRING_VERSION: Final = 6
"""Redis 2.6. Servers reject newer payloads, so each type uses the oldest version possible."""
BAD_FORMAT: Final = "ERR Bad data format"
_CHECKED_BYTES: Final = 256 * 1024
_INTEGERS: Final = (struct.Struct("<b"), struct.Struct("<h"), struct.Struct("<i"))
_IS_INTEGER: Final = 0xC0
_IS_COMPRESSED: Final = 0xC3


def _checksum(data: bytes, size: int, crc: int = 0) -> int:
    """Return the CRC-64 of ``data[:size]``, letting the event loop run between chunks."""
    for start in range(0, size, _CHECKED_BYTES):
        part = data[start : min(size, start + _CHECKED_BYTES)]
        charge(0, len(part))
        crc = core.crc64(part, crc)
    return crc


# -- writing


def footer(version: int, *chunks: bytes) -> bytes:
    """Return the RDB version and the checksum that follow ``chunks``."""
    encoded_version = struct.pack("<H", version)
    checksum = 0
    for chunk in (*chunks, encoded_version):
        checksum = _checksum(chunk, len(chunk), checksum)
    return encoded_version + struct.pack("<Q", checksum)


def length(number: int) -> bytes:
    """Encode a length, or any other unsigned integer of up to 64 bits."""
    if number < 1 << 6:
        return number.to_bytes(1)
    if number < 1 << 14:
        return (0x4000 | number).to_bytes(2)
    return b"\x80" + number.to_bytes(4) if number < 1 << 32 else b"\x81" + number.to_bytes(8)


def string(text: bytes) -> bytes:
    """Encode a length-prefixed string."""
    return length(len(text)) + text


def dump_string(value: bytes) -> tuple[bytes, bytes, bytes]:
    """Return a string's payload as header, body and footer, without copying the body."""
    number = core.parse_integer(value)
    for kind, codec in enumerate(_INTEGERS):
        if number is not None and -(1 << 8 * codec.size - 1) <= number < 1 << 8 * codec.size - 1:
            head = bytes([STRING, _IS_INTEGER + kind]) + codec.pack(number)
            value = b""
            break
    else:
        head = bytes([STRING]) + length(len(value))
    return head, value, footer(STRING_VERSION, head, value)


# -- reading


def require(condition: object) -> None:
    """Raise ``RedisError`` for a corrupt payload unless ``condition`` is true."""
    if not condition:
        raise RedisError(BAD_FORMAT)


class PackedString(NamedTuple):
    """A string from a payload that may still be compressed. ``size`` is its uncompressed length."""

    data: bytes
    size: int
    compressed: bool

    def value(self) -> bytes:
        """Return the decompressed string, or raise ``RedisError`` if it is corrupt."""
        value = core.expand(self.data, self.size) if self.compressed else self.data
        if value is None:
            raise RedisError(BAD_FORMAT)
        return value


def check_footer(dump: bytes) -> None:
    """Raise ``RedisError`` if the payload is truncated or its checksum is wrong."""
    if len(dump) < FOOTER_BYTES or _checksum(dump, len(dump) - 8) != int.from_bytes(
        dump[-8:], "little"
    ):
        raise RedisError("ERR DUMP payload version or checksum are wrong")


class PayloadReader:
    """A reader for an untrusted ``DUMP`` payload whose footer has been checked.

    Its methods raise ``RedisError`` for corruption, or for a string longer than ``max_bytes``.
    """

    def __init__(self, dump: bytes, max_bytes: int) -> None:
        self._data = dump
        self._offset = 0
        self._end = len(dump) - FOOTER_BYTES
        self._max_bytes = max_bytes
        self.version = int.from_bytes(dump[-FOOTER_BYTES:-8], "little")
        self.format = self.take(1)[0]

    def charge(self, strings: int, size: int = 0) -> None:
        """Count strings and their decoded ``size`` toward the limits, before decoding them."""
        if size > self._max_bytes:
            raise LimitError(
                f"ERR value of {size} bytes exceeds max_value_bytes ({self._max_bytes})"
            )
        charge(strings, TEMPORARY_BYTES * strings + size)

    def take(self, size: int) -> bytes:
        """Read ``size`` raw bytes."""
        start = self._offset
        self._offset += size
        if self._offset > self._end:
            raise RedisError(BAD_FORMAT)
        return self._data[start : self._offset]

    def time(self) -> int:
        """Read a Unix time in milliseconds."""
        return int.from_bytes(self.take(8), "little", signed=True)

    def length(self) -> int:
        """Read a length, or any other unsigned integer of up to 64 bits."""
        (first,) = self.take(1)
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 0x3F) << 8 | self.take(1)[0]
        require(first <= 0x81)
        return int.from_bytes(self.take(4 if first == 0x80 else 8))

    def count(self, strings: int = 1) -> range:
        """Read an item count, and charge for ``strings`` strings per item."""
        count = self.length()
        require(count <= self._end - self._offset)
        self.charge(count * strings)
        return range(count)

    def string(self) -> bytes:
        """Read a string, decompressing it if necessary."""
        offset = self._offset + 1
        size = self._data[offset - 1]
        if size < 0x40 and offset + size <= self._end:  # fast path for short strings
            self._offset = offset + size
            return self._data[offset : offset + size]
        return self.packed().value()

    def packed(self) -> PackedString:
        """Read a string without decompressing it."""
        first = self._data[self._offset]
        if _IS_INTEGER <= first < _IS_COMPRESSED:
            codec = _INTEGERS[first - _IS_INTEGER]
            number = b"%d" % codec.unpack_from(self.take(1 + codec.size), 1)[0]
            return PackedString(number, len(number), compressed=False)
        compressed = first == _IS_COMPRESSED
        self.take(compressed)
        encoded_size = self.length()
        size = self.length() if compressed else encoded_size
        data = self.take(encoded_size)
        self.charge(0, size)
        return PackedString(data, size, compressed)
