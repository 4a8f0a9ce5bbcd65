"""Python side of the C fast path for RESP (``native/compat/resp.c``).

The C extension parses common commands and batches them. For other commands that can join such a
batch, it calls back into Python to obtain their operations and to encode their replies.
"""

from typing import Any, ClassVar, Final

from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.memory_errors import MEMORY_ERRORS
from raftcache.cache.ops import Result, Status
from raftcache.cache.types.collection import Collection
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec
from raftcache.compat.redis.scripting.outcomes import MAY_HOLD_SCRIPTS, record_outcomes
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.slowlog import SlowLog
from raftcache.compat.redis.server.commands.transactions import plan_for_reply, standalone
from raftcache.compat.redis.server.connection import Connection, PendingReply, PlannedCommand
from raftcache.compat.redis.server.parser import Parser
from raftcache.compat.redis.server.plans import OpsPlan
from raftcache.compat.redis.server.replies import FAILURES, OK, QUEUED, Rendered, join_chunks
from raftcache.native import core
from raftcache.server.net.fastpath import Deferred, FastPath

DEFERRED_BYTES: Final = 16 * 1024
"""Larger replies are rendered lazily, because a pipeline could copy 1,000 values at once."""


def _is_plain_call(command: CommandSpec) -> bool:
    """Return whether C can build the operation from only the name, key and arguments."""
    return (
        command.kind is not None
        and issubclass(command.kind, Collection)
        and command.values == 2
        and (command.arity > 0 or command.max_args > core.MAX_CALL_ARGS)
        and not (command.random or command.subcommands or command.any_key)
        and not (command.cluster_version or command.cross_group)
    )


for _command in filter(_is_plain_call, TABLE.values()):
    core.declare_command(_command.name, _command.arity, _command.writes)


def _defer_if_needed(pending: PendingReply) -> Deferred | None:
    return (b"", pending, b"") if pending.unfinished or pending.weight > DEFERRED_BYTES else None


class RedisFastPath(FastPath):
    """The fast path shared by all Redis clients of a node."""

    RESUBMITS = True
    HANDLED: ClassVar = {
        "default_timeout": "Backend.deadline Session.__init__",
        "max_key_bytes": "CommandSpec.check_lengths",
        "max_response_bytes": "mget _combine_plans",
        "max_staleness_s": "Backend.submit",
        "max_value_bytes": "check_value",
        "routed": "Session.admit",
    }
    IRRELEVANT: ClassVar = {
        "addresses": "Backend.addresses Backend.check_route",  # only for redirections
        "monitors": "plan",  # disables the fast path
        "rejected": "_check_connection_slot",  # only beyond max_clients
        # Only for input above ``MAX_REDIS_INPUT_BYTES``, and commands that run in chunks:
        "max_command_bytes": "_enqueue _Planner.__init__ _LargeTransaction.add describe_size_limit",
        "max_batch_bytes": "Limits.max_payload_bytes",
        "max_key_bytes": "Limits.max_payload_bytes",
        "max_memory_clients": "Limits.max_command_bytes",
        "max_response_bytes": "_LargeTransaction.execute _run_in_chunks Limits.max_payload_bytes",
        "max_value_bytes": "Limits.max_payload_bytes",
        "sliced": "_LargeTransaction.execute",
        "_shared": "Backend.shared",
        "traces": "SlowLog.__init__",
    }

    def __init__(self, backend: Backend) -> None:
        super().__init__(backend.context)
        self._backend = backend
        # Leave ``UNAVAILABLE`` to Python, because ``Backend.record_error`` may append a reason, and
        # memory errors, because they name a group.
        self.native.errors = tuple(
            None if status in (Status.UNAVAILABLE, *MEMORY_ERRORS) else reply
            for status, reply in enumerate(FAILURES)
        )
        self.native.plan = Connection.plan
        self.native.render = self._render
        self.native.readonly_staleness_s = backend.max_staleness_s
        self.native.needs_evaluation = needs_evaluation
        self.native.known_versions = self._service.known_versions
        self.native.fall_back = self._fall_back_to_python

    def before_replies(self, callers: core.Callers) -> None:
        self._backend.counters.routed += callers.routed
        log = self._backend.shared(SlowLog)
        seconds = self.seconds
        if seconds >= log.slower_than_s and (summary := callers.summary()):
            connection, first, others = summary
            log.add(first, others, seconds, connection.session)

    def count(self, kind: int, count: int, seconds: float) -> None:
        counters = self._backend.counters
        names = core.REDIS_COMMANDS
        if kind < len(names):
            counters.observe(names[kind], seconds, count)
        else:
            counters.record_error(FAILURES[kind - len(names)] or b"", count)

    def render_reply(self, client: Any, text: bytes, results: list[Result]) -> bytes | Deferred:
        session = client.session
        calls = [(TABLE[args[0].upper()], args) for args in self._parse(text)]
        # For ``EXEC``, ``text`` contains the whole transaction, starting with ``MULTI``.
        ops_plan = (
            calls[0][0].plan(session, calls[0][1])
            if len(calls) == 1
            else plan_for_reply(session, calls)
        )
        assert isinstance(ops_plan, OpsPlan)
        pending = PendingReply(standalone(ops_plan), results, self._backend)
        pending.wait_for_returned()
        return _defer_if_needed(pending) or join_chunks(pending.render())

    # native="has_plain_reply"
    def _render(self, planned: PlannedCommand, results: list[Result]) -> Rendered | Deferred:
        """Encode the reply to a command that ``Connection.plan`` added to a fast-path batch."""
        counters = self._backend.counters
        names, ops_plan, client = planned
        for name in names:
            counters.observe(name, self.seconds)
        pending = PendingReply(ops_plan, results, self._backend)
        pending.wait_for_returned()
        if ops_plan.ops and type(ops_plan.ops[0]) in MAY_HOLD_SCRIPTS:
            record_outcomes(client.session, ops_plan.ops, results)
            pending.record_messages(client.session)
        reply: Rendered | Deferred
        if client.session.script_outcomes:
            client.hold_replies()
            reply = b"", pending, b""
        else:
            reply = _defer_if_needed(pending) or pending.render()
        if len(names) == 1:
            return reply
        queued = OK + QUEUED * (len(names) - 2)
        return queued + reply if isinstance(reply, bytes) else (queued + reply[0], *reply[1:])

    def _fall_back_to_python(self, client: Connection, text: bytes) -> None:
        """Return the commands in ``text`` to Python after a cross-group read has conflicted."""
        client.requeue(self._parse(text), self.deadline - self._timeout_s)

    def _parse(self, data: bytes) -> list[list[bytes]]:
        parser = Parser(self._backend.max_value_bytes, self._backend.max_command_bytes)
        parser.feed(data)
        commands = parser.commands()
        while parser.has_input:  # a transaction can have more arguments than one batch
            commands += parser.commands()
        return commands
