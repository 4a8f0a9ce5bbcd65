"""Parsing and formatting of stream entry IDs."""

import re
from typing import Final

from raftcache.cache.errors import RedisError
from raftcache.cache.types.streams import MAX_ID

MAX_PART: Final = 2**64 - 1
INVALID: Final = "ERR Invalid stream ID specified as stream command argument"

_ID: Final = re.compile(rb"\s*\+?(\d+)(?:-\s*\+?(\d+))?")
"""Redis parses both parts with ``strtoull``, which allows leading spaces and a sign."""
_MAX_ID_LENGTH: Final = 127


def id_or_none(text: bytes, sequence: int = 0) -> int | None:
    """Parse ``ms-sequence``, or ``ms`` with ``sequence`` as the default."""
    match = _ID.fullmatch(text) if len(text) <= _MAX_ID_LENGTH else None
    if match is None:
        return None
    ms = int(match[1])
    sequence = int(match[2] or sequence)
    return ms << 64 | sequence if max(ms, sequence) <= MAX_PART else None


def parse_id(text: bytes, sequence: int = 0) -> int:
    """Parse an ID like ``id_or_none``, but raise ``RedisError`` if it is invalid."""
    parsed = id_or_none(text, sequence)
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
