"""Strings (https://redis.io/docs/latest/commands/?group=string)."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftcache.cache import commands
from raftcache.cache.commands import Args, Changed, Expiry, Reply
from raftcache.cache.commands.arguments import (
    EXPIRIES,
    NOT_INTEGER,
    SYNTAX,
    expiry_of,
    integer_argument,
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
    """``start`` and ``end`` count from the end when negative, and are both included."""
    start, end = map(integer_argument, args)
    value = value or b""
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(0, at + len(value) if at < 0 else at) for at in (start, end))
    return value[first : last + 1]


@command("delifeq", 3, "write fast", number=1, values=2, key_flags="RW access delete")
def delifeq(value: bytes | None, args: Args) -> Reply | Changed:
    """Delete a key if it has this value (Valkey 9), so that only its owner gives back a lock."""
    return Changed(1, None) if value == args[0] else 0


@command("delex", -2, "write fast", number=2, values=3, options="IFEQ IFNE", key_flags="RW delete")
def delex(value: bytes | None, args: Args) -> Reply | Changed:
    """``DELEX key [IFEQ value | IFNE value]`` (Redis 8.4)."""
    if len(args) not in (0, 2):
        raise RedisError("ERR wrong number of arguments for 'delex' command")
    option = args[0].upper() if args else b""
    if option in (b"IFDEQ", b"IFDNE"):
        raise RedisError("ERR raftcache has no digests; use IFEQ or IFNE")
    if option not in (b"", b"IFEQ", b"IFNE"):
        raise RedisError("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
    wanted = not option or (value == args[1]) is (option == b"IFEQ")
    return Changed(1, None) if value is not None and wanted else 0


_NUMBERS: Final = {
    b"BYINT": (1, "Increment is not an integer or out of range"),
    b"LBOUND": (INT64_MIN, "LBOUND is not an integer or out of range"),
    b"UBOUND": (INT64_MAX, "UBOUND is not an integer or out of range"),
}
"""Options of ``INCREX`` that are numbers: what they are by default, and the error about others."""


@command(
    "increx",
    -2,
    "write denyoom fast",
    number=3,
    options="BYINT LBOUND UBOUND SATURATE EX PX EXAT PXAT PERSIST ENX",
)
def increx(value: bytes | None, args: Args) -> Reply | Changed:
    """``INCREX key [BYINT number] [LBOUND number] [UBOUND number] [SATURATE] [EX | PX | EXAT | PXAT
    time | PERSIST] [ENX]`` (Redis 8.8): counts requests within a limit and a time."""
    given: dict[bytes, bytes] = {}
    rest = iter(args)
    for option in map(bytes.upper, rest):
        if option == b"BYFLOAT":
            raise RedisError("ERR raftcache counts in integers here; INCRBYFLOAT takes any number")
        valued = option in _NUMBERS or option in EXPIRIES
        if option in given or not (valued or option in (b"SATURATE", b"PERSIST", b"ENX")):
            raise RedisError(SYNTAX)
        argument = next(rest, None) if valued else b""
        if argument is None:
            raise RedisError(SYNTAX)
        given[option] = argument
    times = [option for option in (*EXPIRIES, b"PERSIST") if option in given]
    if len(times) > 1 or {b"PERSIST", b"ENX"} <= given.keys():
        raise RedisError(SYNTAX)
    by, least, most = (
        integer_argument(given[name], f"ERR {problem}") if name in given else default
        for name, (default, problem) in _NUMBERS.items()
    )
    if least > most:
        raise RedisError("ERR LBOUND can't be greater than UBOUND")
    if b"ENX" in given and not times:
        raise RedisError("ERR ENX flag requires an expiration")
    expiry = None
    if times:
        (time,) = times
        limits = (0, 0) if time == b"PERSIST" else expiry_of(time, given[time], "increx")
        expiry = Expiry(*limits, first=b"ENX" in given)
    before = 0 if value is None else integer_argument(value, NOT_INTEGER)
    after = before + by
    if not least <= after <= most:
        if b"SATURATE" not in given:
            return [before, 0]
        after = min(max(after, least), most)
        if not INT64_MIN <= after - before <= INT64_MAX:
            raise RedisError("ERR applied increment would overflow")
    args.notify("incrby")
    if expiry is not None and (expiry.ttl_ms or expiry.at_ms) and not (expiry.first and args.found):
        args.notify("expire")
    return Changed([after, after - before], b"%d" % after, expiry)
