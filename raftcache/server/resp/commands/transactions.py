"""Transactions: ``MULTI``, ``EXEC``, ``DISCARD`` and ``WATCH``.

``WATCH`` reads the versions of its keys linearizably. ``EXEC`` submits these versions with the
queued commands as one atomic operation. The operation is applied only if no watched key has
changed. A key that was created and then deleted again also counts as changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from raftcache.cache.commands.spec import (
    ALL_KEYS,
    CONNECTION,
    MAX_ATOMIC_KEYS,
    PAIRS,
    CommandSpec,
)
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import keys_used, needs_evaluation
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE, reply_limit_for
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import (
    LIMITS,
    Atomic,
    Call,
    Delete,
    Eval,
    Get,
    Move,
    ReadUnchanged,
    Result,
    SetMany,
    Simple,
    Status,
    watch_token,
)
from raftcache.cache.result_size import trim_results
from raftcache.cluster.batches import keys_and_size
from raftcache.cluster.txn.coordinator import cause_of, split_result
from raftcache.cluster.txn.evaluation import needs_all_groups
from raftcache.cluster.txn.sequencer import suits_sequencer
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.server.resp import permissions
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.after_commit import AfterCommit
from raftcache.server.resp.plans import (
    CHUNK_KEYS,
    AcrossGroups,
    OpsPlan,
    PendingPlan,
    Plan,
    SequencedPlan,
    Steps,
    Waiting,
)
from raftcache.server.resp.replies import (
    EMPTY,
    NULL_ARRAY,
    OK,
    OUT_OF_MEMORY,
    DelayedError,
    RedisError,
    Rendered,
    array,
    array_of,
    checked,
    error,
    exec_abort_error,
    integer,
    join_chunks,
)
from raftcache.server.resp.scripting.keyspace import KEYSPACE_COMMANDS
from raftcache.server.resp.scripting.scripts import plan_keyspace_command
from raftcache.server.resp.session import Session

_command = partial(CommandSpec, "transactions")
CHUNK_ARGS: Final = 2048
"""Number of arguments that a large command processes before it yields to other clients."""
WATCHED_KEY_BYTES: Final = 128
"""Memory overhead of a watched key and its version, excluding the length of the key."""
_NO_MEMORY: Final = exec_abort_error(OUT_OF_MEMORY)
_LARGE_TRANSACTION: Final = f"a transaction with more than {MAX_ATOMIC_OPERATIONS} keys"
_PERMISSION_REVOKED: Final = (
    "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC"
    " call. This command is no longer allowed for the following reason: no permission"
)
_DENIAL_SUFFIXES: Final = {
    "command": " to execute the command or subcommand",
    "key": " to touch the specified keys",
    "channel": " to access one of the channels used as arguments",
    "database": "",
}
_DENIED_COMMAND: Final = CommandSpec(
    "transactions", "", 2, "", summary="", handler=lambda _, args: error(args[1].decode())
)
"""A stand-in for a command that was queued by ``MULTI`` but fails the ACL check at ``EXEC``.

