"""Transactions: ``MULTI``, ``EXEC``, ``DISCARD`` and ``WATCH``.

``WATCH`` reads the versions of its keys linearizably. ``EXEC`` submits these versions with the
queued commands as one atomic operation. The operation is applied only if no watched key has
changed. A key that was created and then deleted again also counts as changed.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import EVALUATED, keys_used
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE, reply_limit_for
from raftcache.cache.errors import NO_MEMORY, LimitError
from raftcache.cache.ops import (
    LIMITS,
    Atomic,
    Call,
    Delete,
    Eval,
    Get,
    Move,
    Packed,
    ReadUnchanged,
    Result,
    SetMany,
    Simple,
    Status,
    watch_token,
)
from raftcache.cache.result_size import trim_results
from raftcache.cluster import packing
from raftcache.cluster.batches import keys_and_size
from raftcache.cluster.request_context import TIMEOUTS
from raftcache.cluster.txn.coordinator import failed_part, split_result
from raftcache.cluster.txn.evaluator import needs_all_groups
from raftcache.cluster.txn.sequencer import suits_sequencer
from raftcache.cluster.txn.slices import SINGLE_KEY, can_be_split
from raftcache.compat.redis.commands.spec import (
    ALL_KEYS,
    CONNECTION,
    MAX_ATOMIC_KEYS,
    PAIRS,
    CommandSpec,
)
from raftcache.compat.redis.scripting.keyspace import KEYSPACE_COMMANDS
from raftcache.compat.redis.scripting.outcomes import record_outcomes
from raftcache.compat.redis.scripting.scripts import plan_keyspace_command
from raftcache.compat.redis.server import permissions
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin import slowlog
from raftcache.compat.redis.server.commands.after_commit import AfterCommit
from raftcache.compat.redis.server.parser import ARGUMENT_BYTES
from raftcache.compat.redis.server.plans import (
    CHUNK_KEYS,
    OpsPlan,
    PendingPlan,
    Plan,
    Render,
    SequencedPlan,
)
from raftcache.compat.redis.server.replies import (
    EMPTY,
    NULL_ARRAY,
    OK,
    OUT_OF_MEMORY,
    RedisError,
    Rendered,
    array,
    array_of,
    checked,
    error,
    exec_abort_error,
    join_chunks,
)
from raftcache.compat.redis.server.session import Session, commands_in
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.runtime.buggify import buggify
from raftcache.server.acl import User

Commands = Iterable[tuple[CommandSpec, list[bytes]]]
"""The commands of a transaction, each with its arguments."""

_command = partial(CommandSpec, "transactions")
CHUNK_ARGS: Final = 2048
"""Number of arguments that a large command processes before it yields to other clients."""
LARGE_BYTES: Final = 16 * 1024 * 1024
"""Total argument memory above which a write command or a transaction is executed in chunks."""
LARGE_ARGS: Final = 32 * 1024
"""Number of arguments above which a write command is executed in chunks."""
MAX_SLICED: Final = 2
"""Sliced transactions that a node runs at once. Many would share the CPU until all time out."""
TURN_POLL_S: Final = 0.02
MAX_COSTLY_OPERATIONS: Final = 32_768
"""Limit on the operations that repeat a key or can have several, in a sliced transaction.

