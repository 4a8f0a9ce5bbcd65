"""The execution of scripts on the node that evaluates them: the leader of their keys, or the
sequencer if they use several groups.

``redis.call`` evaluates a command directly on the ``Overlay``, so a script sees its own writes and
those of the operations before it. C parses and renders the commands that the fast path supports
(``native/protocol/script_calls.h``).
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from functools import partial
from typing import Any, Final

from raftcache.cache.commands.rendering import join_chunks
from raftcache.cache.commands.spec import TABLE, CommandSpec
from raftcache.cache.engine.fiber import checkpoint, wait
from raftcache.cache.engine.overlay import Overlay
from raftcache.cache.engine.reply_limit import REPLY_TOO_LARGE
from raftcache.cache.errors import CrossGroupError, LimitError, RedisError
from raftcache.cache.ops import Eval, Read, Result, Status
from raftcache.cache.types.meter import charge
from raftcache.cluster.messages import Publication
from raftcache.cluster.pubsub.subscriptions import MESSAGE_BYTES
from raftcache.native import ENABLED, core
from raftcache.runtime.buggify import buggify
from raftcache.server.acl.rules import unpack
from raftcache.server.acl.user import DEFAULT_USER
from raftcache.server.resp import permissions
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.admin.unsupported import unsupported_hint
from raftcache.server.resp.plans import DeferredPlan, InGroups, OpsPlan
from raftcache.server.resp.replies import OK, array, bulk, error, integer
from raftcache.server.resp.scripting.keyspace import KEYSPACE_COMMANDS, KeyspaceView
from raftcache.server.resp.scripting.outcomes import Outcome
from raftcache.server.resp.scripting.runner import ACL_CHECK, POLL, CompileError, LuaRunner
from raftcache.server.resp.scripting.scripts import library_script, parse_script
from raftcache.server.resp.scripting.time_limit import TimeLimit
from raftcache.server.resp.session import Session

MAX_DENIALS: Final = 16
"""Maximum number of denials per script call that are recorded in ``ACL LOG``."""
CALLS_PER_CHECKPOINT: Final = 32
"""Number of commands after which a script checks its key limit, and lets the event loop run if the
iteration's time is used up.
"""
_UNKNOWN_COMMAND: Final = "ERR Unknown Redis command called from script"
_WRONG_ARITY: Final = "ERR Wrong number of args calling Redis command from script"
_NOT_ALLOWED: Final = "ERR This Redis command is not allowed from script"
_READ_ONLY: Final = "ERR Write commands are not allowed from read-only scripts."
_NOT_APPLIED: Final = "it was not applied"
_NO_SOURCE: Final = Result(
    Status.LIMIT_EXCEEDED,
    value=b"TRYAGAIN The leader could not fetch the script from the client's node; the script was"
    b" not applied",
)

# Module-level aliases: looking up an enum member is about 10 times slower.
_OK: Final = Status.OK


class ScriptExecutor:
    """A node's implementation of ``Overlay.run_script``."""

    def __init__(self, backend: Backend) -> None:
        self._backend, self._store = backend, backend.service.scripts
        self._runner = backend.shared(LuaRunner)
        self._max_reply_bytes = backend.limits.max_payload_bytes
        self._idle: ScriptCommands | None = None
        """An instance for the next script. Scripts of several groups may be in progress at once."""

    def run(self, op: Eval, overlay: Overlay) -> Result:
        """Run a script on ``overlay``, in a fiber, and return its result.

        Raises:
            LimitError: The script exceeded a limit. The overlay rolls it back.
            KeyLockedError, CrossGroupError: See ``Overlay.evaluate``.
        """
        commands, self._idle = self._idle or ScriptCommands(self._backend), None
        commands.begin(op, overlay)
        try:
            reply = self._run_script(op, commands) if op.sha else commands.run_alone()
            if reply is None:
                return _NO_SOURCE
            if len(reply) > self._max_reply_bytes:
                raise LimitError((REPLY_TOO_LARGE.value or b"").decode())
            return commands.result(reply)
        finally:
            commands.end()
            self._idle = commands

    def _run_script(self, op: Eval, commands: ScriptCommands) -> bytes | None:
        """Return the reply of the script, or None if its source code is not available."""
        source = self._store.available(op.sha)
        if buggify("script source fetched again") and op.node != self._backend.service.name:
            source = None
        code: bytes | None = source and source.code
        if code is None:
            code = wait(partial(self._store.fetch, op.node, op.sha), idle=True)
        if code is None:
            return None
        if op.function:
            script = library_script(code, op.function, op.read_only)
        else:
            script = parse_script(code, op.sha)
            commands.read_only |= script.read_only
        try:
            return self._runner.run(
                script, [*op.keys], [*op.args], op.resp3, commands, isolated=bool(op.user)
            )
        except CompileError as exc:
            return error(str(exc))
        except LimitError as exc:
            text = str(exc)
        raise LimitError(text if _NOT_APPLIED in text else f"{text}; the script was not applied")


