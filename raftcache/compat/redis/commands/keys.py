"""Generic key commands (https://redis.io/docs/latest/commands/?group=generic)."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftcache.cache.databases import PREFIXES
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import Condition, Expire, Match, Move, Result, Status
from raftcache.cache.result_views import KeyRead
from raftcache.cache.types.collection import type_name
from raftcache.compat.redis.commands.arguments import (
    SYNTAX,
    database_argument,
    expiry,
    integer_argument,
)
from raftcache.compat.redis.commands.plans import Caller, OpsPlan, inspect, stored_key
from raftcache.compat.redis.commands.rendering import (
    OK,
    ONE,
    ZERO,
    checked,
    checked_any_type,
    integer,
    simple,
)
from raftcache.compat.redis.commands.spec import (
    ALL_KEYS,
    MAX_KEYS,
    ONE_KEY,
    READ,
    TWO_KEYS,
    WRITE,
    CommandSpec,
)

command = partial(CommandSpec, "generic")
_EXPIRE_CONDITIONS: Final = {
    frozenset(): None,
    frozenset({b"NX"}): Condition(Match.PERSISTENT),
    frozenset({b"XX"}): Condition(Match.VOLATILE),
    frozenset({b"GT"}): Condition(Match.LATER),
    frozenset({b"LT"}): Condition(Match.SOONER),
    frozenset({b"XX", b"GT"}): Condition(Match.LATER),
    frozenset({b"XX", b"LT"}): Condition(Match.VOLATILE_SOONER),
}
_NO_KEY: Final = "ERR no such key"
_SAME_OBJECT: Final = "ERR source and destination objects are the same"


def _found(result: Result) -> bool:
    return result.status is Status.WRONG_TYPE or checked(result).status <= Status.CREATED


def render_found_count(results: Sequence[Result]) -> bytes:
    return integer(sum(_found(result) for result in results))


def sum_replies(replies: Sequence[bytes]) -> bytes:
    """Sum the integer replies of a command that was run in chunks of keys."""
    return integer(sum(int(reply[1:-2]) for reply in replies))


@command(
    "exists",
    -2,
    READ,
    keys_at=ALL_KEYS,
    max_args=MAX_KEYS,
    join=sum_replies,
    key_flags="RO",
    native="parse_redis",
    summary="Counts the given keys that exist.",
)
def exists(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan(tuple(inspect(caller, key) for key in args[1:]), render_found_count)


@command(
    "touch",
    -2,
    READ,
    keys_at=ALL_KEYS,
    max_args=MAX_KEYS,
    join=sum_replies,
    key_flags="RO",
    native="parse_redis",
    summary="Records an access to keys and counts those that exist.",
)
def touch(caller: Caller, args: list[bytes]) -> OpsPlan:
    ops = tuple(inspect(caller, key, is_access=True) for key in args[1:])
    return OpsPlan(ops, render_found_count)


@command(
    "type", 2, READ, keys_at=ONE_KEY, key_flags="RO", summary="Returns the type of a key's value."
)
def type_(caller: Caller, args: list[bytes]) -> OpsPlan:
    def render(results: Sequence[Result]) -> bytes:
        (result,) = results
        return simple(type_name(KeyRead(result).kind) if _found(result) else "none")

    return OpsPlan((inspect(caller, args[1]),), render)


# -- expiration


def _ttl_handler(time_of: Callable[[Result], int]) -> Callable[[Caller, list[bytes]], OpsPlan]:
    """Return a handler that replies ``time_of(result)``, -1 (no TTL) or -2 (no key)."""

    def render(results: Sequence[Result]) -> bytes:
        result = checked_any_type(results[0])
        if result.status is Status.NOT_FOUND:
            return integer(-2)
        return integer(-1 if result.ttl_ms < 0 else time_of(result))

    return lambda caller, args: OpsPlan((inspect(caller, args[1]),), render)


command(
    "ttl",
    2,
    READ,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Returns the TTL of a key in seconds.",
)(_ttl_handler(lambda found: (found.ttl_ms + 500) // 1000))
command(
    "pttl",
    2,
    READ,
    keys_at=ONE_KEY,
    native="parse_redis",
    summary="Returns the TTL of a key in milliseconds.",
)(_ttl_handler(lambda found: found.ttl_ms))
command(
    "expiretime",
    2,
    READ,
    keys_at=ONE_KEY,
    summary="Returns the expiration of a key as a Unix time in seconds.",
)(_ttl_handler(lambda found: (KeyRead(found).expires_at_ms + 500) // 1000))
command(
    "pexpiretime",
    2,
    READ,
    keys_at=ONE_KEY,
    summary="Returns the expiration of a key as a Unix time in milliseconds.",
)(_ttl_handler(lambda found: KeyRead(found).expires_at_ms))


def _expire_handler(
    factor: int, absolute: bool, name: str
) -> Callable[[Caller, list[bytes]], OpsPlan]:
    """Return a handler of the ``EXPIRE`` family, whose unit is ``factor`` milliseconds."""

    def handler(caller: Caller, args: list[bytes]) -> OpsPlan:
        flags = _parse_expire_flags(args[3:])
        number = integer_argument(args[2])
        wall = caller.wall()
        ttl_ms, at_ms = expiry(number * factor, absolute, name, wall)
        return OpsPlan((Expire(args[1], ttl_ms, flags, at_ms=at_ms),), _one_if_found)

    return handler


def _parse_expire_flags(args: list[bytes]) -> Condition | None:
    if not args:
        return None
    options = frozenset(arg.upper() for arg in args)
    for arg, name in zip(args, (arg.upper() for arg in args), strict=True):
        if name not in (b"NX", b"XX", b"GT", b"LT"):
            raise RedisError(f"ERR Unsupported option {arg.decode(errors='replace')}")
    if b"NX" in options and len(options) > 1:
        raise RedisError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {b"GT", b"LT"} <= options:
        raise RedisError("ERR GT and LT options at the same time are not compatible")
    return _EXPIRE_CONDITIONS[options]


def _one_if_found(results: Sequence[Result]) -> bytes:
    return ONE if _found(results[0]) else ZERO


_expire_command = partial(
    command,
    arity=-3,
    flags="write fast",
    keys_at=ONE_KEY,
    options="NX XX GT LT",
    key_flags="RW update",
)
_expire_command("expire", native="parse_redis", summary="Sets the TTL of a key in seconds.")(
    _expire_handler(1000, False, "expire")
)
_expire_command("pexpire", native="parse_redis", summary="Sets the TTL of a key in milliseconds.")(
    _expire_handler(1, False, "pexpire")
)
_expire_command("expireat", summary="Sets the expiration of a key to a Unix time in seconds.")(
    _expire_handler(1000, True, "expireat")
)
_expire_command(
    "pexpireat", summary="Sets the expiration of a key to a Unix time in milliseconds."
)(_expire_handler(1, True, "pexpireat"))


@command(
    "persist",
    2,
    "write fast",
    keys_at=ONE_KEY,
    key_flags="RW update",
    summary="Removes the expiration of a key.",
)
def persist(caller: Caller, args: list[bytes]) -> OpsPlan:
    return OpsPlan((Expire(args[1], 0, Condition(Match.VOLATILE)),), _one_if_found)


# -- renaming and copying


@command(
    "rename",
    3,
    "write",
    keys_at=TWO_KEYS,
    key_flags="RW access delete, OW update",
    summary="Renames a key, overwriting the destination.",
)
def rename(caller: Caller, args: list[bytes]) -> OpsPlan:
    def render(results: Sequence[Result]) -> bytes:
        if not _found(results[0]):
            raise RedisError(_NO_KEY)
        return OK

    return OpsPlan((Move(args[1], args[2]),), render)


@command(
    "renamenx",
    3,
    "write fast",
    keys_at=TWO_KEYS,
    key_flags="RW access delete, OW insert",
    summary="Renames a key if the destination does not exist.",
)
def renamenx(caller: Caller, args: list[bytes]) -> OpsPlan:
    def render(results: Sequence[Result]) -> bytes:
        if checked(results[0]).status is Status.NOT_FOUND:
            raise RedisError(_NO_KEY)
        return _one_if_found(results)

    return OpsPlan((Move(args[1], args[2], replace=False),), render)


@command(
    "copy",
    -3,
    WRITE,
    keys_at=TWO_KEYS,
    key_flags="RO access, OW update",
    summary="Copies the value of a key to another key.",
)
def copy(caller: Caller, args: list[bytes]) -> OpsPlan:
    destination = args[2]
    replace = False
    rest = iter(args[3:])
    for arg in rest:
        if arg.upper() == b"REPLACE":
            replace = True
        elif arg.upper() == b"DB" and (database := next(rest, None)) is not None:
            destination = _key_in_database(database_argument(database), caller, args[2])
        else:
            raise RedisError(SYNTAX)
    if args[1] == destination:
        raise RedisError(_SAME_OBJECT)
    return OpsPlan((Move(args[1], destination, copy=True, replace=replace),), _one_if_found)


@command("move", 3, "write fast", keys_at=ONE_KEY, summary="Moves a key to another database.")
def move(caller: Caller, args: list[bytes]) -> OpsPlan:
    destination = _key_in_database(database_argument(args[2]), caller, args[1])
    if args[1] == destination:
        raise RedisError(_SAME_OBJECT)
    return OpsPlan((Move(args[1], destination, replace=False),), _one_if_found)


def _key_in_database(database: int, caller: Caller, key: bytes) -> bytes:
    """Return the stored key with the same name as ``key`` in another database."""
    return stored_key(database, key.removeprefix(PREFIXES[caller.database]))