Above it, a slice could be too large, so the sequencer evaluates the transaction instead.
"""
WATCH_CHUNK_KEYS: Final = 128
WATCHED_KEY_BYTES: Final = 128
"""Memory overhead of a watched key and its version, excluding the length of the key."""
_NO_MEMORY: Final = exec_abort_error(OUT_OF_MEMORY)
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
"""Replaces a queued command that is denied at ``EXEC``. Its argument is the error."""


@_command(
    "multi",
    1,
    f"{CONNECTION} allow_busy",
    queued=False,
    native="parse_multi_or_exec",
    summary="Starts a transaction.",
)
def multi(session: Session, args: list[bytes]) -> Plan:
    if session.queue is not None:
        raise RedisError("ERR MULTI calls can not be nested")
    session.queue = []
    session.queued_user = session.user
    session.queued_database = session.database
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

    return partial(_watch, session, keys)


async def _watch(session: Session, keys: Sequence[bytes]) -> bytes:
    for start in range(0, len(keys), WATCH_CHUNK_KEYS):
        chunk = keys[start : start + WATCH_CHUNK_KEYS]
        results = await session.submit([ReadUnchanged((key,), 0) for key in chunk])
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
    native="parse_multi_or_exec",
    summary="Executes the commands of a transaction.",
)
def exec_(session: Session, args: list[bytes]) -> Plan:
    queue = session.queue
    watched = tuple(session.watched.items())
    dirty = session.dirty
    in_chunks = (
        session.queued_keys > MAX_ATOMIC_OPERATIONS or session.transaction_bytes > LARGE_BYTES
    )
    if queue is None:
        raise RedisError("ERR EXEC without MULTI")
    # The commands stay in memory until EXEC completes.
    session.working_bytes += session.transaction_bytes
    session.end_transaction()
    if dirty:
        raise RedisError("EXECABORT Transaction discarded because of previous errors.")
    commands: Any = commands_in(queue) if in_chunks else queue
    if session.queued_user is not session.user and not session.user.unrestricted:
        commands = _recheck_permissions(session, commands, session.user, session.database)
    if in_chunks:
        return partial(_exec_in_chunks, session, commands, watched)
    planner = _Planner(session, commands, watched)
    return planner.exec_plan() if planner.advance() else PendingPlan(planner.complete)


def _recheck_permissions(
    session: Session, queue: Commands, user: User, database: int
) -> Iterator[tuple[CommandSpec, list[bytes]]]:
    """Yield the queued commands, replacing those no longer allowed by errors, as Redis does."""
    for command, args in queue:
        if (denial := permissions.denial_of(user, command, args, database)) is None:
            database = permissions.database_after(command, args, database)
            yield command, args
        else:
            permissions.log_denial(session, denial, "multi")
            yield (
                _DENIED_COMMAND,
                [b"", (_PERMISSION_REVOKED + _DENIAL_SUFFIXES[denial.reason]).encode()],
            )


class _Planner:
    """Combines the queued commands of a transaction into one plan, usually within one tick."""

    def __init__(
        self, session: Session, queue: Commands, watched: tuple[tuple[bytes, int], ...]
    ) -> None:
        self._session = session
        self._queue = iter(queue)
        self._watched = watched
        self._resp3 = session.resp3
        self._settings = session.settings
        self._remaining_bytes = session.backend.max_command_bytes
        self._after = AfterCommit(session)
        self._plans: list[bytes | OpsPlan] = []
        self._pending: PendingPlan | None = None
        """The plan at which ``advance`` has stopped."""

    def advance(self) -> bool:
        """Plan commands until one must wait or the tick is exhausted. Return True at the end."""
        session = self._session
        try:
            for command, arguments in self._queue:
                plan = _plan_queued_command(session, command, arguments, self._after)
                if isinstance(plan, PendingPlan):
                    self._pending = plan
                    return False
                self._add(plan)
                if session.should_yield:
                    return False
        except RedisError as exc:
            raise self._abort(exc) from None
        return True

    async def complete(self) -> Plan:
        """Continue where ``advance`` has stopped, and return the plan of ``EXEC``."""
        session = self._session
        while True:
            pending, self._pending = self._pending, None
            if pending is not None:
                try:
                    self._add(await _await_plan(pending))
                except RedisError as exc:
                    raise self._abort(exc) from None
                if session.backend.tick.exhausted:
                    await session.next_tick()
            if self.advance():
                return self.exec_plan()
            await session.next_tick()

    def _add(self, plan: bytes | OpsPlan) -> None:
        self._plans.append(plan)
        if isinstance(plan, bytes):
            self._remaining_bytes -= len(plan)
        else:
            self._remaining_bytes -= keys_and_size(plan.ops)[1]
            if plan.ops and type(plan.ops[0]) is Eval:
                self._after.add_script(plan.ops[0])
        if self._remaining_bytes < 0:
            raise _too_large_error(self._session.backend)

    def _abort(self, exc: RedisError) -> RedisError:
        self._session.settings = self._settings
        return _exec_error(exc)

    def atomic_plan(self, restore_settings: Callable[[], None] = lambda: None) -> Plan:
        return _combine_plans(
            self._session, self._plans, self._watched, self._resp3, restore_settings
        )

    def exec_plan(self) -> Plan:
        """Return the atomic plan, routed to its groups and followed by the postponed commands."""
        session = self._session
        settings = self._settings

        def restore_settings() -> None:
            """Undo changes such as those of ``HELLO`` if the transaction is not applied."""
            session.settings = settings

        if session.settings == settings:
            plan = across_groups(session, self.atomic_plan())
        else:
            plan = self.atomic_plan(restore_settings)
            # Later commands may change the same settings, so they must wait for the outcome.
            if isinstance(plan, OpsPlan):
                plan = partial(_run_alone, session, plan)
        if not self._after.placeholder:
            return plan
        if isinstance(plan, SequencedPlan):  # later commands must not accompany it
            plan = partial(run_atomically, session, plan.plan)
        return self._after.combine(plan)


def plan_for_reply(session: Session, calls: Sequence[tuple[CommandSpec, list[bytes]]]) -> Plan:
    """Plan the reply to the ``calls`` from ``MULTI`` to ``EXEC`` that the fast path applied."""
    planner = _Planner(session, calls[1:-1], ())
    while not planner.advance():
        pass  # rendering cannot pause, and no command of the fast path has a ``PendingPlan``
    return planner.atomic_plan()


def describe_size_limit(backend: Backend) -> str:
    """Format the maximum size of a transaction for an error message."""
    return f"{backend.max_command_bytes} bytes (a third of max_memory_clients)"


def _too_large_error(backend: Backend) -> LimitError:
    return LimitError(
        f"ERR transaction exceeds the limit of {describe_size_limit(backend)}; split it into"
        " smaller transactions"
    )


def _exec_error(exc: RedisError) -> RedisError:
    """Return the error that ``EXEC`` reports when ``exc`` has ended the transaction."""
    if not isinstance(exc, LimitError):
        return exc
    return RedisError(exec_abort_error(exc), NO_MEMORY if exc.kind == NO_MEMORY else "")


def _results_of(
    op: Atomic,
    result: Result,
    parts: Iterable[bytes | tuple[int, OpsPlan]],
    max_response_bytes: int,
) -> Sequence[Result] | None:
    """Return each operation's result, or None if a watched key has changed.

    A limit raises ``LimitError``, and any other failure ``RedisError``.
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


