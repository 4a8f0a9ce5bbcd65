"""A RESP connection: turns commands into operations, and their results into replies.

When the connection is idle, it combines its buffered commands into a batch. The batch ends before
any command that must run alone, such as ``KEYS``. The operations of a batch are submitted together,
and the replies are written together.

A connection therefore reads its own writes, and its commands for one group take effect in order.
Commands of one batch for different groups run concurrently. Long-running work is spread over
several event-loop iterations (see ``runtime.tick``), so that other clients are not starved.

A command with several steps runs alone, as a coroutine (see ``_run_exclusive``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from typing import Any, Final

import structlog
from msgspec.structs import replace

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import needs_evaluation, spec_of
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import (
    NOT_APPLIED,
    PIPELINE_FULL,
    Atomic,
    Delete,
    Packed,
    Peek,
    Read,
    Result,
    Scan,
    Status,
    Write,
    mark_indeterminate,
)
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Publication
from raftcache.cluster.request_context import TIMEOUTS, RequestContext, is_near_deadline
from raftcache.cluster.txn.epochs import Member
from raftcache.compat.redis.commands.rendering import REVOKED_ERROR
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec
from raftcache.compat.redis.scripting.outcomes import (
    MAY_HOLD_SCRIPTS,
    complete_outcomes,
    record_outcomes,
)
from raftcache.compat.redis.scripting.scripts import plan_cached_script
from raftcache.compat.redis.server import permissions as permissions
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.pause import Pause
from raftcache.compat.redis.server.commands.admin.slowlog import SlowLog
from raftcache.compat.redis.server.commands.after_commit import PublishingPlan
from raftcache.compat.redis.server.commands.pubsub import publish_messages, subscriptions_allowed
from raftcache.compat.redis.server.commands.transactions import run_atomically
from raftcache.compat.redis.server.dispatch import can_plan_early, is_allowed, plan_exec
from raftcache.compat.redis.server.dispatch import plan as plan_of
from raftcache.compat.redis.server.parser import Parser
from raftcache.compat.redis.server.plans import (
    OpsPlan,
    PendingPlan,
    Plan,
    SequencedPlan,
    Steps,
)
from raftcache.compat.redis.server.replies import (
    INTERNAL_ERROR,
    QUEUED,
    Confirmations,
    ErrorReply,
    ProtocolError,
    RedisError,
    Rendered,
    TooManyClientsError,
    error,
    kind_of,
)
from raftcache.compat.redis.server.session import Session
from raftcache.compat.redis.server.slow_requests import MAX_WITHHELD, SlowRequests
from raftcache.config.limits import Limits
from raftcache.native import core
from raftcache.runtime.buggify import mark
from raftcache.runtime.coroutines import Reply, start
from raftcache.server.acl import RequiredPermissions
from raftcache.server.acl.user import Selector
from raftcache.server.net.connection import ClientConnection, DisconnectReason
from raftcache.server.net.cross_protocol import NEEDS_TLS
from raftcache.server.net.listener import Server
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES, EVICTION_MESSAGE

MAX_BATCH_OPERATIONS: Final = 4096
"""Number of operations at which a batch of pipelined commands is considered full."""
MAX_BATCH_EDITS: Final = 16
"""Limits the commands with ``CommandSpec.edits``, which can stall a group on large values."""
REJECTIONS: Final = {
    DisconnectReason.TOO_MANY_CLIENTS: ErrorReply(TooManyClientsError()),
    DisconnectReason.MEMORY_LIMIT: error(f"ERR {EVICTION_MESSAGE}"),
    DisconnectReason.TLS_REQUIRED: error(f"ERR {NEEDS_TLS}: use rediss:// or --tls"),
}
_OVER_REPLY_LIMIT: Final = error(
    "ERR the total reply size exceeds max_response_bytes; this command was not applied"
)
_WITHOUT_EFFECT: Final = NOT_APPLIED | {Status.CROSS_GROUP}
_EVALSHA: Final = (b"EVALSHA", b"evalsha")
TIMEOUT_ERRORS: Final = (b"-CLUSTERDOWN ", b"-UNCERTAIN ", b"-TRYAGAIN ")
"""The prefixes of the replies with which a command can time out."""
_HTTP_MARKERS: Final = (b"POST", b"HOST:")
"""Commands that reveal an HTTP request, whose body must not run (see ``cross_protocol``)."""

PlannedCommand = tuple[list[str], OpsPlan, "Connection"]
"""The names of a command or a transaction's commands, its plan and its connection."""

_log: Any = structlog.get_logger("raftcache.compat.redis.server")


def _render_nothing(results: Sequence[Result]) -> bytes:
    """Render an empty reply, for a client that has disabled replies with ``CLIENT REPLY``."""
    return b""


