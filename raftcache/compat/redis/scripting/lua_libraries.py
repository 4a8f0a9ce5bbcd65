"""The ``cjson``, ``cmsgpack``, ``struct`` and ``bit`` libraries that Lua scripts can use.

Redis implements them in C, and each has had a vulnerability (CVE-2018-11218, CVE-2020-14147,
CVE-2022-24834, CVE-2024-31449). These Python implementations are memory-safe. They count their work
toward the script's limits, and reach a checkpoint every few milliseconds (see ``Context``).

In the node's process, ``native/compat/lua_bridge.c`` handles ``cmsgpack.unpack`` of a small, valid
value.
"""

import json
import math
import operator
import re
import struct
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any, Final, Protocol

import msgspec
from lupa import lua51

MAX_DEPTH: Final = 128
"""Maximum nesting depth of tables in replies, JSON and MessagePack, which Python recurses on."""
MAX_RESULTS: Final = 7900
"""Maximum number of return values per function. The Lua stack holds 8,000."""

IN_PROCESS_FIELDS: Final = 4096
"""Maximum number of keys in the hash part of a Lua table for a script in the node's process."""
IN_PROCESS_VALUES: Final = 32
"""Maximum number of values that a library function passes to Lua at once in the node's process.

Lua hashes only a sample of a long string, so each new string may be compared with many others.
"""
_VALUE_STEPS: Final = 50
"""Steps that one encoded or decoded value counts toward ``max_script_steps``."""
_VALUE_BYTES: Final = 64
"""Memory overhead of a small value in Python."""


class Context(Protocol):
    """The interpreter's services for library functions. See ``lua.Interpreter``."""

    null: Any
    """The value of ``cjson.null``."""

    def spend(self, steps: int) -> None: ...

    def reserve(self, size: int) -> None: ...

    def check_size(self, size: int, limit: int) -> None: ...

    def array(self, values: Sequence[Any]) -> Any: ...

    def mapping(self, fields: dict[Any, Any]) -> Any: ...


def functions(context: Context) -> dict[str, Callable[..., Any]]:
    """Return the functions of all libraries except ``cjson``, by their Lua names."""
    return {
        "cmsgpack.pack": partial(_pack_all, context),
        "cmsgpack.unpack": lambda *args: _unpack(context, string_argument("unpack", args, 1), 0, 0),
        "cmsgpack.unpack_one": lambda *args: _unpack(
            context,
            string_argument("unpack_one", args, 1),
            1,
            _optional_integer("unpack_one", args, 2, 0),
        ),
        "cmsgpack.unpack_limit": lambda *args: _unpack(
            context,
            string_argument("unpack_limit", args, 1),
            int(number_argument("unpack_limit", args, 2)),
            _optional_integer("unpack_limit", args, 3, 0),
        ),
        "struct.pack": partial(_struct_pack, context),
        "struct.unpack": partial(_struct_unpack, context),
        "struct.size": partial(_struct_size, context),
        "bit.tohex": _to_hex,
        **{f"bit.{name}": partial(_bit, name, *each) for name, each in _BIT.items()},
    }


