"""IDs of entries. An ID is one number of 128 bits: milliseconds, and below them a sequence
number. It is stored in big-endian order, so that bytes compare as IDs do."""

from __future__ import annotations

import re
from typing import Final

from raftcache.cache.errors import RedisError

ID_BYTES: Final = 16
MAX_PART: Final = 2**64 - 1
MAX_ID: Final = 2**128 - 1
INVALID: Final = "ERR Invalid stream ID specified as stream command argument"

_ID: Final = re.compile(rb"\s*\+?(\d+)(?:-\s*\+?(\d+))?")
"""C's ``strtoull``, by which Redis reads both parts, allows spaces and a sign."""
_LONGEST: Final = 127


def id_or_none(text: bytes, sequence: int = 0) -> int | None:
    """The ID ``ms-sequence`` or ``ms``, which gets ``sequence``. ``None``: it is none."""
    match = _ID.fullmatch(text) if len(text) <= _LONGEST else None
    if match is None:
        return None
    ms, sequence = int(match[1]), int(match[2] or sequence)
    return ms << 64 | sequence if max(ms, sequence) <= MAX_PART else None


def parse_id(text: bytes, sequence: int = 0) -> int:
    """As ``id_or_none``. ``RedisError``: it is no ID."""
    parsed = id_or_none(text, sequence)
    if parsed is None:
        raise RedisError(INVALID)
    return parsed


def parse_bound(text: bytes, sequence: int = 0) -> int:
    """An ID, or ``-`` and ``+`` for the least and the greatest."""
    return 0 if text == b"-" else MAX_ID if text == b"+" else parse_id(text, sequence)


def parse_start(text: bytes) -> int:
    """The first ID of an interval. After ``(`` the given one is left out."""
    start = parse_id(text[1:]) + 1 if text.startswith(b"(") else parse_bound(text)
    if start > MAX_ID:
        raise RedisError("ERR invalid start ID for the interval")
    return start


def parse_end(text: bytes) -> int:
    """The last ID of an interval. After ``(`` the given one is left out."""
    end = parse_id(text[1:], MAX_PART) - 1 if text.startswith(b"(") else parse_bound(text, MAX_PART)
    if end < 0:
        raise RedisError("ERR invalid end ID for the interval")
    return end


def format_id(entry_id: int) -> bytes:
    """An ID as clients see it."""
    return b"%d-%d" % (entry_id >> 64, entry_id & MAX_PART)


def pack_id(entry_id: int) -> bytes:
    """An ID as it is stored."""
    return entry_id.to_bytes(ID_BYTES, "big")


def unpack_id(key: bytes) -> int:
    """The ID with which a stored key ends."""
    return int.from_bytes(key[-ID_BYTES:], "big")
