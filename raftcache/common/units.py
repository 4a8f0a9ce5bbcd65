"""Parsing and formatting of durations and sizes. Arithmetic is exact: ``0.1s`` is 100 ms."""

import re
from decimal import Decimal
from typing import Final

_NUMBER: Final = r"[0-9]{1,20}(?:\.[0-9]{1,9})?"
DURATION_PATTERN: Final = rf"^(?:{_NUMBER}|(?:{_NUMBER}(?:ms|s|m|h|d)){{1,5}})$"
"""The syntax that ``parse_duration_ms`` accepts, as a JSON Schema pattern."""

_DURATION: Final = re.compile(DURATION_PATTERN)
_TERM: Final = re.compile(rf"({_NUMBER})([a-z]*)")
_SIZE: Final = re.compile(rf"({_NUMBER}) ?([a-z]{{0,3}})")

_MS: Final = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
}

_BYTES: Final = {"": 1, "b": 1} | {
    prefix + suffix: 1024**power
    for power, prefix in enumerate("kmgt", start=1)
    for suffix in ("", "b", "i", "ib")
}


def parse_duration_ms(text: str) -> int:
    """Parse a duration and return it in milliseconds.

    A duration is the sum of up to 5 terms, as in Go's ``1m30s``. A term has digits, an optional
    fraction and a unit: ``ms``, ``s``, ``m``, ``h`` or ``d``. A single term defaults to seconds.
    Zero is allowed. The result is rounded down, because Go prints nanoseconds.

    Raises:
        ValueError: The syntax is invalid (signs, spaces and exponents are not accepted), or the
            value is between 0 and 1 ms.
    """
    if _DURATION.fullmatch(text) is None:
        raise ValueError(
            f"{_quote(text)} is not a duration: expected a number and one of ms, s, m, h, d, such"
            " as 500ms, 1.5h or 1m30s (default unit: seconds)"
        )
    milliseconds: int | Decimal = 0
    for number, unit in _TERM.findall(text):
        count = int(number) if number.isdigit() else Decimal(number)
        milliseconds += count * _MS[unit or "s"]
    if 0 < milliseconds < 1:
        raise ValueError(f"{_quote(text)} is shorter than 1ms, the resolution of durations")
    return int(milliseconds)


def parse_duration(text: str) -> float:
    """Parse a duration like ``parse_duration_ms`` and return it in seconds."""
    return parse_duration_ms(text) / 1000


def format_duration(milliseconds: int) -> str:
    """Format a duration in the largest unit that divides it: 90000 is ``90s``, 120000 is ``2m``."""
    for unit in ("d", "h", "m", "s"):
        if milliseconds and milliseconds % _MS[unit] == 0:
            return f"{milliseconds // _MS[unit]}{unit}"
    return f"{milliseconds}ms"


def parse_size(text: str) -> int:
    """Parse a size and return it in bytes.

    The syntax is a number and an optional case-insensitive unit: ``b``, ``kb``, ``mb``, ``gb`` or
    ``tb``. Units are binary, so ``kb``, ``k``, ``kib`` and Kubernetes's ``Ki`` all mean 1024 bytes.

    Raises:
        ValueError: The syntax is invalid, or the value is not a whole number of bytes.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    factor = _BYTES.get(match.group(2)) if match else None
    if match is None or factor is None:
        raise ValueError(
            f"{_quote(text)} is not a size: expected a number and one of b, kb, mb, gb, tb, such"
            " as 256mb or 64kib (default unit: bytes; 1 kb is 1024 bytes)"
        )
    size = Decimal(match.group(1)) * factor
    if size != int(size):
        raise ValueError(f"{_quote(text)} is not a whole number of bytes")
    return int(size)


def format_size(size: int) -> str:
    """Format a size in the largest unit that divides it: 2048 is ``2kb``, 1500 is ``1500b``."""
    for power, unit in ((4, "tb"), (3, "gb"), (2, "mb"), (1, "kb")):
        if size and size % 1024**power == 0:
            return f"{size // 1024**power}{unit}"
    return f"{size}b"


def format_bytes(count: float) -> str:
    """Format a rounded size for display, in the units of ``parse_size``: 1536 is ``1.5 KB``."""
    for unit in ("B", "KB", "MB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GB"


def _quote(text: str) -> str:
    """Quote and truncate ``text`` for an error message."""
    return repr(text if len(text) <= 40 else text[:37] + "...")
