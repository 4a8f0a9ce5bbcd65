"""Bitmap commands (https://redis.io/docs/latest/commands/?group=bitmap).

Bit 0 is the most significant bit of the first byte.
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.table import Edit
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args, Keys, Reply, StringUpdate
from raftcache.compat.redis.commands.arguments import SYNTAX, integer_argument
from raftcache.compat.redis.commands.encodings.bitfield import (
    BitFieldAction,
    BitFieldOp,
    OverflowMode,
    change_integer,
    read_integer,
    windows_of,
)
from raftcache.compat.redis.commands.rendering import TOO_LONG
from raftcache.compat.redis.commands.spec import MAX_NAMES, ONE_KEY, READ, WRITE, CommandSpec
from raftcache.native import core

command = partial(CommandSpec, "bitmap")
MAX_BITS: Final = 2**32
"""Number of bits in Redis's largest string. ``max_value_bytes`` imposes a lower limit."""
MAX_BITFIELD_ARGS: Final = 256
"""Maximum number of ``BITFIELD`` arguments. Each operation takes 2 to 6."""
_FIELD_STEPS: Final = 8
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
    offset = core.parse_integer(text[scaled:])
    if offset is not None and scaled:
        offset *= size
    if offset is None or not 0 <= offset < MAX_BITS:
        raise RedisError(_INVALID_OFFSET)
    return offset


@command(
    "getbit",
    3,
    READ,
    bytes,
    parse=lambda args: _parse_offset(args[0]),
    summary="Returns the bit at an offset.",
)
def getbit(value: bytes | None, args: Args, offset: int) -> int:
    return read_integer(value or b"", BitFieldOp(offset, 1))


def _parse_setbit(args: Args) -> BitFieldOp:
    offset = _parse_offset(args[0])
    bit = integer_argument(args[1], _INVALID_BIT)
    if bit not in (0, 1):
        raise RedisError(_INVALID_BIT)
    return BitFieldOp(offset, 1, False, BitFieldAction.SET, bit)


@command(
    "setbit",
    4,
    WRITE,
    bytes,
    parse=_parse_setbit,
    edits=True,
    summary="Sets or clears the bit at an offset.",
)
def setbit(value: bytes | None, args: Args, field: BitFieldOp) -> Reply | StringUpdate:
    (old,), edit = _change_fields(value or b"", args, (field,))
    return old if edit is None else StringUpdate(old, edit)


def _change_fields(
    value: bytes, args: Args, fields: Sequence[BitFieldOp]
) -> tuple[list[int | None], Edit | None]:
    """Apply ``fields`` in order. Return their replies and the edit, or None if unchanged."""
    needed = (max((x.offset + x.size for x in fields if x.action), default=0) + 7) // 8
    if needed > args.max_value_bytes:
        raise LimitError(TOO_LONG)
    charge(_FIELD_STEPS * len(fields), 0)
    size = max(needed, len(value))
    windows = windows_of(value, fields)
    numbers = [change_integer(windows[index], each) for index, each in enumerate(fields)]
    chunks = [(size - 1, b"\0")] if size > len(value) else []
    for first, window in dict(windows.values()).items():
        new = bytes(window[: max(0, size - first)])
        if new != value[first : first + len(new)]:
            chunks.append((first, new))
    if not chunks:
        return numbers, None
    args.notify("setbit")
    return numbers, Edit(tuple(chunks), size)


# -- bit fields


def _parse_fields(args: Sequence[bytes]) -> tuple[BitFieldOp, ...]:
    fields: list[BitFieldOp] = []
    overflow = OverflowMode.WRAP
    index = 0
    while index < len(args):
        name = args[index].upper()
        remaining = len(args) - index - 1
        if name == b"OVERFLOW" and remaining:
            kind = _OVERFLOW_MODES.get(args[index + 1].upper())
            if kind is None:
                raise RedisError("ERR Invalid OVERFLOW type specified")
            overflow = kind
            index += 2
            continue
        change = _OPERATIONS.get(name)
        if change is None or remaining < 2 + (change > 0):
            raise RedisError(SYNTAX)
        signed, size = _parse_type(args[index + 1])
        offset = _parse_offset(args[index + 2], size)
        number = 0
        if change:
            number = integer_argument(args[index + 3])
        if change is BitFieldAction.SET and not signed:
            number %= 2**64  # same conversion as in Redis
        fields.append(BitFieldOp(offset, size, signed, change, number, overflow))
        index += 3 + (change > 0)
    return tuple(fields)


def _parse_type(text: bytes) -> tuple[bool, int]:
    """Parse a field type such as ``i16`` or ``u8``, and return its signedness and width in bits."""
    signed = text[:1] == b"i"
    size = core.parse_integer(text[1:])
    if size is None or text[:1] not in (b"i", b"u") or not 1 <= size <= 63 + signed:
        raise RedisError(_INVALID_TYPE)
    return signed, size


