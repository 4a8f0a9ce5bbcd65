"""A client for the memcached binary protocol."""

import asyncio

from raftcache.compat.memcached.parser import FRAME
from tests.support.memcached.server import Wire

BinaryReply = tuple[int, bytes, bytes, bytes]
"""Status, extras, key and value of a reply."""
NOOP = 0x0A


def request(
    opcode: int, key: bytes = b"", extras: bytes = b"", value: bytes = b"", cas: int = 0
) -> bytes:
    size = len(extras) + len(key) + len(value)
    head = FRAME.pack(0x80, opcode, len(key), len(extras), 0, 0, size, 7, cas)
    return head + extras + key + value


async def read(wire: Wire) -> tuple[int, BinaryReply, int]:
    """Read the next reply and return its opcode, contents and CAS value."""
    async with asyncio.timeout(60):
        head = await wire.reader.readexactly(FRAME.size)
        magic, opcode, name, extras, _, status, size, opaque, cas = FRAME.unpack(head)
        body = await wire.reader.readexactly(size)
    assert (magic, opaque) == (0x81, 7)
    key = body[extras : extras + name]
    value = body[extras + name :]
    return opcode, (status, body[:extras], key, value), cas


async def exchange(wire: Wire, *requests: bytes) -> list[BinaryReply]:
    """Send ``requests`` and return all their replies."""
    wire.writer.write(b"".join(requests) + request(NOOP))
    replies = []
    while (reply := await read(wire))[0] != NOOP:
        replies.append(reply[1])
    return replies


GETQ = 9
VERSION = 0x0B
GETK = 0x0C
GETKQ = 0x0D
APPEND = 0x0E
PREPEND = 0x0F
STAT = 0x10
OK: BinaryReply = 0, b"", b"", b""