async def _publish(session: Session, messages: Sequence[tuple[Publication, bool]]) -> bytes:
    """Publish (message, muted) pairs, and return the replies that are not muted."""
    replies = await publish_messages(session, [message for message, _ in messages])
    return b"".join(x for x, (_, muted) in zip(replies, messages, strict=True) if not muted)


def _publishes(args: list[bytes]) -> bool:
    command = TABLE.get(args[0].upper())
    return command is not None and command.publishes


class _Disconnected(BaseException):
    """Unwinds a multi-step command whose client is gone, like ``asyncio.CancelledError``."""


async def _or_error_reply[T](work: Awaitable[T]) -> T | bytes:
    try:
        return await work
    except RedisError as exc:
        return ErrorReply(exc)
    except Exception:
        _log.exception("command failed")
        return INTERNAL_ERROR


@lru_cache(maxsize=256)
def _fastpath_denied(rules: tuple[str, ...]) -> bytes:
    """Return a flag for each of ``core.REDIS_COMMANDS``, set if ``rules`` deny it."""
    allows = Selector(rules).allows
    return bytes(not allows(name) for name in core.REDIS_COMMANDS)


class ReplyAllowance:
    """The number of reply bytes that a request to ``/v1/commands`` may still receive.

    Once ``remaining`` is negative, further commands are rejected. A read that has already run then
    returns an error instead of its result, but an applied write always returns its result.
    """

    __slots__ = ("first_error", "remaining")

    def __init__(self, limits: Limits) -> None:
        self.remaining = limits.max_response_bytes + 1024 * 1024
        self.first_error = ""
        """The ``RedisError.kind`` of the first reply that is an error."""

    def note_error(self, reply: bytes) -> None:
        self.first_error = self.first_error or kind_of(reply)


def _record_error(reply: bytes, backend: Backend, allowance: ReplyAllowance | None) -> bytes:
    if allowance is not None:
        allowance.note_error(reply)
    return backend.record_error(bytes(reply))


class PendingReply:
    """A command's reply, rendered from its results only when the client is ready to receive it."""

    __slots__ = ("_allowance", "_backend", "_plan", "_results", "unfinished")

    def __init__(
        self,
        ops_plan: OpsPlan,
        results: Sequence[Result],
        backend: Backend,
        allowance: ReplyAllowance | None = None,
    ) -> None:
        self._plan = ops_plan
        self._results = results
        self._backend = backend
        self._allowance = allowance
        self.unfinished = False

    def wait_for_returned(self) -> None:
        """Set ``unfinished`` if any operation must be resubmitted."""
        self.unfinished = PIPELINE_FULL in self._results

    @property
    def returned(self) -> list[Read | Write]:
        """The operations that were not applied because earlier replies were too large."""
        return [
            op for op, x in zip(self._plan.ops, self._results, strict=True) if x == PIPELINE_FULL
        ]

    def complete(self, results: Iterator[Result]) -> None:
        """Replace each ``PIPELINE_FULL`` result with the next of ``results``."""
        self._results = [next(results) if x == PIPELINE_FULL else x for x in self._results]
        self.wait_for_returned()

    def record_messages(self, session: Session) -> None:
        """Queue the Pub/Sub messages of a transaction, if it has any."""
        if type(self._plan) is PublishingPlan:
            self._plan.record(session, self._results)

    def render(self) -> Rendered:
        """Encode the reply. An exception becomes an error reply, to protect other clients."""
        allowance = self._allowance
        if (
            allowance is not None
            and allowance.remaining < 0
            and all(spec_of(x).reads for x in self._plan.ops)
        ):
            return _OVER_REPLY_LIMIT
        try:
            reply = self._plan.render(self._results)
        except RedisError as exc:
            reply = ErrorReply(exc)
        except Exception:
            _log.exception("command failed")
            reply = INTERNAL_ERROR
        if isinstance(reply, bytes) and reply[:1] == b"-":
            return _record_error(reply, self._backend, allowance)
        return reply

    @property
    def weight(self) -> int:
        """Total size of the values that the command's operations returned, in bytes."""
        return total_value_bytes(self._results)


_SendReplies = Callable[[list[bytes | PendingReply]], None]


def _joins_epoch(plan: OpsPlan, backend: Backend) -> bool:
    """Return whether a command can go to the sequencer with the preceding write.

    A deletion or a command on a collection cannot, because epochs overtake blocked clients.
    """
    if len(plan.ops) != 1 or type(plan.ops[0]) is Delete or needs_evaluation(plan.ops[0]):
        return False
    return Member(plan.ops[0], backend.topology.slots).parts is not None