class _ScriptSession(Session):
    """The session of a running script, for which time stands still."""

    __slots__ = ("now_ms",)
    now_ms: int
    """The Unix time of the evaluation."""

    def wall(self) -> float:
        return self.now_ms / 1000


class ScriptCommands:
    """The executor of the commands that a script calls. Implements ``runner.ScriptHost``."""

    _op: Eval
    _overlay: Overlay

    def __init__(self, backend: Backend) -> None:
        self._backend, self._limits = backend, backend.limits
        self._session = _ScriptSession(backend)
        self._max_memory, self._max_keys = (
            self._limits.max_script_memory,
            self._limits.max_script_keys,
        )
        self._max_published = self._limits.max_payload_bytes // 2
        self._max_key_bytes, self._max_value_bytes = backend.max_key_bytes, backend.max_value_bytes

    def begin(self, op: Eval, overlay: Overlay) -> None:
        """Prepare for the script ``op``."""
        self._op, self._overlay, self.read_only = op, overlay, op.read_only
        self._savepoint = overlay.script_savepoint
        self._session.effective_user = unpack(op.user) if op.user else DEFAULT_USER
        self._native = ENABLED and not (op.user or overlay.all_groups)
        """Whether C may run commands. It checks neither permissions nor the groups of keys."""
        self._session.now_ms = overlay.cache.time_ms + overlay.cache.epoch_ms
        self._last_key = overlay.keys_used + self._max_keys
        """The highest value of ``Overlay.keys_used`` that the script may cause."""
        self._declared = frozenset(op.keys) if overlay.all_groups else ()
        self._reset()

    def _reset(self) -> None:
        op, overlay = self._op, self._overlay
        self._session.database = op.database
        self._outcome: Outcome | None = None
        self._calls = self._published = 0
        self._time_limit: TimeLimit | None = None
        self._max_written = overlay.written + self._max_memory
        self._crosses = False
        """Whether the script has used an undeclared key of another group, or the whole keyspace."""

    def restart(self) -> None:
        """Roll back the effects of all calls, because the script is about to run again."""
        self._overlay.roll_back(self._savepoint)
        self._reset()

    def result(self, reply: bytes) -> Result:
        """Return the result of the script, whose reply is ``reply``."""
        self._check_limits()
        learned = int(self._crosses != self._op.crosses_groups)
        if self._outcome is None:
            return Result(_OK, 0, reply, -1, 0, learned)
        return Result(_OK, 0, reply, number=learned, parts=self._outcome.to_parts())

    def end(self) -> None:
        """Release the references to the script and its overlay."""
        del self._op, self._overlay, self._savepoint, self._declared
        self._outcome = self._time_limit = None

    def run_alone(self) -> bytes:
        """Run the single command of an ``Eval`` without a script, and return its reply."""
        try:
            return self.call(3 if self._op.resp3 else 2, [*self._op.args])
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))

    # -- commands

    def call(self, version: int, args: list[bytes], /) -> bytes:
        """Run a command for the script, and return its reply. See ``ScriptHost.call``."""
        if version <= ACL_CHECK:
            return self._check_time() if version == POLL else self._acl_check(args)
        overlay, session = self._overlay, self._session
        self._calls += 1
        if not self._calls % CALLS_PER_CHECKPOINT:
            self._check_limits()
            checkpoint()
        outcome = None
        if self._native:
            outcome = core.call_command(
                overlay.evaluate, args, version == 3, session.database, self.read_only,
                self._max_key_bytes, self._max_value_bytes,
            )  # fmt: skip
        reply = outcome if type(outcome) is bytes else self._call_in_python(version, args, outcome)
        if overlay.written > self._max_written:
            self._check_limits()
        return reply

    def _call_in_python(
        self, version: int, args: list[bytes], results: Sequence[Result] | None
    ) -> bytes:
        """Run a command, and return its reply.

        Args:
            results: The results of the command's operations, if they have been evaluated.
        """
        self._session.resp3 = version == 3
        spec = self._check(args)
        if not (spec.keys_at[0] or spec.kind):
            return self._run_keyless(spec, args)
        plan = spec.plan(self._session, args)
        if type(plan) is not OpsPlan:  # a subcommand without keys, such as ``OBJECT HELP``
            return self._run_plan(plan)
        reply = plan.render(results or [*map(self._overlay.evaluate, plan.ops)])
        if type(reply) is bytes:
            return reply
        joined = join_chunks(reply)
        charge(0, len(joined))  # a long value, which other clients receive without a copy
        return joined

    def _check(self, args: list[bytes]) -> CommandSpec:
        """Return the command that ``args`` invokes, if the script may run it.

        Raises:
            RedisError: The command is unknown, invalid or not allowed.
        """
        session, spec = self._session, TABLE.get(args[0].upper())
        if spec is None:
            raise RedisError(_UNKNOWN_COMMAND + unsupported_hint(args[0]))
        if not spec.accepts(len(args)):
            raise RedisError(_WRONG_ARITY)
        if "noscript" in spec.flags:
            raise RedisError(_NOT_ALLOWED)
        if self.read_only and spec.writes:
            raise RedisError(_READ_ONLY)
        try:
            spec.check_subcommand(args)
        except RedisError as exc:
            text = _WRONG_ARITY if "wrong number" in str(exc) else _UNKNOWN_COMMAND
            raise RedisError(text) from None
        keys = spec.check_lengths(session, args)
        if spec.cluster_version:
            self._require_cluster_version(spec)
        if denial := permissions.denial_of(session.user, spec, args, session.database):
            if len(self._record().denials) < MAX_DENIALS:
                self._record().denials.append(denial)
            text = permissions.denial_message(session.user, denial)
            raise RedisError(f"ERR ACL failure in script: {text}")
        if self._overlay.all_groups and not self._crosses:
            undeclared = [key for key in keys if key not in self._declared]
            self._crosses = not self._backend.in_one_group([self._op.key, *undeclared])
        return spec

    def _require_cluster_version(self, spec: CommandSpec) -> None:
        """Raise ``RedisError`` unless the cluster supports the command. A node that has just
        started first waits until it knows the cluster version.
        """
        for seconds in self._backend.wait_for_cluster_version():
            wait(partial(self._sleep, seconds))
        self._backend.require_cluster_version(spec.cluster_version, spec.name)

    def _sleep(self, seconds: float, finish: Any) -> None:
        self._backend.call_later(seconds, finish, None)

    def _acl_check(self, args: list[bytes]) -> bytes:
        """Return the reply to ``redis.acl_check_cmd``."""
        session, spec = self._session, TABLE.get(args[0].upper())
        if spec is None or not spec.accepts(len(args)):
            raise RedisError("ERR Invalid command passed to redis.acl_check_cmd()")
        spec.check_subcommand(args)
        spec.check_lengths(session, args)
        return integer(permissions.denial_of(session.user, spec, args, session.database) is None)

    def _run_keyless(self, spec: CommandSpec, args: list[bytes]) -> bytes:
        """Run a command without keys."""
        if spec.name == "time":
            return self._time()
        try:
            if spec.name in KEYSPACE_COMMANDS:
                return self._run_on_keyspace(spec, args)
            return self._run_plan(spec.plan(self._session, args))
        finally:
            checkpoint()

    def _time(self) -> bytes:
        """Return the reply to ``TIME``: the time at which all of the script's commands run."""
        seconds, milliseconds = divmod(self._session.now_ms, 1000)
        return array((bulk(b"%d" % seconds), bulk(b"%d" % (milliseconds * 1000))))

    def _run_plan(self, plan: Any) -> bytes:
        """Return the reply of a command that does not consist of operations on keys."""
        self._session.cluster_aware = False  # topology commands set this flag
        if isinstance(plan, Generator):
            plan = self._run_steps(plan)
        if isinstance(plan, Publication):
            self._record().messages.append(plan)
            self._published += MESSAGE_BYTES + len(plan.channel) + len(plan.data)
            self._check_limits()
            return integer(self._backend.service.channels.receivers(plan))
        if not isinstance(plan, bytes):
            raise RedisError(_NOT_ALLOWED)
        return plan

    def _run_steps(self, steps: Generator[Any, Any, Any]) -> Any:
        """Run a multi-step command that only reads, such as ``PUBSUB``, and return its plan."""
        results: Sequence[Result] | None = None
        while True:
            try:
                step = steps.send(results)
            except StopIteration as end:
                return end.value
            if isinstance(step, DeferredPlan):
                results = wait(partial(step.begin, self._backend.deadline()))
            elif isinstance(step, InGroups) and isinstance(step.op, Read):
                results = self._keyspace().read(step.op, step.groups)
            elif step is None:
                checkpoint()
                results = ()
            else:
                raise RedisError(_NOT_ALLOWED)

    def _run_on_keyspace(self, spec: CommandSpec, args: list[bytes]) -> bytes:
        reply = KEYSPACE_COMMANDS[spec.name](self._keyspace(), args)
        database = -1 if spec.name == "flushall" else self._session.database
        if spec.writes and database not in self._record().flushed:
            self._record().flushed.append(database)
        return reply

    def _keyspace(self) -> KeyspaceView:
        if not self._overlay.all_groups:
            raise CrossGroupError(self._op.key)
        self._crosses = True
        self._overlay.unlock()
        return KeyspaceView(self._session, self._overlay, self._check_limits)

    # -- bookkeeping

    def _record(self) -> Outcome:
        if self._outcome is None:
            self._outcome = Outcome()
        return self._outcome

    def _check_time(self) -> bytes:
        """Raise ``LimitError`` if the script has run for too long, and return ``OK`` otherwise.

        The time counts from the first check, so that a short script does not read the clock.
        """
        now, keys = self._backend.now(), self._overlay.keys_used
        if self._time_limit is None:
            self._time_limit = TimeLimit(self._limits, now, keys, self._count_elements)
        self._time_limit.check(now, keys, self._calls)
        return OK

    def _count_elements(self) -> int:
        return len(self._op.keys) + len(self._op.args) + self._overlay.count_elements()

    def _check_limits(self) -> None:
        """Raise ``LimitError`` if the script has exceeded a limit on its effects."""
        overlay = self._overlay
        if overlay.written > self._max_written:
            reason = "wrote more than max_script_memory allows"
        elif overlay.keys_used > self._last_key:
            reason = f"used more than {self._max_keys} keys (max_script_keys)"
        elif self._published > self._max_published:
            reason = "published more than 50% of max_batch_bytes"
        else:
            return
        raise LimitError(f"ERR the script {reason}; {_NOT_APPLIED}")