def is_large(args: list[bytes]) -> bool:
    overhead = ARGUMENT_BYTES * len(args)
    return len(args) > LARGE_ARGS or overhead + sum(map(len, args)) > LARGE_BYTES


async def run_large_command(session: Session, command: CommandSpec, args: list[bytes]) -> bytes:
    """Execute a write command or a script with very many arguments, as a transaction of its own."""
    # The parts of an ``MSET`` in different groups must fail together.
    transaction = _LargeTransaction(session, independent=command.keys_at != PAIRS)
    await transaction.add(command, args)
    # The connection keeps the list for the slow log, which shows only the first arguments.
    for start in range(slowlog.MAX_ARGUMENTS, len(args), LARGE_ARGS):
        end = min(start + LARGE_ARGS, len(args))
        args[start:end] = [b""] * (end - start)
        await session.next_tick()
    result = await transaction.execute(())
    if result.status is not Status.OK:
        transaction.results = [failed_part(result)] * transaction.count
    return (await transaction.replies())[0]


async def _exec_in_chunks(
    session: Session, queue: Commands, watched: tuple[tuple[bytes, int], ...]
) -> bytes:
    """Execute a large transaction, and let other clients run in the meantime."""
    resp3 = session.resp3
    settings = session.settings
    transaction = _LargeTransaction(session, independent=True)
    try:
        for command, arguments in queue:
            await transaction.add(command, arguments)
        result = await transaction.execute(watched)
        if result.status in LIMITS:
            await transaction.raise_limit_error()
        checked(replace(result, parts=()), OUT_OF_MEMORY=_NO_MEMORY)
    except RedisError as exc:
        session.settings = settings
        raise _exec_error(exc) from None
    if result.status is Status.PRECONDITION_FAILED:
        session.settings = settings
        return NULL_ARRAY[resp3]
    replies = await transaction.replies()
    after = transaction.after
    session.backend.tick.release(replies)
    return await after.run(array(replies)) if after.placeholder else array(replies)


