"""String commands (https://redis.io/docs/latest/commands/?group=string)."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftcache.cache import commands
from raftcache.cache.commands import Args, Expiry, Reply, StringUpdate
from raftcache.cache.commands.arguments import (
    EXPIRIES,
    NOT_INTEGER,
    SYNTAX,
    integer_argument,
    parse_expiry_option,
)
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import INT64_MAX, INT64_MIN

command = partial(commands.command, "string")


@command("strlen", 2, "readonly fast", key_flags="RO")
def strlen(value: bytes | None, args: Args) -> int:
    return len(value or b"")


@command("getrange", 4, "readonly")
@command("substr", 4, "readonly")
def getrange(value: bytes | None, args: Args) -> bytes:
    """Return the substring from ``start`` to ``end``, inclusive. Negative offsets count from the
    end.
    """
    start, end = map(integer_argument, args)
    value = value or b""
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(0, offset + len(value) if offset < 0 else offset) for offset in (start, end))
    return value[first : last + 1]


@command("delifeq", 3, "write fast", number=1, values=2, key_flags="RW access delete")
def delifeq(value: bytes | None, args: Args) -> Reply | StringUpdate:
    """Delete a key if it has the given value (Valkey 9), for example to release a lock safely."""
    return StringUpdate(1, None) if value == args[0] else 0


@command("delex", -2, "write fast", number=2, values=3, options="IFEQ IFNE", key_flags="RW delete")
def delex(value: bytes | None, args: Args) -> Reply | StringUpdate:
    """Execute ``DELEX key [IFEQ value | IFNE value]`` (Redis 8.4)."""
    if len(args) not in (0, 2):
        raise RedisError("ERR wrong number of arguments for 'delex' command")
    option = args[0].upper() if args else b""
    if option in (b"IFDEQ", b"IFDNE"):
        raise RedisError("ERR IFDEQ and IFDNE are not supported; use IFEQ or IFNE")
    if option not in (b"", b"IFEQ", b"IFNE"):
        raise RedisError("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    if not option:  # like ``DEL``, this ends the refresh lease on a missing key
        return StringUpdate(int(value is not None), None)
    matches = (value == args[1]) is (option == b"IFEQ")
    return StringUpdate(1, None) if value is not None and matches else 0


_INTEGER_OPTIONS: Final = {
    b"BYINT": (1, "Increment is not an integer or out of range"),
    b"LBOUND": (INT64_MIN, "LBOUND is not an integer or out of range"),
    b"UBOUND": (INT64_MAX, "UBOUND is not an integer or out of range"),
}
"""The integer options of ``INCREX``, each with its default and its error message."""


@command(
    "increx",
    -2,
    "write denyoom fast",
    number=3,
    options="BYINT LBOUND UBOUND SATURATE EX PX EXAT PXAT PERSIST ENX",
)
def increx(value: bytes | None, args: Args) -> Reply | StringUpdate:
    """Increment a bounded counter with an expiration, as used for rate limiting (Redis 8.8).

    Syntax: ``INCREX key [BYINT number] [LBOUND number] [UBOUND number] [SATURATE] [EX | PX | EXAT |
    PXAT time | PERSIST] [ENX]``.
    """
    options: dict[bytes, bytes] = {}
    rest = iter(args)
    for option in map(bytes.upper, rest):
        if option == b"BYFLOAT":
            raise RedisError("ERR BYFLOAT is not supported; use INCRBYFLOAT")
        takes_value = option in _INTEGER_OPTIONS or option in EXPIRIES
        if option in options or not (takes_value or option in (b"SATURATE", b"PERSIST", b"ENX")):
            raise RedisError(SYNTAX)
        argument = next(rest, None) if takes_value else b""
        if argument is None:
            raise RedisError(SYNTAX)
        options[option] = argument
    times = [option for option in (*EXPIRIES, b"PERSIST") if option in options]
    if len(times) > 1 or {b"PERSIST", b"ENX"} <= options.keys():
        raise RedisError(SYNTAX)
    by, lower, upper = (
        integer_argument(options[name], f"ERR {message}") if name in options else default
        for name, (default, message) in _INTEGER_OPTIONS.items()
    )
    if lower > upper:
        raise RedisError("ERR LBOUND can't be greater than UBOUND")
    if b"ENX" in options and not times:
        raise RedisError("ERR ENX flag requires an expiration")
    expiry = None
    if times:
        (time,) = times
        limits = (
            (0, 0) if time == b"PERSIST" else parse_expiry_option(time, options[time], "increx")
        )
        expiry = Expiry(*limits, keep_existing=b"ENX" in options)
    before = 0 if value is None else integer_argument(value, NOT_INTEGER)
    after = before + by
    if not lower <= after <= upper:
        if b"SATURATE" not in options:
            return [before, 0]
        after = min(max(after, lower), upper)
        if not INT64_MIN <= after - before <= INT64_MAX:
            raise RedisError("ERR applied increment would overflow")
    args.notify("incrby")
    if (
        expiry is not None
        and (expiry.ttl_ms or expiry.at_ms)
        and not (expiry.keep_existing and args.found)
    ):
        args.notify("expire")
    return StringUpdate([after, after - before], b"%d" % after, expiry)
