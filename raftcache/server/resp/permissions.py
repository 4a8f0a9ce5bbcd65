"""What Redis's commands need of a user's rights (``server.acl``), and the errors about that.

``dispatch`` checks each command of a client before it is planned, ``scripting`` each one of a
script. Users who may do everything are not checked.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise, takewhile
from typing import Final, NoReturn

from raftcache.cache.commands.arguments import database_argument
from raftcache.cache.commands.sort import Sorting
from raftcache.cache.commands.sorted_sets.members import ADD_OPTIONS
from raftcache.server.acl import ALL_DATABASES, ANY, READ, WRITE, Denial, Need, User
from raftcache.server.acl.categories import CATEGORIES_OF
from raftcache.server.acl.user import closest
from raftcache.server.resp.plans import PIECE_KEYS
from raftcache.server.resp.replies import RedisError
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import Command

_READ_AND_CHANGED: Final = "RW access update"
_ON_DATA: Final = frozenset({"keyspace", "read", "write"})
"""Categories of commands that need the client's database."""
_ON_ALL_KEYS: Final = {
    "flushall": WRITE,
    "flushdb": WRITE,
    "randomkey": ANY,
    "cluster|getkeysinslot": ANY,
}
"""Commands that name no key and may use any. Redis lets them, whatever the user's patterns."""
_TELL_AND_CHANGE: Final = frozenset({"xclaim", "xautoclaim", "xreadgroup"})
"""Commands that tell entries and change their stream. Redis's flags name only one of the two."""
_KEYSPACE_CHANNELS: Final = (b"__keyspace@", b"__keyevent@")
"""Prefixes of keyspace notifications. A message on such a channel can report a change of any key,
so publishing one requires permission to write all keys."""
_SHORT: Final = {"key": "a key", "channel": "a channel", "database": "database"}


def key_flags(command: Command, args: Sequence[bytes] = ()) -> str:
    """The effects of a command on its keys (``Command.key_flags``), or those of this call."""
    if command.name == "set" and {b"GET", b"IFEQ", b"IFNE"} & {x[:5].upper() for x in args[3:]}:
        return _READ_AND_CHANGED
    if command.name == "bitfield" and args and not {b"SET", b"INCRBY"} & {*map(bytes.upper, args)}:
        return "RO access"
    return command.key_flags or ("RO access" if command.reads else _READ_AND_CHANGED)


@cache
def _modes(flags: str) -> Sequence[int]:
    changes = {"insert", "update", "delete"}
    parts = (part.split() for part in flags.split(", "))
    return [READ * ("access" in x) | WRITE * (not changes.isdisjoint(x)) for x in parts]


def need_of(command: Command, args: list[bytes], database: int) -> Need:
    """What a call needs, by a client of this database. It has the right number of arguments."""
    name, keys = command.full_name(args), command.keys(args)
    first, *others = _modes(key_flags(command, args))
    if name in _TELL_AND_CHANGE or (name == "zadd" and _increments(args[2:])):
        first = READ | WRITE
    used = ((first, keys[:1]), (others[0], keys[1:])) if others else ((first, keys),)
    all_keys = _ON_ALL_KEYS.get(name)
    on_data = keys or all_keys is not None or not _ON_DATA.isdisjoint(CATEGORIES_OF[name])
    databases: Sequence[int] = (database,) if on_data else ()
    channels = args[command.channels] if command.channels else ()
    patterns: Sequence[bytes] = ()
    match name:
        case "select":
            databases = _databases(args[1:])
        case "move":
            databases = (database, *_databases(args[2:]))
        case "copy":
            named = [number for word, number in pairwise(args[3:]) if word.upper() == b"DB"]
            databases = (database, *_databases(named))
        case "flushall":
            databases = ALL_DATABASES
        case "publish" if args[1].startswith(_KEYSPACE_CHANNELS):
            all_keys, databases = WRITE, ALL_DATABASES
        case "psubscribe":
            patterns = args[1:]
        case "sort" | "sort_ro" if keys:
            all_keys = READ if Sorting.parse(args[2:], name == "sort").has_patterns else None
    argument = b"" if command.subcommands or len(args) < 2 else args[1]
    return Need(name, used, databases, channels, patterns, all_keys, argument)