def _bitfield_key_flags(args: Sequence[bytes]) -> str | None:
    return None if {b"SET", b"INCRBY"} & {*map(bytes.upper, args)} else "RO access"


@command(
    "bitfield",
    -2,
    WRITE,
    bytes,
    parse=_parse_fields,
    max_args=MAX_BITFIELD_ARGS,
    edits=True,
    key_flags_for=_bitfield_key_flags,
    summary="Reads and modifies integers of any width within a string.",
)
def bitfield(value: bytes | None, args: Args, fields: Sequence[BitFieldOp]) -> Reply | StringUpdate:
    numbers, edit = _change_fields(value or b"", args, fields)
    return numbers if edit is None else StringUpdate(numbers, edit)


@command(
    "bitfield_ro",
    -2,
    READ,
    Keys,
    keys_at=ONE_KEY,
    max_args=MAX_BITFIELD_ARGS,
    summary="Reads integers of any width within a string.",
)
def bitfield_ro(keys: Keys, args: Args) -> Reply:
    fields = _parse_fields(args[1:])
    if any(each.action for each in fields):
        raise RedisError("ERR BITFIELD_RO only supports the GET subcommand")
    charge(_FIELD_STEPS * len(fields), 0)
    value = keys.string(args[0])
    return [read_integer(value, each) for each in fields]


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
        first = start * self._bits
        stop = (min(end, total - 1) + 1) * self._bits
        return first, max(first, stop)


_CHUNK_BYTES: Final = 4096
"""Operations on larger Python integers cost more per byte."""
_UNIFORM_CHUNKS: Final = (b"\xff" * _CHUNK_BYTES, bytes(_CHUNK_BYTES))
"""Indexed by a bit value, the chunk that a search for that value can skip."""


def count_bits(value: bytes, first: int, stop: int) -> int:
    """Return the number of set bits at the offsets from ``first`` up to but excluding ``stop``."""
    if first == stop:
        return 0
    begin, end = first // 8, (stop + 7) // 8
    charge(0, end - begin)
    leading = value[begin] >> 8 - first % 8
    trailing = value[end - 1] & (1 << -stop % 8) - 1
    return core.count_bits(value, begin, end) - leading.bit_count() - trailing.bit_count()


def find_bit(value: bytes, bit: int, first: int, stop: int) -> int:
    """Return the offset of the first ``bit`` in ``range(first, stop)``, or -1."""
    end = (stop + 7) // 8
    for begin in range(first // 8, end, _CHUNK_BYTES):
        chunk = value[begin : min(begin + _CHUNK_BYTES, end)]
        charge(0, len(chunk))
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


def _parse_bitcount(args: Args) -> _Range:
    if len(args) == 1:
        raise RedisError(SYNTAX)
    return _Range(args)


@command(
    "bitcount",
    -2,
    "readonly",
    bytes,
    parse=_parse_bitcount,
    summary="Counts the set bits in a string.",
)
def bitcount(value: bytes | None, args: Args, bounds: _Range) -> int:
    value = value or b""
    return 0 if bounds.end < bounds.start < 0 else count_bits(value, *bounds.bit_range(value))


def _parse_bitpos(args: Args) -> tuple[int, _Range]:
    bit = integer_argument(args[0])
    if bit not in (0, 1):
        raise RedisError("ERR The bit argument must be 1 or 0.")
    return bit, _Range(args[1:])


@command(
    "bitpos",
    -3,
    "readonly",
    bytes,
    parse=_parse_bitpos,
    summary="Finds the first set or clear bit in a string.",
)
def bitpos(value: bytes | None, args: Args, parsed: tuple[int, _Range]) -> int:
    bit, bounds = parsed
    has_end = len(args) > 2
    if value is None:
        return -bit
    first, stop = bounds.bit_range(value)
    found = find_bit(value, bit, first, stop)
    if found < 0 and not bit and not has_end and first < stop:
        return stop  # without an explicit end, the value is padded with zeros
    return found


# -- bitwise operations


@command(
    "bitop",
    -4,
    WRITE,
    Keys,
    keys_at=(2, -1, 1),
    max_args=MAX_NAMES,
    key_flags="OW update, RO access",
    summary="Stores the result of a bitwise operation on strings.",
)
def bitop(keys: Keys, args: Args) -> int:
    """Execute ``BITOP AND | OR | XOR | NOT destkey key [key ...]``."""
    name = args[0][:4].upper()
    destination = args[1]
    sources = args[2:]
    if name not in (b"AND", b"OR", b"XOR", b"NOT"):
        raise RedisError(SYNTAX)
    if name == b"NOT" and len(sources) > 1:
        raise RedisError("ERR BITOP NOT must be called with a single source key.")
    values = [keys.string(each) for each in sources]
    combined = b""
    for index, value in enumerate(values):
        charge(0, max(len(combined), len(value)))
        combined = core.combine(name, [combined, value] if index else [value])
    keys.store(destination, combined or None)
    if combined:
        args.notify("set", destination)
    return len(combined)