class _Batch:
    """A batch being assembled. It has either operations, messages or one exclusive command."""

    def __init__(self, read_only: bool) -> None:
        self.read_only = read_only
        self.ops: list[Read | Write] = []
        self.messages: list[tuple[Publication, bool]] = []
        self.exclusive: Plan | None = None
        self.count = self.edits = 0
        self.reads = 0
        """Number of operations that may return a value."""
        self.last_command = ""
        self.sequenced = False
        """Whether the batch has a cross-group write."""
        self.evaluates = False
        """Whether such a write has a command on a collection."""
        self._groups: set[int] = set()
        """The groups of ``ops``, tracked only once a confined command has joined the batch."""

    def admit(self, plan: Plan, backend: Backend) -> bool:
        """Return whether ``plan`` can join. The caller must then add it, or else end the batch."""
        if self.messages:
            return isinstance(plan, Publication)
        if isinstance(plan, OpsPlan):
            if self.sequenced:
                return not self.evaluates and _joins_epoch(plan, backend)
            if self._groups or plan.confined:
                untracked = plan.ops if self._groups else [*self.ops, *plan.ops]
                self._groups |= backend.groups_of(untracked)
                return len(self._groups) <= 1 or not self.ops
            return True
        if type(plan) is SequencedPlan:
            return self.sequenced or not self.ops
        return isinstance(plan, bytes) or not self.count


