"""The ACL permissions that Redis commands require, and the errors for denied commands.

``server.acl`` defines users and their rules. ``dispatch`` checks each client command before
running it, and ``scripting`` checks each command that a script calls. Unrestricted users skip the
checks.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from itertools import pairwise
from typing import Final, NoReturn

from raftcache.compat.redis.commands.arguments import database_argument
from raftcache.compat.redis.commands.sort import SortOptions
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.server.plans import CHUNK_KEYS
from raftcache.compat.redis.server.replies import RedisError
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl import ALL_DATABASES, ANY, READ, WRITE, Denial, RequiredPermissions, User
from raftcache.server.acl.categories import COMMAND_CATEGORIES
from raftcache.server.acl.user import closest_denial, denial_message

_READ_WRITE_FLAGS: Final = "RW access update"
_DATA_CATEGORIES: Final = frozenset({"keyspace", "read", "write"})
"""Command categories that require access to the client's database."""
_ANY_KEY_MODES: Final = {"write": WRITE, "any": ANY}
_KEYSPACE_CHANNELS: Final = (b"__keyspace@", b"__keyevent@")
"""A message on these channels can report any change, so it needs write access to all keys."""


def key_flags(command: CommandSpec, args: Sequence[bytes] = ()) -> str:
    """Return a command's Redis key flags, which reflect the options in ``args`` if given."""
    if args and command.key_flags_for is not None and (flags := command.key_flags_for(args)):
        return flags
    return command.key_flags or ("RO access" if command.reads else _READ_WRITE_FLAGS)


@cache
def _modes(flags: str) -> Sequence[int]:
    changes = {"insert", "update", "delete"}
    parts = (part.split() for part in flags.split(", "))
    return [READ * ("access" in x) | WRITE * (not changes.isdisjoint(x)) for x in parts]


def required_permissions(
    command: CommandSpec, args: list[bytes], database: int
) -> RequiredPermissions:
    """Return the permissions required for ``args``, whose arity must already be valid."""
    name = command.full_name(args)
    keys = command.keys(args)
    first, *others = _modes(key_flags(command, args))
    if command.reveals(args) if callable(command.reveals) else command.reveals:
        first = READ | WRITE
    key_modes = ((first, keys[:1]), (others[0], keys[1:])) if others else ((first, keys),)
    all_keys = (
        _ANY_KEY_MODES.get(command.any_key.get(name.partition("|")[2], ""))
        if command.any_key
        else None
    )
    uses_database = (
        keys or all_keys is not None or not _DATA_CATEGORIES.isdisjoint(COMMAND_CATEGORIES[name])
    )
    databases: Sequence[int] = (database,) if uses_database else ()
    channels = args[command.channels] if command.channels else ()
    patterns: Sequence[bytes] = ()
    match name:
        case "select":
            databases = _parse_databases(args[1:])
        case "move":
            databases = (database, *_parse_databases(args[2:]))
        case "copy":
            targets = [number for arg, number in pairwise(args[3:]) if arg.upper() == b"DB"]
            databases = (database, *_parse_databases(targets))
        case "flushall":
            databases = ALL_DATABASES
        case "publish" if args[1].startswith(_KEYSPACE_CHANNELS):
            all_keys = WRITE
            databases = ALL_DATABASES
        case "psubscribe":
            patterns = args[1:]
    if keys and command.reads_other_keys is not None and command.reads_other_keys(args[1:]):
        all_keys = READ
    argument = b"" if command.subcommands or len(args) < 2 else args[1]
    return RequiredPermissions(name, key_modes, databases, channels, patterns, all_keys, argument)


def _parse_databases(args: Sequence[bytes]) -> list[int]:
    """Parse database numbers, skipping invalid ones, which the command itself rejects."""
    found = []
    for arg in args:
        with suppress(RedisError):
            found.append(database_argument(arg))
    return found


def database_after(command: CommandSpec, args: list[bytes], database: int) -> int:
    """Return the database that is selected after the command has run."""
    return (_parse_databases(args[1:]) or [database])[0] if command.name == "select" else database


def denial_of(user: User, command: CommandSpec, args: list[bytes], database: int) -> Denial | None:
    """Return the reason why ``user`` may not run the command, or None if it is allowed."""
    if user.unrestricted or command.no_auth:
        return None
    return user.denial(required_permissions(command, args, database))


def log_denial(session: Session, denial: Denial, context: str) -> None:
    """Record a denial in ``ACL LOG`` and the audit log."""
    if session.connection is not None:
        audit = session.backend.context.audit
        name = session.user.name
        audit.denial(session.connection, name, *denial, context, session.describe())


def log_change(session: Session, action: str, **fields: bytes) -> None:
    """Write an audit log entry for a change that affects all clients."""
    if session.connection is not None:
        session.backend.context.audit.change(
            session.connection, session.user.name, action, **fields
        )


def check(session: Session, command: CommandSpec, args: list[bytes]) -> None:
    """Raise ``RedisError`` if the client's user may not run the command."""
    database = session.database if session.queue is None else session.queued_database
    if (denial := denial_of(session.user, command, args, database)) is not None:
        _deny(session, command, args, denial)


async def check_in_chunks(session: Session, command: CommandSpec, args: list[bytes]) -> None:
    """Like ``check``, but pause between chunks of keys. It cannot be used in a transaction."""
    command.check_lengths(session, args)
    await session.next_tick()
    required = required_permissions(command, args, session.database)
    denials = []
    chunks = [
        required._replace(keys=((mode, keys[start : start + CHUNK_KEYS]),))
        for mode, keys in required.keys
        for start in range(0, len(keys), CHUNK_KEYS)
    ]
    for selector in session.user.selectors:
        for chunk in chunks or [required]:
            if denial := selector.denial(chunk):
                denials.append(denial)
                break
            await session.next_tick()
        else:
            return
    _deny(session, command, args, closest_denial(denials))


def _deny(session: Session, command: CommandSpec, args: list[bytes], denial: Denial) -> NoReturn:
    log_denial(session, denial, "toplevel" if session.queue is None else "multi")
    if denial == ("key", b"*") and command.reads_other_keys and b"*" not in args[1:2]:
        option = "GET" if SortOptions.parse(args[2:], True).by is None else "BY"
        raise RedisError(f"ERR {option} option of SORT denied due to insufficient ACL permissions.")
    text = f"NOPERM {denial_message(session.user, denial)}"
    if command.name == "exec":
        session.end_transaction()
        text = f"EXECABORT Transaction discarded because of: {text}"
    raise RedisError(text)


def requires_current_acls(command: CommandSpec, args: list[bytes]) -> bool:
    """Return whether a command requires a current user table (see ``Access.current``)."""
    if command.group in ("connection", "server", "sentinel", "cluster", "transactions"):
        required = command.current_acls
        if isinstance(required, str):
            return command.full_name(args).partition("|")[2] in required.split()
        return required
    return True
