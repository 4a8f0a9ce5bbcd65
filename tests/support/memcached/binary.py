"""A client for the memcached binary protocol."""

from __future__ import annotations

import asyncio

from raftcache.server.memcached.parser import FRAME
from tests.support.memcached.server import Wire

Said = tuple[int, bytes, bytes, bytes]
"""Status, extras, key and value of a reply."""
NOOP = 0x0A


def request(
    opcode: int, key: bytes = b"", extras: bytes = b"", value: bytes = b"", cas: int = 0
) -> bytes:
    size = len(extras) + len(key) + len(value)
    head = FRAME.pack(0x80, opcode, len(key), len(extras), 0, 0, size, 7, cas)
    return head + extras + key + value


async def read(wire: Wire) -> tuple[int, Said, int]:
    """The next reply: its opcode, what it says, and its cas."""
    async with asyncio.timeout(60):
        head = await wire.reader.readexactly(FRAME.size)
        magic, opcode, name, extras, _, status, size, opaque, cas = FRAME.unpack(head)
        body = await wire.reader.readexactly(size)
    assert (magic, opaque) == (0x81, 7)
    key, value = body[extras : extras + name], body[extras + name :]
    return opcode, (status, body[:extras], key, value), cas


async def ask(wire: Wire, *requests: bytes) -> list[Said]:
    """All replies to these requests."""
    wire.writer.write(b"".join(requests) + request(NOOP))
    said = []
    while (reply := await read(wire))[0] != NOOP:
        said.append(reply[1])
    return said


GETQ, VERSION, GETK, GETKQ, APPEND, PREPEND, STAT = 9, 0x0B, 0x0C, 0x0D, 0x0E, 0x0F, 0x10
OK: Said = 0, b"", b"", b""
