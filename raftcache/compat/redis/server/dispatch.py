"""Command dispatch: validates and authorizes a command, and returns its plan."""

from functools import cache, partial
from typing import Any, Final

import structlog
from msgspec.msgpack import encode

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.ops import Result, Status
from raftcache.compat.redis.commands.spec import MAX_ATOMIC_KEYS, PAIRS, TABLE, CommandSpec
from raftcache.compat.redis.scripting import scripts
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.commands import connection, pubsub, transactions
from raftcache.compat.redis.server.commands.admin import (
    acl,
    cluster,
    config,
    info,
    memory,
    monitor,
    sentinel,
    slowlog,
    unsupported,
)
from raftcache.compat.redis.server.commands.admin import command as introspection
from raftcache.compat.redis.server.commands.keyspace import keys, scan
from raftcache.compat.redis.server.commands.keyspace.blocking import plan_standalone
from raftcache.compat.redis.server.commands.transactions import across_groups, describe_size_limit
from raftcache.compat.redis.server.parser import ARGUMENT_BYTES
from raftcache.compat.redis.server.plans import CHUNK_KEYS, OpsPlan, Plan, Steps
from raftcache.compat.redis.server.replies import (
    INTERNAL_ERROR,
    OK,
    QUEUED,
    UNAVAILABLE,
    ErrorReply,
    RedisError,
    TooManyClientsError,
    checked,
    error,
)
from raftcache.compat.redis.server.session import QueuedCommand, Session
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS, MAX_TRANSACTION_KEYS
from raftcache.server.net.connection import ClientConnection

COMMAND_MODULES: Final = (
    keys,
    memory,
    scan,
    transactions,
    scripts,
    pubsub,
    connection,
    info,
    config,
    introspection,
    acl,
    monitor,
    unsupported,
    slowlog,
    cluster,
    sentinel,
)
"""The command modules. Importing one registers its commands in ``TABLE``."""
ADMIN_GROUPS: Final = frozenset({"server", "cluster"})
"""Command groups of the Redis documentation whose commands inspect or configure the node."""
MAX_QUEUED_SERVER_COMMANDS: Final = 32
"""Maximum number of server commands, such as ``INFO``, in a transaction."""
MAX_DECODED_COMMANDS: Final = MAX_ATOMIC_OPERATIONS
"""Number of commands in a transaction after which further ones are stored in encoded form."""
EXEC_COPIES: Final = 3
EXEC_KEY_BYTES: Final = 500
EVALUATED_KEY_BYTES: Final = 700
EVALUATED_ARGUMENT_BYTES: Final = 88
"""The measured memory of ``EXEC``: copies of the arguments, and overheads by kind of command."""
EXEC_FACTOR: Final = 5
MIN_EXEC_BYTES: Final = 160 * 1024 * 1024
"""That memory may reach this size, or ``EXEC_FACTOR`` times the largest command."""
QUEUED_KEY_BYTES: Final = 128
"""Charged for each key in a transaction, in addition to the queued command.

``EXEC`` needs about 6 times as much, the factor by which the pool expects a request to grow.
"""

_log: Any = structlog.get_logger("raftcache.compat.redis.server")


# native="parse_redis"
def plan(
    session: Session, args: list[bytes], allowed: bool = False
) -> tuple[CommandSpec | None, Plan]:
    """Return the command, or None if it is unknown, and its plan or error reply.

    ``allowed`` means that the user's permissions have already been checked.
    """
    command = TABLE.get(args[0]) or TABLE.get(args[0].upper())
    try:
        if command is None:
            raise _unknown_command_error(args)
        if not command.accepts(len(args)):
            raise _arity_error(session, command)
        command.check_subcommand(args)
        if session.queue is not None and "no_multi" in command.flags:
            raise RedisError("ERR Command not allowed inside a transaction")
        if (client := session.connection) is not None:
            user = client.identity.user
            if user is None or not (user.unrestricted and client.access.current):
                _check_login(client, session, command, args)
                if not (allowed or command.no_auth or session.user.unrestricted):
                    if len(args) > 2 * MAX_ATOMIC_KEYS + 1 and session.queue is None:
                        return command, partial(_plan_after_acl_check, session, command, args)
                    command.check_lengths(session, args)
                    permissions.check(session, command, args)
            if client.reserved:
                _check_connection_slot(client, session, command, args)
        if session.subscriber and not session.resp3 and not command.while_subscribed:
            subcommand = f"|{args[1].decode().lower()}" if command.subcommands and args[1:] else ""
            raise RedisError(
                f"ERR Can't execute '{command.name}{subcommand}': only (P|S)SUBSCRIBE /"
                " (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context"
            )
        # A script cannot wait for the cluster version during a run, so it waits first.
        if (
            command.cluster_version or command.group == "scripting"
        ) and not session.backend.cluster_version:
            return command, partial(_plan_after_cluster_version, session, args)
        if session.backend.monitors is not None:
            session.backend.monitors.record(session, args)
        is_long = len(args) > CHUNK_KEYS + 1 or session.argv_bytes > transactions.LARGE_BYTES
        if is_long and session.queue is None and (steps := _plan_large(session, command, args)):
            return command, steps
        command.check(session, args)
    except RedisError as exc:
        session.dirty = session.queue is not None
        return command, ErrorReply(exc)
    try:
        if session.queue is not None and command.queued:
            return command, _enqueue(session, command, args)
        planned = command.plan(session, args)
        if command.cross_group:
            planned = plan_standalone(session, args, planned)
        return command, across_groups(session, planned)
    except RedisError as exc:
        return command, ErrorReply(exc)
    except Exception:
        _log.exception("command failed")
        return command, INTERNAL_ERROR