class _LargeTransaction:
    """A transaction that is planned, submitted and rendered in chunks (see ``cluster.packing``).

    It keeps almost no objects per command, which would cost memory and garbage collection time.
    """

    def __init__(self, session: Session, *, independent: bool) -> None:
        self._session = session
        self._tick = session.backend.tick
        self._independent = independent
        self._slots = session.backend.topology.slots
        self._packer = packing.Packer()
        self.after = AfterCommit(session)
        self.results: list[Result] = []
        """The result of each operation, once the transaction has been executed."""
        self._renders: list[bytes | Render] = []
        """The reply or the renderer of each command or chunk of a command."""
        self._counts: list[int] = []
        """For each command or chunk of a command, the number of its operations."""
        self._joins: dict[int, tuple[int, CommandSpec]] = {}
        """(chunk count, command) for each split command, by the index of its last chunk."""
        self._scripts: dict[int, Eval] = {}
        """The transaction's script calls, without their keys and arguments, by operation index."""
        self._known_bytes = 0
        """Total size of the replies of commands that need no operation."""
        self._unrouted: list[Simple] = []
        """The operations whose keys and groups have not been examined yet (see ``_route``)."""
        self._key: bytes | None = None
        self._groups: set[int] = set()
        self._keys = self._costly = 0
        self._crosses_groups = self._dependent = False
        """Whether a script is known to cross groups, and whether slicing is impossible."""
        self._evaluated = False
        """Whether the transaction contains a Redis command or script that a leader must evaluate.
        """

    @property
    def count(self) -> int:
        """Number of operations in the transaction so far."""
        return self._packer.count

    async def _paced(self, steps: Iterator[None]) -> None:
        """Run ``steps``, and pause whenever the tick is exhausted."""
        for _ in steps:
            if self._tick.exhausted:
                await self._session.next_tick()

    async def add(self, command: CommandSpec, args: list[bytes]) -> None:
        """Add the next command. Errors are handled as in ``_plan_queued_command``."""
        plans: list[OpsPlan] = []
        for chunk in _split_command(command, args):
            if self._tick.exhausted:
                await self._session.next_tick()
            plan = _plan_queued_command(self._session, command, chunk, self.after)
            if isinstance(plan, PendingPlan):
                plan = await _await_plan(plan)
            if isinstance(plan, bytes):  # an error in any chunk is the reply to the whole command
                self._renders.append(plan)
                self._counts.append(0)
                self._known_bytes += len(plan)
                plans = []
                break
            plans.append(plan)
        chunks = len(plans)
        plans.reverse()
        for number in range(chunks):
            plan = plans.pop()  # free the chunks one at a time
            ops = [op for op in plan.ops if isinstance(op, Simple)]
            if number and command.join is None:
                await self._paced(self._packer.extend(ops[0]))
            else:
                self._renders.append(plan.render)
                self._counts.append(len(ops))
                for op in ops:
                    if type(op) is Eval:
                        self._scripts[self.count] = script = replace(op, keys=(), args=())
                        self.after.add_script(script)
                    await self._paced(self._packer.add(op))
            if number and command.kind is not None:  # further elements for the same key
                self._costly += CHUNK_ARGS // 4
            else:
                self._unrouted += ops
            if number or len(self._unrouted) >= CHUNK_ARGS:
                self._route()
        if chunks > 1 and command.join is not None:
            self._joins[len(self._renders) - 1] = chunks, command
        if self._packer.size + self._known_bytes > self._session.backend.max_command_bytes:
            raise _too_large_error(self._session.backend)

    def _route(self) -> None:
        """Determine from the new operations' keys how the transaction can be executed."""
        ops, self._unrouted = self._unrouted, []
        keys = [key for op in ops for key in keys_used(op)]
        if keys and self._key is None:
            self._key = keys[0]
        self._groups.update(self._slots.groups_of(keys))
        self._keys += len(keys)
        others = Atomic(tuple(op for op in ops if type(op) not in SINGLE_KEY), self._independent)
        self._costly += len(keys) - len({*keys}) + len(others.ops)
        self._evaluated = self._evaluated or not EVALUATED.isdisjoint(map(type, ops))
        self._crosses_groups = self._crosses_groups or _has_cross_group_script(others)
        self._dependent = (
            self._dependent
            or not can_be_split(others.ops, self._independent)
            or needs_all_groups(others, self._slots)
        )

    async def execute(self, watched: tuple[tuple[bytes, int], ...]) -> Result:
        """Execute and set ``results``. The returned ``parts`` hold at most a failure's cause."""
        self._route()
        if not (self.count or watched):
            return Result(Status.OK)
        keys = [key for key, _ in watched]
        groups = self._groups.union(self._slots.groups_of(keys))
        empty = Atomic((), self._independent, watched, self._session.limits.max_response_bytes)
        key = next(iter(keys), b"") if self._key is None else self._key
        chunks = self._packer.finish()
        has_many_keys = self._keys > MAX_ATOMIC_OPERATIONS or buggify("transaction has many keys")
        # One evaluation is cheaper than one for each slice. Other slices are applied in C.
        in_slices = has_many_keys and (len(groups) > 1 or not self._evaluated)
        is_small = not has_many_keys and self.count >= CHUNK_KEYS and len(chunks) <= 2
        result = None
        if not self._dependent and (
            is_small or (in_slices and self._costly <= MAX_COSTLY_OPERATIONS)
        ):
            queue = self._session.backend.sliced if in_slices else {}
            result = await self._execute_unpacked(empty, chunks, queue)
        # The sequencer examines an unpacked transaction without yielding, so it gets ``packed``.
        if result is None or result.status is Status.CROSS_GROUP:
            packed = Packed(key, empty, tuple(chunks))
            self.results.clear()
            await self._session.restart_timeout()
            if len(groups) > 1 or self._crosses_groups or result is not None:
                (result,) = await self._session.submit_across_groups(packed)
            else:
                (result,) = await self._session.submit((packed,))
            await self._paced(packing.read_results(result, self.results))
        if result.status is not Status.OK:
            failed = (part for part in self.results if part.status is result.status)
            return replace(result, parts=tuple(islice(failed, 1)))
        for index, script in self._scripts.items():
            record_outcomes(self._session, (script,), self.results[index : index + 1])
            if self._tick.exhausted:
                await self._session.next_tick()
        return replace(result, parts=())

    async def _execute_unpacked(
        self, empty: Atomic, chunks: list[bytes], queue: dict[object, None]
    ) -> Result:
        """Execute the operations in ``chunks``, which is emptied unless they must be sequenced."""
        ops: list[Simple] = []
        queue[self] = None
        try:
            if not await self._wait_for_turn(queue):
                return Result(Status.UNAVAILABLE)
            await self._paced(packing.read_operations(chunks, ops))
            await self._session.restart_timeout()
            atomic = replace(empty, ops=tuple(ops))
            (result,) = await self._session.submit_across_groups(atomic, fall_back=False)
        finally:
            queue.pop(self, None)
        if result.status in TIMEOUTS:
            queue.clear()  # during an outage, the timeouts must not add up
        if result.status is Status.CROSS_GROUP:
            packer = packing.Packer()
            for op in ops:
                await self._paced(packer.add(op))
            chunks += packer.finish()
        self.results += result.parts
        self._tick.release(ops)
        return result

    async def _wait_for_turn(self, queue: dict[object, None]) -> bool:
        """Return False if the wait is too long, or if the client may have retried elsewhere."""
        session = self._session
        client = self._session.connection
        deadline = session.deadline()
        if session.timeout_s == session.limits.default_timeout:
            deadline += session.limits.max_extension_s
        while self in queue and self not in islice(queue, MAX_SLICED):
            await session.sleep(TURN_POLL_S)
            if session.backend.now() > deadline or (client is not None and client.disconnected):
                return False
        return True

    async def raise_limit_error(self) -> None:
        """Raise the error of the command that has exceeded a limit, if ``results`` identify it."""
        start = 0
        for render, count in zip(self._renders, self._counts, strict=True):
            for each in self.results[start : start + count]:
                if each.status in LIMITS and not isinstance(render, bytes):
                    render([each] * count)
            start += count
            if self._tick.exhausted:
                await self._session.next_tick()

    async def replies(self) -> list[bytes]:
        """Return the reply to each command, given the ``results``."""
        replies = list[bytes]()
        start = 0
        for index, (render, count) in enumerate(zip(self._renders, self._counts, strict=True)):
            try:
                results = self.results[start : start + count]
                start += count
                replies.append(
                    render if isinstance(render, bytes) else join_chunks(render(results))
                )
            except RedisError as exc:
                replies.append(error(str(exc)))
            if index in self._joins:
                chunks, command = self._joins[index]
                assert command.join is not None
                failure = next((each for each in replies[-chunks:] if each[:1] == b"-"), None)
                replies[-chunks:] = [failure or command.join(replies[-chunks:])]
            if self._tick.exhausted:
                await self._session.next_tick()
        self._tick.release(self.results)
        return replies


