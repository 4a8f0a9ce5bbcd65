"""A few Redis commands of an HTTP client that run as one batch, without a RESP connection.

They are planned and rendered by the same handlers, in a session that lasts for this one request.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.ops import Read, Result, Write
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server import dispatch
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.slowlog import SlowLog
from raftcache.compat.redis.server.connection import PendingReply, ReplyAllowance
from raftcache.compat.redis.server.plans import OpsPlan
from raftcache.compat.redis.server.replies import RedisError, join_chunks
from raftcache.compat.redis.server.session import Session
from raftcache.server.net.connection import ClientConnection
from raftcache.server.net.memory_budget import MIN_PIPELINE_READS

MAX_COMMANDS: Final = MIN_PIPELINE_READS
"""A connection may split a longer pipeline, to bound the memory of its replies."""


class DirectCommands:
    __slots__ = ("_client", "_commands", "_names", "_plans", "_session", "_started", "ops")

    def __init__(
        self, backend: Backend, client: ClientConnection, commands: list[list[bytes]]
    ) -> None:
        assert client.identity.user is not None
        self._client = client
        self._commands = commands
        self._session = Session(backend)
        self._session.effective_user = client.identity.user
        self._session.resp3 = True
        self._started = client.now()
        self._names: list[str] = []
        self._plans: list[OpsPlan] = []
        self.ops: list[Read | Write] = []

    @property
    def is_evaluated(self) -> bool:
        return any(map(needs_evaluation, self.ops))

    def plan(self, *, atomic: bool) -> bool:
        """Plan the commands without side effects. Return False if they need a connection.

        If ``atomic``, the user must be allowed to run transactions.
        """
        session = self._session
        if session.backend.monitors is not None or session.backend.pause is not None:
            return False
        if not all(map(self._admit, self._commands)):
            return False
        if atomic:
            self._names += "multi", "exec"
            plans = [dispatch.plan_exec(session, [[b"MULTI"], *self._commands, [b"EXEC"]])]
        else:
            plans = [dispatch.plan(session, args)[1] for args in self._commands]
        for plan in plans:
            if type(plan) is not OpsPlan or plan.confined or not plan.ops:
                return False
            self._plans.append(plan)
            self.ops += plan.ops
        return True

    def _admit(self, args: list[bytes]) -> bool:
        session = self._session
        command = TABLE.get(args[0].upper())
        # The messages of a script pass through a connection, and so does the audit of a denial.
        if command is None or command.group == "scripting" or not dispatch.can_plan_early(command):
            return False
        self._names.append(command.name)
        return session.user.unrestricted or dispatch.is_allowed(session, command, args)

    def _split(self, results: Sequence[Result]) -> Iterator[tuple[OpsPlan, Sequence[Result]]]:
        start = 0
        for plan in self._plans:
            yield plan, results[start : start + len(plan.ops)]
            start += len(plan.ops)

    def replies_fit(self, results: Sequence[Result], max_bytes: int) -> bool:
        """Return whether the replies are short. That of ``STRLEN`` is, even for a large value."""
        if total_value_bytes(results) <= max_bytes:
            return True
        for plan, own in self._split(results):
            with suppress(RedisError):
                reply = plan.render(own)
                max_bytes -= len(reply) if isinstance(reply, bytes) else sum(map(len, reply))
            if max_bytes < 0:
                return False
        return True

    def finish(self, results: Sequence[Result]) -> tuple[bytes, str]:
        """Count the commands, and return their RESP3 replies and the kind of the first error.

        A transaction has only the reply to ``EXEC``.
        """
        session = self._session
        backend = session.backend
        seconds = backend.now() - self._started
        for name in self._names:
            backend.counters.observe(name, seconds)
        log = backend.shared(SlowLog)
        if seconds >= log.slower_than_s:
            session.address = self._client.address
            log.add(self._commands[0], len(self._commands) - 1, seconds, session)
        allowance = ReplyAllowance(session.limits)
        replies = []
        for plan, own in self._split(results):
            replies.append(join_chunks(PendingReply(plan, own, backend, allowance).render()))
            allowance.remaining -= len(replies[-1])
        return b"".join(replies), allowance.first_error
