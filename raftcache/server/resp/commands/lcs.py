"""``LCS``: the longest common subsequence of two strings.

See https://redis.io/docs/latest/commands/lcs/.

A row of the dynamic programming table holds the subsequence length for each prefix of the second
string. Each cell equals its left neighbor or exceeds it by 1. A row is therefore stored as an
integer with one bit per byte of the second string, which is 0 where the length increases. Computing
the next row takes one addition (Hyyrö, "Bit-Parallel LCS-length Computation Revisited", 2004).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import and_
from typing import Final, NamedTuple

from raftcache.cache.commands.arguments import SYNTAX, integer_argument
from raftcache.cache.commands.spec import TWO_KEYS, CommandSpec
from raftcache.cache.errors import LimitError
from raftcache.server.resp.commands.bitop import Calculation, CalculationOutcome
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import RedisError, array, bulk, integer, mapping
from raftcache.server.resp.session import Session

MAX_CELLS: Final = 128 * 1024 * 1024
"""Maximum number of cells in the dynamic programming table of ``LCS``.

The limit matches Redis, where the table of 4-byte cells must fit in ``proto-max-bulk-len``.
"""
MAX_BYTES: Final = 65_536
"""Maximum string length. Preprocessing time is proportional to it."""
_ROW_BYTES: Final = 2048
_POSITION_BYTES: Final = 64
"""Estimated CPU costs of ``LCS``, relative to the cost of reading one byte of a value.

``_ROW_BYTES`` is the overhead per row of the dynamic programming table. ``_POSITION_BYTES`` is the
cost of preprocessing one byte of the second string.
"""
_DIGITS: Final = [bytes(48 + (byte >> bit & 1) for byte in range(256)) for bit in range(8)]
"""For each bit position, a translation table from a byte to the ASCII digit of that bit."""
_TOO_LARGE: Final = "ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len"


class LcsMatch(NamedTuple):
    """A contiguous run common to both strings: its offset in each string, and its length."""

    first: int
    second: int
    size: int


@CommandSpec(
    "string",
    "lcs",
    -3,
    "readonly",
    keys_at=TWO_KEYS,
    summary="Finds the longest common subsequence of two strings.",
)
def lcs(session: Session, args: list[bytes]) -> Plan:
    """Handle ``LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]``."""
    options: set[bytes] = set()
    min_length, resp3, rest = 0, session.resp3, iter(args[3:])
    for arg in rest:
        option = arg.upper()
        options.add(option)
        if option == b"MINMATCHLEN" and (number := next(rest, None)) is not None:
            min_length = integer_argument(number)
        elif option not in (b"LEN", b"IDX", b"WITHMATCHLEN"):
            raise RedisError(SYNTAX)
    if {b"LEN", b"IDX"} <= options:
        raise RedisError("ERR If you want both the length and indexes, please just use IDX.")

    def calculate(values: Sequence[bytes]) -> CalculationOutcome:
        first, second = values
        table = LcsTable(first, second)
        if b"LEN" in options:
            return integer(table.length), None
        found = table.matches()
        if b"IDX" not in options:
            return bulk(b"".join(first[m.first : m.first + m.size] for m in reversed(found))), None
        encoded = [
            _encode_match(m, b"WITHMATCHLEN" in options) for m in found if m.size >= min_length
        ]
        return mapping({"matches": array(encoded), "len": integer(table.length)}, resp3), None

    return Calculation(session, args[1:3], calculate, work=_estimate_work)


def _estimate_work(values: Sequence[bytes]) -> int:
    """Estimate the CPU cost of ``LCS`` on two ``values``.

    A cost of 1 corresponds to reading one byte of a value.

    Raises:
        RedisError: The strings are too long.
    """
    first, second = map(len, values)
    if (first + 1) * (second + 1) > MAX_CELLS:
        raise RedisError(_TOO_LARGE)
    if max(first, second) > MAX_BYTES:
        raise LimitError(
            f"ERR a value of {max(first, second)} bytes exceeds the limit for LCS ({MAX_BYTES})"
        )
    return first * (second + _ROW_BYTES) + second * _POSITION_BYTES


def _encode_match(match: LcsMatch, with_size: bool) -> bytes:
    ranges = [
        array((integer(start), integer(start + match.size - 1)))
        for start in (match.first, match.second)
    ]
    return array([*ranges, integer(match.size)] if with_size else ranges)


class LcsTable:
    """The dynamic programming table for the longest common subsequence of two strings.

    It has one row per prefix of ``first``. Each row is an integer with one bit per byte of
    ``second``.
    """

    def __init__(self, first: bytes, second: bytes) -> None:
        self._first = first
        self._mask = row = (1 << len(second)) - 1
        self._position_masks = _position_masks(second, set(first))
        self.rows = [row]
        for byte in first:
            grows = row & self._position_masks[byte]
            row = (row + grows | row - grows) & self._mask
            self.rows.append(row)
        self.length = len(second) - row.bit_count()
        """Length of the longest common subsequence."""

    def matches(self) -> list[LcsMatch]:
        """Return the contiguous matches, last first, breaking ties as Redis does."""
        found: list[LcsMatch] = []
        i, j, size = len(self._first), self._mask.bit_length(), 0
        while i and j:
            # Move left in this row until a byte matches or the length changes.
            equal = self._position_masks[self._first[i - 1]]
            stops = (self.rows[i] ^ self._mask | equal) & (1 << j) - 1
            position = stops.bit_length()
            matched = position > 0 and equal >> position - 1 & 1
            if size and not (matched and position == j):
                found.append(LcsMatch(i, j, size))
                size = 0
            i, j, size = i - 1, position - matched, size + matched
        if size:
            found.append(LcsMatch(i, j, size))
        return found


def _position_masks(text: bytes, alphabet: Iterable[int]) -> dict[int, int]:
    """Return, for each byte in ``alphabet``, a bitmask of its positions in ``text``.

    There can be 256 distinct bytes, so the masks are combined from the 8 bit planes of ``text``
    instead of scanning once per byte.
    """
    mask, reversed_text = (1 << len(text)) - 1, b"0" + text[::-1]
    ones = [int(reversed_text.translate(digits), 2) & mask for digits in _DIGITS]
    planes = [(each ^ mask, each) for each in ones]
    return {
        byte: reduce(and_, (planes[bit][byte >> bit & 1] for bit in range(8))) for byte in alphabet
    }