Its only argument is the error with which it replies.
"""


@_command("multi", 1, f"{CONNECTION} allow_busy", queued=False, summary="Starts a transaction.")
def multi(session: Session, args: list[bytes]) -> Plan:
    if session.queue is not None:
        raise RedisError("ERR MULTI calls can not be nested")
    session.queue, session.queued_user, session.queued_database = [], session.user, session.database
    return OK


@_command("discard", 1, f"{CONNECTION} allow_busy", queued=False, summary="Discards a transaction.")
def discard(session: Session, args: list[bytes]) -> Plan:
    if session.queue is None:
        raise RedisError("ERR DISCARD without MULTI")
    session.end_transaction()
    return OK


@_command(
    "watch",
    -2,
    f"{CONNECTION} allow_busy",
    keys_at=ALL_KEYS,
    max_args=MAX_ATOMIC_KEYS,
    queued=False,
    key_flags="RO",
    current_acls=True,
    summary="Makes the next transaction conditional on unchanged keys.",
)
def watch(session: Session, args: list[bytes]) -> Plan:
    if session.queue is not None:
        raise RedisError("ERR WATCH inside MULTI is not allowed")
    keys = args[1:]
    new = [key for key in dict.fromkeys(keys) if key not in session.watched]
    if len(session.watched) + len(new) > MAX_ATOMIC_OPERATIONS:
        raise RedisError(
            f"ERR too many watched keys; the limit is {MAX_ATOMIC_OPERATIONS} per client"
        )
    if new:
        session.retain(new, WATCHED_KEY_BYTES)

    return _watch(session, keys)


def _watch(session: Session, keys: Sequence[bytes]) -> Steps:
    for start in range(0, len(keys), CHUNK_KEYS):
        chunk = keys[start : start + CHUNK_KEYS]
        results = yield [ReadUnchanged((key,), 0) for key in chunk]
        for key, result in zip(chunk, results, strict=True):
            session.watched.setdefault(key, watch_token(checked(result)))
    return OK


@_command("unwatch", 1, f"{CONNECTION} allow_busy", summary="Stops watching all keys.")
def unwatch(session: Session, args: list[bytes]) -> Plan:
    session.unwatch_all()
    return OK


@_command(
    "exec",
    1,
    "noscript loading stale skip_slowlog",
    queued=False,
    current_acls=True,
    summary="Executes the commands of a transaction.",
)
def exec_(session: Session, args: list[bytes]) -> Plan:
    queue, watched, dirty = session.queue, tuple(session.watched.items()), session.dirty
    is_large = session.queued_keys > MAX_ATOMIC_OPERATIONS
    if queue is None:
        raise RedisError("ERR EXEC without MULTI")
    session.working_bytes += (
        session.transaction_bytes
    )  # the commands stay in memory until EXEC completes
    session.end_transaction()
    if dirty:
        raise RedisError("EXECABORT Transaction discarded because of previous errors.")
    if session.queued_user is not session.user and not session.user.unrestricted:
        queue = [*_recheck_permissions(session, queue)]
    return _plan_exec(session, queue, watched, is_large)


def _recheck_permissions(
    session: Session, queue: Sequence[tuple[CommandSpec, list[bytes]]]
) -> Iterator[tuple[CommandSpec, list[bytes]]]:
    """Check the permissions for the queued commands again, and yield each command with its
    arguments.

    This is needed if the client's user or its ACL rules have changed since ``MULTI``. As in Redis,
    a command that is no longer allowed is replaced by an error.
    """
    database = session.database
    for command, args in queue:
        if (denial := permissions.denial_of(session.user, command, args, database)) is None:
            database = permissions.database_after(command, args, database)
            yield command, args
        else:
            permissions.log_denial(session, denial, "multi")
            yield (
                _DENIED_COMMAND,
                [b"", (_PERMISSION_REVOKED + _DENIAL_SUFFIXES[denial.reason]).encode()],
            )


def _plan_exec(
    session: Session,
    queue: Sequence[tuple[CommandSpec, list[bytes]]],
    watched: tuple[tuple[bytes, int], ...],
    is_large: bool,
) -> Plan:
    # One node evaluates a transaction with scripts as a whole, whatever its size.
    if is_large and not any(
        x.group == "scripting" or x.name in KEYSPACE_COMMANDS for x, _ in queue
    ):
        return _exec_in_chunks(session, queue, watched)
    steps = _plan_queue(session, queue, watched)
    try:
        next(steps)
    except StopIteration as end:  # the common case: planned in one tick
        plan: Plan = end.value
        return plan
    return PendingPlan(steps)


def _plan_queue(
    session: Session,
    queue: Sequence[tuple[CommandSpec, list[bytes]]],
    watched: tuple[tuple[bytes, int], ...],
    applied: bool = False,
) -> Waiting[Plan]:
    """Build the plan (the work to execute) of each command queued since ``MULTI``.

    If planning takes long, yield to the event loop between commands. If the transaction has already
    been ``applied``, the plan is only for its reply.
    """
    resp3, settings = session.resp3, session.settings
    tick, remaining = session.backend.tick, session.backend.limits.max_payload_bytes
    plans: list[bytes | OpsPlan] = []
    after = AfterCommit(session)

    def restore_settings() -> None:
        """Undo changes to connection settings, for example by ``HELLO``, if the transaction is not
        applied.
        """
        session.settings = settings

    try:
        for command, arguments in queue:
            plan = _plan_queued_command(session, command, arguments, after)
            if isinstance(plan, PendingPlan):
                yield None  # ``_plan_exec`` discards the first step
                plan = yield from _await_plan(plan)
            if isinstance(plan, OpsPlan) and plan.ops and type(plan.ops[0]) is Eval:
                after.add_script(plan.ops[0])
            plans.append(plan)
            if isinstance(plan, OpsPlan):
                remaining -= keys_and_size(plan.ops)[1]
            elif isinstance(plan, bytes):
                remaining -= len(plan)
            if remaining < 0:
                raise _too_large_error(session.backend)
            if tick.exhausted:
                yield None
        changed = session.settings != settings
        combined = _combine_plans(
            session, plans, watched, resp3, restore_settings if changed else lambda: None
        )
    except RedisError as exc:
        restore_settings()
        raise _exec_error(exc) from None
    if applied:
        return combined
    # Later commands may change the same settings, so they must wait for the outcome.
    if changed and isinstance(combined, OpsPlan):
        combined = _as_steps(session, combined)
    else:
        combined = across_groups(session, combined)
    return after.combine(combined)


def plan_for_reply(session: Session, calls: Sequence[tuple[CommandSpec, list[bytes]]]) -> Plan:
    """Return a plan (a command handler's result) that builds the ``EXEC`` reply from a
    transaction's results.

    The fast path has already applied the transaction, so the plan is used only for its reply.

    Args:
        calls: The commands of the transaction, including ``MULTI`` and ``EXEC``.
    """
    steps = _plan_queue(session, calls[1:-1], (), applied=True)
    while True:
        try:
            next(steps)
        except StopIteration as end:
            plan: Plan = end.value
            return plan


def describe_size_limit(backend: Backend) -> str:
    """Format the maximum size of a transaction for an error message."""
    return f"{backend.limits.max_payload_bytes} bytes (derived from max_batch_bytes)"


def _too_large_error(backend: Backend) -> LimitError:
    return LimitError(
        f"ERR transaction exceeds the limit of {describe_size_limit(backend)}; split it into"
        " smaller transactions"
    )


def _exec_error(exc: RedisError) -> RedisError:
    """Return the error that ``EXEC`` reports when ``exc`` has ended the transaction."""
    return RedisError(exec_abort_error(exc)) if isinstance(exc, LimitError) else exc


def _results_of(
    op: Atomic,
    result: Result,
    parts: Iterable[bytes | tuple[int, OpsPlan]],
    max_response_bytes: int,
) -> Sequence[Result] | None:
    """Extract the result of each operation from the ``result`` of a transaction.

    Returns:
        The results, or None if the transaction was not applied because a watched key has changed.

    Raises:
        LimitError: A limit aborted the transaction.
        RedisError: The transaction failed for another reason.
    """
    if result.status in LIMITS and result.parts:
        for start, ops_plan in (part for part in parts if not isinstance(part, bytes)):
            for each in result.parts[start : start + len(ops_plan.ops)]:
                if each.status in LIMITS:
                    ops_plan.render([each] * len(ops_plan.ops))  # raises the command's own error
    if checked(result, OUT_OF_MEMORY=_NO_MEMORY).status is Status.PRECONDITION_FAILED:
        return None
    if op.max_reply_bytes:
        return result.parts  # checked before the commit
    for each in trim_results(result.parts, max_response_bytes):
        if each.status in (Status.RESPONSE_TOO_LARGE, Status.LIMIT_EXCEEDED):
            checked(REPLY_TOO_LARGE)
    return result.parts


def _exec_in_chunks(
    session: Session,
    queue: Sequence[tuple[CommandSpec, list[bytes]]],
    watched: tuple[tuple[bytes, int], ...],
) -> Steps:
    """Execute a transaction with thousands of keys.

    The commands are converted to operations, and their replies encoded, in chunks so that other
    clients can run in between. The transaction still commits atomically.
    """
    resp3, settings, limits = session.resp3, session.settings, session.backend.limits
    tick, remaining = session.backend.tick, limits.max_payload_bytes
    ops: list[Simple] = []
    parts: list[tuple[CommandSpec | None, bytes | tuple[int, OpsPlan]]] = []
    """One ``(command, part)`` pair per chunk. A command with many keys is split into several chunks
    of arguments; any other command is a single chunk.

    ``command`` is None except in a command's last chunk. ``part`` is the chunk's reply if that is
    already known. Otherwise, it holds the index of the chunk's first operation in ``ops``, and the
    ``OpsPlan`` that builds the chunk's reply.
    """
    pairs: list[tuple[bytes, bytes]] = []
    slots = session.backend.topology.slots
    groups = {*slots.groups_of([key for key, _ in watched])}
    after = AfterCommit(session)
    try:
        for command, arguments, last in _split_commands(queue):
            if tick.exhausted:
                yield None
            plan, completed_command = (
                _plan_queued_command(session, command, arguments, after),
                command if last else None,
            )
            if command.keys_at == PAIRS and isinstance(plan, OpsPlan):
                # Merge the chunks, so that either all pairs are stored or none.
                assert isinstance(plan.ops[0], SetMany)
                pairs += plan.ops[0].items
                if not last:
                    continue
                plan = OpsPlan((SetMany(tuple(pairs), plan.ops[0].only_new),), plan.render)
                pairs = []
            if isinstance(plan, bytes):
                parts.append((completed_command, plan))
                continue
            added = [op for op in getattr(plan, "ops", ()) if isinstance(op, Simple)]
            if isinstance(plan, PendingPlan):
                raise LimitError(
                    f"{_LARGE_TRANSACTION} cannot contain {command.name}; run it separately"
                )
            remaining -= keys_and_size(added)[1]
            if remaining < 0:
                raise _too_large_error(session.backend)
            parts.append((completed_command, (len(ops), plan)))
            ops += added
            if len(groups) < 2:
                groups.update(slots.groups_of([key for op in added for key in keys_used(op)]))
        op = Atomic(tuple(ops), True, watched, reply_limit_for(ops, limits.max_response_bytes))
        if len(groups) == 1 and needs_evaluation(op) and not _has_cross_group_script(op):
            (result,) = yield (op,)  # one evaluation is cheaper than a vote on each slice
        else:
            result = (yield AcrossGroups(op))[0] if ops or watched else Result(Status.OK)
        results = _results_of(op, result, (part for _, part in parts), limits.max_response_bytes)
        if results is None:
            session.settings = settings
            return NULL_ARRAY[resp3]
    except RedisError as exc:
        session.settings = settings
        raise _exec_error(exc) from None
    replies, rendered = list[bytes](), list[bytes]()
    for completed_command, part in parts:
        rendered.append(join_chunks(_render(part, results)))
        if completed_command is not None:
            first_error = next((reply for reply in rendered if reply.startswith(b"-")), None)
            if first_error is None and len(rendered) > 1 and completed_command.join is not None:
                rendered = [completed_command.join(rendered)]
            replies.append(first_error or rendered[0])
            rendered = []
        if tick.exhausted:
            yield None
    return (yield from after.run(array(replies))) if after.placeholder else array(replies)


def _split_commands(
    queue: Sequence[tuple[CommandSpec, list[bytes]]],
) -> Iterator[tuple[CommandSpec, list[bytes], bool]]:
    """Yield the queued commands, splitting those with many keys into equivalent chunks.

    Each item is the command, the arguments of one chunk, and whether that chunk is the last.
    """
    for command, arguments in queue:
        if command.join is None and command.keys_at != PAIRS:
            yield command, arguments, True
            continue
        for start in range(1, len(arguments), CHUNK_ARGS):
            chunk = [arguments[0], *arguments[start : start + CHUNK_ARGS]]
            yield command, chunk, start + CHUNK_ARGS >= len(arguments)


def mset_in_chunks(session: Session, command: CommandSpec, args: list[bytes]) -> Steps:
    """Execute a large ``MSET`` or ``MSETNX``, yielding to other clients periodically."""
    items: list[tuple[bytes, bytes]] = []
    last: tuple[OpsPlan, SetMany] | None = None
    for start in range(1, len(args), CHUNK_ARGS):
        # Include the first pair, because a cluster-aware client must keep all keys in one slot.
        chunk = [*args[:3], *args[start : start + CHUNK_ARGS]]
        command.check(session, chunk)
        plan = command.plan(session, chunk)
        assert isinstance(plan, OpsPlan) and isinstance(plan.ops[0], SetMany)
        last = plan, plan.ops[0]
        items += last[1].items[1:]
        yield None
    assert last is not None
    ops_plan, part = last
    atomic = Atomic((SetMany(tuple(items), part.only_new),))
    return ops_plan.reply(split_result((yield AcrossGroups(atomic))[0], 1))


def delete_in_chunks(session: Session, command: CommandSpec, args: list[bytes]) -> Steps:
    """Execute a large ``DEL`` or ``UNLINK`` atomically, yielding to other clients periodically."""
    deletions: dict[bytes, Delete] = {}
    for start in range(1, len(args), CHUNK_KEYS):
        # Include the first key, because a cluster-aware client must keep all keys in one slot.
        chunk = [*args[:2], *args[start : start + CHUNK_KEYS]]
        command.check(session, chunk)
        plan = command.plan(session, chunk)
        assert isinstance(plan, OpsPlan)
        deletions |= {op.key: op for op in plan.ops if type(op) is Delete}
        yield None
    (result,) = yield AcrossGroups(Atomic(tuple(deletions.values()), True))
    return integer([each.status for each in checked(cause_of(result)).parts].count(Status.OK))


def _as_steps(session: Session, ops_plan: OpsPlan) -> Steps:
    if _spans_groups(session, ops_plan):
        return (yield from atomic_steps(ops_plan))
    return ops_plan.with_results((yield ops_plan.ops))


def _combine_plans(
    session: Session,
    plans: Sequence[bytes | OpsPlan],
    watched: tuple[tuple[bytes, int], ...],
    resp3: bool,
    restore_settings: Callable[[], None],
) -> Plan:
    """Combine the plans (operations and reply builders) of the commands queued since ``MULTI`` into
    one atomic plan for ``EXEC``.

    Args:
        restore_settings: Called to undo changes to connection settings if the transaction is not
            applied.
    """
    ops: list[Simple] = []
    parts: list[bytes | tuple[int, OpsPlan]] = []
    for plan in plans:
        if isinstance(plan, OpsPlan):
            parts.append((len(ops), plan))
            ops += [op for op in plan.ops if isinstance(op, Simple)]
        elif isinstance(plan, bytes):
            parts.append(plan)
    if not ops and not watched:
        return array([part for part in parts if isinstance(part, bytes)]) if parts else EMPTY
    limit = session.backend.limits.max_response_bytes
    atomic = Atomic(tuple(ops), True, watched, reply_limit_for(ops, limit))

    def render(results: Sequence[Result]) -> Rendered:
        result = results[0]
        if result.status is not Status.OK:
            restore_settings()
        try:
            command_results = _results_of(atomic, result, parts, limit)
        except LimitError as exc:
            restore_settings()
            raise _exec_error(exc) from None
        if command_results is None:
            return NULL_ARRAY[resp3]
        return array_of(_render(part, command_results) for part in parts)

    confined = any(type(plan) is OpsPlan and plan.confined for plan in plans)
    return OpsPlan((atomic,), render, confined)


def _plan_queued_command(
    session: Session, command: CommandSpec, arguments: list[bytes], after: AfterCommit
) -> bytes | OpsPlan | PendingPlan:
    """Return the work to execute for one command of a transaction, or its reply if already known.

    Any ``RedisError`` other than those below is returned as the command's error reply. A command
    that must wait for the commit is added to ``after``.

    Raises:
        DelayedError: Authentication failed and the reply must be delayed. This aborts the
            transaction.
        LimitError: The command exceeds a limit. This also aborts the transaction.
    """
    if command.name in KEYSPACE_COMMANDS:
        return plan_keyspace_command(session, arguments)
    session.in_transaction = True
    try:
        plan = command.plan(session, arguments)
    except LimitError:
        raise
    except RedisError as exc:
        if isinstance(exc, DelayedError) and exc.wait_s:
            raise DelayedError(exec_abort_error(exc), exc.wait_s) from None
        return error(str(exc))
    finally:
        session.in_transaction = False
    return plan if isinstance(plan, bytes | OpsPlan | PendingPlan) else after.postpone(plan)


def _await_plan(pending: PendingPlan) -> Waiting[bytes | OpsPlan]:
    """Complete the planning of a queued command. See ``_plan_queued_command`` for errors."""
    try:
        plan = yield from pending.steps
    except LimitError:
        raise
    except RedisError as exc:
        return error(str(exc))
    assert isinstance(plan, bytes | OpsPlan)
    return plan


def across_groups(session: Session, plan: Plan) -> Plan:
    """Return a cross-group transaction for a command that must be atomic and has keys in several
    groups.

    For any other command, return ``plan`` (the command's work to execute) unchanged.
    """
    if isinstance(plan, PendingPlan):
        return PendingPlan(_pending_across_groups(session, plan))
    if not isinstance(plan, OpsPlan) or not _spans_groups(session, plan := standalone(plan)):
        return plan
    op = plan.ops[0]
    if needs_all_groups(op, session.backend.topology.slots):
        return SequencedPlan(plan)
    atomic = Atomic((op,)) if isinstance(op, SetMany) else op
    if isinstance(atomic, Atomic) and suits_sequencer(atomic):
        return SequencedPlan(plan)
    return atomic_steps(plan)


def _pending_across_groups(session: Session, pending: PendingPlan) -> Waiting[Plan]:
    return across_groups(session, (yield from pending.steps))


def standalone(plan: OpsPlan) -> OpsPlan:
    """Return the plan for a command outside a transaction. Several deletions become atomic."""
    if len(plan.ops) < 2 or type(plan.ops[0]) is not Delete:
        return plan
    ops = tuple(op for op in plan.ops if isinstance(op, Simple))
    return OpsPlan((Atomic(ops, True),), lambda r: plan.render(split_result(r[0], len(ops))))


def _spans_groups(session: Session, ops_plan: OpsPlan) -> bool:
    """Return whether a command that must be atomic has keys in several groups."""
    op = ops_plan.ops[0] if ops_plan.ops else None
    if type(op) is Eval and len(op.keys) < 2:
        return op.crosses_groups
    if isinstance(op, Atomic | Move | SetMany | Call | Eval):
        if ops_plan.confined and _has_cross_group_script(op):
            return True
        return not session.backend.in_one_group(all_keys(op))
    # Reads are not atomic after ``READONLY``, because each replica serves its own state.
    if len(ops_plan.ops) == 1 or session.backend.groups == 1 or session.read_only:
        return False
    keys = [get.key for get in _reads(ops_plan)]
    return len(keys) > 1 and not session.backend.in_one_group(keys)


def _has_cross_group_script(op: Simple | Atomic) -> bool:
    """Return whether ``op`` is or contains a script whose last call used undeclared keys of other
    groups.
    """
    ops = op.ops if isinstance(op, Atomic) else (op,)
    return any(type(each) is Eval and each.crosses_groups for each in ops)


def _reads(ops_plan: OpsPlan) -> list[Get]:
    return [op for op in ops_plan.ops if isinstance(op, Get)]


def atomic_steps(ops_plan: OpsPlan) -> Steps:
    """Execute a command with keys in several groups as one transaction."""
    op = ops_plan.ops[0]
    if isinstance(op, Get):
        (result,) = yield AcrossGroups(Atomic(tuple(_reads(ops_plan))))
        return ops_plan.with_results(split_result(result, len(ops_plan.ops)))
    if isinstance(op, Atomic):
        return ops_plan.with_results((yield AcrossGroups(op)))
    assert isinstance(op, Simple)
    (result,) = yield AcrossGroups(Atomic((op,)))
    return ops_plan.with_results(split_result(result, 1))


def _render(part: bytes | tuple[int, OpsPlan], results: Sequence[Result]) -> Rendered:
    if isinstance(part, bytes):
        return part
    start, ops_plan = part
    try:
        return ops_plan.render(results[start : start + len(ops_plan.ops)])
    except RedisError as exc:
        return error(str(exc))
