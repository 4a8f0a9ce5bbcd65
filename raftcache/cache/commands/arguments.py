"""Arguments of Redis's commands: its checks and error texts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from raftcache.cache.databases import DATABASES
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import MAX_TTL_MS
from raftcache.cache.types.floats import parse_double
from raftcache.cache.types.integers import parse_integer

SYNTAX: Final = "ERR syntax error"
NOT_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"

EXPIRIES: Final = {
    b"EX": (1000, False),
    b"PX": (1, False),
    b"EXAT": (1000, True),
    b"PXAT": (1, True),
}
"""Options that say when a key expires: milliseconds of a unit, and whether it is a Unix time."""


def integer_argument(text: bytes, message: str = NOT_INTEGER) -> int:
    """A signed 64-bit integer."""
    number = parse_integer(text)
    if number is None:
        raise RedisError(message)
    return number


def double_argument(text: bytes, message: str = NOT_FLOAT) -> float:
    """A double, which may be infinite."""
    number = parse_double(text)
    if number is None:
        raise RedisError(message)
    return number


def options(args: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Options, in capitals, with their values. One without a value is refused when it is reached,
    as in Redis: an earlier mistake is reported first."""
    rest = iter(args)
    for option in rest:
        value = next(rest, None)
        if value is None:
            raise RedisError(SYNTAX)
        yield option.upper(), value


def check_flush(given: Sequence[bytes], message: str = SYNTAX) -> None:
    """``RedisError`` unless the options of a ``FLUSH`` are none, ``ASYNC`` or ``SYNC``."""
    if given and (len(given) > 1 or given[0].upper() not in (b"ASYNC", b"SYNC")):
        raise RedisError(message)


def database_argument(text: bytes) -> int:
    """The number of a database."""
    number = integer_argument(text)
    if not -(2**31) <= number < 2**31:
        raise RedisError("ERR value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= number < DATABASES:
        raise RedisError("ERR DB index is out of range")
    return number


def expiry_of(option: bytes, text: bytes, command: str, wall: float = 0.0) -> tuple[int, int]:
    """``ttl_ms`` and ``at_ms``, as from ``expiry``, for an ``option`` ``EX``, ``PX``, ``EXAT`` or
    ``PXAT`` with the value ``text``."""
    factor, absolute = EXPIRIES[option]
    number = integer_argument(text)
    if number <= 0:
        raise RedisError(f"ERR invalid expire time in '{command}' command")
    return expiry(number * factor, absolute, command, wall)


def expiry(milliseconds: int, absolute: bool, command: str, wall: float) -> tuple[int, int]:
    """``ttl_ms`` and ``at_ms`` of an operation, of which one is 0. ``absolute``: ``milliseconds``
    is a Unix time, not a time to live. ``wall``: Unix time now, in seconds. A time to live that is
    not positive becomes a Unix time long ago. ``RedisError``, which names ``command``: the key
    would expire at a Unix time beyond 64 bits."""
    if not -(2**63) <= milliseconds < 2**63 - (0 if absolute else int(wall * 1000)):
        raise RedisError(f"ERR invalid expire time in '{command}' command")
    if absolute or milliseconds <= 0:
        return 0, max(1, milliseconds if absolute else 1)
    return min(milliseconds, MAX_TTL_MS), 0
