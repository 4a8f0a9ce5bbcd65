"""Parsing and formatting of stream entry IDs."""

from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.streams import MAX_ID
from raftcache.native import core

MAX_PART: Final = 2**64 - 1
INVALID: Final = "ERR Invalid stream ID specified as stream command argument"


def parse_id(text: bytes, sequence: int = 0) -> int:
    """Parse ``ms-sequence``, or ``ms`` with ``sequence`` as default, or raise ``RedisError``."""
    parsed = core.parse_stream_id(text, sequence)
    if parsed is None:
        raise RedisError(INVALID)
    return parsed


def parse_bound(text: bytes, sequence: int = 0) -> int:
    """Parse an ID, or ``-`` or ``+`` for the minimum or maximum ID."""
    return 0 if text == b"-" else MAX_ID if text == b"+" else parse_id(text, sequence)


def parse_start(text: bytes) -> int:
    """Parse the start of an interval. A leading ``(`` makes it exclusive."""
    start = parse_id(text[1:]) + 1 if text.startswith(b"(") else parse_bound(text)
    if start > MAX_ID:
        raise RedisError("ERR invalid start ID for the interval")
    return start


def parse_end(text: bytes) -> int:
    """Parse the end of an interval. A leading ``(`` makes it exclusive."""
    end = parse_id(text[1:], MAX_PART) - 1 if text.startswith(b"(") else parse_bound(text, MAX_PART)
    if end < 0:
        raise RedisError("ERR invalid end ID for the interval")
    return end


def format_id(entry_id: int) -> bytes:
    return b"%d-%d" % (entry_id >> 64, entry_id & MAX_PART)
