"""The ``ACL`` command, which manages users and permissions (see ``server.acl``).

Queries are served from this node's copy of the user table. Changes are replicated through the log
(see ``cluster.metadata.users``). The reply to a change is sent once all connected nodes enforce the
change.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Final

import structlog

from raftcache.cache.errors import ArityError
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.metadata.users import MAX_BYTES, UserTable
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands.arguments import integer_argument
from raftcache.compat.redis.commands.rendering import REVOKED_ERROR
from raftcache.compat.redis.commands.spec import MAX_NAMES, SERVER, TABLE, CommandSpec
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.commands.admin.command import names_in_category, set_of
from raftcache.compat.redis.server.commands.connection import reply_when_drained
from raftcache.compat.redis.server.plans import Plan, Steps
from raftcache.compat.redis.server.replies import (
    INTERNAL_ERROR,
    NULL,
    OK,
    RedisError,
    array,
    bulk,
    checked,
    error,
    integer,
    mapping,
)
from raftcache.compat.redis.server.session import Session
from raftcache.server.acl import User, rules
from raftcache.server.acl.audit import AclLogEntry
from raftcache.server.acl.categories import CATEGORIES
from raftcache.server.acl.passwords import SALT_BYTES
from raftcache.server.acl.user import DEFAULT, DEFAULT_USER, Selector, denial_message

MAX_PASSWORD_BITS: Final = 4096
USERS_PER_TICK: Final = 128
"""Number of users that ``ACL LIST`` formats per event-loop iteration."""
_NO_FILE: Final = (
    "ERR This instance is not configured to use an ACL file. Users are stored in the replicated"
    " log unless users_file is set."
)
_FROM_FILE: Final = (
    "ERR Users are managed through users_file. Edit that file on all nodes; it is reloaded"
    " automatically or by ACL LOAD."
)

_log = structlog.get_logger("raftcache.compat.redis.server")


_command = partial(CommandSpec, "server")


@_command(
    "acl",
    -2,
    SERVER,
    max_args=MAX_NAMES,
    values=3,
    secret_at=2,
    subcommands={
        "cat": -2,
        "deluser": -3,
        "dryrun": -4,
        "genpass": -2,
        "getuser": 3,
        "list": 2,
        "load": 2,
        "log": -2,
        "save": 2,
        "setuser": -3,
        "users": 2,
        "whoami": 2,
    },
    admin="deluser dryrun getuser list load log save setuser users",
    current_acls="setuser deluser getuser list users dryrun",
    over_http=True,
    summary="Manages users and their permissions.",
)
def acl(session: Session, args: list[bytes]) -> Plan:
    users = session.backend.context.access.users
    match [args[1].upper(), *args[2:]]:
        case [b"WHOAMI"]:
            return bulk(session.user.name)
        case [b"USERS"]:
            return array(map(bulk, sorted(users)))
        case [b"LIST"]:
            return _list_users(session, [users[name] for name in sorted(users)])
        case [b"GETUSER", name]:
            return (
                _describe_user(users[name], session.resp3) if name in users else NULL[session.resp3]
            )
        case [b"SETUSER", name, *arguments]:
            return _set_user(session, name, arguments)
        case [b"DELUSER", *names]:
            return _delete_users(session, names)
        case [b"DRYRUN", name, *arguments]:
            return _dry_run(session, name, arguments)
        case [b"CAT"]:
            return array(bulk(each.encode()) for each in CATEGORIES)
        case [b"CAT", category]:
            return _list_category(category.decode(errors="replace"))
        case [b"GENPASS", *bits] if len(bits) <= 1:
            return _new_password(session, integer_argument(bits[0]) if bits else 256)
        case [b"LOG", *count] if len(count) <= 1:
            return _acl_log(session, count[0] if count else b"10")
        case [b"LOAD"]:
            return partial(_load, session)
        case [b"SAVE"]:
            return OK  # every change is persisted before it is acknowledged
    raise RedisError(
        f"ERR unknown subcommand or wrong number of arguments for '{args[1].decode()}'. Try ACL"
        " HELP."
    )


# -- queries


def _list_users(session: Session, users: list[User]) -> Plan:
    async def in_chunks() -> bytes:
        lines: list[bytes] = []
        for start in range(0, len(users), USERS_PER_TICK):
            lines += map(rules.describe, users[start : start + USERS_PER_TICK])
            await session.next_tick()
        return array(map(bulk, lines))

    is_small = len(users) <= USERS_PER_TICK
    return array(bulk(rules.describe(each)) for each in users) if is_small else in_chunks


def _describe_user(user: User, resp3: bool) -> bytes:
    first, *others = map(_describe_selector, user.selectors)
    flags = [b"on" if user.enabled else b"off", *[b"nopass"] * user.no_password]
    fields = {
        "flags": set_of([*map(bulk, flags)], resp3),
        "passwords": array(map(bulk, user.passwords)),
        **first,
        "selectors": array(mapping(each, resp3) for each in others),
    }
    # Move this field to the end, because some libraries read Redis's fields by position.
    fields["databases"] = fields.pop("databases")
    if user.certificates:
        fields["certificates"] = array(map(bulk, user.certificates))
    return mapping(fields, resp3)


def _describe_selector(selector: Selector) -> dict[str, bytes]:
    return {
        "commands": bulk(rules.format_commands(selector)),
        "keys": bulk(rules.format_keys(selector)),
        "channels": bulk(rules.format_channels(selector)),
        "databases": bulk(rules.format_databases(selector)),
    }


def _dry_run(session: Session, name: bytes, args: list[bytes]) -> bytes:
    user = session.backend.context.access.users.get(name)
    if user is None:
        raise RedisError(f"ERR User '{name.decode(errors='replace')}' not found")
    unknown = f"ERR Command '{args[0][:128].decode(errors='replace')}' not found"
    if (command := TABLE.get(args[0][:128].upper())) is None:
        raise RedisError(unknown)
    if not command.accepts(len(args)):
        raise ArityError(command.name)
    try:
        command.check_subcommand(args)
    except ArityError:
        raise
    except RedisError:
        raise RedisError(unknown) from None
    command.check_lengths(session, args)
    denial = permissions.denial_of(user, command, args, session.database)
    return OK if denial is None else bulk(denial_message(user, denial, verbose=True).encode())


def _list_category(name: str) -> bytes:
    if name.lower() not in CATEGORIES:
        raise RedisError(f"ERR Unknown category '{name}'")
    return array(bulk(each.encode()) for each in names_in_category(name.lower()))


def _new_password(session: Session, bits: int) -> bytes:
    if not 0 < bits <= MAX_PASSWORD_BITS:
        raise RedisError(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a"
            f" positive number up to {MAX_PASSWORD_BITS}"
        )
    return bulk(_random_digits(session, (bits + 3) // 4))


def _random_digits(session: Session, count: int) -> bytes:
    return session.backend.service.runtime.random.randbytes(count).hex()[:count].encode()


def _acl_log(session: Session, count: bytes) -> bytes:
    audit = session.backend.context.audit
    if count.upper() == b"RESET":
        audit.reset()
        return OK
    limit = min(max(0, integer_argument(count)), len(audit.entries))
    return array(_encode_log_entry(session, each) for each in islice(audit.entries, limit))


def _encode_log_entry(session: Session, entry: AclLogEntry) -> bytes:
    age = b"%.3f" % max(0.0, session.backend.service.wall() - entry.updated)
    fields = {
        "count": integer(entry.count),
        "reason": bulk(entry.reason.encode()),
        "context": bulk(entry.context.encode()),
        "object": bulk(entry.object),
        "username": bulk(entry.username),
        "age-seconds": b",%b\r\n" % age if session.resp3 else bulk(age),
        "client-info": bulk(entry.client_info.encode()),
        "entry-id": integer(entry.entry_id),
        "timestamp-created": integer(int(entry.created * 1000)),
        "timestamp-last-updated": integer(int(entry.updated * 1000)),
    }
    return mapping(fields, session.resp3)


# -- changes


def _set_user(session: Session, name: bytes, arguments: list[bytes]) -> Steps:
    backend = session.backend
    salt = _random_digits(session, 2 * SALT_BYTES)
    hashing = rules.PasswordHasher(salt, backend.context.access.configured)
    new_user = (
        DEFAULT_USER
        if name == DEFAULT
        else replace(User(name), identity=backend.service.random_int())
    )

    def edit(users: dict[bytes, User]) -> bytes:
        rules.check_name(name)
        users[name] = rules.with_rules(users.get(name, new_user), arguments, hashing)
        return OK

    return partial(_change, session, "acl|setuser", [name], edit)


def _delete_users(session: Session, names: list[bytes]) -> Steps:
    if DEFAULT in names:
        raise RedisError("ERR The 'default' user cannot be removed")

    def edit(users: dict[bytes, User]) -> bytes:
        return integer(sum(users.pop(name, None) is not None for name in names))

    return partial(_change, session, "acl|deluser", names, edit)


async def _change(
    session: Session, action: str, names: list[bytes], edit: Callable[[dict[bytes, User]], bytes]
) -> bytes:
    """Modify the replicated user table with ``edit``, and return the reply that ``edit`` returns.

    ``edit`` runs in a thread, because password hashing is slow. It is called again if the table
    changes concurrently.
    """
    backend = session.backend
    actor = session.user
    reply = b""
    if backend.context.access.reload is not None:
        raise RedisError(_FROM_FILE)

    def edit_packed(before: bytes) -> bytes:
        nonlocal reply
        users = rules.unpack_all(before)
        reply = edit(users)
        return rules.pack_all(users)

    def compute_users(before: UserTable) -> Awaitable[bytes]:
        # Check again, or a queued change could undo the revocation of its own user.
        if session.revoked:
            raise RedisError(REVOKED_ERROR)
        return backend.service.runtime.in_thread(partial(edit_packed, before.value))

    async def change(deadline: float) -> bytes:
        context = RequestContext(deadline, extensible=True)
        result = await backend.service.users.change(context, compute_users)
        if result.status in (Status.OK, Status.UNKNOWN) and session.connection is not None:
            for name in names:
                backend.context.audit.change(session.connection, actor.name, action, target=name)
        checked(
            result,
            TOO_LARGE=f"ERR the ACL table would exceed {MAX_BYTES} bytes; delete users or rules",
        )
        return reply

    return await _run_async(session, change)


async def _load(session: Session) -> Plan:
    context = session.backend.context
    actor = session.user.name
    if (reload := context.access.reload) is None:
        raise RedisError(_NO_FILE)

    async def load(deadline: float) -> bytes:
        try:
            await reload()
        except (OSError, ValueError) as exc:
            raise RedisError(
                f"ERR {exc}. WARNING: ACL errors detected, no change to the previously active ACL"
                " rules was performed"
            ) from None
        if session.connection is not None:
            context.audit.change(session.connection, actor, "acl|load")
        return OK

    return reply_when_drained(session, await _run_async(session, load))


async def _run_async(session: Session, work: Callable[[float], Awaitable[bytes]]) -> bytes:
    """Run ``work(deadline)`` as a task, and return its reply or an error reply."""

    async def run(deadline: float, finish: FinishCallback) -> None:
        try:
            reply = await work(deadline)
        except RedisError as exc:
            reply = error(str(exc))
        except rules.RuleError as exc:
            reply = error(f"ERR {exc}")
        except Exception:
            _log.exception("command failed")
            reply = INTERNAL_ERROR
        finish((Result(Status.OK, value=reply),))

    spawn = session.backend.service.runtime.spawn
    (result,) = await session.wait(lambda deadline, finish: spawn(run(deadline, finish), "ACL"))
    return result.value or b""