def _read_table(context: Context, table: Any) -> tuple[list[Any], list[Any], int]:
    """Return a table's raw keys, its values, and its highest index (-1 if not an array)."""
    keys = []
    values = []
    highest = 0
    size = 0
    for key, value in table.items():
        keys.append(key)
        values.append(value)
        if type(key) is not int or key <= 0:
            highest = -1
            size += len(key) if type(key) is bytes else 0
        elif key > highest >= 0:
            highest = key
        size += len(value) + _VALUE_BYTES if type(value) is bytes else _VALUE_BYTES
        if size > 16384:
            context.reserve(size)
            context.spend(size // 4)
            size = 0
    context.reserve(size + _VALUE_BYTES)
    context.spend(size // 4 + _VALUE_STEPS)
    return keys, values, highest


def _check_results(context: Context, values: Sequence[Any]) -> None:
    """Move the script to a worker if a function is about to return too many strings."""
    if len(values) > IN_PROCESS_VALUES:
        context.check_size(sum(type(value) is bytes for value in values), IN_PROCESS_VALUES)


# -- arguments and errors


class LuaLibraryError(Exception):
    """An error that a script can catch. ``value`` is a message or the fields of a table."""

    def __init__(self, value: bytes | dict[bytes, bytes], *, with_location: bool = False) -> None:
        super().__init__()
        self.value = value
        self.with_location = with_location


def located_error(message: str) -> LuaLibraryError:
    """Return an error that is prefixed with the script location, like those of Lua's built-ins."""
    return LuaLibraryError(message.encode(), with_location=True)


def _argument_error(name: str, position: int, reason: str) -> LuaLibraryError:
    return located_error(f"bad argument #{position} to '{name}' ({reason})")


def _type_error(name: str, args: Sequence[Any], position: int, kind: str) -> LuaLibraryError:
    got = "no value" if position > len(args) else type_of(args[position - 1])
    return _argument_error(name, position, f"{kind} expected, got {got}")


def _single_argument(name: str, args: Sequence[Any]) -> Any:
    if len(args) != 1:
        raise _argument_error(name, 1, "expected 1 argument")
    return args[0]


def string_argument(name: str, args: Sequence[Any], position: int) -> bytes:
    """Return the string argument at the 1-based ``position``, converting a number to a string."""
    argument: Any = args[position - 1] if position <= len(args) else None
    if isinstance(argument, bytes):
        return argument
    if type_of(argument) == "number":
        return b"%.14g" % argument
    raise _type_error(name, args, position, "string")


def number_argument(name: str, args: Sequence[Any], position: int) -> float:
    """Return the number argument at the 1-based ``position``, converting a numeric string."""
    argument: Any = args[position - 1] if position <= len(args) else None
    if type_of(argument) == "number":
        return float(argument)
    if isinstance(argument, bytes) and b"_" not in argument:
        try:
            return float.fromhex(argument.decode()) if b"x" in argument.lower() else float(argument)
        except ValueError:
            pass
    raise _type_error(name, args, position, "number")


def _optional_integer(name: str, args: Sequence[Any], position: int, default: int) -> int:
    missing = position > len(args) or args[position - 1] is None
    return default if missing else int(number_argument(name, args, position))


def type_of(value: Any) -> str:
    """Return the Lua type name of ``value``."""
    if value is None:
        return "nil"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, bytes):
        return "string"
    return "number" if isinstance(value, int | float) else lua51.lua_type(value) or "function"


def is_table(value: Any) -> bool:
    return bool(lua51.lua_type(value) == "table")


# -- cjson, compatible with lua-cjson 2.1

JSON_CONSTANTS: Final = {b"_NAME": b"cjson", b"_VERSION": b"2.1.0"}
_INT_MAX: Final = 2**31 - 1
_SWITCH: Final = (b"off", b"on")
_JSON_SETTINGS: Final[dict[str, tuple[tuple[Any, Any], ...]]] = {
    "encode_sparse_array": ((False, _SWITCH), (2, range(_INT_MAX + 1)), (10, range(_INT_MAX + 1))),
    "encode_max_depth": ((1000, range(1, _INT_MAX + 1)),),
    "decode_max_depth": ((1000, range(1, _INT_MAX + 1)),),
    "encode_number_precision": ((14, range(1, 15)),),
    "encode_keep_buffer": ((True, _SWITCH),),
    "encode_invalid_numbers": ((False, (*_SWITCH, b"null")),),
    "decode_invalid_numbers": ((True, _SWITCH),),
}
"""The default and the allowed values for each argument of a configuration function."""
_JSON_DEFAULTS: Final = {
    name: tuple(default for default, _ in each) for name, each in _JSON_SETTINGS.items()
}
JSON_NAMES: Final = ("encode", "decode", *_JSON_SETTINGS)
_IN_PROCESS_JSON_BYTES: Final = 256 * 1024
"""Limits ``cjson.decode`` in the node's process, because parsing cannot be interrupted."""
_QUOTE_CHUNK_BYTES: Final = 8192
_SPECIAL: Final = re.compile(rb'[\x00-\x1f"\\/\x7f]')
_SHORT_ESCAPES: Final = {8: b"\\b", 9: b"\\t", 10: b"\\n", 12: b"\\f", 13: b"\\r"}


class Json:
    """The ``cjson`` library, with the settings of one script."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._settings = _JSON_DEFAULTS

    def configure(self, name: str, args: Sequence[Any]) -> tuple[Any, ...]:
        """Call the configuration function ``name``, and return its current values."""
        values = list(self._settings[name])
        if len(args) > len(values):
            raise _argument_error(name, len(values) + 1, "found too many arguments")
        for index, (arg, (_, allowed)) in enumerate(zip(args, _JSON_SETTINGS[name], strict=False)):
            if arg is None:
                continue
            if isinstance(allowed, range):
                arg = int(number_argument(name, args, index + 1))
                if arg not in allowed:
                    expected = f"expected integer between {allowed[0]} and {allowed[-1]}"
                    raise _argument_error(name, 1, expected)
            elif not isinstance(arg, bool):
                arg = string_argument(name, args, index + 1)
                if arg not in allowed:
                    option = arg[:128].decode(errors="replace")
                    raise _argument_error(name, index + 1, f"invalid option '{option}'")
                arg = {b"off": False, b"on": True}.get(arg, arg)
            values[index] = arg
        self._settings = self._settings | {name: tuple(values)}
        return tuple(values)

    def encode(self, args: Sequence[Any]) -> bytes:
        output = bytearray()
        self._encode(_single_argument("encode", args), output, 0)
        return bytes(output)

    def _encode(self, value: Any, output: bytearray, depth: int) -> None:
        kind = type(value)
        if kind is bytes:
            self._quote(value, output)
        elif kind is int or kind is float:
            output += self._encode_number(value)
        elif kind is bool:
            output += b"true" if value else b"false"
        elif is_table(value):
            self._encode_table(value, output, depth + 1)
        elif value is None or lua51.lua_type(value) == "userdata":
            output += b"null"
        else:
            raise located_error(f"Cannot serialise {type_of(value)}: type not supported")

    def _encode_number(self, number: float) -> bytes:
        if not math.isfinite(number):
            (mode,) = self._settings["encode_invalid_numbers"]
            if not mode:
                raise located_error("Cannot serialise number: must not be NaN or Inf")
            if mode == b"null":
                return b"null"
        return b"%.*g" % (self._settings["encode_number_precision"][0], number)

    def _encode_table(self, table: Any, output: bytearray, depth: int) -> None:
        if depth > MAX_DEPTH or depth > self._settings["encode_max_depth"][0]:
            raise located_error(f"Cannot serialise, excessive nesting ({depth})")
        context = self._context
        keys, values, highest = _read_table(context, table)
        convert, ratio, safe = self._settings["encode_sparse_array"]
        if ratio and highest > safe and highest > len(keys) * ratio:
            if not convert:
                raise located_error("Cannot serialise table: excessively sparse array")
            highest = -1
        if highest > 0:
            context.reserve(5 * highest)
            elements = dict(zip(keys, values, strict=True))
            for index in range(1, highest + 1):
                output += b"," if index > 1 else b"["
                self._encode(elements.get(index), output, depth)
                if not index & 255:
                    context.spend(256 * _VALUE_STEPS)
            output += b"]"
            return
        output += b"{"
        for index, key in enumerate(keys):
            if type(key) not in (bytes, int, float):
                reason = "table key must be a number or string"
                raise located_error(f"Cannot serialise {type_of(key)}: {reason}")
            if index:
                output += b","
            self._quote(key if type(key) is bytes else self._encode_number(key), output)
            output += b":"
            self._encode(values[index], output, depth)
            if index & 255 == 255:
                context.spend(256 * _VALUE_STEPS)
        output += b"}"

    def _quote(self, text: bytes, output: bytearray) -> None:
        if len(text) < _QUOTE_CHUNK_BYTES and not _SPECIAL.search(text):
            output += b'"%b"' % text
            return
        output += b'"'
        for start in range(0, len(text), _QUOTE_CHUNK_BYTES):
            chunk, escapes = _SPECIAL.subn(_escape, text[start : start + _QUOTE_CHUNK_BYTES])
            self._context.reserve(5 * escapes)
            self._context.spend(len(chunk) // 4 + 10 * escapes)
            output += chunk
        output += b'"'

    def decode(self, args: Sequence[Any]) -> Any:
        _single_argument("decode", args)
        data = string_argument("decode", args, 1)
        self._context.check_size(len(data), _IN_PROCESS_JSON_BYTES)
        self._context.spend(len(data))
        decoder = _JSON_DECODERS[self._settings["decode_invalid_numbers"][0]]
        try:
            value = decoder.decode(data.decode(errors="surrogateescape"))
            return self._convert(value, min(MAX_DEPTH, self._settings["decode_max_depth"][0]))
        except json.JSONDecodeError as error:
            location = f"at character {error.pos + 1}"
            raise located_error(f"Expected value but found invalid token {location}") from None
        except RecursionError:
            raise located_error("Found too many nested data structures") from None

    def _convert(self, value: Any, depth: int) -> Any:
        """Convert a decoded value, with at most ``depth`` levels of tables, to a Lua value."""
        kind = type(value)
        if kind is str:
            return value.encode("utf-8", "surrogateescape")
        if kind is not list and kind is not dict:
            return self._context.null if value is None else value
        if not depth:
            raise RecursionError
        convert = self._convert
        if kind is list:
            return self._context.array([convert(each, depth - 1) for each in value])
        fields = {convert(key, 0): convert(each, depth - 1) for key, each in value.items()}
        return self._context.mapping(fields)


def _reject_constant(name: str) -> None:
    raise json.JSONDecodeError(name, "", 0)


_JSON_DECODERS: Final = {
    True: json.JSONDecoder(parse_int=float, strict=False),
    False: json.JSONDecoder(parse_int=float, strict=False, parse_constant=_reject_constant),
}
"""The decoder for each value of ``decode_invalid_numbers``."""


def _escape(found: re.Match[bytes]) -> bytes:
    code = found[0][0]
    if code in _SHORT_ESCAPES:
        return _SHORT_ESCAPES[code]
    return b"\\" + found[0] if 32 <= code < 127 else b"\\u%04x" % code


# -- cmsgpack, compatible with lua-cmsgpack 0.4
# Its strings are arbitrary bytes rather than UTF-8, so msgspec cannot decode them.

MSGPACK_CONSTANTS: Final = {
    b"_NAME": b"cmsgpack",
    b"_VERSION": b"lua-cmsgpack 0.4.0",
    b"_DESCRIPTION": b"MessagePack C implementation for Lua",
    b"_COPYRIGHT": b"Copyright (C) 2012, Salvatore Sanfilippo",
}
_MAX_PACK_DEPTH: Final = 16
"""Maximum nesting depth for ``cmsgpack.pack``. More deeply nested tables are encoded as nil."""
_NUMBERS: Final = dict(zip(range(0xCA, 0xD4), "fdBHIQbhiq", strict=True))
"""The ``struct`` format of each MessagePack number type, by type byte."""
_STRING, _ARRAY, _MAP = range(3)
_SIZED: Final = (
    (0xA0, 32, {0xD9: "B", 0xDA: "H", 0xDB: "I"}),
    (0x90, 16, {0xDC: "H", 0xDD: "I"}),
    (0x80, 16, {0xDE: "H", 0xDF: "I"}),
)
"""The header formats of strings, arrays and maps, as ``(base, limit, formats)``.

A size below ``limit`` is the byte ``base + size``. Otherwise, ``formats`` maps a type byte to the
``struct`` format of the size.
"""
_SIMPLE: Final = {0xC0: None, 0xC2: False, 0xC3: True}


def _pack_all(context: Context, *args: Any) -> bytes:
    if not args:
        raise _argument_error("pack", 0, "MessagePack pack needs input.")
    output = bytearray()
    _pack(context, args, output, 0)
    return bytes(output)


def _pack(context: Context, values: Sequence[Any], output: bytearray, depth: int) -> None:
    for index, value in enumerate(values):
        kind = type(value)
        if kind is bytes:
            output += _pack_header(_STRING, len(value))
            output += value
        elif kind is int or kind is float:
            output += _pack_number(value)
        elif kind is bool:
            output += b"\xc3" if value else b"\xc2"
        elif not is_table(value) or depth == _MAX_PACK_DEPTH:
            output += b"\xc0"
        else:
            keys, elements, highest = _read_table(context, value)
            output += _pack_header(_ARRAY if highest == len(keys) else _MAP, len(keys))
            if highest == len(keys):
                by_key = dict(zip(keys, elements, strict=True))
                parts = [by_key[key] for key in range(1, highest + 1)]
            else:
                parts = [part for item in zip(keys, elements, strict=True) for part in item]
            _pack(context, parts, output, depth + 1)
        if index & 255 == 255:
            context.spend(256 * _VALUE_STEPS)


def _pack_header(kind: int, size: int) -> bytes:
    empty, sizes, longer = _SIZED[kind]
    return bytes([empty + size]) if size < sizes else _pack_shortest(size, longer)


def _pack_number(number: float) -> bytes:
    if not (-(2**63) <= number < 2**63 and number == int(number)):
        return _pack_shortest(number, {0xCA: "f", 0xCB: "d"})
    return msgspec.msgpack.encode(int(number))


def _pack_shortest(number: float, formats: dict[int, str]) -> bytes:
    """Encode ``number`` in the first of ``formats`` that is exact, or else in the last."""
    packed = b""
    for first, code in formats.items():
        try:
            packed = struct.pack(">B" + code, first, number)
        except struct.error, OverflowError:
            continue
        if struct.unpack(">B" + code, packed)[1] == number:
            break
    return packed


# native="bridge_unpack"
def _unpack(context: Context, data: bytes, limit: int, offset: int) -> tuple[Any, ...]:
    """Implement ``cmsgpack.unpack`` and its variants.

    With a ``limit`` or an ``offset``, the next offset (-1 at the end) precedes the values.
    """
    if offset < 0 or limit < 0:
        raise located_error(
            f"Invalid request to unpack with offset of {offset} and limit of {len(data)}."
        )
    if offset > len(data):
        raise located_error(f"Start offset {offset} greater than input length {len(data)}.")
    values: list[Any] = []
    unpack_all = not limit and not offset
    pos = offset
    while pos < len(data) and (unpack_all or len(values) < limit):
        if len(values) == MAX_RESULTS:
            raise located_error(
                "too many return values at once; use unpack_one or unpack_limit instead."
            )
        try:
            value, pos = _unpack_value(context, data, pos, 0)
        except IndexError, struct.error:
            raise located_error("Missing bytes in input.") from None
        values.append(value)
    _check_results(context, values)
    return tuple(values) if unpack_all else (pos if pos < len(data) else -1, *values)


def _unpack_value(context: Context, data: bytes, pos: int, depth: int) -> tuple[Any, int]:
    """Unpack the value at ``pos``, and return it with its end offset."""
    first = data[pos]
    pos += 1
    if first < 0x80 or first >= 0xE0:
        return first if first < 0x80 else first - 256, pos
    if first in _SIMPLE:
        return _SIMPLE[first], pos
    if first in _NUMBERS:
        code = ">" + _NUMBERS[first]
        return float(struct.unpack_from(code, data, pos)[0]), pos + struct.calcsize(code)
    kind, size, pos = _unpack_header(first, data, pos)
    if kind == _STRING:
        if pos + size > len(data):
            raise IndexError
        return data[pos : pos + size], pos + size
    if depth == MAX_DEPTH:
        raise located_error("Found too many nested data structures")
    if kind == _MAP:  # crafted numbers would collide in a Python dictionary, too
        context.check_size(size, IN_PROCESS_FIELDS)
    parts = []
    for index in range(size if kind == _ARRAY else 2 * size):
        if index & 255 == 255:
            context.spend(256 * _VALUE_STEPS)
            context.reserve(256 * _VALUE_BYTES)
        part, pos = _unpack_value(context, data, pos, depth + 1)
        parts.append(part)
    if kind == _ARRAY:
        return context.array(parts), pos
    if any(key is None or key != key for key in parts[::2]):
        raise located_error("table index is nil or NaN")
    return context.mapping(dict(zip(parts[::2], parts[1::2], strict=True))), pos


def _unpack_header(first: int, data: bytes, pos: int) -> tuple[int, int, int]:
    """Return a value's kind (an index into ``_SIZED``), size and content offset."""
    for kind, (empty, sizes, longer) in enumerate(_SIZED):
        if empty <= first < empty + sizes:
            return kind, first - empty, pos
        if first in longer:
            code = ">" + longer[first]
            return kind, struct.unpack_from(code, data, pos)[0], pos + struct.calcsize(code)
    raise located_error("Bad data format in input.")


# -- struct, compatible with Roberto Ierusalimschy's library on a 64-bit little-endian machine

_OPTION: Final = re.compile(rb"([ciI!])(\d*)|(.)", re.DOTALL)
_BYTES: Final = {"b": 1, "h": 2, "i": 4, "l": 8, "B": 1, "H": 2, "I": 4, "L": 8, "T": 8}
_BYTES.update({"f": 4, "d": 8, "x": 1, "c": 1, "s": 0, "!": 8})
_MAX_INTEGER_BYTES: Final = 32


def _fields(
    context: Context, name: str, args: Sequence[Any]
) -> Iterator[tuple[str, int, Any, int]]:
    """Yield the letter, size, byte order and alignment of each field of a format string."""
    order = "little"
    max_alignment = 1
    for found in _OPTION.finditer(string_argument(name, args, 1).partition(b"\0")[0]):
        context.spend(_VALUE_STEPS)
        letter = (found[1] or found[3]).decode("latin-1")
        digits = found[2]
        if letter in "<> ":
            order = {"<": "little", ">": "big"}.get(letter, order)
            continue
        if letter not in _BYTES:
            raise _argument_error(name, 1, f"invalid format option '{letter}'")
        size = int(digits[:11]) if digits else _BYTES[letter]
        if size >= 2**31:
            raise located_error("integral size overflow")
        if letter == "!":
            if not size or size & (size - 1):
                raise located_error(f"alignment {size} is not a power of 2")
            max_alignment = size
        elif letter in "iI" and size > _MAX_INTEGER_BYTES:
            raise located_error(
                f"integral size {size} is larger than limit of {_MAX_INTEGER_BYTES}"
            )
        else:
            yield letter, size, order, 1 if letter == "c" or not size else min(size, max_alignment)


def _padding(pos: int, alignment: int) -> int:
    return (alignment - (pos & (alignment - 1))) & (alignment - 1)


def _struct_pack(context: Context, *args: Any) -> bytes:
    packed = bytearray()
    position = 1
    for letter, size, order, alignment in _fields(context, "pack", args):
        packed += bytes(_padding(len(packed), alignment) + (letter == "x"))
        if letter == "x":
            continue
        position += 1
        if letter in "cs":
            argument = string_argument("pack", args, position)
            if len(argument) < size:
                raise _argument_error("pack", position + 1, "string too short")
            packed += argument[: size or None] + (b"\0" if letter == "s" else b"")
        elif letter in "fd":
            native = struct.pack(letter, number_argument("pack", args, position))
            packed += native if order == "little" else native[::-1]
        else:
            integer = int(number_argument("pack", args, position)) % 2**64
            packed += (integer % 256**size).to_bytes(size, order)
    return bytes(packed)


def _struct_unpack(context: Context, *args: Any) -> tuple[Any, ...]:
    data = string_argument("unpack", args, 2)
    pos = _optional_integer("unpack", args, 3, 1) - 1
    if pos < 0:
        raise _argument_error("unpack", 3, "offset must be 1 or greater")
    values: list[Any] = []
    for letter, size, order, alignment in _fields(context, "unpack", args):
        pos += _padding(pos, alignment)
        if letter == "c" and not size:
            if not values or not isinstance(values[-1], float):
                raise located_error("format 'c0' needs a previous size")
            size = int(values.pop())
        if size < 0 or pos + size > len(data):
            raise _argument_error("unpack", 2, "data string too short")
        if len(values) == MAX_RESULTS:
            raise located_error("stack overflow (too many results)")
        field = data[pos : pos + size]
        if letter == "s":
            size = data.find(b"\0", pos) + 1 - pos
            if size <= 0:
                raise located_error("unfinished string in data")
            values.append(data[pos : pos + size - 1])
        elif letter == "c":
            values.append(field)
        elif letter in "fd":
            values += struct.unpack(("<" if order == "little" else ">") + letter, field)
        elif letter != "x":
            values.append(float(int.from_bytes(field, order, signed=letter.islower())))
        pos += size
    _check_results(context, values)
    return (*values, pos + 1)


def _struct_size(context: Context, *args: Any) -> int:
    pos = 0
    for letter, size, _, alignment in _fields(context, "size", args):
        if letter == "s" or (letter == "c" and not size):
            option = "'s'" if letter == "s" else "'c0'"
            raise _argument_error("size", 1, f"option {option} has no fixed size")
        pos += _padding(pos, alignment) + size
    return pos


# -- bit, compatible with Lua BitOp 1.0

_BIT: Final[dict[str, tuple[int, Callable[..., int]]]] = {
    "tobit": (1, lambda x: x),
    "bnot": (1, operator.invert),
    "bswap": (1, lambda x: int.from_bytes(x.to_bytes(4, "little"), "big")),
    "band": (0, operator.and_),
    "bor": (0, operator.or_),
    "bxor": (0, operator.xor),
    "lshift": (2, lambda x, n: x << n % 32),
    "rshift": (2, lambda x, n: x >> n % 32),
    "arshift": (2, lambda x, n: _signed(x) >> n % 32),
    "rol": (2, lambda x, n: x << n % 32 | x >> -n % 32),
    "ror": (2, lambda x, n: x >> n % 32 | x << -n % 32),
}
"""Each function's argument count (0 for any number) and its implementation on uint32."""


def _bit(name: str, count: int, function: Callable[..., int], *args: Any) -> int:
    if len(args) == 2 and count != 1:
        x, y = args
        if type(x) is int and type(y) is int and -(2**51) < x < 2**51 and -(2**51) < y < 2**51:
            return (function(x & 0xFFFFFFFF, y & 0xFFFFFFFF) + 2**31) % 2**32 - 2**31
    positions = range(1, (count or len(args) or 1) + 1)
    numbers = [_to_uint32(name, args, position) for position in positions]
    return _signed(function(*numbers) if count else reduce(function, numbers))


def _to_uint32(name: str, args: Sequence[Any], position: int) -> int:
    """Convert an argument to uint32 as BitOp does: add 1.5 * 2**52 and take the low 32 bits."""
    return int(
        struct.unpack(
            "<II", struct.pack("<d", number_argument(name, args, position) + 1.5 * 2**52)
        )[0]
    )


def _signed(number: int) -> int:
    return (number + 2**31) % 2**32 - 2**31


def _to_hex(*args: Any) -> bytes:
    number = _to_uint32("tohex", args, 1)
    count = _signed(_to_uint32("tohex", args, 2)) if len(args) > 1 else 8
    return ((b"%08X" if count < 0 else b"%08x") % number)[8 - min(8, abs(count)) :]
