"""Execution of Redis commands on a bare ``Machine``, without a node."""

from itertools import count
from types import SimpleNamespace
from typing import Any

from raftcache.cache import Machine
from raftcache.cache.errors import RedisError
from raftcache.cache.ops import LogCommand, Op, Result, Status
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec, operation_for
from raftcache.compat.redis.commands.plans import OpsPlan
from raftcache.compat.redis.commands.rendering import checked
from tests.support.cache.overlay import apply

CLOCK_ORIGIN_MS = 1_800_000_000_000


class Server:
    """A state machine with a manual clock. Its Unix time is ``clock_origin_ms + time_ms``."""

    def __init__(self, machine: Machine | None = None, resp3: bool = False) -> None:
        self.machine = machine or Machine()
        self.resp3 = resp3
        self.time_ms = max(1000, self.machine.time_ms)
        self.clock_origin_ms = CLOCK_ORIGIN_MS
        self._seeds = count(1)

    def apply(self, op: Op) -> Result:
        """Apply an operation in its own log entry and return the result."""
        return apply(
            self.machine, LogCommand(self.time_ms, (), (op,), clock_origin_ms=self.clock_origin_ms)
        )[0]

    def call(self, *argv: bytes | str | float) -> bytes:
        """Execute a declared command and return the encoded reply."""
        name, *args = (arg if isinstance(arg, bytes) else str(arg).encode() for arg in argv)
        declaration = COMMANDS_BY_NAME[name.decode().lower()]
        if not declaration.accepts(len(argv)):
            return b"-ERR wrong number of arguments for '%b' command\r\n" % name.lower()
        try:
            if declaration.kind in (None, bytes) and not declaration.writes:
                return self._plan_and_apply(declaration, [name, *args])
            result = self.apply(operation_for(declaration, args, 0, self.resp3, next(self._seeds)))
            if result.status is Status.LIMIT_EXCEEDED:
                checked(result)
        except RedisError as error:
            return b"-%b\r\n" % str(error).encode()
        if result.status is Status.PRECONDITION_FAILED:
            return b"-%b\r\n" % (result.value or b"").replace(b"\r", b" ").replace(b"\n", b" ")
        assert result.value is not None, f"{result.status.name}: {argv}"
        return result.value

    def _plan_and_apply(self, declaration: CommandSpec, args: list[bytes]) -> bytes:
        """Apply the operations that a command submits, and render its reply as a node does."""
        caller: Any = SimpleNamespace(database=0, resp3=self.resp3, in_transaction=False)
        plan: OpsPlan = declaration.plan(caller, args)
        return plan.reply([*map(self.apply, plan.ops)])