@cache
def can_plan_early(command: CommandSpec) -> bool:
    """Return whether ``command`` can be planned speculatively, without side effects."""
    has_keys = command.keys_at[0] or command.numkeys_at or command.kind is not None
    stateless = "noscript" not in command.flags or command.group == "scripting"
    return bool(has_keys) and stateless and "blocking" not in command.flags


def is_allowed(session: Session, command: CommandSpec, args: list[bytes]) -> bool:
    """Return whether a command is well-formed and permitted. A denial is not logged."""
    try:
        if not command.accepts(len(args)):
            return False
        command.check_subcommand(args)
        command.check_lengths(session, args)
    except RedisError:
        return False
    return permissions.denial_of(session.user, command, args, session.database) is None


def plan_exec(session: Session, commands: list[list[bytes]]) -> Plan | None:
    """Plan permitted commands from ``MULTI`` to ``EXEC`` at once, or return None.

    The session does not change.
    """
    try:
        for index, args in enumerate(commands[:-1]):
            reply = plan(session, args, allowed=True)[1]
            if reply != (QUEUED if index else OK) or session.should_yield:
                return None
        return plan(session, commands[-1], allowed=True)[1]
    finally:
        session.end_transaction()
        session.working_bytes = 0


def _plan_large(session: Session, command: CommandSpec, args: list[bytes]) -> Steps | None:
    """Validate a large command and return its steps, or None if it does not run in chunks."""
    has_keys = command.join is not None or command.keys_at == PAIRS
    if command.join is not None:
        is_large = len(args) > CHUNK_KEYS + 1
    elif has_keys and len(args) > 2 * MAX_ATOMIC_OPERATIONS + 1:
        is_large = True
    else:
        takes_elements = command.writes and command.kind is not None and not command.cross_group
        is_script = command.numkeys_at > 0 and command.group == "scripting"
        is_large = (
            (has_keys or takes_elements or is_script)
            and not command.serialized  # its one large argument cannot be split
            and transactions.is_large(args)
        )
    if not is_large:
        return None
    if not has_keys:
        command.check(session, args)
        return partial(transactions.run_large_command, session, command, args)
    command.check_size(args)
    return partial(_check_in_chunks, session, command, args)


async def _check_in_chunks(session: Session, command: CommandSpec, args: list[bytes]) -> Plan:
    """Validate a command whose arguments are keys or key-value pairs, and then run it."""
    for start in range(1, len(args), CHUNK_KEYS):
        # Include the first key, because a cluster-aware client must keep all keys in one slot.
        command.check(session, [*args[: 1 + command.keys_at[2]], *args[start : start + CHUNK_KEYS]])
        await session.next_tick()
    await session.restart_timeout()
    run = transactions.run_large_command if command.writes else _run_in_chunks
    return await run(session, command, args)


def _check_login(
    connection: ClientConnection, session: Session, command: CommandSpec, args: list[bytes]
) -> None:
    """Require authentication and, if the command needs one, a current user table."""
    if command.no_auth:
        return
    will_queue = session.queue is not None and command.queued  # ``EXEC`` checks the ACLs later
    if not (connection.access.current or will_queue) and permissions.requires_current_acls(
        command, args
    ):
        if command.name == "exec":
            session.end_transaction()
        raise RedisError(UNAVAILABLE)
    if connection.identity.user is None:
        raise RedisError("NOAUTH Authentication required.")


async def _plan_after_acl_check(session: Session, command: CommandSpec, args: list[bytes]) -> Plan:
    user = session.user
    await permissions.check_in_chunks(session, command, args)
    return plan(session, args, allowed=session.user is user)[1]