class Connection(ClientConnection):
    def __init__(self, server: Server[Connection], backend: Backend) -> None:
        super().__init__(server)
        self._backend = backend
        self._parser = Parser(backend.max_value_bytes, backend.max_command_bytes)
        self.session = Session(backend, self)
        self._commands: list[list[bytes]] = []
        """Parsed commands that are queued behind the current batch."""
        self._first_plan: tuple[CommandSpec | None, Plan] | None = None
        """The saved plan of ``_commands[0]``, because a handler must not run twice."""
        self._slots = backend.topology.slots
        """The slot map from before the oldest unfinished command was planned."""
        self._batch: list[list[bytes]] = []
        """The commands of the current batch."""
        self._counts: dict[str, int] = {}
        """Number of commands in the current batch, by name."""
        self._started_at = 0.0
        """Monotonic clock time at which the current batch started."""
        self._context = RequestContext(0.0)
        """The context of the current or last batch."""
        self._expired = False
        """Whether the current batch timed out before it started."""
        self._maybe_applied = False
        """Whether an earlier step may have written, which makes a failure's outcome unknown."""
        self._replies: list[bytes | OpsPlan] = []
        """The reply or the plan of each command of the current batch."""
        self._scan_reply: Reply[Sequence[Result]] | None = None
        """Resumes the command that waits for a ``Scan``, if any."""
        self.allowance: ReplyAllowance | None = None
        self.http_client: ClientConnection | None = None
        """The client of ``/v1/commands``, which keeps one place in the queue for reply memory."""
        self._muted = False
        """Whether ``CLIENT REPLY`` suppresses the reply to the most recently dispatched command."""
        self._fastpath_activity = 0
        self._withheld = 0
        """Number of ``QUEUED`` replies that are kept for ``remind`` while more input waits."""

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.session.client_id = self._backend.next_client_id()
        self.session.address = self.address
        self._backend.shared(SlowRequests).watch()

    def eof_received(self) -> bool:
        """As in Redis, disconnect a paused client, so that its abandoned commands never run."""
        pause = self._backend.pause
        transport = self.transport
        if transport and pause is not None and pause.cancel_wait(self._resume_after_pause):
            transport.close()
        return super().eof_received()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._backend.pause is not None:
            self._backend.pause.cancel_wait(self._resume_after_pause)
        for callback in self._backend.on_disconnect:
            callback(self.session)
        super().connection_lost(exc)
        self._abandon_scan()

    def on_client_eof(self) -> None:
        super().on_client_eof()
        # A command that may have written in an earlier step must not stay incomplete.
        if self._backend.shared(SlowRequests).has_given_up(self) and not self._maybe_applied:
            mark("request of a timed-out client canceled")
            self.kill()
        if self.session.blocked is not None:
            self.session.blocked.on_closing()

    def close(self) -> None:
        super().close()
        if self.session.blocked is not None:
            self.session.blocked.on_closing()

    def revoke(self) -> None:
        super().revoke()
        if self._first_plan is not None:
            self._save_plan(*self._first_plan)

    def _save_plan(self, command: CommandSpec | None, plan: Plan) -> None:
        """Set ``_first_plan``. It outlives ``revoked``, so a revocation must replace it."""
        if self.revoked and not (isinstance(plan, bytes) or (command and command.no_auth)):
            plan = error(REVOKED_ERROR)
        self._first_plan = command, plan

    def kill(self) -> None:
        """Implement ``CLIENT KILL``."""
        self.revoke()
        self._drain_blocked()
        self.stop_input()
        self.abort()

    def update_user(self) -> None:
        if self.allowance is not None and not self.identity.logins[-1].valid:
            self.identity.drop_permissions()  # an HTTP request ends with its credentials
        else:
            super().update_user()
        self._check_pushes()
        if self.session.tracker is not None:
            self.session.tracker.update_user()
        if (blocked := self.session.blocked) is not None:
            # A command can wait for days, so it continues if its own permissions remain.
            self.revoked = blocked.users_changed() or (self.revoked and self.input_stopped)
            self._drain_blocked()

    def _drain_blocked(self) -> None:
        """Make the revocation wait until no leader can pop an element for this client."""
        session = self.session
        blocked = self.session.blocked
        if self.revoked and blocked is not None:
            self._backend.service.revocations.begin(lambda: session.blocked is not blocked)

    def _check_pushes(self) -> None:
        """Disconnect the client if its push messages are no longer allowed."""
        session = self.session
        monitors = self._backend.monitors
        is_monitor = monitors is not None and session in monitors
        receives_pushes = (
            is_monitor or session.subscriber is not None or session.tracker is not None
        )
        if (
            (receives_pushes and not self.access.current)
            or not subscriptions_allowed(session)
            or (is_monitor and session.user.denial(RequiredPermissions("monitor")))
        ):
            self.stop_input()
            self.abort()

    # -- input

    def feed(self, data: bytes) -> None:
        self._parser.feed(data)

    def requeue(self, commands: list[list[bytes]], since: float) -> None:
        """Requeue unanswered fast-path commands that arrived at ``since``."""
        self._commands[:0] = commands
        self.fastpath_eligible = False
        self.arrival.record(since)

    @property
    def backlog(self) -> int:
        return self._parser.buffered_bytes + len(self._commands)

    @property
    def mid_request(self) -> bool:
        return self._parser.mid_request

    @property
    def input_bytes(self) -> int:
        return self._parser.buffered_bytes + self.session.argv_bytes + self.session.memory_bytes

    @property
    def request_bytes(self) -> int:
        session = self.session
        if session.blocked is not None:
            return 0
        size = self._parser.request_bytes + self.unread_backlog
        return size + session.argv_bytes + session.transaction_bytes + session.working_bytes

    @property
    def announced_bytes(self) -> int:
        return self._parser.announced_bytes

    @property
    def awaits_reply(self) -> bool:
        return super().awaits_reply and self.session.blocked is None

    @property
    def in_transaction(self) -> bool:
        return self.session.queue is not None

    @property
    def idle_timeout_s(self) -> float:
        return super().idle_timeout_s if self.session.subscriber is None else 0.0

    def discard_input(self) -> None:
        self._parser = Parser(0, 0)
        self._commands = []
        self.session.argv_bytes = 0
        self.session.end_transaction()
        self.session.stop_push_messages()

    def disconnect_message(self, reason: DisconnectReason) -> bytes:
        return REJECTIONS[reason]

    def close_with(self, message: bytes) -> None:
        self._backend.counters.record_error(message)
        super().close_with(self._release_withheld() + message)

    def update_fastpath(self) -> None:
        session = self.session
        self.resp3 = session.resp3
        self.cluster_aware = session.cluster_aware
        self.database = session.database
        self.read_only = session.read_only
        super().update_fastpath()
        self.fastpath_eligible = self.fastpath_eligible and session.fastpath_eligible

    def restrict_fastpath(self, selector: Selector) -> bool:
        self.denied = _fastpath_denied(selector.commands)
        return True

    def sync_activity(self) -> None:
        # ``plan`` sets the name of a command that C does not implement.
        if self.received_commands and self.last_command < len(core.REDIS_COMMANDS):
            self.session.last_command = core.REDIS_COMMANDS[self.last_command]
        self._fastpath_activity += self.received_commands
        super().sync_activity()

    # -- slow requests (see ``slow_requests``)

    @property
    def activity(self) -> object:
        """A value that changes when the client sends input, and when a batch starts."""
        self.sync_activity()
        return self.received_bytes, self._fastpath_activity, self.fastpath_bytes, self._started_at

    @property
    def answers(self) -> object:
        """A value that changes when the client is sent a reply, or starts a fast-path request."""
        return self._writer.sent_bytes, self._fastpath_activity

    def remind(self, notification: bytes) -> None:
        """Restart the client's timeout with ``notification``, or else with a withheld reply."""
        if self.transport is None or self._writer or not (notification or self._withheld):
            return
        if self._withheld:
            self._withheld -= 1
            notification += QUEUED
        self.transport.write(notification)
        self.account.on_direct_write(len(notification))

    def reply(self, replies: Iterable[Any]) -> None:
        # Planning ``EXEC`` ends the transaction, before the preceding batch has replied.
        may_withhold = (self.in_transaction or self._first_plan) and self.backlog
        if self._withheld or may_withhold:
            replies = [*[QUEUED] * self._withheld, *replies]
            self._withheld = 0
            while may_withhold and replies[-1:] == [QUEUED] and self._withheld < MAX_WITHHELD:
                replies.pop()
                self._withheld += 1
        super().reply(replies)

    def _release_withheld(self) -> bytes:
        count, self._withheld = self._withheld, 0
        return QUEUED * count

    # -- from commands to operations

    def plan(
        self, commands: list[list[bytes]]
    ) -> tuple[PlannedCommand, tuple[Read | Write, ...], bool] | None:
        """Plan a command, or a whole transaction, that the fast path does not implement in C.

        Return the data for the reply, the operations and ``OpsPlan.confined``, or None to leave the
        commands entirely to Python.
        """
        session = self.session
        first = commands[0]
        if first[0] in _EVALSHA and (cached := plan_cached_script(session, first)):
            return (["evalsha"], cached, self), cached.ops, cached.confined
        counters = self._backend.counters
        names = []
        if self._tick.exhausted:
            return None
        for index, args in enumerate(commands):
            command = TABLE.get(args[0]) or TABLE.get(args[0].upper())
            if command is None or command.cluster_version > self._backend.cluster_version:
                return None
            delimits = len(commands) > 1 and index in (0, len(commands) - 1)
            if not (delimits or can_plan_early(command) or (command.publishes and index)):
                return None
            if not session.user.unrestricted and not is_allowed(session, command, args):
                return None  # the Python path rejects it, so the denial is logged only once
            names.append(command.name)
        routed = counters.routed  # the fast path counts the operations of cluster-aware clients
        plan = plan_of(session, first)[1] if len(names) == 1 else plan_exec(session, commands)
        counters.routed = routed
        session.last_command = names[-1]
        if isinstance(plan, OpsPlan):
            if session.read_only and Peek in map(type, plan.ops):
                return None  # the fast path would treat it as a write
            return (names, plan, self), plan.ops, plan.confined
        if isinstance(plan, bytes) and len(names) == 1:
            return (names, OpsPlan((), lambda _: plan), self), (), False
        return None

    def begin(self) -> None:
        session = self.session
        if session.closing:
            self.stop_input()
            return
        commands, self._commands = self._commands, []
        try:
            if not commands and self._parser.has_input:
                self._parser.max_command_bytes = self._backend.max_command_bytes
                commands = self._parser.commands(not self.identity.authenticated)
                session.argv_bytes = self._parser.returned_bytes
        except ProtocolError as exc:
            self._report_protocol_error(str(exc))
            self.close_with(error(str(exc)))
        except RedisError as exc:
            session.dirty = session.queue is not None
            reply = error(str(exc))
            self._replies = [b"" if session.suppresses_reply(reply) else reply]
            self._finish(())
        else:
            if commands:
                self._start(commands)
            elif self._parser.has_input:
                self.resume_later()  # the next command is large: serve other clients first
            elif self._withheld:
                self.push(self._release_withheld())

    def _start(self, commands: list[list[bytes]]) -> None:
        """Dispatch as many commands as fit in one batch, and submit their operations."""
        backend = self._backend
        session = self.session
        self.busy = True
        self._started_at = self.now()
        self._context = self.begin_request(self.arrival.begin(self._started_at), session.timeout_s)
        self._context.resubmits = self._resubmits
        self._expired = self._started_at >= self._context.deadline
        self._replies = []
        self._counts = {}
        if self._first_plan is None:
            self._slots = backend.topology.slots
        self.has_sent_request = self.has_sent_request or not self.reserved
        batch = _Batch(session.read_only)
        self._fill(batch, commands)
        count = batch.count
        ops = batch.ops
        if not count:
            self._release_context()  # the first command waits, and will start a new batch
            return
        self._batch = commands[:count]
        self.received_commands = False
        self._commands = [] if session.closing else commands[count:]  # drop everything after QUIT
        session.last_command = batch.last_command
        if batch.messages:
            self._muted = False
            start(self._run_exclusive(partial(_publish, session, batch.messages)))
        elif batch.exclusive is not None:
            start(self._run_exclusive(batch.exclusive))
        elif batch.sequenced:
            backend.service.sequence(self._context, ops, self._finish)
        elif ops:
            self._submit_batch(ops, batch.read_only)
        else:
            self._finish(())

    def _submit_batch(self, ops: Sequence[Read | Write], read_only: bool) -> None:
        self._backend.submit(self._context, ops, self._finish, read_only, self._slots)

    def _release_context(self) -> None:
        """Break the reference cycle with the context, once the batch submits nothing more."""
        self._context = replace(self._context, caller=None)

    def _fill(self, batch: _Batch, commands: list[list[bytes]]) -> None:
        """Plan commands until the batch ends. If the first one must wait, arrange to resume."""
        backend = self._backend
        session = self.session
        tick = self._tick
        pause = None if self._expired else backend.pause  # expired commands fail without waiting
        max_reads = self._budget.pipeline_reads(backend.service.pending_operations())
        for args in commands:
            if pause is not None and pause.delays(session, args):
                if not batch.count:
                    self._wait_for_unpause(pause, commands)
                return
            if batch.messages and not _publishes(args):
                return
            if self._first_plan is not None:
                (command, plan), self._first_plan = self._first_plan, None
            elif not self.access.current and (batch.count or self._defer_for_acls(args)):
                self._commands = commands
                return
            elif self.allowance is not None and self.allowance.remaining < 0 and args[0] != b"QUIT":
                command = TABLE.get(args[0].upper())
                plan = _OVER_REPLY_LIMIT
            else:
                command, plan = plan_of(session, args)
            if not batch.admit(plan, backend):
                self._first_plan = command, plan  # run it after the current batch
                return
            if type(plan) is PendingPlan:
                self._commands = commands
                start(self._complete_plan(command, plan))
                return
            self._add(batch, command, args, plan)
            if (
                session.closing
                or batch.exclusive is not None
                or session.read_only != batch.read_only  # the new mode applies to the next batch
                or batch.edits >= MAX_BATCH_EDITS
                or len(batch.ops) >= MAX_BATCH_OPERATIONS
                or batch.reads >= max_reads
                or tick.exhausted
            ):
                return

    def _add(
        self, batch: _Batch, command: CommandSpec | None, args: list[bytes], plan: Plan
    ) -> None:
        """Add an admitted command to the batch, and queue its reply."""
        session = self.session
        if type(plan) is SequencedPlan:
            plan = plan.plan
            batch.sequenced = True
            batch.evaluates = batch.evaluates or any(map(needs_evaluation, plan.ops))
        batch.count += 1
        batch.last_command = name = "unknown" if command is None else command.name
        self._counts[name] = self._counts.get(name, 0) + 1
        self._muted = session.suppresses_reply(plan)
        if session.tracker is not None:
            session.tracker.before_command(command, args, plan, len(self._replies))
        if isinstance(plan, OpsPlan):
            self._replies.append(OpsPlan(plan.ops, _render_nothing) if self._muted else plan)
            batch.ops.extend(plan.ops)
            batch.reads += 0 if name == "set" else len(plan.ops)
            batch.edits += command is not None and command.edits
        elif isinstance(plan, bytes):
            self._replies.append(b"" if self._muted else plan)
        elif isinstance(plan, Publication):
            batch.messages.append((plan, self._muted))
        else:
            batch.exclusive = plan
        if command is None and args[0].upper() in _HTTP_MARKERS:
            self._report_protocol_error("the client sent an HTTP request")
            session.closing = True
            self.abort()

    async def _complete_plan(self, command: CommandSpec | None, pending: PendingPlan) -> None:
        """Wait for the plan of ``command``, and then start a new batch with it."""
        self._save_plan(command, await _or_error_reply(pending.steps()))
        self._backend.call_soon(self._resume_after_pause)

    def _wait_for_unpause(self, pause: Pause, commands: list[list[bytes]]) -> None:
        """Retry ``commands`` when the ``CLIENT PAUSE`` ends or their deadline passes."""
        self._commands = commands
        if self.disconnected and self.transport is not None:
            self.transport.close()
        else:
            pause.wait(self._resume_after_pause, self._context.deadline - self._started_at)

    def _defer_for_acls(self, args: list[bytes]) -> bool:
        """Return True if the command must now wait for a current user table."""
        command = TABLE.get(args[0].upper())
        if command is None or not permissions.requires_current_acls(command, args):
            return self.access.wait_until_current(
                False, self._context.deadline, self._resume_after_pause
            )
        return not self.disconnected and self.access.wait_until_current(
            True, self._context.deadline, self._resume_after_acls
        )

    def _resume_after_acls(self) -> None:
        # The client may have retried on another node, so make its commands time out.
        if self.disconnected:
            self.arrival.since -= self.session.timeout_s
        self._resume_after_pause()

    def _resume_after_pause(self) -> None:
        self.busy = False
        self.resume_processing()

    def _report_protocol_error(self, reason: str) -> None:
        self._backend.context.clients.log_protocol_error("resp", reason, self.address, self.now())

    # -- commands that run exclusively

    async def _run_exclusive(self, plan: Plan) -> None:
        """Run ``plan``, and each plan that it returns, until one is a reply or an ``OpsPlan``."""
        try:
            while not isinstance(plan, (bytes, OpsPlan)):
                plan = await _or_error_reply(self._next_plan(plan))
        except _Disconnected:
            self._release_context()
            return
        if isinstance(plan, bytes):
            self._finish_exclusive(plan)
        else:
            self._replies = [OpsPlan(plan.ops, _render_nothing) if self._muted else plan]
            self._submit_batch(plan.ops, self.session.read_only)

    def _next_plan(
        self, plan: Steps | PendingPlan | SequencedPlan | Publication
    ) -> Awaitable[Plan]:
        if callable(plan):
            return plan()
        if isinstance(plan, PendingPlan):
            return plan.steps()
        if isinstance(plan, SequencedPlan):
            return run_atomically(self.session, plan.plan)
        return _publish(self.session, [(plan, False)])

    def _finish_exclusive(self, reply: bytes) -> None:
        self.account.end_turn(len(reply))
        if reply.startswith(TIMEOUT_ERRORS):
            # The successful steps of a failed command do not restart its pipeline's timeout.
            now = self.now()
            deadline = self.session.deadline(self.arrival.begin(now)) + self.session.blocked_s
            if is_near_deadline(deadline - now, self.session.timeout_s):
                self._context.deadline = now
        if type(reply) is Confirmations:
            self._replies = [bytes(reply)]
        else:
            self._replies = [b"" if self._muted else reply]
        self._finish(())
        if self in self._budget.responses.held:
            self.account.report()  # the next client's turn may have come

    # -- the steps of a multi-step command, which ``Session`` documents

    def submit(self, ops: Sequence[Read | Write]) -> Awaitable[Sequence[Result]]:
        stale = self.session.read_only
        submit = partial(self._backend.submit, self._context, ops, stale=stale, slots=self._slots)
        return self._run_step(submit, ops, reads=isinstance(ops[0], Read))

    def submit_to_arcs(
        self, op: Read | Write, arcs: Sequence[Arc], halve: bool
    ) -> Awaitable[Sequence[Result]]:
        stale = self.session.read_only
        submit = partial(
            self._backend.submit_to_arcs, self._context, op, arcs, stale=stale, halve=halve
        )
        return self._run_step(submit, (op,), reads=isinstance(op, Read))

    def submit_across_groups(
        self, op: Atomic | Packed, fall_back: bool
    ) -> Awaitable[Sequence[Result]]:
        if isinstance(op, Packed):
            submit = partial(self._backend.service.sequence, self._context, (op,))
        else:
            submit = partial(
                self._backend.service.atomically, self._context, op, fall_back=fall_back
            )
        return self._run_step(submit, (op,), reads=False)

    async def _run_step(
        self, submit: Callable[[FinishCallback], None], ops: Sequence[Read | Write], *, reads: bool
    ) -> Sequence[Result]:
        """Call ``submit``, which submits ``ops``, and return the results in a later tick.

        A disconnect cancels waiting operations only if no earlier step may have written. The
        command then continues after a write, but ends with ``_Disconnected`` after a read.
        """
        reply: Reply[Sequence[Result]] = Reply()
        submit(reply)
        if type(ops[0]) is Scan:
            self._scan_reply = reply
            if self.transport is None:
                self._abandon_scan()
        results = await reply
        self._scan_reply = None

        if not reads:
            record_outcomes(self.session, ops, results)
        elif self.transport is None:
            raise _Disconnected
        if self._maybe_applied or not reads:
            results = mark_indeterminate(results, self._maybe_applied)
            if any(each.status not in _WITHOUT_EFFECT for each in results):
                self._maybe_applied = True
                self._context = self._context.shielded()
        await self.session.next_tick()
        self._set_next_deadline(results)
        return results

    def _abandon_scan(self) -> None:
        """End a lost client's wait for a ``Scan`` at once, to free the keys collected so far."""
        if self._scan_reply is not None:
            self._scan_reply(())

    async def wait(self, begin: Callable[[float, FinishCallback], object]) -> Sequence[Result]:
        reply: Reply[Sequence[Result]] = Reply()
        # The command must not continue inside the component that calls ``finish``.
        finish: Any = partial(self._backend.call_soon, reply)
        begin(self._context.deadline if self._expired else self.session.deadline(), finish)
        results = await reply
        self._set_next_deadline(results)
        return results

    async def sleep(self, seconds: float) -> None:
        self._started_at += seconds  # exclude the delay from the slow log
        elapsed: Reply[None] = Reply()
        self._backend.call_later(seconds, elapsed)
        await elapsed

    def extend_deadline(self) -> None:
        """Restart the command's timeout, within ``max_extension_s`` of its start."""
        limit = self._started_at + self._backend.limits.max_extension_s
        if not self._expired and self.now() < limit:
            self._context.restart(self.now())

    def _set_next_deadline(self, results: Sequence[Result]) -> None:
        """Restart the timeout after a step, unless it or an earlier command has timed out."""
        if self._expired or not results:
            return
        if not any(each.status in TIMEOUTS for each in results):
            self._context.restart(self.now())
        elif self._context.reached_deadline(self.now(), results):
            self._context.deadline = self.now()

    # -- from results to replies

    @property
    def _resubmits(self) -> bool:
        """Key tracking and an ``InternalClient``'s reply limit would miss resubmitted commands."""
        return self.session.tracker is None and self.allowance is None

    def resubmit(self, replies: list[PendingReply]) -> None:
        """Resubmit the ``PIPELINE_FULL`` operations, now that the earlier replies are written."""
        backend = self._backend
        context = self.begin_request(self.now(), self.session.timeout_s)
        context.resubmits = True
        ops = [op for reply in replies for op in reply.returned]

        def finish(results: Sequence[Result]) -> None:
            self._restart_timeout(context, results)
            rest = iter(results)
            for reply in replies:
                reply.complete(rest)
                reply.record_messages(self.session)
            record_outcomes(self.session, ops, results)
            self._reply_after_outcomes([], self.reply)

        self.busy = True
        self.access.check_lease()
        if all(len({*self._slots.groups_of(all_keys(op))}) <= 1 for op in ops):
            backend.submit(context, ops, finish, slots=self._slots)
        else:
            backend.service.sequence(context, ops, finish)

    def _restart_timeout(self, context: RequestContext, results: Sequence[Result]) -> None:
        """Restart the timeout of the pending commands, unless ``results`` came at the deadline."""
        if not context.reached_deadline(self.now(), results):
            self.arrival.reset()

    def _finish(self, results: Sequence[Result]) -> None:
        """Send the replies of the current batch, given the results of its operations."""
        backend = self._backend
        now = self.now()
        seconds = now - self._started_at - self.session.blocked_s
        self.session.blocked_s = 0.0
        self._restart_timeout(self._context, results)
        self._release_context()
        if self.revoked:
            self._check_pushes()  # the command may have subscribed since the revocation
        for name, count in self._counts.items():
            backend.counters.observe(name, seconds, count)
        if self._batch:
            backend.shared(SlowLog).add(self._batch[0], len(self._batch) - 1, seconds, self.session)
        send: _SendReplies = self.reply
        if self.session.tracker is not None:
            send = partial(self._reply_with_invalidations, self._replies, results)
        replies: list[bytes | PendingReply] = []
        offset = 0
        resubmits = self._context.pipeline_full and self._resubmits
        for reply in self._replies:
            if isinstance(reply, bytes):
                failed = reply[:1] == b"-"
                replies.append(_record_error(reply, backend, self.allowance) if failed else reply)
            else:
                first, offset = offset, offset + len(reply.ops)
                pending = PendingReply(reply, results[first:offset], backend, self.allowance)
                if reply.ops and type(reply.ops[0]) in MAY_HOLD_SCRIPTS:
                    record_outcomes(self.session, reply.ops, results[first:offset])
                    pending.record_messages(self.session)
                if resubmits:
                    pending.wait_for_returned()
                replies.append(pending)
        self._batch = []
        self._counts = {}
        self._replies = []
        self._maybe_applied = False
        if not self._commands:
            self.session.argv_bytes = 0
        self.session.working_bytes = 0
        self._reply_after_outcomes(replies, send)
        if self.session.memory_bytes >= ACCOUNTING_BYTES:
            self.account.report()

    def _reply_with_invalidations(
        self,
        plans: Sequence[bytes | OpsPlan],
        results: Sequence[Result],
        replies: list[bytes | PendingReply],
    ) -> None:
        """Send ``replies`` and the ``CLIENT TRACKING`` invalidations that must follow them.

        The commands count as in progress until this call, so that no invalidation overtakes a reply
        that waits for Pub/Sub messages to be published.
        """
        if (tracker := self.session.tracker) is not None:
            ops = (op for plan in plans if isinstance(plan, OpsPlan) for op in plan.ops)
            for position, message in reversed(tracker.after_commands(ops, results).items()):
                replies.insert(position + 1, message)
        self.reply(replies)

    def _reply_after_outcomes(
        self, replies: list[bytes | PendingReply], send: _SendReplies
    ) -> None:
        """Publish the messages of the client's committed scripts, then send ``replies``."""
        if self.session.script_outcomes:
            self.busy = True
            start(self._complete_outcomes(replies, send))
        else:
            send(replies)

    async def _complete_outcomes(
        self, replies: list[bytes | PendingReply], send: _SendReplies
    ) -> None:
        self._expired = False  # the messages of an applied write get a timeout of their own
        await _or_error_reply(complete_outcomes(self.session))
        send(replies)

    def hold_replies(self) -> None:
        """Delay the fast path's replies until the scripts' messages have been published."""
        if not self.busy:
            self.busy = True
            self.fastpath_eligible = False
            self._backend.call_soon(self._reply_after_outcomes, [], self.reply)
