"""``LCS``: the longest common subsequence of two strings.

See https://redis.io/docs/latest/commands/lcs/.

A row of the dynamic programming table holds the subsequence length for each prefix of the second
string. Each cell equals its left neighbor or exceeds it by 1. A row is therefore stored as an
integer with one bit per byte of the second string, which is 0 where the length increases. Computing
the next row takes one addition (Hyyrö, "Bit-Parallel LCS-length Computation Revisited", 2004).
"""

from collections.abc import Iterable
from functools import reduce
from operator import and_
from typing import Final, NamedTuple

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args, Keys, Reply
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.spec import MAX_OPTIONS, TWO_KEYS, CommandSpec

MAX_CELLS: Final = 128 * 1024 * 1024
"""Matches Redis, where the table of 4-byte cells must fit in ``proto-max-bulk-len``."""
MAX_BYTES: Final = 65_536
"""Maximum string length. Preprocessing time is proportional to it."""
_CELLS_PER_STEP: Final = 1024
_NOT_STRINGS: Final = "ERR The specified keys must contain string values"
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
    Keys,
    keys_at=TWO_KEYS,
    max_args=MAX_OPTIONS,
    options="LEN IDX MINMATCHLEN WITHMATCHLEN",
    summary="Finds the longest common subsequence of two strings.",
)
def lcs(keys: Keys, args: Args) -> Reply:
    """Execute ``LCS key1 key2 [LEN] [IDX] [MINMATCHLEN length] [WITHMATCHLEN]``."""
    first, second = (keys.string(name, _NOT_STRINGS) for name in args[:2])
    options: set[bytes] = set()
    min_length = 0
    rest = iter(args[2:])
    for arg in rest:
        option = arg.upper()
        options.add(option)
        if option == b"MINMATCHLEN" and (number := next(rest, None)) is not None:
            min_length = integer_argument(number)
        elif option not in (b"LEN", b"IDX", b"WITHMATCHLEN"):
            raise RedisError(SYNTAX)
    if {b"LEN", b"IDX"} <= options:
        raise RedisError("ERR If you want both the length and indexes, please just use IDX.")
    _check_lengths(len(first), len(second))
    table = LcsTable(first, second)
    if b"LEN" in options:
        return table.length
    found = table.matches()
    if b"IDX" not in options:
        return b"".join(first[m.first : m.first + m.size] for m in reversed(found))
    matches = [_describe(m, b"WITHMATCHLEN" in options) for m in found if m.size >= min_length]
    return {b"matches": matches, b"len": table.length}


def _check_lengths(first: int, second: int) -> None:
    if (first + 1) * (second + 1) > MAX_CELLS:
        raise RedisError(_TOO_LARGE)
    if max(first, second) > MAX_BYTES:
        raise LimitError(
            f"ERR a value of {max(first, second)} bytes exceeds the limit for LCS ({MAX_BYTES})"
        )


def _describe(match: LcsMatch, with_size: bool) -> Reply:
    ranges = [[start, start + match.size - 1] for start in (match.first, match.second)]
    return [*ranges, match.size] if with_size else ranges


class LcsTable:
    """The dynamic programming table, with one row per prefix of ``first``."""

    def __init__(self, first: bytes, second: bytes) -> None:
        self._first = first
        self._mask = row = (1 << len(second)) - 1
        self._row_steps = 1 + len(second) // _CELLS_PER_STEP
        charge(len(second) // 8, 0)
        self._position_masks = _position_masks(second, set(first))
        self.rows = [row]
        for byte in first:
            charge(self._row_steps, len(second) // 8)
            grows = row & self._position_masks[byte]
            row = (row + grows | row - grows) & self._mask
            self.rows.append(row)
        self.length = len(second) - row.bit_count()
        """Length of the longest common subsequence."""

    def matches(self) -> list[LcsMatch]:
        """Return the contiguous matches, last first, breaking ties as Redis does."""
        found: list[LcsMatch] = []
        i = len(self._first)
        j = self._mask.bit_length()
        size = 0
        while i and j:
            charge(self._row_steps, 0)
            # Move left in this row until a byte matches or the length changes.
            equal = self._position_masks[self._first[i - 1]]
            stops = (self.rows[i] ^ self._mask | equal) & (1 << j) - 1
            position = stops.bit_length()
            matched = position > 0 and equal >> position - 1 & 1
            if size and not (matched and position == j):
                found.append(LcsMatch(i, j, size))
                size = 0
            i -= 1
            j = position - matched
            size += matched
        if size:
            found.append(LcsMatch(i, j, size))
        return found


def _position_masks(text: bytes, alphabet: Iterable[int]) -> dict[int, int]:
    """Return the bitmask of each byte's positions, from 8 bit planes instead of 256 scans."""
    mask = (1 << len(text)) - 1
    reversed_text = b"0" + text[::-1]
    ones = [int(reversed_text.translate(digits), 2) & mask for digits in _DIGITS]
    planes = [(each ^ mask, each) for each in ones]
    return {
        byte: reduce(and_, (planes[bit][byte >> bit & 1] for bit in range(8))) for byte in alphabet
    }
