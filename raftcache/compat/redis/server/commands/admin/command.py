"""``COMMAND``: introspection of the command table."""

from functools import cache, partial

from raftcache.cache.keyspace.glob import Glob
from raftcache.compat.redis.commands.arguments import SYNTAX
from raftcache.compat.redis.commands.sampling import pattern_argument
from raftcache.compat.redis.commands.spec import MAX_ATOMIC_KEYS, TABLE, CommandSpec
from raftcache.compat.redis.server.permissions import key_flags
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    EMPTY,
    RedisError,
    Reply,
    array,
    bulk,
    encode,
    integer,
    simple,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl.categories import CATEGORIES

_command = partial(CommandSpec, "server")


@_command(
    "command",
    -1,
    "loading stale",
    max_args=2 * MAX_ATOMIC_KEYS,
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
    acl="+connection",
    summary="Describes the supported commands.",
)
def command(session: Session, args: list[bytes]) -> Plan:
    if len(args) == 1:
        return array(_describe_command(each, session.resp3) for each in TABLE)
    name = args[1].upper()
    names = [arg.upper() for arg in args[2:]]
    if name == b"COUNT":
        return integer(len(TABLE))
    if name == b"LIST":
        return array(bulk(name.encode()) for name in _list_names(args[2:]))
    if name == b"INFO":
        requested = names or list(TABLE)
        null = encode(None, session.resp3)
        return array(
            _describe_command(each, session.resp3) if each in TABLE else null for each in requested
        )
    if name == b"DOCS":
        specs = [TABLE[each] for each in (names or TABLE) if each in TABLE]
        docs: dict[str, Reply] = {
            each.name: {"summary": each.summary, "group": each.group} for each in specs
        }
        return encode(docs, session.resp3)
    return _keys_of(args[2:], with_flags=name == b"GETKEYSANDFLAGS")


def _list_names(args: list[bytes]) -> list[str]:
    """Return the names for ``COMMAND LIST [FILTERBY MODULE | ACLCAT | PATTERN value]``."""
    names = [name for each in TABLE.values() for name in each.names]
    if not args:
        return names
    if len(args) != 3 or args[0].upper() != b"FILTERBY":
        raise RedisError(SYNTAX)
    kind = args[1].upper()
    value = args[2].lower()
    if kind == b"MODULE":
        return []
    if kind == b"ACLCAT":
        return names_in_category(value.decode(errors="replace"))
    if kind == b"PATTERN":
        pattern = Glob(pattern_argument(value))
        return [name for name in names if pattern.matches(name.encode())]
    raise RedisError(SYNTAX)


def names_in_category(category: str) -> list[str]:
    """Return the names of the commands and subcommands in an ACL category."""
    return [x for spec in TABLE.values() for x in spec.names if category in spec.categories(x)]


def _keys_of(args: list[bytes], *, with_flags: bool) -> bytes:
    spec = TABLE.get(args[0].upper())
    if spec is None:
        raise RedisError("ERR Invalid command specified")
    if not spec.accepts(len(args)):
        raise RedisError("ERR Invalid number of arguments specified for command")
    keys = spec.keys(args)
    if not keys and spec.find_keys is not None:
        raise RedisError("ERR Invalid arguments specified for command")
    if not keys and not spec.numkeys_at:
        raise RedisError("ERR The command has no key arguments")
    if not with_flags:
        return array(bulk(key) for key in keys)
    flags = key_flags(spec, args).split(", ")
    return array(
        array([bulk(key), array(map(simple, flags[min(index, len(flags) - 1)].split()))])
        for index, key in enumerate(keys)
    )


@cache
def _describe_command(name: bytes, resp3: bool) -> bytes:
    spec = TABLE[name]
    categories = spec.categories(spec.name)
    parts = [
        bulk(spec.name.encode()),
        integer(spec.arity),
        set_of([*map(simple, spec.flags.split())], resp3),
        *map(integer, spec.keys_at),
        set_of([simple(f"@{x}") for x in CATEGORIES if x in categories], resp3),
        EMPTY,
        EMPTY,
        EMPTY,
    ]
    return array(parts)


def set_of(items: list[bytes], resp3: bool) -> bytes:
    """Encode a set of encoded replies. RESP2 uses an array."""
    return b"%b%d\r\n" % (b"~" if resp3 else b"*", len(items)) + b"".join(items)