def _check_connection_slot(
    connection: ClientConnection, session: Session, command: CommandSpec, args: list[bytes]
) -> None:
    """Require a regular connection slot, except for administrative and connection commands."""
    is_admin = "admin" in command.categories(command.full_name(args))
    if command.group in ADMIN_GROUPS or (command.group == "connection" and is_admin):
        connection.has_sent_request = True
    elif command.group != "connection" and not connection.claim_regular_slot():
        session.closing = True
        session.backend.counters.rejected += 1
        connection.count_failure()
        raise TooManyClientsError


async def _plan_after_cluster_version(session: Session, args: list[bytes]) -> Plan:
    queue = session.queue
    await session.wait_for_cluster_version()
    # A disconnect during the wait discards the transaction. The command must then not run outside
    # of it.
    if not session.backend.cluster_version or session.queue is not queue:
        session.dirty = session.queue is not None
        return error(UNAVAILABLE)
    return plan(session, args)[1]


def _enqueue(session: Session, command: CommandSpec, args: list[bytes]) -> bytes:
    """Queue a command until ``EXEC``, enforcing the transaction limits."""
    assert session.queue is not None
    if session.dirty:
        return QUEUED  # ``EXEC`` will fail, so there is no need to store the command
    # ``max_script_keys`` limits the keys of a script, and scripts often declare the same ones.
    keys = 1 if command.group == "scripting" else max(1, len(command.keys(args)))
    session.queued_keys += keys
    session.transaction_bytes += QUEUED_KEY_BYTES * keys
    if command.kind is None and command.group != "scripting":
        session.exec_overhead += EXEC_KEY_BYTES * keys
    else:
        session.exec_overhead += EVALUATED_KEY_BYTES * keys + EVALUATED_ARGUMENT_BYTES * len(args)
    queued: QueuedCommand = command, args
    is_small = session.transaction_bytes <= transactions.LARGE_BYTES
    if (is_small and len(session.queue) < MAX_DECODED_COMMANDS) or len(args) > CHUNK_KEYS:
        session.queued_bytes += session.retain(args)
    else:
        queued = encode(args)
        session.transaction_bytes += len(queued) + ARGUMENT_BYTES
        session.queued_bytes += sum(map(len, args))
    session.queued_server_commands += not command.is_cheap
    max_exec_bytes = max(EXEC_FACTOR * session.backend.max_command_bytes, MIN_EXEC_BYTES)
    limit = None
    if session.queued_keys > MAX_TRANSACTION_KEYS:
        limit = f"{MAX_TRANSACTION_KEYS} keys"
    elif session.queued_server_commands > MAX_QUEUED_SERVER_COMMANDS:
        limit = f"{MAX_QUEUED_SERVER_COMMANDS} server commands"
    elif session.queued_bytes > session.backend.max_command_bytes:
        limit = describe_size_limit(session.backend)
    elif EXEC_COPIES * session.queued_bytes + session.exec_overhead > max_exec_bytes:
        limit = f"{max_exec_bytes} bytes of memory for EXEC, which follows max_memory_clients"
    if limit is not None:
        session.dirty = True
        session.queue = []
        session.unwatch_all()
        raise RedisError(
            f"ERR transaction exceeds the limit of {limit}; split it into smaller transactions"
        )
    session.queue.append(queued)
    session.queued_database = permissions.database_after(command, args, session.queued_database)
    return QUEUED


async def _run_in_chunks(session: Session, command: CommandSpec, args: list[bytes]) -> bytes:
    """Run a read such as ``MGET`` in chunks, not atomically. The first error is its reply."""
    assert command.join is not None
    name = args[0]
    starts = range(1, len(args), CHUNK_KEYS)
    replies: list[bytes] = []
    size = 0
    for start in starts:
        ops_plan = command.plan(session, [name, *args[start : start + CHUNK_KEYS]])
        assert isinstance(ops_plan, OpsPlan)
        results = await session.submit(ops_plan.ops)
        await session.reserve_reply(total_value_bytes(results))
        replies.append(ops_plan.reply(results))
        size += len(replies[-1])
        if size > session.backend.limits.max_response_bytes + len(args) * 32:
            checked(Result(Status.RESPONSE_TOO_LARGE))
    return command.join(replies)


def _unknown_command_error(args: list[bytes]) -> RedisError:
    name = args[0][:128]
    preview = b""
    if hint := unsupported.unsupported_hint(name):
        return RedisError(f"ERR unknown command '{name.decode()}'{hint}")
    for arg in args[1:]:
        if len(preview) >= 128:
            break
        preview += b"'%b' " % arg[: 128 - len(preview)]
    text = b"ERR unknown command '%b', with args beginning with: %b" % (name, preview)
    return RedisError(text.decode(errors="replace"))


def _arity_error(session: Session, command: CommandSpec) -> RedisError:
    text = f"wrong number of arguments for '{command.name}' command"
    if command.name != "exec":
        return RedisError(f"ERR {text}")
    session.end_transaction()
    return RedisError(f"EXECABORT Transaction discarded because of: {text}")
