"""A model of the effect and the reply of each Redis command.

It is based on the Redis documentation (https://redis.io/docs/latest/commands/) and shares no logic
with the server, so that server bugs are not mirrored here. ``execute`` is the entry point.
``LOOSELY_CHECKED`` lists the commands for which only the form of the reply is checked.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Callable
from fnmatch import fnmatchcase
from fractions import Fraction
from functools import partial, reduce
from typing import Any, Final, NamedTuple

from jepsen_like.clients.resp import Error, Simple
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.keyspace_state import (
    NULL_ARRAY,
    OK,
    Between,
    CommandError,
    ExecReply,
    Expiry,
    KeyspaceState,
    UndecidedError,
    VerbatimText,
)

INT64: Final = range(-(2**63), 2**63)
MAX_STRING_BYTES: Final = 512 * 1024 * 1024
PROPAGATION_S: Final = 0.1
"""Time for a script load or ``SCRIPT FLUSH`` to propagate to all nodes."""
SYNTAX: Final = "ERR syntax error"
NOT_INTEGER: Final = "ERR value is not an integer or out of range"
INVALID_OFFSET: Final = "ERR bit offset is not an integer or out of range"
NOT_FLOAT: Final = "ERR value is not a valid float"
NO_KEY: Final = "ERR no such key"


class ModelCommand(NamedTuple):
    """A modeled command. ``arity`` includes the command name; -N means at least N arguments."""

    arity: int
    function: Callable[..., Any]


COMMANDS: Final[dict[str, ModelCommand]] = {}


def command(name: str, arity: int) -> Callable[[Callable[..., Any]], Callable[..., Any]]:

    def add(function: Callable[..., Any]) -> Callable[..., Any]:
        COMMANDS[name] = ModelCommand(arity, function)
        return function

    return add


def execute(state: KeyspaceState, args: tuple[bytes, ...]) -> Any:
    """Apply a command to ``state`` and return the expected reply."""
    session, name = state.session, args[0].lower().decode()
    spec = COMMANDS[name]
    if len(args) != spec.arity and (spec.arity > 0 or len(args) < -spec.arity):
        session.dirty = session.queue is not None
        return Error(f"ERR wrong number of arguments for '{name}' command".encode())
    if any(len(arg) > MAX_VALUE_BYTES for arg in args):
        session.dirty = session.queue is not None
        return lambda actual: isinstance(actual, Error)
    if session.queue is not None and name.endswith("subscribe"):
        session.dirty = True
        return Error(b"ERR Command not allowed inside a transaction")
    if session.queue is not None and name not in UNQUEUED_COMMANDS:
        session.queue.append(args)
        return Simple(b"QUEUED")
    return _dispatch(state, args)


def _dispatch(state: KeyspaceState, args: tuple[bytes, ...]) -> Any:
    try:
        return COMMANDS[args[0].lower().decode()].function(state, *args[1:])
    except CommandError as error:
        return Error(str(error).encode())


def parse_int(text: bytes, message: str = NOT_INTEGER) -> int:
    """Parse a 64-bit integer in canonical form, or raise ``CommandError`` with ``message``."""
    if re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", text) is None or int(text) not in INT64:
        raise CommandError(message)
    return int(text)


# -- expiration

UNITS: Final = {b"EX": (1000, False), b"PX": (1, False), b"EXAT": (1000, True), b"PXAT": (1, True)}
"""For each expiration option, its unit in milliseconds and whether it is a Unix time."""


def expiry(state: KeyspaceState, milliseconds: int, absolute: bool, name: str) -> Expiry:
    """Convert a TTL or a Unix time, which may be in the past, for the command ``name``."""
    if milliseconds + (0 if absolute else int(state.interval.start * 1000)) not in INT64:
        raise CommandError(f"ERR invalid expire time in '{name}' command")
    if absolute or milliseconds <= 0:
        return state.expires_at(max(1, milliseconds) if absolute else 1)
    return state.expires_after(milliseconds)


def expiry_option(state: KeyspaceState, option: bytes, text: bytes, name: str) -> Expiry:
    """Parse an expiration option such as ``EX 10``, whose argument must be positive."""
    factor, absolute = UNITS[option]
    amount = parse_int(text)
    if amount <= 0:
        raise CommandError(f"ERR invalid expire time in '{name}' command")
    return expiry(state, amount * factor, absolute, name)


def expire(
    name: str,
    factor: int,
    absolute: bool,
    state: KeyspaceState,
    key: bytes,
    text: bytes,
    *flags: bytes,
) -> int:
    """Model ``EXPIRE key seconds [NX | XX | GT | LT]`` and its variants."""
    options = {flag.upper() for flag in flags}
    for flag in flags:
        if flag.upper() not in (b"NX", b"XX", b"GT", b"LT"):
            raise CommandError(f"ERR Unsupported option {flag.decode()}")
    if b"NX" in options and len(options) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    new = expiry(state, parse_int(text) * factor, absolute, name)
    entry = state.lookup(key)
    if entry is None:
        return 0
    old = entry.expiry
    if (b"NX" in options and old is not None) or (b"XX" in options and old is None):
        return 0
    if b"GT" in options and (old is None or not is_later(state, new, old)):
        return 0
    if b"LT" in options and old is not None and not is_later(state, old, new):
        return 0
    state.put(key, entry.value, new)
    return 1


for _name, _factor, _absolute in (
    ("expire", 1000, False),
    ("pexpire", 1, False),
    ("expireat", 1000, True),
    ("pexpireat", 1, True),
):
    command(_name, -3)(partial(expire, _name, _factor, _absolute))


def is_later(state: KeyspaceState, one: Expiry, other: Expiry) -> bool:
    """Return whether ``one`` is later than ``other``. If they overlap, explore both results."""
    if one.unix_ms and other.unix_ms:
        return one.unix_ms > other.unix_ms
    if one.earliest > state.latest(other):
        return True
    return state.latest(one) >= other.earliest and state.maybe()


@command("persist", 2)
def persist(state: KeyspaceState, key: bytes) -> int:
    entry = state.lookup(key)
    if entry is None or entry.expiry is None:
        return 0
    state.put(key, entry.value)
    return 1


def remaining_ttl(
    convert: Callable[[KeyspaceState, Expiry], Any], state: KeyspaceState, key: bytes
) -> Any:
    """Model ``TTL`` and its variants."""
    entry = state.lookup(key)
    if entry is None:
        return -2
    return -1 if entry.expiry is None else convert(state, entry.expiry)


def _to_seconds(between: Between) -> Between:
    """Convert a range of milliseconds to seconds, allowing for rounding."""
    return Between((between.lower - 500) / 1000, (between.upper + 500) / 1000)


def _expire_time_ms(state: KeyspaceState, expiry: Expiry) -> Between:
    if expiry.unix_ms:
        return Between(expiry.unix_ms, expiry.unix_ms)
    error = state.interval.wall_error_s + 0.02
    return Between((expiry.earliest - error) * 1000, (state.latest(expiry) + error) * 1000)


command("pttl", 2)(partial(remaining_ttl, KeyspaceState.remaining_ms))
command("ttl", 2)(partial(remaining_ttl, lambda state, e: _to_seconds(state.remaining_ms(e))))
command("pexpiretime", 2)(partial(remaining_ttl, _expire_time_ms))
command("expiretime", 2)(
    partial(remaining_ttl, lambda state, e: _to_seconds(_expire_time_ms(state, e)))
)


# -- strings


@command("get", 2)
def get(state: KeyspaceState, key: bytes) -> bytes | None:
    return state.value(key)


@command("mget", -2)
def mget(state: KeyspaceState, *keys: bytes) -> list[bytes | None]:
    return [state.value(key) for key in keys]


@command("strlen", 2)
def strlen(state: KeyspaceState, key: bytes) -> int:
    return len(state.value(key) or b"")


@command("getrange", 4)
@command("substr", 4)
def getrange(state: KeyspaceState, key: bytes, first: bytes, last: bytes) -> bytes:
    start, end = parse_int(first), parse_int(last)
    value = state.value(key) or b""
    if start < 0 and end < 0 and start > end:
        return b""
    start, end = (max(0, index + len(value)) if index < 0 else index for index in (start, end))
    return value[start : end + 1]


@command("set", -3)
def set_(state: KeyspaceState, key: bytes, value: bytes, *options: bytes) -> Any:
    condition = old = None
    get_old = keep = False
    time: tuple[bytes, bytes] | None = None
    rest = iter(options)
    for option in map(bytes.upper, rest):
        if option in (b"NX", b"XX", b"IFEQ") and condition is None:
            condition = option
            old = _argument(rest) if option == b"IFEQ" else None
        elif option == b"GET":
            get_old = True
        elif option == b"KEEPTTL" and time is None:
            keep = True
        elif option in UNITS and time is None and not keep:
            time = option, _argument(rest)
        else:
            raise CommandError(SYNTAX)
    new = None if time is None else expiry_option(state, *time, "set")
    entry = state.lookup(key)
    before = None if entry is None else entry.value
    skipped = (
        (condition == b"NX" and entry is not None)
        or (condition == b"XX" and entry is None)
        or (condition == b"IFEQ" and (entry is None or before != old))
    )
    if not skipped:
        if keep and entry is not None:
            new = entry.expiry
        state.put(key, value, new)
    if get_old:
        return before
    return None if skipped else OK


def _argument(rest: Any) -> bytes:
    argument: bytes | None = next(rest, None)
    if argument is None:
        raise CommandError(SYNTAX)
    return argument


@command("setnx", 3)
def setnx(state: KeyspaceState, key: bytes, value: bytes) -> int:
    if state.lookup(key) is not None:
        return 0
    state.put(key, value)
    return 1


def _setex(
    name: str, unit: bytes, state: KeyspaceState, key: bytes, time: bytes, value: bytes
) -> Simple:
    state.put(key, value, expiry_option(state, unit, time, name))
    return OK


command("setex", 4)(partial(_setex, "setex", b"EX"))
command("psetex", 4)(partial(_setex, "psetex", b"PX"))


@command("getset", 3)
def getset(state: KeyspaceState, key: bytes, value: bytes) -> bytes | None:
    before = state.value(key)
    state.put(key, value)
    return before


@command("getdel", 2)
def getdel(state: KeyspaceState, key: bytes) -> bytes | None:
    before = state.value(key)
    if before is not None:
        state.remove(key)
    return before


@command("getex", -2)
def getex(state: KeyspaceState, key: bytes, *options: bytes) -> bytes | None:
    option = options[0].upper() if options else b""
    if (
        option
        and (option != b"PERSIST" or len(options) > 1)
        and (option not in UNITS or len(options) != 2)
    ):
        raise CommandError(SYNTAX)
    entry = state.lookup(key)
    if entry is None:
        return None
    if option == b"PERSIST":
        if entry.expiry is not None:
            state.put(key, entry.value)
    elif option:
        state.put(key, entry.value, expiry_option(state, option, options[1], "getex"))
    return entry.value


def _pairs(name: str, items: tuple[bytes, ...]) -> dict[bytes, bytes]:
    if len(items) % 2:
        raise CommandError(f"ERR wrong number of arguments for '{name}' command")
    return dict(zip(items[::2], items[1::2], strict=True))


@command("mset", -3)
def mset(state: KeyspaceState, *items: bytes) -> Simple:
    for key, value in _pairs("mset", items).items():
        state.put(key, value)
    return OK


@command("msetnx", -3)
def msetnx(state: KeyspaceState, *items: bytes) -> int:
    pairs = _pairs("msetnx", items)
    if any(state.lookup(key) is not None for key in pairs):
        return 0
    for key, value in pairs.items():
        state.put(key, value)
    return 1


@command("append", 3)
def append(state: KeyspaceState, key: bytes, suffix: bytes) -> int:
    value = (state.value(key) or b"") + suffix
    state.edit(key, value)
    return len(value)


@command("setrange", 4)
def setrange(state: KeyspaceState, key: bytes, offset: bytes, part: bytes) -> int:
    start = parse_int(offset)
    if start < 0:
        raise CommandError("ERR offset is out of range")
    value = state.value(key) or b""
    if not part:
        return len(value)
    end = start + len(part)
    if end > MAX_STRING_BYTES:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    state.edit(key, value[:start].ljust(start, b"\0") + part + value[end:])
    return max(len(value), end)


@command("lcs", -3)
def lcs(state: KeyspaceState, key: bytes, other: bytes, *args: bytes) -> Any:
    """Model ``LCS``, accepting any longest common subsequence."""
    first, second = state.value(key) or b"", state.value(other) or b""
    if len(first) * len(second) > 10_000:  # too expensive to verify
        return any_success
    row = [0] * (len(second) + 1)
    for byte in first:
        before = row
        row = [0]
        for index, each in enumerate(second):
            row.append(before[index] + 1 if each == byte else max(row[index], before[index + 1]))
    if args == (b"LEN",):
        return row[-1]
    return lambda actual: (
        _is_subsequence(actual, first)
        and _is_subsequence(actual, second)
        and len(actual) == row[-1]
    )


def _is_subsequence(part: Any, whole: bytes) -> bool:
    rest = iter(whole)
    return isinstance(part, bytes) and all(byte in rest for byte in part)


DUMPS: Final = {
    b"\x00\x04text\n\x00|\xf3&m\xca\xb5\xa51": b"text",
    b"\x00\xc0\xf4\n\x00Dt\xce\xd7Z\xa7\xef\x82": b"-12",
    b"\x00\xc3\n@\xc8\x02aba\xe0\xba\x01\x01ab\n\x00$\xa6\xe8Ap\xc0\xc6\x8c": b"ab" * 100,
}
"""``DUMP`` payloads produced by Redis, and the values that they encode."""


@command("dump", 2)
def dump(state: KeyspaceState, key: bytes) -> Any:
    if state.lookup(key) is None:
        return None
    return lambda actual: isinstance(actual, bytes) and actual[:1] == b"\0"


@command("restore", -4)
def restore(state: KeyspaceState, key: bytes, ttl: bytes, data: bytes, *args: bytes) -> Simple:
    if state.lookup(key) is not None and b"REPLACE" not in args:
        raise CommandError("BUSYKEY Target key name already exists.")
    milliseconds = parse_int(ttl)
    if milliseconds < 0:
        raise CommandError("ERR Invalid TTL value, must be >= 0")
    new = expiry(state, milliseconds, b"ABSTTL" in args, "restore") if milliseconds else None
    state.put(key, DUMPS[data], new)
    return OK


# -- bitmaps


def _bits(state: KeyspaceState, key: bytes) -> str:
    """Return the key's value as a string of binary digits."""
    return "".join([f"{byte:08b}" for byte in state.value(key) or b""])


