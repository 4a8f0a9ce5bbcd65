"""Generic key commands (https://redis.io/docs/latest/commands/?group=generic)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from raftcache.cache.commands.arguments import (
    SYNTAX,
    check_flush,
    database_argument,
    expiry,
    integer_argument,
)
from raftcache.cache.databases import PREFIXES
from raftcache.cache.ops import (
    Clear,
    Condition,
    Count,
    Delete,
    Expire,
    Get,
    Match,
    Move,
    Result,
    RevokeRefreshLeases,
    Status,
    mark_indeterminate,
)
from raftcache.cache.types.collection import type_name
from raftcache.cache.types.integers import parse_integer
from raftcache.server.resp.commands.keyspace.scan import delete_all
from raftcache.server.resp.permissions import log_change
from raftcache.server.resp.plans import InGroups, OpsPlan, Plan, Steps
from raftcache.server.resp.replies import (
    NULL,
    OK,
    ONE,
    ZERO,
    RedisError,
    bulk,
    checked,
    checked_any_type,
    integer,
    simple,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import (
    ALL_KEYS,
    KEY_OF_SUBCOMMAND,
    MAX_KEYS,
    ONE_KEY,
    READ,
    TWO_KEYS,
    WRITE,
    Handler,
    declare,
    stored_key,
)

_command = partial(declare, "generic")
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


def _render_found_count(results: Sequence[Result]) -> bytes:
    return integer(sum(_found(result) for result in results))


def _sum_replies(replies: Sequence[bytes]) -> bytes:
    """Sum the integer replies of a multi-key command, such as ``DEL``, that was run in chunks of
    keys.
    """
    return integer(sum(int(reply[1:-2]) for reply in replies))


@_command("del", -2, "write", ALL_KEYS, max_args=MAX_KEYS, join=_sum_replies, key_flags="RM delete")
@_command(
    "unlink",
    -2,
    "write fast",
    ALL_KEYS,
    max_args=MAX_KEYS,
    join=_sum_replies,
    key_flags="RM delete",
)
def delete(session: Session, args: list[bytes]) -> Plan:
    """Handle ``DEL`` and ``UNLINK``.

    Each key is deleted by a separate operation, so a failed command may have deleted some of its
    keys.
    """
    return OpsPlan(tuple(Delete(key) for key in args[1:]), _render_deleted_count)


def _render_deleted_count(results: Sequence[Result]) -> bytes:
    return _render_found_count(mark_indeterminate(results))


@_command("exists", -2, READ, ALL_KEYS, max_args=MAX_KEYS, join=_sum_replies, key_flags="RO")
@_command("touch", -2, READ, ALL_KEYS, max_args=MAX_KEYS, join=_sum_replies, key_flags="RO")
def exists(session: Session, args: list[bytes]) -> Plan:
    """Handle ``EXISTS`` and ``TOUCH``. A key that is named twice counts twice.

    ``TOUCH`` needs no extra work, because any read counts as an access for eviction.
    """
    return OpsPlan(tuple(map(session.inspect, args[1:])), _render_found_count)


@_command("type", 2, READ, ONE_KEY, key_flags="RO")
def type_(session: Session, args: list[bytes]) -> Plan:
    def render(results: Sequence[Result]) -> bytes:
        (result,) = results
        number = result.flags if result.status is Status.WRONG_TYPE else 0
        return simple(type_name(number) if _found(result) else "none")

    return OpsPlan((session.inspect(args[1]),), render)


# -- expiration


def _ttl_handler(time_of: Callable[[Result], int]) -> Handler:
    """Return a handler that replies ``time_of(result)``, -1 (no TTL) or -2 (no key)."""

    def render(results: Sequence[Result]) -> bytes:
        result = checked_any_type(results[0])
        if result.status is Status.NOT_FOUND:
            return integer(-2)
        return integer(-1 if result.ttl_ms < 0 else time_of(result))

    return lambda session, args: OpsPlan((session.inspect(args[1]),), render)


_command("ttl", 2, READ, ONE_KEY)(_ttl_handler(lambda found: (found.ttl_ms + 500) // 1000))
_command("pttl", 2, READ, ONE_KEY)(_ttl_handler(lambda found: found.ttl_ms))
_command("expiretime", 2, READ, ONE_KEY)(_ttl_handler(lambda found: (found.number + 500) // 1000))
_command("pexpiretime", 2, READ, ONE_KEY)(_ttl_handler(lambda found: found.number))


def _expire_handler(factor: int, absolute: bool, name: str) -> Handler:
    """Return the handler for a command of the ``EXPIRE`` family.

    Args:
        factor: Milliseconds per unit of the command's argument.
        absolute: Whether the argument is a Unix time.
        name: The command name, for error messages.
    """

    def handler(session: Session, args: list[bytes]) -> Plan:
        flags, number = _parse_expire_flags(args[3:]), integer_argument(args[2])
        wall = session.backend.service.wall()
        ttl_ms, at_ms = expiry(number * factor, absolute, name, wall)
        return OpsPlan((Expire(args[1], ttl_ms, flags, at_ms=at_ms),), _one_if_found)

    return handler


def _parse_expire_flags(args: list[bytes]) -> Condition | None:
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


for _name, _factor, _absolute in (
    ("expire", 1000, False),
    ("pexpire", 1, False),
    ("expireat", 1000, True),
    ("pexpireat", 1, True),
):
    _command(_name, -3, "write fast", ONE_KEY, options="NX XX GT LT", key_flags="RW update")(
        _expire_handler(_factor, _absolute, _name)
    )


@_command("persist", 2, "write fast", ONE_KEY, key_flags="RW update")
def persist(session: Session, args: list[bytes]) -> Plan:
    return OpsPlan((Expire(args[1], 0, Condition(Match.VOLATILE)),), _one_if_found)


# -- renaming and copying


@_command("rename", 3, "write", TWO_KEYS, key_flags="RW access delete, OW update")
def rename(session: Session, args: list[bytes]) -> Plan:
    def render(results: Sequence[Result]) -> bytes:
        if not _found(results[0]):
            raise RedisError(_NO_KEY)
        return OK

    return OpsPlan((Move(args[1], args[2]),), render)


@_command("renamenx", 3, "write fast", TWO_KEYS, key_flags="RW access delete, OW insert")
def renamenx(session: Session, args: list[bytes]) -> Plan:
    def render(results: Sequence[Result]) -> bytes:
        if checked(results[0]).status is Status.NOT_FOUND:
            raise RedisError(_NO_KEY)
        return _one_if_found(results)

    return OpsPlan((Move(args[1], args[2], replace=False),), render)


@_command("copy", -3, WRITE, TWO_KEYS, key_flags="RO access, OW update")
def copy(session: Session, args: list[bytes]) -> Plan:
    destination, replace, rest = args[2], False, iter(args[3:])
    for arg in rest:
        if arg.upper() == b"REPLACE":
            replace = True
        elif arg.upper() == b"DB" and (database := next(rest, None)) is not None:
            destination = _key_in_database(database_argument(database), session, args[2])
        else:
            raise RedisError(SYNTAX)
    if args[1] == destination:
        raise RedisError(_SAME_OBJECT)
    return OpsPlan((Move(args[1], destination, copy=True, replace=replace),), _one_if_found)


@_command("move", 3, "write fast", ONE_KEY)
def move(session: Session, args: list[bytes]) -> Plan:
    destination = _key_in_database(database_argument(args[2]), session, args[1])
    if args[1] == destination:
        raise RedisError(_SAME_OBJECT)
    return OpsPlan((Move(args[1], destination, replace=False),), _one_if_found)


def _key_in_database(database: int, session: Session, key: bytes) -> bytes:
    """Return the stored key with the same name as ``key`` in another database."""
    return stored_key(database, key.removeprefix(PREFIXES[session.database]))


# -- keyspace-wide commands


@_command("dbsize", 1, READ)
def dbsize(session: Session, args: list[bytes]) -> Steps:
    """Handle ``DBSIZE``. The count of each group is linearizable, but their sum is not atomic."""
    results = yield InGroups(Count(session.database), session.groups())
    return integer(sum(checked(each).number for each in results))


@_command("flushall", -1, "write")
def flushall(session: Session, args: list[bytes]) -> Plan:
    """Handle ``FLUSHALL``. Each group is flushed independently."""
    check_flush(args[1:])
    return _flush(session, -1)


@_command("flushdb", -1, "write")
def flushdb(session: Session, args: list[bytes]) -> Plan:
    """Handle ``FLUSHDB``. Each group is flushed independently.

    A group is flushed atomically if all its keys belong to the selected database. Otherwise, the
    database's keys in that group are deleted one by one.
    """
    check_flush(args[1:])
    return _flush(session, session.database)


def _flush(session: Session, database: int) -> Steps:
    log_change(session, "flushall" if database < 0 else "flushdb")
    groups = session.groups(recently=True)
    for group, result in zip(groups, (yield InGroups(Clear(database), groups)), strict=True):
        if checked(result).status is Status.PRECONDITION_FAILED:
            if database == 0:  # only keys of this database can have a refresh lease
                checked((yield InGroups(RevokeRefreshLeases(b""), (group,)))[0])
            yield from delete_all(group, database)
    return OK


# -- introspection


@_command(
    "object",
    -2,
    "readonly",
    KEY_OF_SUBCOMMAND,
    subcommands={"encoding": 3, "freq": 3, "idletime": 3, "refcount": 3},
)
def object_(session: Session, args: list[bytes]) -> Plan:
    name, resp3 = args[1].upper(), session.resp3
    if name == b"FREQ":
        if session.backend.service.status().policy.endswith("lfu"):
            raise RedisError(
                "ERR OBJECT FREQ is not supported: raftcache does not expose access frequencies"
            )
        raise RedisError(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note"
            " that when switching between policies at runtime LRU and LFU data will take some time"
            " to adjust."
        )

    def render(results: Sequence[Result]) -> bytes:
        value = checked_any_type(results[0]).value
        if value is None:
            return NULL[resp3]
        if name == b"ENCODING":
            is_string = results[0].status is Status.OK
            return bulk(encoding_of(value) if is_string else value.split()[0])
        return ONE if name == b"REFCOUNT" else ZERO

    return OpsPlan((Get(args[2]),), render)


def encoding_of(value: bytes) -> bytes:
    """Return the ``OBJECT ENCODING`` that Redis would use for a string."""
    if parse_integer(value) is not None:
        return b"int"
    return b"embstr" if len(value) <= 44 else b"raw"
