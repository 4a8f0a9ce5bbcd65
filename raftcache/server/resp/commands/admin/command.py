"""``COMMAND``: which commands there are."""

from __future__ import annotations

from functools import cache, partial

from raftcache.cache.commands.arguments import SYNTAX
from raftcache.cache.keyspace.glob import glob
from raftcache.server.acl.categories import CATEGORIES, CATEGORIES_OF
from raftcache.server.resp.permissions import key_flags
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import (
    EMPTY,
    RedisError,
    Reply,
    array,
    bulk,
    encode,
    integer,
    simple,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import MAX_KEYS_AT_ONCE, TABLE, declare

_command = partial(declare, "server")


@_command(
    "command",
    -1,
    "loading stale",
    most=2 * MAX_KEYS_AT_ONCE,
    values=1,
    secret_at=3,
    subcommands={
        "count": 2,
        "docs": -2,
        "getkeys": -4,
        "getkeysandflags": -4,
        "info": -2,
        "list": -2,
    },
)
def command(session: Session, args: list[bytes]) -> Plan:
    """``COMMAND [COUNT | LIST | INFO | DOCS | GETKEYS | GETKEYSANDFLAGS]``."""
    if len(args) == 1:
        return array(_described(each, session.resp3) for each in TABLE)
    name, names = args[1].upper(), [arg.upper() for arg in args[2:]]
    if name == b"COUNT":
        return integer(len(TABLE))
    if name == b"LIST":
        return array(bulk(name.encode()) for name in _listed(args[2:]))
    if name == b"INFO":
        wanted = names or list(TABLE)
        null = encode(None, session.resp3)
        return array(_described(each, session.resp3) if each in TABLE else null for each in wanted)
    if name == b"DOCS":
        known = [TABLE[each] for each in (names or TABLE) if each in TABLE]
        docs: dict[str, Reply] = {each.name: {"group": each.group} for each in known}
        return encode(docs, session.resp3)
    return _keys_of(args[2:], with_flags=name == b"GETKEYSANDFLAGS")


def _listed(args: list[bytes]) -> list[str]:
    """``COMMAND LIST [FILTERBY <MODULE name | ACLCAT category | PATTERN pattern>]``: names of
    commands and subcommands, such as ``config|get``."""
    names = [name for each in TABLE.values() for name in each.names]
    if not args:
        return names
    if len(args) != 3 or args[0].upper() != b"FILTERBY":
        raise RedisError(SYNTAX)
    kind, value = args[1].upper(), args[2].lower()
    if kind == b"MODULE":
        return []
    if kind == b"ACLCAT":
        return names_in(value.decode(errors="replace"))
    if kind == b"PATTERN":
        pattern = glob(value)
        return [name for name in names if pattern.matches(name.encode())]
    raise RedisError(SYNTAX)


def names_in(category: str) -> list[str]:
    """The commands and subcommands of a category."""
    names = (name for each in TABLE.values() for name in each.names)
    return [name for name in names if category in CATEGORIES_OF[name]]


def _keys_of(args: list[bytes], *, with_flags: bool) -> bytes:
    known = TABLE.get(args[0].upper())
    if known is None:
        raise RedisError("ERR Invalid command specified")
    if not known.accepts(len(args)):
        raise RedisError("ERR Invalid number of arguments specified for command")
    keys = known.keys(args)
    if not keys and known.find_keys is not None:
        raise RedisError("ERR Invalid arguments specified for command")
    if not keys and not known.counted:
        raise RedisError("ERR The command has no key arguments")
    if not with_flags:
        return array(bulk(key) for key in keys)
    flags = key_flags(known, args).split(", ")
    return array(
        array([bulk(key), array(map(simple, flags[min(at, len(flags) - 1)].split()))])
        for at, key in enumerate(keys)
    )


@cache
def _described(name: bytes, resp3: bool) -> bytes:
    known = TABLE[name]
    parts = [
        bulk(known.name.encode()),
        integer(known.arity),
        set_of([*map(simple, known.flags.split())], resp3),
        *map(integer, known.keys_at),
        set_of([simple(f"@{x}") for x in CATEGORIES if x in CATEGORIES_OF[known.name]], resp3),
        EMPTY,
        EMPTY,
        EMPTY,
    ]
    return array(parts)


def set_of(items: list[bytes], resp3: bool) -> bytes:
    """These replies as a set."""
    return b"%b%d\r\n" % (b"~" if resp3 else b"*", len(items)) + b"".join(items)
