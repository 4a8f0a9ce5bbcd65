"""Bitmap commands (https://redis.io/docs/latest/commands/?group=bitmap).

Bit 0 is the most significant bit of the first byte.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.commands.arguments import SYNTAX, integer_argument
from raftcache.cache.commands.plans import Caller, OpsPlan
from raftcache.cache.commands.rendering import (
    NULL,
    TOO_LONG,
    array,
    checked,
    integer,
)
from raftcache.cache.commands.spec import ONE_KEY, READ, WRITE, CommandSpec
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import (
    BitField,
    BitFieldAction,
    BitFieldOp,
    Get,
    OverflowMode,
    Result,
    Status,
)
from raftcache.cache.types.bitfield import read_integer
from raftcache.cache.types.integers import parse_integer
from raftcache.native import ENABLED, core

command = partial(CommandSpec, "bitmap")
MAX_BITS: Final = 2**32
"""Number of bits in Redis's largest string. ``max_value_bytes`` imposes a lower limit."""
MAX_BITFIELD_ARGS: Final = 256
"""Maximum number of ``BITFIELD`` arguments. Each operation takes 2 to 6."""
_INVALID_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_INVALID_BIT: Final = "ERR bit is not an integer or out of range"
_INVALID_TYPE: Final = (
    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64"
    " is."
)
_OVERFLOW_MODES: Final = {
    b"WRAP": OverflowMode.WRAP,
    b"SAT": OverflowMode.SATURATE,
    b"FAIL": OverflowMode.FAIL,
}
_OPERATIONS: Final = {
    b"GET": BitFieldAction.NONE,
    b"SET": BitFieldAction.SET,
    b"INCRBY": BitFieldAction.ADD,
}


def _parse_offset(text: bytes, size: int = 0) -> int:
    """Parse a bit offset. An offset such as ``#3`` is multiplied by the field width ``size``."""
    scaled = size > 0 and text[:1] == b"#"
    offset = parse_integer(text[scaled:])
    if offset is not None and scaled:
        offset *= size
    if offset is None or not 0 <= offset < MAX_BITS:
        raise RedisError(_INVALID_OFFSET)
    return offset


@command("getbit", 3, READ, keys_at=ONE_KEY, summary="Returns the bit at an offset.")
def getbit(caller: Caller, args: list[bytes]) -> OpsPlan:
    field = BitFieldOp(_parse_offset(args[2]), 1)
    return OpsPlan(
        (Get(args[1]),), lambda r: integer(read_integer(checked(r[0]).value or b"", field))
    )


@command(
    "setbit", 4, WRITE, keys_at=ONE_KEY, edits=True, summary="Sets or clears the bit at an offset."
)
def setbit(caller: Caller, args: list[bytes]) -> OpsPlan:
    offset, bit = _parse_offset(args[2]), integer_argument(args[3], _INVALID_BIT)
    if bit not in (0, 1):
        raise RedisError(_INVALID_BIT)
    write = BitField(
        args[1],
        (BitFieldOp(offset, 1, False, BitFieldAction.SET, bit),),
        caller.limits.max_value_bytes,
    )
    return OpsPlan((write,), lambda r: integer(checked(r[0], TOO_LARGE=TOO_LONG).parts[0].number))


# -- bit fields


def _bitfield_key_flags(args: Sequence[bytes]) -> str | None:
    return None if {b"SET", b"INCRBY"} & {*map(bytes.upper, args)} else "RO access"