def _increments(words: Sequence[bytes]) -> bool:
    """Whether ``INCR`` is among the options of ``ZADD``, which may be repeated."""
    return b"INCR" in takewhile(ADD_OPTIONS.__contains__, (word[:5].upper() for word in words))


def _databases(words: Sequence[bytes]) -> list[int]:
    """The databases that words name. About a word that is none the command has its own error."""
    found = []
    for word in words:
        with suppress(RedisError):
            found.append(database_argument(word))
    return found


def database_after(command: Command, args: list[bytes], database: int) -> int:
    """The client's database after a call."""
    return (_databases(args[1:]) or [database])[0] if command.name == "select" else database


def denial_of(user: User, command: Command, args: list[bytes], database: int) -> Denial | None:
    """Why a user may not make a call; ``None``: they may."""
    if user.unrestricted or command.no_auth:
        return None
    return user.denial(need_of(command, args, database))


def explained(user: User, denial: Denial, *, verbose: bool = False) -> str:
    """Redis's words for a denial. ``verbose``: with the name of the key or channel."""
    name, what = (each.decode(errors="replace") for each in (user.name, denial.object))
    if denial.reason == "command":
        return f"User {name} has no permissions to run the '{what}' command"
    if not verbose:
        return f"No permissions to access {_SHORT[denial.reason]}"
    what = f"database {what}" if denial.reason == "database" else f"the '{what}' {denial.reason}"
    return f"User {name} has no permissions to access {what}"


def note(session: Session, denial: Denial, context: str) -> None:
    """Write a denial into ``ACL LOG`` and the audit log."""
    if session.connection is not None:
        audit, name = session.backend.context.audit, session.user.name
        audit.refusal(session.connection, name, *denial, context, session.describe())


def note_change(session: Session, action: str, **more: bytes) -> None:
    """Write a change that concerns all clients into the audit log."""
    if session.connection is not None:
        session.backend.context.audit.change(session.connection, session.user.name, action, **more)


def check(session: Session, command: Command, args: list[bytes]) -> None:
    """``RedisError`` unless the client may make this call."""
    database = session.database if session.queue is None else session.queued_database
    if (denial := denial_of(session.user, command, args, database)) is not None:
        _refuse(session, command, args, denial)


def check_in_turns(session: Session, command: Command, args: list[bytes]) -> Iterator[None]:
    """``check`` outside transactions, for a command with very many keys."""
    command.check_lengths(session, args)
    yield None
    need, denials = need_of(command, args, session.database), []
    pieces = [
        need._replace(keys=((mode, keys[start : start + PIECE_KEYS]),))
        for mode, keys in need.keys
        for start in range(0, len(keys), PIECE_KEYS)
    ]
    for selector in session.user.selectors:
        for piece in pieces or [need]:
            if denial := selector.denial(piece):
                denials.append(denial)
                break
            yield None
        else:
            return
    _refuse(session, command, args, closest(denials))


def _refuse(session: Session, command: Command, args: list[bytes], denial: Denial) -> NoReturn:
    note(session, denial, "toplevel" if session.queue is None else "multi")
    if denial == ("key", b"*") and command.name in ("sort", "sort_ro") and b"*" not in args[1:2]:
        option = "GET" if Sorting.parse(args[2:], True).by is None else "BY"
        raise RedisError(f"ERR {option} option of SORT denied due to insufficient ACL permissions.")
    text = f"NOPERM {explained(session.user, denial)}"
    if command.name == "exec":
        session.end_transaction()
        text = f"EXECABORT Transaction discarded because of: {text}"
    raise RedisError(text)


def is_about_keys(command: Command, args: list[bytes]) -> bool:
    """Whether a call concerns keys, channels, scripts or users, and not only its connection or the
    node: then it needs users that are current (``Access.current``)."""
    if command.group in ("connection", "server", "sentinel", "cluster", "transactions"):
        return command.full_name(args) in _OF_THE_CLUSTER
    return True


_OF_THE_CLUSTER: Final = frozenset(
    {"exec", "watch", "monitor", "slowlog|get", "config|set", "client|tracking"}
    | {"cluster|getkeysinslot", "cluster|countkeysinslot"}
    | {f"acl|{each}" for each in ("setuser", "deluser", "getuser", "list", "users", "dryrun")}
)