def _split_command(command: CommandSpec, args: list[bytes]) -> Iterator[list[bytes]]:
    """Split a long command into chunks that each repeat its name and any collection's key."""
    on_collection = command.kind not in (None, bytes) and command.find_keys is None
    if len(args) <= CHUNK_ARGS or not (on_collection or command.join or command.keys_at == PAIRS):
        yield args
        return
    head = args[: 2 if on_collection else 1]
    for start in range(len(head), len(args), CHUNK_ARGS):
        yield [*head, *args[start : start + CHUNK_ARGS]]


async def _run_alone(session: Session, ops_plan: OpsPlan) -> Plan:
    if _spans_groups(session, ops_plan):
        return await run_atomically(session, ops_plan)
    return ops_plan.with_results(await session.submit(ops_plan.ops))


def _combine_plans(
    session: Session,
    plans: Sequence[bytes | OpsPlan],
    watched: tuple[tuple[bytes, int], ...],
    resp3: bool,
    restore_settings: Callable[[], None],
) -> Plan:
    """Combine ``plans`` into one atomic plan, which restores the settings if it fails."""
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
    """Plan one command of a transaction, or postpone it with ``after``.

    ``LimitError`` aborts the transaction. Other errors become the reply.
    """
    if command.name in KEYSPACE_COMMANDS:
        return plan_keyspace_command(session, arguments)
    session.in_transaction = True
    try:
        plan = command.plan(session, arguments)
    except LimitError:
        raise
    except RedisError as exc:
        return error(str(exc))
    finally:
        session.in_transaction = False
    return plan if isinstance(plan, bytes | OpsPlan | PendingPlan) else after.postpone(plan)