@command(
    "bitfield",
    -2,
    WRITE,
    keys_at=ONE_KEY,
    key_flags_for=_bitfield_key_flags,
    max_args=MAX_BITFIELD_ARGS,
    edits=True,
    arithmetic=True,
    summary="Reads and modifies integers of any width within a string.",
)
@command(
    "bitfield_ro",
    -2,
    READ,
    keys_at=ONE_KEY,
    max_args=MAX_BITFIELD_ARGS,
    edits=True,
    arithmetic=True,
    summary="Reads integers of any width within a string.",
)
def bitfield(caller: Caller, args: list[bytes]) -> OpsPlan:
    """Handle ``BITFIELD`` and ``BITFIELD_RO``.

    Syntax: ``BITFIELD key [GET type offset | [OVERFLOW WRAP | SAT | FAIL] SET | INCRBY type offset
    number] ...``
    """
    fields, resp3 = _parse_fields(args), caller.resp3

    def render_field(result: Result) -> bytes:
        return NULL[resp3] if result.status is Status.OVERFLOW else integer(result.number)

    if any(each.action for each in fields):
        if args[0].upper() == b"BITFIELD_RO":
            raise RedisError("ERR BITFIELD_RO only supports the GET subcommand")
        write = BitField(args[1], fields, caller.limits.max_value_bytes)
        return OpsPlan(
            (write,), lambda r: array(map(render_field, checked(r[0], TOO_LARGE=TOO_LONG).parts))
        )

    def read(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value or b""
        return array(integer(read_integer(value, each)) for each in fields)

    return OpsPlan((Get(args[1]),), read)


def _parse_fields(args: list[bytes]) -> tuple[BitFieldOp, ...]:
    fields: list[BitFieldOp] = []
    overflow, index = OverflowMode.WRAP, 2
    while index < len(args):
        name, remaining = args[index].upper(), len(args) - index - 1
        if name == b"OVERFLOW" and remaining:
            kind = _OVERFLOW_MODES.get(args[index + 1].upper())
            if kind is None:
                raise RedisError("ERR Invalid OVERFLOW type specified")
            overflow, index = kind, index + 2
            continue
        change = _OPERATIONS.get(name)
        if change is None or remaining < 2 + (change > 0):
            raise RedisError(SYNTAX)
        signed, size = _parse_type(args[index + 1])
        offset, number = _parse_offset(args[index + 2], size), 0
        if change:
            number = integer_argument(args[index + 3])
        if change is BitFieldAction.SET and not signed:
            number %= 2**64  # same conversion as in Redis
        fields.append(BitFieldOp(offset, size, signed, change, number, overflow))
        index += 3 + (change > 0)
    return tuple(fields)


def _parse_type(text: bytes) -> tuple[bool, int]:
    """Parse a field type such as ``i16`` or ``u8``, and return its signedness and width in bits."""
    signed, size = text[:1] == b"i", parse_integer(text[1:])
    if size is None or text[:1] not in (b"i", b"u") or not 1 <= size <= 63 + signed:
        raise RedisError(_INVALID_TYPE)
    return signed, size


# -- ranges


class _Range:
    """The parsed range arguments ``[start [end [BYTE | BIT]]]``."""

    def __init__(self, args: list[bytes]) -> None:
        if len(args) > 3:
            raise RedisError(SYNTAX)
        self.start = integer_argument(args[0]) if args else 0
        self.end = integer_argument(args[1]) if len(args) > 1 else -1
        unit = args[2].upper() if len(args) > 2 else b"BYTE"
        if unit not in (b"BYTE", b"BIT"):
            raise RedisError(SYNTAX)
        self._bits = 1 if unit == b"BIT" else 8

    def bit_range(self, value: bytes) -> tuple[int, int]:
        """Return the range within ``value`` as a half-open interval of bit offsets."""
        total = len(value) * 8 // self._bits
        start, end = (
            max(0, index + total if index < 0 else index) for index in (self.start, self.end)
        )
        first, stop = start * self._bits, (min(end, total - 1) + 1) * self._bits
        return first, max(first, stop)


_CHUNK_BYTES: Final = 4096
"""Number of bytes processed at a time.

Values are split into chunks because operations on larger Python integers cost more per byte.
"""
_UNIFORM_CHUNKS: Final = (b"\xff" * _CHUNK_BYTES, bytes(_CHUNK_BYTES))
"""A chunk of all 1 bits and a chunk of all 0 bits.

A search for the bit value ``b`` skips any chunk that equals ``_UNIFORM_CHUNKS[b]``.
"""


def count_in_python(value: bytes, begin: int, end: int) -> int:
    """Return the number of set bits in ``value[begin:end]``."""
    chunks = (
        value[index : min(index + _CHUNK_BYTES, end)] for index in range(begin, end, _CHUNK_BYTES)
    )
    return sum(int.from_bytes(chunk).bit_count() for chunk in chunks)


_count = core.count_bits if ENABLED else count_in_python


def count_bits(value: bytes, first: int, stop: int) -> int:
    """Return the number of set bits at the offsets from ``first`` up to but excluding ``stop``."""
    if first == stop:
        return 0
    begin, end = first // 8, (stop + 7) // 8
    leading, trailing = value[begin] >> 8 - first % 8, value[end - 1] & (1 << -stop % 8) - 1
    return _count(value, begin, end) - leading.bit_count() - trailing.bit_count()


def find_bit(value: bytes, bit: int, first: int, stop: int) -> int:
    """Return the offset of the first bit equal to ``bit`` in the bit range [``first``, ``stop``),
    or -1 if there is none.
    """
    end = (stop + 7) // 8
    for begin in range(first // 8, end, _CHUNK_BYTES):
        chunk = value[begin : min(begin + _CHUNK_BYTES, end)]
        if chunk == _UNIFORM_CHUNKS[bit][: len(chunk)]:
            continue
        size = 8 * len(chunk)
        low, high = max(first - 8 * begin, 0), min(stop - 8 * begin, size)
        bits = int.from_bytes(chunk) >> size - high & (1 << high - low) - 1
        if not bit:
            bits ^= (1 << high - low) - 1
        if bits:
            return 8 * begin + high - bits.bit_length()
    return -1


@command("bitcount", -2, "readonly", keys_at=ONE_KEY, summary="Counts the set bits in a string.")
def bitcount(caller: Caller, args: list[bytes]) -> OpsPlan:
    if len(args) == 3:
        raise RedisError(SYNTAX)
    bounds = _Range(args[2:])

    def count(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value or b""
        return integer(
            0 if bounds.end < bounds.start < 0 else count_bits(value, *bounds.bit_range(value))
        )

    return OpsPlan((Get(args[1]),), count)


@command(
    "bitpos",
    -3,
    "readonly",
    keys_at=ONE_KEY,
    summary="Finds the first set or clear bit in a string.",
)
def bitpos(caller: Caller, args: list[bytes]) -> OpsPlan:
    bit = integer_argument(args[2])
    if bit not in (0, 1):
        raise RedisError("ERR The bit argument must be 1 or 0.")
    bounds, has_end = _Range(args[3:]), len(args) > 4

    def find(results: Sequence[Result]) -> bytes:
        value = checked(results[0]).value
        if value is None:
            return integer(-bit)
        first, stop = bounds.bit_range(value)
        found = find_bit(value, bit, first, stop)
        if found < 0 and not bit and not has_end and first < stop:
            found = stop  # without an explicit end, the value is padded with zeros
        return integer(found)

    return OpsPlan((Get(args[1]),), find)