def _bytes_of(bits: str) -> bytes:
    return bytes([int(bits[index : index + 8], 2) for index in range(0, len(bits), 8)])


def _bit_offset(text: bytes, size: int = 0) -> int:
    """Parse a bit offset. If the field ``size`` is positive, ``#3`` means 3 times that size."""
    scaled = size > 0 and text.startswith(b"#")
    offset = (
        parse_int(text[1:], INVALID_OFFSET) * size if scaled else parse_int(text, INVALID_OFFSET)
    )
    if not 0 <= offset < 8 * MAX_STRING_BYTES:
        raise CommandError(INVALID_OFFSET)
    return offset


@command("getbit", 3)
def getbit(state: KeyspaceState, key: bytes, offset: bytes) -> int:
    index = _bit_offset(offset)
    return int(_bits(state, key)[index : index + 1] or "0")


@command("setbit", 4)
def setbit(state: KeyspaceState, key: bytes, offset: bytes, bit: bytes) -> int:
    (before,) = bitfield(state, key, b"SET", b"u1", b"%d" % _bit_offset(offset), bit)
    return int(before)


@command("bitfield", -2)
@command("bitfield_ro", -2)
def bitfield(state: KeyspaceState, key: bytes, *args: bytes) -> list[int | None]:
    steps, overflow, rest = [], b"WRAP", iter(args)
    for operation in rest:
        if operation == b"OVERFLOW":
            overflow = next(rest)
            continue
        kind = next(rest)
        size = int(kind[1:])
        offset = _bit_offset(next(rest), size)
        steps.append(
            (
                operation,
                kind[:1],
                size,
                offset,
                parse_int(next(rest, b"")) if operation != b"GET" else 0,
                overflow,
            )
        )
    bits = before = _bits(state, key)
    end = max(
        [offset + size for operation, _, size, offset, *_ in steps if operation != b"GET"],
        default=0,
    )
    bits = bits.ljust(-(-end // 8) * 8, "0")
    replies: list[int | None] = []
    for operation, sign, size, offset, operand, overflow in steps:
        old = int(bits[offset : offset + size].ljust(size, "0"), 2)
        lower = -(2 ** (size - 1)) if sign == b"i" else 0
        old = (old - lower) % 2**size + lower
        if operation == b"GET":
            replies.append(old)
            continue
        new = operand if operation == b"SET" else old + operand
        stored = (new - lower) % 2**size + lower
        if new != stored and overflow == b"FAIL":
            replies.append(None)
            continue
        if new != stored and overflow == b"SAT":
            # In an unsigned field, a negative value is treated as a very large one.
            underflow = new < lower and not (operation == b"SET" and sign == b"u")
            stored = lower if underflow else lower + 2**size - 1
        bits = bits[:offset] + f"{stored % 2**size:0{size}b}" + bits[offset + size :]
        replies.append(old if operation == b"SET" else stored)
    if bits != before:
        state.edit(key, _bytes_of(bits))
    return replies


def _range(length: int, args: tuple[bytes, ...]) -> tuple[int, int, int]:
    """Return the unit, the first bit and the end of a range in a value of ``length`` bytes."""
    unit = 1 if args[2:] == (b"BIT",) else 8
    start, end = (int(args[index]) if len(args) > index else (0, -1)[index] for index in (0, 1))
    total = 8 * length // unit
    start, end = (max(0, index + total) if index < 0 else index for index in (start, end))
    return unit, start * unit, min(end + 1, total) * unit


@command("bitcount", -2)
def bitcount(state: KeyspaceState, key: bytes, *args: bytes) -> int:
    bits = _bits(state, key)
    if len(args) > 1 and int(args[1]) < int(args[0]) < 0:
        return 0
    _, first, end = _range(len(bits) // 8, args)
    return bits[first:end].count("1")


@command("bitpos", -3)
def bitpos(state: KeyspaceState, key: bytes, bit: bytes, *args: bytes) -> int:
    if state.lookup(key) is None:
        return -int(bit)
    bits = _bits(state, key)
    _, first, end = _range(len(bits) // 8, args)
    found = bits.find(bit.decode(), first, end)
    return end if found < 0 and bit == b"0" and len(args) < 2 and first < end else found


@command("bitop", -4)
def bitop(state: KeyspaceState, name: bytes, destination: bytes, *keys: bytes) -> int:
    values = [state.value(key) or b"" for key in keys]
    size = max(map(len, values))
    columns = zip(*(value.ljust(size, b"\0") for value in values), strict=True)
    folds: dict[bytes, Callable[[int, int], int]]
    folds = {b"AND": int.__and__, b"OR": int.__or__, b"XOR": int.__xor__}
    if name == b"NOT":
        result = bytes([255 - byte for (byte,) in columns])
    else:
        result = bytes([reduce(folds[name], column) for column in columns])
    if result:
        state.put(destination, result)
    elif state.lookup(destination) is not None:
        state.remove(destination)
    return len(result)


# -- counters


def _incremented(state: KeyspaceState, key: bytes, by: int) -> int:
    total = (
        parse_int(
            state.value(key) or b"0" if state.lookup(key) is None else state.value(key) or b""
        )
        + by
    )
    if total not in INT64:
        raise CommandError("ERR increment or decrement would overflow")
    state.edit(key, b"%d" % total)
    return total


@command("incr", 2)
def incr(state: KeyspaceState, key: bytes) -> int:
    return _incremented(state, key, 1)


@command("decr", 2)
def decr(state: KeyspaceState, key: bytes) -> int:
    return _incremented(state, key, -1)


@command("incrby", 3)
def incrby(state: KeyspaceState, key: bytes, by: bytes) -> int:
    return _incremented(state, key, parse_int(by))


@command("decrby", 3)
def decrby(state: KeyspaceState, key: bytes, by: bytes) -> int:
    if parse_int(by) == INT64[0]:
        raise CommandError("ERR decrement would overflow")
    return _incremented(state, key, -parse_int(by))


@command("increx", -2)
def increx(state: KeyspaceState, key: bytes, *options: bytes) -> list[int]:
    """Model ``INCREX`` without its ``BYFLOAT`` option."""
    parsed: dict[bytes, bytes] = {}
    rest = iter(options)
    for option in map(bytes.upper, rest):
        flag = option in (b"SATURATE", b"PERSIST", b"ENX")
        if option in parsed or not (flag or option in (*UNITS, b"BYINT", b"LBOUND", b"UBOUND")):
            raise CommandError(SYNTAX)
        parsed[option] = b"" if flag else _argument(rest)
    times = [option for option in parsed if option in UNITS]
    if len(times) + (b"PERSIST" in parsed) > 1 or (b"PERSIST" in parsed and b"ENX" in parsed):
        raise CommandError(SYNTAX)
    not_integer = "is not an integer or out of range"
    by = parse_int(parsed.get(b"BYINT", b"1"), f"ERR Increment {not_integer}")
    lower = parse_int(parsed.get(b"LBOUND", b"%d" % INT64[0]), f"ERR LBOUND {not_integer}")
    upper = parse_int(parsed.get(b"UBOUND", b"%d" % INT64[-1]), f"ERR UBOUND {not_integer}")
    if lower > upper:
        raise CommandError("ERR LBOUND can't be greater than UBOUND")
    if b"ENX" in parsed and not times:
        raise CommandError("ERR ENX flag requires an expiration")
    new = expiry_option(state, times[0], parsed[times[0]], "increx") if times else None
    entry = state.lookup(key)
    old = 0 if entry is None else parse_int(entry.value)
    total = old + by
    if total not in range(lower, upper + 1):
        if b"SATURATE" not in parsed:
            return [old, 0]
        total = lower if total < lower else upper
        if total - old not in INT64:
            raise CommandError("ERR applied increment would overflow")
    persistent = entry is None or entry.expiry is None
    if b"PERSIST" in parsed or (times and (persistent or b"ENX" not in parsed)):
        state.put(key, b"%d" % total, new)
    else:
        state.edit(key, b"%d" % total)
    return [total, total - old]


@command("incrbyfloat", 3)
def incrbyfloat(state: KeyspaceState, key: bytes, by: bytes) -> bytes:
    """Model ``INCRBYFLOAT``, which adds ``long double`` values and prints at most 17 decimals."""
    increment, value = _float(by), state.value(key)
    total = _long_double(increment + _float(b"0" if value is None else value))
    digits = f"{abs(round(total * 10**17)):018d}"
    text = f"{digits[:-17]}.{digits[-17:]}".rstrip("0").rstrip(".")
    formatted = ("-" * (total < 0 and text != "0") + text).encode()
    state.edit(key, formatted)
    return formatted


def _float(text: bytes) -> Fraction:
    if re.fullmatch(rb"[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][-+]?[0-9]{1,3})?", text) is None:
        raise CommandError(NOT_FLOAT)
    return _long_double(Fraction(text.decode()))


def _long_double(exact: Fraction) -> Fraction:
    """Round to the nearest value with a 64-bit significand."""
    if not exact:
        return exact
    bits = abs(exact.numerator).bit_length() - exact.denominator.bit_length()
    bits -= abs(exact) < Fraction(2) ** bits
    unit = Fraction(2) ** (bits - 63)
    return round(exact / unit) * unit


# -- keys


@command("del", -2)
@command("unlink", -2)
def delete(state: KeyspaceState, *keys: bytes) -> int:
    return sum([state.lookup(key) is not None and state.remove(key) for key in keys])


@command("delifeq", 3)
def delifeq(state: KeyspaceState, key: bytes, value: bytes) -> int:
    return int(state.value(key) == value and state.remove(key))


@command("delex", -2)
def delex(state: KeyspaceState, key: bytes, *condition: bytes) -> int:
    if len(condition) not in (0, 2):
        raise CommandError("ERR wrong number of arguments for 'delex' command")
    if condition and condition[0].upper() not in (b"IFEQ", b"IFNE"):
        raise CommandError("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    value = state.value(key)
    if value is None or (
        condition and (value == condition[1]) != (condition[0].upper() == b"IFEQ")
    ):
        return 0
    return int(state.remove(key))


@command("exists", -2)
@command("touch", -2)
def exists(state: KeyspaceState, *keys: bytes) -> int:
    return sum([state.lookup(key) is not None for key in keys])


@command("type", 2)
def type_(state: KeyspaceState, key: bytes) -> Simple:
    return Simple(b"none" if state.lookup(key) is None else b"string")


@command("rename", 3)
def rename(state: KeyspaceState, key: bytes, destination: bytes) -> Simple:
    entry = state.lookup(key)
    if entry is None:
        raise CommandError(NO_KEY)
    if key != destination:
        state.remove(key)
        state.put(destination, entry.value, entry.expiry)
    return OK


@command("renamenx", 3)
def renamenx(state: KeyspaceState, key: bytes, destination: bytes) -> int:
    if state.lookup(key) is None:
        raise CommandError(NO_KEY)
    if state.lookup(destination) is not None:
        return 0
    rename(state, key, destination)
    return 1


@command("copy", -3)
def copy(state: KeyspaceState, key: bytes, destination: bytes, *options: bytes) -> int:
    database, overwrite, rest = state.session.database, False, iter(options)
    for option in map(bytes.upper, rest):
        if option == b"DB":
            database = _database(_argument(rest))
        elif option == b"REPLACE":
            overwrite = True
        else:
            raise CommandError(SYNTAX)
    if (database, destination) == state.qualify(key):
        raise CommandError("ERR source and destination objects are the same")
    entry = state.lookup(key)
    with state.selected(database):
        if entry is None or (state.lookup(destination) is not None and not overwrite):
            return 0
        state.put(destination, entry.value, entry.expiry)
    return 1


@command("move", 3)
def move(state: KeyspaceState, key: bytes, database: bytes) -> int:
    copied: int = copy(state, key, key, b"DB", database)
    if copied:
        state.remove(key)
    return copied


def _database(index: bytes) -> int:
    if not 0 <= parse_int(index) < 16:
        raise CommandError("ERR DB index is out of range")
    return int(index)


# -- whole keyspace


@command("flushall", -1)
def flushall(state: KeyspaceState, *mode: bytes) -> Simple:
    for database in list(state.databases):
        with state.selected(database):
            flushdb(state)
    return OK


@command("flushdb", -1)
def flushdb(state: KeyspaceState, *mode: bytes) -> Simple:
    for key in list(state.keys):
        state.remove(key)
    return OK


def _matching(state: KeyspaceState, pattern: bytes) -> list[bytes]:
    candidates = [key for key in state.keys if fnmatchcase(key.decode(), pattern.decode())]
    return [key for key in candidates if state.lookup(key) is not None]


@command("dbsize", 1)
def dbsize(state: KeyspaceState) -> Between:
    size = len(_matching(state, b"*"))
    return Between(size, size + len(state.other_keys))


@command("keys", 2)
def keys(state: KeyspaceState, pattern: bytes) -> Any:
    found = sorted(_matching(state, pattern))

    def matches(actual: Any) -> bool:
        return isinstance(actual, list) and sorted(set(actual) - state.other_keys.keys()) == found

    return matches


@command("randomkey", 1)
def randomkey(state: KeyspaceState) -> Any:
    found = _matching(state, b"*")
    if not found and (not state.other_keys or state.maybe()):
        return None
    return lambda actual: actual in found or actual in state.other_keys


@command("scan", -2)
def scan(state: KeyspaceState, cursor: bytes, *options: bytes) -> list[Any]:
    """Accept any subset of the keys. ``ScanClient`` checks that a full scan misses none."""
    parsed = dict(zip(options[::2], options[1::2], strict=True))
    candidates = {*_matching(state, parsed.get(b"MATCH", b"*")), *state.other_keys}
    return [bytes.isdigit, lambda actual: isinstance(actual, list) and set(actual) <= candidates]


# -- transactions

UNQUEUED_COMMANDS: Final = ("multi", "exec", "discard", "watch", "quit", "reset")
"""Commands that execute immediately inside ``MULTI`` instead of being queued."""


@command("multi", 1)
def multi(state: KeyspaceState) -> Simple:
    if state.session.queue is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    state.session.queue = []
    return OK


@command("discard", 1)
def discard(state: KeyspaceState) -> Simple:
    if state.session.queue is None:
        raise CommandError("ERR DISCARD without MULTI")
    state.session.end_transaction()
    return OK


@command("exec", 1)
def exec_(state: KeyspaceState) -> Any:
    session = state.session
    if session.queue is None:
        raise CommandError("ERR EXEC without MULTI")
    dirty = session.dirty
    changed = not dirty and any(state.has_changed(key) for key in session.watched)
    queue = session.end_transaction()
    if dirty:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    return NULL_ARRAY if changed else [_dispatch_in_transaction(state, args) for args in queue]


def _dispatch_in_transaction(state: KeyspaceState, args: tuple[bytes, ...]) -> Any:
    if ENDLESS in args or sha_of(ENDLESS) in args:
        raise UndecidedError  # it also exhausts the step budget of subsequent commands
    reply = _dispatch(state, args)
    return ExecReply(reply, state.session.resp3)


@command("watch", -2)
def watch(state: KeyspaceState, *keys: bytes) -> Simple:
    if state.session.queue is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    for key in keys:
        entry = state.lookup(key)
        state.session.watched.setdefault(
            state.qualify(key), (0 if entry is None else entry.version, state.version)
        )
    return OK


@command("unwatch", 1)
def unwatch(state: KeyspaceState) -> Simple:
    state.session.watched = {}
    return OK


# -- scripts

Script = Callable[[KeyspaceState, tuple[bytes, ...], tuple[bytes, ...]], Any]


def _any_command(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    return _dispatch(state, argv)


def _rate(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    count = _incremented(state, keys[0], 1)
    if count == 1:
        expire("pexpire", 1, False, state, keys[0], argv[0])
    return count


def _release(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    return delifeq(state, keys[0], argv[0])


def _swap(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    one, other = state.value(keys[0]), state.value(keys[1])
    for key, value in ((keys[0], other), (keys[1], one)):
        if value is None:
            delete(state, key)
        else:
            state.put(key, value)
    return [b"swapped", len(one or b""), len(other or b"")]


def _skew(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    other = state.value(keys[1])
    state.put(keys[0], argv[0])
    return other


def _extend(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    if state.value(keys[0]) is None:
        return b"false"
    expire("pexpire", 1, False, state, keys[0], argv[0])
    return b"string"


def _lease(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    state.put(keys[0], argv[0])
    expire("pexpire", 1, False, state, keys[0], argv[1])
    return argv[0]


def _endless(state: KeyspaceState, keys: tuple[bytes, ...], argv: tuple[bytes, ...]) -> Any:
    raise CommandError("ERR")


ANY_COMMAND: Final = b"return redis.pcall(unpack(ARGV))"
ENDLESS: Final = b"""redis.setresp(3)
redis.call('SET', KEYS[1], ARGV[1])
while true do end"""
SCRIPTS: Final[dict[bytes, tuple[int, tuple[str, ...], Script]]] = {
    ANY_COMMAND: (1, (), _any_command),
    b"""local count = redis.call('INCR', KEYS[1])
if count == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end
return count""": (1, ("ms",), _rate),
    b"""if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end
return 0""": (1, ("value",), _release),
    b"""local one, other = redis.call('GET', KEYS[1]), redis.call('GET', KEYS[2])
if other then redis.call('SET', KEYS[1], other) else redis.call('DEL', KEYS[1]) end
if one then redis.call('SET', KEYS[2], one) else redis.call('DEL', KEYS[2]) end
return {'swapped', one and #one or 0, other and #other or 0}""": (2, ("value",), _swap),
    b"""local other = redis.call('GET', KEYS[2])
redis.call('SET', KEYS[1], ARGV[1])
return other""": (2, ("value",), _skew),
    b"""local value = redis.call('GET', KEYS[1])
if value then redis.call('PEXPIRE', KEYS[1], ARGV[1]) return type(value) end
return tostring(value)""": (1, ("ms",), _extend),
    b"""redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return redis.call('GET', KEYS[1])""": (1, ("value", "lifetime"), _lease),
    ENDLESS: (1, ("value",), _endless),
}
"""Each script's number of keys, argument kinds and model. The first runs an arbitrary command."""


def sha_of(source: bytes) -> bytes:
    return hashlib.sha1(source).hexdigest().encode()


BY_SHA: Final = {sha_of(source): source for source in SCRIPTS}


# Commands allowed in read-only scripts.
READS: Final = frozenset(
    [
        "get",
        "mget",
        "strlen",
        *("getbit", "bitcount", "bitpos", "bitfield_ro", "lcs", "dump"),
        "getrange",
        "substr",
        "exists",
        "touch",
        "type",
        "ttl",
        "pttl",
        "expiretime",
        "pexpiretime",
    ]
)


def _run(
    read_only: bool, by_sha: bool, state: KeyspaceState, script: bytes, count: bytes, *rest: bytes
) -> Any:
    """Model ``EVAL`` and its variants. If ``by_sha`` is set, ``script`` is a SHA1 digest."""
    size = parse_int(count)
    if size > len(rest):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if size < 0:
        raise CommandError("ERR Number of keys can't be negative")
    if by_sha and not _has_script(state, script):
        raise CommandError("NOSCRIPT No matching script. Please use EVAL.")
    source = BY_SHA[script.lower()] if by_sha else script
    _cache_script(state, source)
    keys, argv = rest[:size], rest[size:]
    if read_only and argv[0].lower().decode() not in READS:
        raise CommandError("ERR Write commands are not allowed from read-only scripts.")
    try:
        return _lua_round_trip(SCRIPTS[source][2](state, keys, argv))
    except CommandError as error:
        text = str(error).encode()  # the server appends the script location
        return lambda actual: isinstance(actual, Error) and actual.text.startswith(text)


def _lua_round_trip(reply: Any) -> Any:
    """Round-trip the integers of a reply through Lua numbers, which have 53 significant bits.

    As in the C conversion, out-of-range values become the minimum 64-bit integer.
    """
    if isinstance(reply, list):
        return [_lua_round_trip(part) for part in reply]
    if not isinstance(reply, int):
        return reply
    rounded = int(float(reply))
    return rounded if rounded in INT64 else INT64[0]


def _cache_script(state: KeyspaceState, source: bytes) -> None:
    """Record that the server received a script.

    If a ``SCRIPT FLUSH`` is still propagating, some nodes may drop the script again.
    """
    safe = (
        state.interval.start
        > max(state.scripts_flushed_at, state.interval.fault_free_since) + PROPAGATION_S
    )
    state.scripts.setdefault(
        sha_of(source), state.interval.end + PROPAGATION_S if safe else math.inf
    )


def _has_script(state: KeyspaceState, sha: bytes) -> bool:
    """Return whether the server has the script ``sha`` cached.

    If that is uncertain, the model explores both outcomes: another client may have loaded the
    script, or it may have been lost when the nodes that had it went down.
    """
    sha = sha.lower()
    if sha not in BY_SHA:
        return False
    propagated = (
        state.scripts.get(sha, math.inf) < state.interval.start
        and state.interval.fault_free_since <= state.interval.start
    )
    return propagated or state.maybe()


for _name, _read_only, _by_sha in (
    ("eval", False, False),
    ("eval_ro", True, False),
    ("evalsha", False, True),
    ("evalsha_ro", True, True),
):
    command(_name, -3)(partial(_run, _read_only, _by_sha))


@command("script", -2)
def script(state: KeyspaceState, subcommand: bytes, *args: bytes) -> Any:
    match subcommand.upper():
        case b"LOAD":
            _cache_script(state, args[0])
            return sha_of(args[0])
        case b"EXISTS":
            return [int(_has_script(state, sha)) for sha in args]
        case b"FLUSH":
            state.scripts.clear()
            state.scripts_flushed_at = max(state.scripts_flushed_at, state.interval.end)
            return OK
    raise CommandError("NOTBUSY No scripts in execution right now.")


# -- connections


@command("ping", -1)
def ping(state: KeyspaceState, *text: bytes) -> Any:
    if len(text) > 1:
        raise CommandError("ERR wrong number of arguments for 'ping' command")
    return text[0] if text else Simple(b"PONG")


@command("echo", 2)
def echo(state: KeyspaceState, text: bytes) -> bytes:
    return text


@command("select", 2)
def select(state: KeyspaceState, index: bytes) -> Simple:
    state.session.database = _database(index)
    return OK


@command("auth", -2)
def auth(state: KeyspaceState, *args: bytes) -> Any:
    """Model ``AUTH`` when no password is set, so the ``default`` user accepts any password."""
    if len(args) == 1:
        return lambda actual: isinstance(actual, Error) and b"without any password" in actual.text
    return OK if args[0] == b"default" else _wrong_password


def _wrong_password(actual: Any) -> bool:
    return isinstance(actual, Error) and actual.code == b"WRONGPASS"


@command("hello", -1)
def hello(state: KeyspaceState, *args: bytes) -> Any:
    if args and args[0] not in (b"2", b"3"):
        raise CommandError("NOPROTO unsupported protocol version")
    if args:
        state.session.resp3 = args[0] == b"3"
    if len(args) == 3:
        state.session.name = args[2]
    fields = {
        b"server": b"redis",
        b"version": any_success,
        b"proto": 3 if state.session.resp3 else 2,
    }
    return fields | dict.fromkeys((b"id", b"mode", b"role", b"modules"), any_success)


@command("reset", 1)
def reset(state: KeyspaceState) -> Simple:
    state.session.end_transaction()
    state.session.resp3, state.session.name, state.session.database = False, b"", 0
    return Simple(b"RESET")


@command("quit", -1)
def quit_(state: KeyspaceState, *args: bytes) -> Simple:
    return OK


@command("client", -2)
def client(state: KeyspaceState, subcommand: bytes, *args: bytes) -> Any:
    match subcommand.upper():
        case b"ID":
            return Between(1, INT64[-1])
        case b"GETNAME":
            return state.session.name or None
        case b"SETNAME":
            state.session.name = args[0]
            return OK
        case b"SETINFO" | b"REPLY" | b"NO-EVICT" | b"NO-TOUCH" | b"PAUSE" | b"UNPAUSE":
            return OK
        case b"INFO" | b"LIST":
            name = state.session.name  # a later command of the transaction may change it
            return VerbatimText(lambda text: b" name=%b " % name in text)
        case b"KILL" | b"UNBLOCK":
            return 0
    return any_success


# -- node introspection


def any_success(actual: Any) -> bool:
    return not isinstance(actual, Error)


LOOSELY_CHECKED: Final = {
    "info": "node statistics",
    "config": "node settings",
    "command": "returns the command table",
    "acl": "users are shared by all clients",
    "module": "modules are not supported",
    "pubsub": "includes the subscribers of other clients",
    "cluster": "slot leadership can change at any time",
    "slowlog": "depends on command latency",
    "latency": "depends on command latency",
    "memory": "memory accounting is implementation-specific",
    "sentinel": "reports the cluster topology",
    "subscribe": "covered by the Pub/Sub workload",
    "ssubscribe": "covered by the Pub/Sub workload",
    "sunsubscribe": "covered by the Pub/Sub workload",
    "publish": "covered by the Pub/Sub workload",
    "spublish": "covered by the Pub/Sub workload",
    "psubscribe": "covered by the Pub/Sub workload",
    "unsubscribe": "covered by the Pub/Sub workload",
    "punsubscribe": "covered by the Pub/Sub workload",
    "object": "encoding and idle time are implementation-specific",
}
"""Commands for which the model checks only that they succeed, with the reason."""

for _name in LOOSELY_CHECKED:
    _min_arity = 1 if _name in ("info", "command") or _name.endswith("unsubscribe") else 2
    command(_name, 3 if _name.endswith("publish") else -_min_arity)(
        lambda state, *args: any_success
    )


@command("time", 1)
def time_(state: KeyspaceState) -> list[Any]:
    return [
        lambda actual: actual.isdigit(),
        lambda actual: actual.isdigit() and int(actual) < 1_000_000,
    ]


@command("lastsave", 1)
def lastsave(state: KeyspaceState) -> Between:
    return Between(1, INT64[-1])


@command("role", 1)
def role(state: KeyspaceState) -> Any:
    """Accept ``slave`` too, because a partitioned node does not report itself as a master."""
    return lambda actual: isinstance(actual, list) and actual[0] in (b"master", b"slave")


@command("readonly", 1)
@command("readwrite", 1)
@command("asking", 1)
def readwrite(state: KeyspaceState) -> Simple:
    return OK


@command("monitor", 1)
def monitor(state: KeyspaceState) -> Simple:
    return OK


@command("wait", 3)
def wait(state: KeyspaceState, replicas: bytes, timeout: bytes) -> Between:
    parse_int(replicas)
    if parse_int(timeout, "ERR timeout is not an integer or out of range") < 0:
        raise CommandError("ERR timeout is negative")
    return Between(0, 10)


@command("shutdown", -1)
def shutdown(state: KeyspaceState, *args: bytes) -> Any:
    return lambda actual: isinstance(actual, Error)