async def _await_plan(pending: PendingPlan) -> bytes | OpsPlan:
    """Finish planning a queued command. Only ``LimitError`` aborts the transaction."""
    try:
        plan = await pending.steps()
    except LimitError:
        raise
    except RedisError as exc:
        return error(str(exc))
    assert isinstance(plan, bytes | OpsPlan)
    return plan


def across_groups(session: Session, plan: Plan) -> Plan:
    """Turn ``plan`` into a cross-group transaction if it must be atomic and spans groups."""
    if type(plan) is OpsPlan and len(plan.ops) == 1 and type(plan.ops[0]) in SINGLE_KEY:
        return plan
    if isinstance(plan, PendingPlan):
        return PendingPlan(partial(_pending_across_groups, session, plan))
    if not isinstance(plan, OpsPlan) or not _spans_groups(session, plan := standalone(plan)):
        return plan
    op = plan.ops[0]
    if needs_all_groups(op, session.backend.topology.slots):
        return SequencedPlan(plan)
    atomic = Atomic((op,)) if isinstance(op, SetMany) else op
    if isinstance(atomic, Atomic) and suits_sequencer(atomic):
        return SequencedPlan(plan)
    return partial(run_atomically, session, plan)


async def _pending_across_groups(session: Session, pending: PendingPlan) -> Plan:
    return across_groups(session, await pending.steps())


def standalone(plan: OpsPlan) -> OpsPlan:
    """Return the plan for a command outside a transaction. A multi-key ``DEL`` is made atomic."""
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
    if len(ops_plan.ops) == 1 or session.backend.topology.slots.groups == 1 or session.read_only:
        return False
    keys = [get.key for get in _reads(ops_plan)]
    return len(keys) > 1 and not session.backend.in_one_group(keys)


def _has_cross_group_script(op: Simple | Atomic) -> bool:
    """Return whether ``op`` has a script whose last call used other groups' undeclared keys."""
    ops = op.ops if isinstance(op, Atomic) else (op,)
    return any(type(each) is Eval and each.crosses_groups for each in ops)


def _reads(ops_plan: OpsPlan) -> list[Get]:
    return [op for op in ops_plan.ops if isinstance(op, Get)]


async def run_atomically(session: Session, ops_plan: OpsPlan) -> Plan:
    """Execute a command with keys in several groups as one transaction."""
    op = ops_plan.ops[0]
    if isinstance(op, Get):
        (result,) = await session.submit_across_groups(Atomic(tuple(_reads(ops_plan))))
        return ops_plan.with_results(split_result(result, len(ops_plan.ops)))
    if isinstance(op, Atomic):
        return ops_plan.with_results(await session.submit_across_groups(op))
    assert isinstance(op, Simple)
    (result,) = await session.submit_across_groups(Atomic((op,)))
    return ops_plan.with_results(split_result(result, 1))


def _render(part: bytes | tuple[int, OpsPlan], results: Sequence[Result]) -> Rendered:
    if isinstance(part, bytes):
        return part
    start, ops_plan = part
    try:
        return ops_plan.render(results[start : start + len(ops_plan.ops)])
    except RedisError as exc:
        return error(str(exc))
