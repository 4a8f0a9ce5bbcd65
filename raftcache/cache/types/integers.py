"""Integers stored as decimal strings."""

from raftcache.cache.ops import INT64_MAX, INT64_MIN


def parse_integer(value: bytes) -> int | None:
    """Parse a canonical signed 64-bit integer like Redis's ``string2ll``, or return None."""
    if len(value) < 19 and value.isdigit():  # the common case, which cannot overflow
        return int(value) if value[0] != 48 or len(value) == 1 else None
    if len(value) > 20:  # int() raises an error for thousands of digits
        return None
    digits = value[1:] if value[:1] == b"-" else value
    if not digits.isdigit() or (digits[:1] == b"0" and value != b"0"):
        return None
    number = int(value)
    return number if INT64_MIN <= number <= INT64_MAX else None
