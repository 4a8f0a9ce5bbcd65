"""Argument parsing for Redis commands, with Redis's validation rules and error messages."""

from collections.abc import Iterator, Sequence
from typing import Final

from raftcache.cache.databases import DATABASES
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import MAX_TTL_MS
from raftcache.native import core

SYNTAX: Final = "ERR syntax error"
NOT_INTEGER: Final = "ERR value is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"

EXPIRIES: Final = {
    b"EX": (1000, False),
    b"PX": (1, False),
    b"EXAT": (1000, True),
    b"PXAT": (1, True),
}
"""For each option, its unit in milliseconds and whether it is a Unix time."""


def integer_argument(text: bytes, message: str = NOT_INTEGER) -> int:
    """Parse a signed 64-bit integer, or raise ``RedisError`` with ``message``."""
    number = core.parse_integer(text)
    if number is None:
        raise RedisError(message)
    return number


def integer_at_least(minimum: int, text: bytes, message: str) -> int:
    number = core.parse_integer(text)
    if number is None or number < minimum:
        raise RedisError(message)
    return number


def double_argument(text: bytes, message: str = NOT_FLOAT) -> float:
    """Parse a double, which may be infinite, or raise ``RedisError`` with ``message``."""
    number = core.parse_double(text)
    if number is None:
        raise RedisError(message)
    return number


def options(args: Sequence[bytes]) -> Iterator[tuple[bytes, bytes]]:
    """Yield (uppercase option, value) pairs lazily, so that errors come in Redis's order."""
    rest = iter(args)
    for option in rest:
        value = next(rest, None)
        if value is None:
            raise RedisError(SYNTAX)
        yield option.upper(), value


def check_flush(args: Sequence[bytes], message: str = SYNTAX) -> None:
    if args and (len(args) > 1 or args[0].upper() not in (b"ASYNC", b"SYNC")):
        raise RedisError(message)


def database_argument(text: bytes) -> int:
    number = integer_argument(text)
    if not -(2**31) <= number < 2**31:
        raise RedisError("ERR value is out of range, value must between -2147483648 and 2147483647")
    if not 0 <= number < DATABASES:
        raise RedisError("ERR DB index is out of range")
    return number


def parse_expiry_option(
    option: bytes, text: bytes, command: str, wall: float = 0.0
) -> tuple[int, int]:
    """Parse an option of ``EXPIRIES`` into ``(ttl_ms, at_ms)`` (see ``expiry``)."""
    factor, absolute = EXPIRIES[option]
    number = integer_argument(text)
    if number <= 0:
        raise RedisError(f"ERR invalid expire time in '{command}' command")
    return expiry(number * factor, absolute, command, wall)


def expiry(milliseconds: int, absolute: bool, command: str, wall: float) -> tuple[int, int]:
    """Convert a TTL or an ``absolute`` Unix time to ``(ttl_ms, at_ms)``, one of which is 0.

    A TTL that is not positive becomes a time in the distant past. ``wall`` is in seconds.
    """
    if not -(2**63) <= milliseconds < 2**63 - (0 if absolute else int(wall * 1000)):
        raise RedisError(f"ERR invalid expire time in '{command}' command")
    if absolute or milliseconds <= 0:
        return 0, max(1, milliseconds if absolute else 1)
    return min(milliseconds, MAX_TTL_MS), 0
