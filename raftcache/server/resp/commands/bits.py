"""Commands on the bits of a value (https://redis.io/docs/latest/commands/?group=bitmap).

Bit 0 is the highest one of the first byte.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.commands.arguments import SYNTAX, integer_argument
from raftcache.cache.ops import BitField, Bits, Change, Excess, Get, Result, Status
from raftcache.cache.types.bitfield import read_integer
from raftcache.cache.types.integers import parse_integer
from raftcache.native import ENABLED, core
from raftcache.server.resp.plans import Ask, Plan
from raftcache.server.resp.replies import (
    NULL,
    TOO_LONG,
    RedisError,
    array,
    checked,
    integer,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import ONE_KEY, READ, WRITE, declare

_command = partial(declare, "bitmap")
MAX_BITS: Final = 2**32
"""Bits of Redis's longest value; those of ours are shorter."""
MAX_INTEGER_WORDS: Final = 256
"""Arguments of ``BITFIELD``, of which each integer takes two to six."""
_WRONG_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_WRONG_BIT: Final = "ERR bit is not an integer or out of range"
_WRONG_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64"
    " is."
)
_EXCESSES: Final = {b"WRAP": Excess.WRAP, b"SAT": Excess.SATURATE, b"FAIL": Excess.FAIL}
_CHANGES: Final = {b"GET": Change.NONE, b"SET": Change.SET, b"INCRBY": Change.ADD}


def _offset(text: bytes, size: int = 0) -> int:
    """``size``: of the integers that an offset such as ``#3`` counts."""
    counted = size > 0 and text[:1] == b"#"
    offset = parse_integer(text[counted:])
    if offset is not None and counted:
        offset *= size
    if offset is None or not 0 <= offset < MAX_BITS:
        raise RedisError(_WRONG_OFFSET)
    return offset


@_command("getbit", 3, READ, ONE_KEY)
def getbit(session: Session, args: list[bytes]) -> Plan:
    place = Bits(_offset(args[2]), 1)
    return Ask((Get(args[1]),), lambda r: integer(read_integer(checked(r[0]).value or b"", place)))


@_command("setbit", 4, WRITE, ONE_KEY, edits=True)
def setbit(session: Session, args: list[bytes]) -> Plan:
    offset, bit = _offset(args[2]), integer_argument(args[3], _WRONG_BIT)
    if bit not in (0, 1):
        raise RedisError(_WRONG_BIT)
    write = BitField(
        args[1], (Bits(offset, 1, False, Change.SET, bit),), session.backend.limits.max_value_bytes
    )
    return Ask((write,), lambda r: integer(checked(r[0], TOO_LARGE=TOO_LONG).parts[0].number))


# -- integers


