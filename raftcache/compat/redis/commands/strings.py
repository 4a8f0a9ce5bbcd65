"""String commands (https://redis.io/docs/latest/commands/?group=string)."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.table import Edit
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    Append,
    Condition,
    Delete,
    Expire,
    Get,
    Incr,
    Match,
    Result,
    Set,
    SetMany,
    Status,
)
from raftcache.cache.result_size import trim_results
from raftcache.cache.result_views import KeyRead
from raftcache.cache.types.meter import charge
from raftcache.compat.redis.commands import Args, Expiry, Reply, StringUpdate
from raftcache.compat.redis.commands.arguments import (
    EXPIRIES,
    NOT_FLOAT,
    NOT_INTEGER,
    SYNTAX,
    integer_argument,
    parse_expiry_option,
)
from raftcache.compat.redis.commands.encodings.floats import MAX_TEXT_BYTES, FloatError, add_floats
from raftcache.compat.redis.commands.plans import Caller, OpsPlan, Render, check_value, inspect
from raftcache.compat.redis.commands.rendering import (
    NULL,
    OK,
    ONE,
    TOO_LONG,
    VALUES_TOO_LARGE,
    ZERO,
    Rendered,
    array_of,
    checked,
    integer,
    value_or_null,
)
from raftcache.compat.redis.commands.spec import (
    ALL_KEYS,
    FAST_WRITE,
    MAX_KEYS,
    ONE_KEY,
    PAIRS,
    READ,
    WRITE,
    CommandSpec,
)

command = partial(CommandSpec, "string")
_REDIS_MAX_BYTES: Final = 512 * 1024 * 1024
"""Maximum string size in Redis."""
_MISSING: Final = Result(Status.NOT_FOUND)
_CONDITIONS: Final = {b"NX": Condition(Match.ABSENT), b"XX": Condition(Match.EXISTS)}


# -- reading


def _value_renderer(resp3: bool) -> Render:
    return lambda results: value_or_null(checked(results[0]).value, resp3)


_RENDER_VALUE: Final = (_value_renderer(False), _value_renderer(True))
"""Renderers that reply with the value of a single result, indexed by ``Caller.resp3``."""


@command(
    "get",
    2,
    READ,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Returns the string value of a key.",
)
def get(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Get(args[1]),), _RENDER_VALUE[caller.resp3])


def _concat_arrays(replies: Sequence[bytes]) -> bytes:
    """Concatenate the array replies of a large ``MGET`` that was run in chunks of keys."""
    count = 0
    bodies = []
    for reply in replies:
        end = reply.index(b"\r\n")
        count += int(reply[1:end])
        bodies.append(memoryview(reply)[end + 2 :])
    return b"".join([b"*%d\r\n" % count, *bodies])


@command(
    "mget",
    -2,
    READ,
    keys_at=ALL_KEYS,
    max_args=MAX_KEYS,
    join=_concat_arrays,
    native="parse_redis",
    summary="Returns the string values of several keys.",
)
def mget(caller: Caller, args: list[bytes]) -> OpsPlan:
    resp3 = caller.resp3
    limit = caller.limits.max_response_bytes
    keys = tuple(Get(key) for key in args[1:])
    trims = not caller.in_transaction  # a transaction checks its reply size before it commits

    def render(results: Sequence[Result]) -> Rendered:
        strings = [_MISSING if r.status is Status.WRONG_TYPE else r for r in results]
        visible = trim_results(strings, limit) if trims else strings
        if any(r.status is Status.RESPONSE_TOO_LARGE for r in visible):
            raise LimitError(VALUES_TOO_LARGE)
        return array_of(value_or_null(checked(r).value, resp3) for r in visible)

    return OpsPlan(keys, render)


@command(
    "getex",
    -2,
    "write fast",
    keys_at=ONE_KEY,
    options="EX PX EXAT PXAT PERSIST",
    summary="Returns the string value of a key and changes its expiration.",
)
def getex(caller: Caller, args: list[bytes]) -> OpsPlan:
    key = args[1]
    render = _RENDER_VALUE[caller.resp3]
    if len(args) == 2:
        return OpsPlan((Get(key),), render)
    persist = False
    expiry = None
    rest = iter(args[2:])
    for each in rest:
        option = each.upper()
        if option == b"PERSIST" and expiry is None:
            persist = True
        elif option in EXPIRIES and not persist and (expiry is None or expiry[0] == option):
            expiry = (option, _option_value(rest))
        else:
            raise RedisError(SYNTAX)
    if expiry is None:
        return OpsPlan((Expire(key, 0, Condition(Match.VOLATILE), get=True),), render)
    try:
        ttl_ms, at_ms = parse_expiry_option(*expiry, "getex", caller.wall())
    except RedisError as exc:
        # Report the invalid expiration time only if the key exists.
        return OpsPlan((Get(key),), _null_or_error(str(exc), caller.resp3))
    return OpsPlan((Expire(key, ttl_ms, get=True, at_ms=at_ms),), render)


def _null_or_error(message: str, resp3: bool) -> Render:
    """Return a renderer that replies with null for a missing key, and otherwise fails."""

    def render(results: Sequence[Result]) -> bytes:
        if checked(results[0]).value is None:
            return NULL[resp3]
        raise RedisError(message)

    return render


@command(
    "strlen",
    2,
    READ,
    keys_at=ONE_KEY,
    key_flags="RO",
    native="parse_redis",
    summary="Returns the length of a string.",
)
def strlen(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((inspect(caller, args[1], is_access=True),), _render_length)


def _render_length(results: Sequence[Result]) -> bytes:
    return integer(KeyRead(checked(results[0])).string_length)


@command("getrange", 4, "readonly", bytes, summary="Returns a substring of a string.")
@command("substr", 4, "readonly", bytes, summary="Returns a substring of a string, like GETRANGE.")
def getrange(value: bytes | None, args: Args) -> bytes:
    start, end = map(integer_argument, args)
    value = value or b""
    if start < 0 and end < 0 and start > end:
        return b""
    first, last = (max(0, offset + len(value) if offset < 0 else offset) for offset in (start, end))
    return value[first : last + 1]


# -- writing


def _set_key_flags(args: Sequence[bytes]) -> str | None:
    reads = {b"GET", b"IFEQ", b"IFNE"} & {arg[:5].upper() for arg in args[3:]}
    return "RW access update" if reads else None


@command(
    "set",
    -3,
    WRITE,
    keys_at=ONE_KEY,
    values=2,
    options="NX XX IFEQ GET EX PX EXAT PXAT KEEPTTL",
    key_flags="OW update",
    key_flags_for=_set_key_flags,
    native="parse_redis",
    summary="Sets the string value of a key.",
)
def set_(caller: Caller, args: list[bytes]) -> OpsPlan:
    """Handle ``SET key value [NX | XX | IFEQ value] [GET] [EX | PX | EXAT | PXAT | KEEPTTL]``."""
    if len(args) == 3:
        return OpsPlan((Set(args[1], check_value(caller, args[2])),), _render_ok)
    key = args[1]
    value = check_value(caller, args[2])
    condition = None
    expiry = None
    get_old = False
    keep_ttl = False
    rest = iter(args[3:])
    for each in rest:
        option = each.upper()
        if option in _CONDITIONS and condition is None:
            condition = _CONDITIONS[option]
        elif option == b"IFEQ" and condition is None:
            condition = Condition(Match.VALUE, value=_option_value(rest))
        elif option == b"GET":
            get_old = True
        elif option == b"KEEPTTL" and expiry is None:
            keep_ttl = True
        elif option in EXPIRIES and not keep_ttl and (expiry is None or expiry[0] == option):
            expiry = (option, _option_value(rest))
        elif option in _CONDITIONS and _CONDITIONS[option] == condition:
            continue
        else:
            raise RedisError(SYNTAX)
    resp3 = caller.resp3
    ttl_ms = 0
    at_ms = 0
    if expiry is not None:
        ttl_ms, at_ms = parse_expiry_option(*expiry, "set", caller.wall())
    render = _RENDER_VALUE[resp3] if get_old else _RENDER_STORED[resp3]
    return OpsPlan((Set(key, value, ttl_ms, 0, condition, keep_ttl, get_old, at_ms),), render)


def _render_stored(resp3: bool, results: Sequence[Result]) -> bytes:
    return NULL[resp3] if checked(results[0]).status is Status.PRECONDITION_FAILED else OK


_RENDER_STORED: Final = (partial(_render_stored, False), partial(_render_stored, True))
"""Shared, because a transaction keeps the renderer of each command."""


def _option_value(rest: Iterator[bytes]) -> bytes:
    """Return the value of the current option, or raise a syntax error if it is missing."""
    value = next(rest, None)
    if value is None:
        raise RedisError(SYNTAX)
    return value


def _render_ok(results: Sequence[Result]) -> bytes:
    checked(results[0])
    return OK


@command(
    "setnx",
    3,
    FAST_WRITE,
    keys_at=ONE_KEY,
    values=2,
    key_flags="OW insert",
    native="parse_redis",
    summary="Sets the string value of a key if the key does not exist.",
)
def setnx(caller: Caller, args: list[bytes]) -> OpsPlan:
    write = Set(args[1], check_value(caller, args[2]), condition=_CONDITIONS[b"NX"])
    return OpsPlan((write,), _one_if_created)


def _one_if_created(results: Sequence[Result]) -> bytes:
    return ONE if checked(results[0]).status is Status.CREATED else ZERO


@command(
    "setex",
    4,
    WRITE,
    keys_at=ONE_KEY,
    values=3,
    key_flags="OW update",
    native="parse_redis",
    summary="Sets the string value of a key and its TTL in seconds.",
)
@command(
    "psetex",
    4,
    WRITE,
    keys_at=ONE_KEY,
    values=3,
    key_flags="OW update",
    native="parse_redis",
    summary="Sets the string value of a key and its TTL in milliseconds.",
)
def setex(caller: Caller, args: list[bytes]) -> OpsPlan:
    name = args[0].decode().lower()
    unit = b"EX" if name == "setex" else b"PX"
    ttl_ms, _ = parse_expiry_option(unit, args[2], name, caller.wall())
    return OpsPlan((Set(args[1], check_value(caller, args[3]), ttl_ms),), _render_ok)


@command(
    "getset",
    3,
    FAST_WRITE,
    keys_at=ONE_KEY,
    values=2,
    summary="Sets the string value of a key and returns the previous value.",
)
def getset(caller: Caller, args: list[bytes]) -> OpsPlan:
    write = Set(args[1], check_value(caller, args[2]), get=True)
    return OpsPlan((write,), _RENDER_VALUE[caller.resp3])


@command(
    "getdel",
    2,
    "write fast",
    keys_at=ONE_KEY,
    key_flags="RW access delete",
    summary="Deletes a key and returns its string value.",
)
def getdel(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Delete(args[1], get=True),), _RENDER_VALUE[caller.resp3])


def _parse_pairs(caller: Caller, args: list[bytes], name: str) -> tuple[tuple[bytes, bytes], ...]:
    if len(args) % 2 == 0:
        raise RedisError(f"ERR wrong number of arguments for '{name}' command")
    return tuple((k, check_value(caller, v)) for k, v in zip(args[1::2], args[2::2], strict=True))


@command(
    "mset",
    -3,
    WRITE,
    keys_at=PAIRS,
    max_args=2 * MAX_KEYS,
    values=2,
    key_flags="OW update",
    native="parse_pairs",
    summary="Sets the string values of several keys atomically.",
)
def mset(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((SetMany(_parse_pairs(caller, args, "mset")),), _render_ok)


@command(
    "msetnx",
    -3,
    WRITE,
    keys_at=PAIRS,
    max_args=2 * MAX_KEYS,
    values=2,
    key_flags="OW insert",
    summary="Sets the string values of several keys atomically if none of them exists.",
)
def msetnx(caller: Caller, args: list[bytes]) -> OpsPlan:
    write = SetMany(_parse_pairs(caller, args, "msetnx"), only_new=True)
    return OpsPlan((write,), lambda r: ONE if checked(r[0]).status is Status.OK else ZERO)


@command(
    "append",
    3,
    FAST_WRITE,
    keys_at=ONE_KEY,
    values=2,
    edits=True,
    key_flags="RW insert",
    summary="Appends to a string.",
)
def append(caller: Caller, args: list[bytes]) -> OpsPlan:
    limit = caller.limits.max_value_bytes
    write = Append(args[1], args[2], limit)
    return OpsPlan((write,), lambda r: integer(checked(r[0]).number))


def _parse_offset(args: Args) -> int:
    offset = integer_argument(args[0])
    if offset < 0:
        raise RedisError("ERR offset is out of range")
    return offset


@command(
    "setrange",
    4,
    WRITE,
    bytes,
    parse=_parse_offset,
    values=3,
    edits=True,
    key_flags="RW update",
    summary="Overwrites part of a string, starting at an offset.",
)
def setrange(value: bytes | None, args: Args, offset: int) -> Reply | StringUpdate:
    size = len(value or b"")
    end = offset + len(args[1])
    if not args[1]:
        return size
    if end > args.max_value_bytes:
        # Redis's own limit is an ordinary error, which does not abort a transaction.
        raise (RedisError if end > _REDIS_MAX_BYTES else LimitError)(TOO_LONG)
    args.notify("setrange")
    return StringUpdate(max(size, end), Edit(((offset, args[1]),), max(size, end)))


@command(
    "delifeq",
    3,
    "write fast",
    bytes,
    values=2,
    key_flags="RW access delete",
    summary="Deletes a key if it has the given string value.",
)
def delifeq(value: bytes | None, args: Args) -> Reply | StringUpdate:
    """Delete a key if it has the given value (Valkey 9), for example to release a lock safely."""
    return StringUpdate(1, None) if value == args[0] else 0


@command(
    "delex",
    -2,
    "write fast",
    bytes,
    values=3,
    options="IFEQ IFNE",
    key_flags="RW delete",
    summary="Deletes a key, optionally depending on its string value.",
)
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


# -- counters


def _render_number(results: Sequence[Result]) -> bytes:
    return integer(checked(results[0]).number)


@command(
    "incr",
    2,
    FAST_WRITE,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Increments an integer by 1.",
)
def incr(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Incr(args[1]),), _render_number)


@command(
    "decr",
    2,
    FAST_WRITE,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Decrements an integer by 1.",
)
def decr(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Incr(args[1], -1),), _render_number)


@command(
    "incrby",
    3,
    FAST_WRITE,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Increments an integer by a number.",
)
def incrby(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Incr(args[1], integer_argument(args[2])),), _render_number)


@command(
    "decrby",
    3,
    FAST_WRITE,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Decrements an integer by a number.",
)
def decrby(caller: Caller, args: list[bytes]) -> OpsPlan:
    decrement = integer_argument(args[2])
    if decrement == -(2**63):
        raise RedisError("ERR decrement would overflow")
    return OpsPlan((Incr(args[1], -decrement),), _render_number)


@command(
    "incrbyfloat",
    3,
    FAST_WRITE,
    bytes,
    values=2,
    edits=True,
    summary="Increments a floating-point number.",
)
def incrbyfloat(value: bytes | None, args: Args) -> StringUpdate:
    charge(min(MAX_TEXT_BYTES, len(value or b"") + len(args[0])), 0)
    try:
        total = add_floats(b"0" if value is None else value, args[0])
    except FloatError as error:
        overflow = "ERR increment would produce NaN or Infinity"
        raise RedisError(overflow if error.overflow else NOT_FLOAT) from None
    args.notify("incrbyfloat")
    return StringUpdate(total, total)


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
    bytes,
    options="BYINT LBOUND UBOUND SATURATE EX PX EXAT PXAT PERSIST ENX",
    summary="Increments an integer within bounds and sets its expiration.",
)
def increx(value: bytes | None, args: Args) -> Reply | StringUpdate:
    """Increment a bounded counter with an expiration, as used for rate limiting (Redis 8.8)."""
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
