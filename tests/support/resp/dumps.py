"""Highly compressed ``DUMP`` payloads."""

from __future__ import annotations

from raftcache.server.resp.rdb import payload


def bomb(size: int, longest: int = 264) -> bytes:
    """A dump of so many equal bytes, about a ninetieth of their length; with ``longest`` 8 a
    quarter."""
    packed, left = bytearray(b"\0a"), size - 1
    while left >= 9:
        count = min(left, longest)
        packed += bytes((0xE0, count - 9, 0) if count > 8 else (count - 2 << 5, 0))
        left -= count
    if left:
        packed += bytes((left - 1, *b"a" * left))
    lengths = payload.length(len(packed)) + payload.length(size)
    data = b"\0\xc3" + lengths + packed + b"\x0a\0"
    return data + payload.crc64(data).to_bytes(8, "little")
