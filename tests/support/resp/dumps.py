"""Highly compressed ``DUMP`` payloads."""

from raftcache.compat.redis.commands.rdb import payload
from raftcache.native import core


def bomb(size: int, longest: int = 264) -> bytes:
    """Return a compressed dump of a string of ``size`` identical bytes.

    The payload is about 1/90 of ``size``, or 25% if the maximum match length ``longest`` is 8.
    """
    packed = bytearray(b"\0a")
    remaining = size - 1
    while remaining >= 9:
        count = min(remaining, longest)
        repeats = max(1, (remaining - 9) // count)
        packed += bytes((0xE0, count - 9, 0) if count > 8 else (count - 2 << 5, 0)) * repeats
        remaining -= count * repeats
    if remaining:
        packed += bytes((remaining - 1, *b"a" * remaining))
    lengths = payload.length(len(packed)) + payload.length(size)
    data = b"\0\xc3" + lengths + packed + b"\x0a\0"
    return data + core.crc64(data).to_bytes(8, "little")