@_command("bitfield", -2, WRITE, ONE_KEY, most=MAX_INTEGER_WORDS, edits=True)
@_command("bitfield_ro", -2, READ, ONE_KEY, most=MAX_INTEGER_WORDS, edits=True)
def bitfield(session: Session, args: list[bytes]) -> Plan:
    """``BITFIELD key [GET type offset | [OVERFLOW WRAP | SAT | FAIL] SET | INCRBY type offset
    number] ...``"""
    integers, resp3 = _integers(args), session.resp3

    def shown(result: Result) -> bytes:
        return NULL[resp3] if result.status is Status.OVERFLOW else integer(result.number)

    if any(each.change for each in integers):
        if args[0].upper() == b"BITFIELD_RO":
            raise RedisError("ERR BITFIELD_RO only supports the GET subcommand")
        write = BitField(args[1], integers, session.backend.limits.max_value_bytes)
        return Ask((write,), lambda r: array(map(shown, checked(r[0], TOO_LARGE=TOO_LONG).parts)))

    def read(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value or b""
        return array(integer(read_integer(value, each)) for each in integers)

    return Ask((Get(args[1]),), read)


def _integers(args: list[bytes]) -> tuple[Bits, ...]:
    integers: list[Bits] = []
    excess, at = Excess.WRAP, 2
    while at < len(args):
        name, left = args[at].upper(), len(args) - at - 1
        if name == b"OVERFLOW" and left:
            kind = _EXCESSES.get(args[at + 1].upper())
            if kind is None:
                raise RedisError("ERR Invalid OVERFLOW type specified")
            excess, at = kind, at + 2
            continue
        change = _CHANGES.get(name)
        if change is None or left < 2 + (change > 0):
            raise RedisError(SYNTAX)
        signed, size = _type(args[at + 1])
        offset, number = _offset(args[at + 2], size), 0
        if change:
            number = integer_argument(args[at + 3])
        if change is Change.SET and not signed:
            number %= 2**64  # as Redis converts it
        integers.append(Bits(offset, size, signed, change, number, excess))
        at += 3 + (change > 0)
    return tuple(integers)


def _type(text: bytes) -> tuple[bool, int]:
    """Whether integers of a type such as ``i16`` or ``u8`` have signs, and their bits."""
    signed, size = text[:1] == b"i", parse_integer(text[1:])
    if size is None or text[:1] not in (b"i", b"u") or not 1 <= size <= 63 + signed:
        raise RedisError(_WRONG_TYPE)
    return signed, size


# -- ranges


class _Range:
    """The arguments ``[start [end [BYTE | BIT]]]``."""

    def __init__(self, args: list[bytes]) -> None:
        if len(args) > 3:
            raise RedisError(SYNTAX)
        self.start = integer_argument(args[0]) if args else 0
        self.end = integer_argument(args[1]) if len(args) > 1 else -1
        unit = args[2].upper() if len(args) > 2 else b"BYTE"
        if unit not in (b"BYTE", b"BIT"):
            raise RedisError(SYNTAX)
        self._bits = 1 if unit == b"BIT" else 8

    def of(self, value: bytes) -> tuple[int, int]:
        """The first bit of the range in ``value``, and the first one behind it."""
        total = len(value) * 8 // self._bits
        start, end = (max(0, at + total if at < 0 else at) for at in (self.start, self.end))
        first, after = start * self._bits, (min(end, total - 1) + 1) * self._bits
        return first, max(first, after)


_PIECE: Final = 4096
"""Bytes that are looked at together: Python's integers take longer for each byte when they are
long."""
_SAME: Final = (b"\xff" * _PIECE, bytes(_PIECE))
"""Pieces without a 0, and without a 1."""


def count_in_python(value: bytes, begin: int, end: int) -> int:
    """The number of ones in these bytes."""
    pieces = (value[at : min(at + _PIECE, end)] for at in range(begin, end, _PIECE))
    return sum(int.from_bytes(piece).bit_count() for piece in pieces)


_count = core.count_bits if ENABLED else count_in_python


def count_bits(value: bytes, first: int, after: int) -> int:
    """The number of ones among the bits from ``first`` to before ``after``."""
    if first == after:
        return 0
    begin, end = first // 8, (after + 7) // 8
    before, behind = value[begin] >> 8 - first % 8, value[end - 1] & (1 << -after % 8) - 1
    return _count(value, begin, end) - before.bit_count() - behind.bit_count()


def find_bit(value: bytes, bit: int, first: int, after: int) -> int:
    """The first ``bit`` (0 or 1) among the bits from ``first`` to before ``after``; -1: none."""
    end = (after + 7) // 8
    for begin in range(first // 8, end, _PIECE):
        piece = value[begin : min(begin + _PIECE, end)]
        if piece == _SAME[bit][: len(piece)]:
            continue
        size = 8 * len(piece)
        low, high = max(first - 8 * begin, 0), min(after - 8 * begin, size)
        bits = int.from_bytes(piece) >> size - high & (1 << high - low) - 1
        if not bit:
            bits ^= (1 << high - low) - 1
        if bits:
            return 8 * begin + high - bits.bit_length()
    return -1


@_command("bitcount", -2, "readonly", ONE_KEY)
def bitcount(session: Session, args: list[bytes]) -> Plan:
    if len(args) == 3:
        raise RedisError(SYNTAX)
    part = _Range(args[2:])

    def count(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value or b""
        return integer(0 if part.end < part.start < 0 else count_bits(value, *part.of(value)))

    return Ask((Get(args[1]),), count)


@_command("bitpos", -3, "readonly", ONE_KEY)
def bitpos(session: Session, args: list[bytes]) -> Plan:
    bit = integer_argument(args[2])
    if bit not in (0, 1):
        raise RedisError("ERR The bit argument must be 1 or 0.")
    part, end_given = _Range(args[3:]), len(args) > 4

    def find(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value
        if value is None:
            return integer(-bit)
        first, after = part.of(value)
        found = find_bit(value, bit, first, after)
        if found < 0 and not bit and not end_given and first < after:
            found = after  # a value without an end goes on with zeros
        return integer(found)

    return Ask((Get(args[1]),), find)
