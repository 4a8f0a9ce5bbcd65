"""Fuzz target for the memcached parser.

The result must not depend on chunk boundaries, and memory use must be bounded by the input size.
"""

import random

from raftcache.compat.memcached.parser import (
    FRAME,
    MemcachedCommand,
    MemcachedParser,
    ProtocolError,
)

MAX_LINE_BYTES = 200
MAX_VALUE_BYTES = 100
MAX_BUFFERED_BYTES = FRAME.size + MAX_LINE_BYTES + MAX_VALUE_BYTES


def run(data: bytes) -> None:
    rng = random.Random(data)
    offset = 0
    chunks = []
    while offset < len(data):
        chunks.append(data[offset : offset + rng.choice((1, 7, 50, 500))])
        offset += len(chunks[-1])
    assert parse_chunks(chunks) == parse_chunks([data])


def parse_chunks(chunks: list[bytes]) -> list[MemcachedCommand | None]:
    """Return the parsed commands, ending with None if a line is too long."""
    parser = MemcachedParser(MAX_LINE_BYTES, MAX_VALUE_BYTES)
    found = list[MemcachedCommand | None]()
    received = 0
    for chunk in chunks:
        parser.feed(chunk)
        received += len(chunk)
        try:
            while (command := parser.next()) is not None:
                found.append(command)
        except ProtocolError:
            return [*found, None]
        assert len(parser) <= min(received, MAX_BUFFERED_BYTES)
    return found
