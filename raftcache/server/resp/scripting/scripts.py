"""``EVAL``, ``EVALSHA`` and ``SCRIPT``: atomic, linearizable Lua scripts.

The ``optimistic`` module runs a script and commits its effects. The log contains no scripts, so
replicas do not have to run them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import structlog

from raftcache.cache.commands.arguments import check_flush, integer_argument
from raftcache.cache.commands.plans import stored_key
from raftcache.cache.commands.spec import (
    MAX_ATOMIC_KEYS,
    MAX_NAMES,
    TABLE,
    CommandSpec,
)
from raftcache.cache.engine.draft import Workspace
from raftcache.cache.engine.fiber import Fiber
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Get, Status
from raftcache.cluster.messages import Publication
from raftcache.cluster.pubsub.subscriptions import MESSAGE_BYTES
from raftcache.server.resp import permissions
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.admin.unsupported import unsupported_hint
from raftcache.server.resp.commands.keyspace.scan import scan_options
from raftcache.server.resp.plans import Invocation, Job, JobBudget, OpsPlan, Plan
from raftcache.server.resp.replies import (
    OK,
    RedisError,
    array,
    bulk,
    error,
    integer,
)
from raftcache.server.resp.scripting import runner
from raftcache.server.resp.session import Session

_command = partial(CommandSpec, "scripting")
EVAL_FLAGS: Final = "noscript stale skip_monitor no_mandatory_keys movablekeys"
_FLAGS: Final = frozenset(
    (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
)
_UNKNOWN_COMMAND: Final = "ERR Unknown Redis command called from script"
_WRONG_ARITY: Final = "ERR Wrong number of args calling Redis command from script"
_NOT_ALLOWED: Final = "ERR This Redis command is not allowed from script"
_COMPILE_ERROR: Final = b"!-ERR Error compiling "
"""Prefix of the Lua worker's result for a script that fails to compile (see
``lua.Interpreter``).
"""
_LOG_LEVELS: Final = ("debug", "info", "info", "warning")
_ACL_CHECK: Final = 1
"""Request type with which the Lua worker performs the permission check of ``redis.acl_check_cmd``.

The type is the first item of a request (see ``lua.CallNode``). Types 2 and 3 run a command with
that RESP version.
"""
MAX_DENIALS: Final = 16
"""Maximum number of denials per script call that are recorded in ``ACL LOG``."""
MAX_PREFETCHED_VALUES: Final = 4
MAX_PREFETCHED_BYTES: Final = 1024
"""Limits on prefetching: the maximum number of values, and the maximum size of each value.

The values of a script's first keys are sent to the Lua worker along with the script. This saves a
round trip to the node if the script reads such a key with ``GET``.
"""
SHORT_SCRIPT_BYTES: Final = 2048
"""Maximum size of a script that is sent to the Lua worker along with the values of its first keys.

This prefetching helps short scripts, such as those for locks, which often start with ``GET``.
Longer ones rarely do.
"""
_MESSAGE_OVERHEAD_BYTES: Final = 1024 * 1024
"""Extra bytes allowed in a message from the Lua worker, for everything other than the values that
it carries.
"""

_log = structlog.get_logger("raftcache.scripts")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder().decode


class Script(NamedTuple):
    """The code and attributes of a script or function to run."""

    code: bytes
    """The source without its shebang line."""
    name: bytes
    """The script's SHA-1, or the name of the function to call. Empty when loading a library."""
    read_only: bool
    library: bool = False
    """Whether ``code`` is a Redis Function library rather than an ``EVAL`` script."""


class ScriptCall(Job):
    """An ``EVAL`` or ``EVALSHA`` command with ``count`` keys.

    The script's SHA-1 is looked up only when the command runs, because a script that was just
    loaded on another node may still be in transit.
    """

    def __init__(self, session: Session, args: list[bytes], count: int) -> None:
        self.names = args[3 : 3 + count]
        """The script's ``KEYS``: the key names without the database prefix."""
        self.declared = [stored_key(session.database, key) for key in self.names]
        super().__init__(self.declared)
        self.has_scripts, self.user = True, session.user
        self.calls = [Invocation(session.database, session.resp3, args)]
        self.database, self.resp3 = session.database, session.resp3
        self.arguments = args[3 + count :]
        self.read_only = args[0].lower().endswith(b"_ro")
        self._scripts = session.backend.shared(ScriptEngine)
        self._text, self._by_sha = args[1], args[0].lower().startswith(b"evalsha")

    async def run(self, state: Workspace, budget: JobBudget) -> bytes:
        try:
            return await self._execute(self._scripts, state, budget)
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))

    async def _execute(self, scripts: ScriptEngine, state: Workspace, budget: JobBudget) -> bytes:
        text = self._text
        script = (
            _parse_script(scripts.find(text), text.lower()) if self._by_sha else scripts.parse(text)
        )
        reply = b""
        try:
            reply = await scripts.run(script, self, state, budget)
        finally:
            if not self._by_sha and not reply.startswith(_COMPILE_ERROR):
                scripts.add(text)
        return reply.removeprefix(b"!")


class ScriptLoad(Job):
    """A ``SCRIPT LOAD`` command, which compiles the script in the Lua worker and caches it."""

    def __init__(self, scripts: ScriptEngine, source: bytes) -> None:
        super().__init__(())
        self.has_scripts = True
        self._scripts = scripts
        self._source = source

    async def run(self, state: Workspace, budget: JobBudget) -> bytes:
        try:
            return await self._scripts.load(self._source)
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))


class ScriptExists(Job):
    """A ``SCRIPT EXISTS`` command, which also sees scripts loaded earlier in the same
    transaction.
    """

    def __init__(self, scripts: ScriptEngine, shas: Sequence[bytes]) -> None:
        super().__init__(())
        self._scripts = scripts
        self._shas = shas

    def run(self, state: Workspace, budget: JobBudget) -> bytes:
        return array(integer(self._scripts.exists(sha)) for sha in self._shas)


class ScriptFlush(Job):
    """A ``SCRIPT FLUSH`` command.

    The flush is deferred until any enclosing transaction ends, because the transaction may be
    retried. The flush therefore also removes scripts that the transaction has loaded.
    """

    def __init__(self, scripts: ScriptEngine) -> None:
        super().__init__(())
        self._scripts = scripts

    def on_end(self, reply: bytes) -> None:
        """Flush the script cache."""
        self._scripts.flush()

    def run(self, state: Workspace, budget: JobBudget) -> bytes:
        """Return ``OK`` without flushing the script cache yet.

        This method may be called again if the enclosing transaction is retried, so ``on_end``
        performs the flush.
        """
        return OK


class ScriptEngine:
    """A node's script cache, and the worker process that runs scripts (see the ``lua`` module)."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._limits = backend.limits
        service = backend.service
        self._store = service.scripts
        self._runner = backend.shared(runner.LuaRunner)

    def find(self, sha: bytes) -> bytes:
        """Return the source of a script that was loaded on any node.

        Raises:
            RedisError: ``NOSCRIPT`` if the script is unknown.
        """
        source = self._store.find(sha.lower())
        if source is None:
            raise RedisError("NOSCRIPT No matching script. Please use EVAL.")
        return source

    def exists(self, sha: bytes) -> bool:
        """Return whether the script ``sha`` is cached."""
        return sha.lower() in self._store

    def flush(self) -> None:
        """Remove all scripts from the caches of all nodes."""
        self._store.flush()

    def parse(self, source: bytes) -> Script:
        """Parse a client's script, or raise ``RedisError`` if it is too large or malformed."""
        self.check_size(source)
        return _parse_script(source, _sha(source))

    def check_size(self, source: bytes) -> None:
        """Raise ``LimitError`` if ``source`` exceeds ``max_script_bytes``."""
        limit = self._limits.max_script_bytes
        if len(source) > limit:
            raise LimitError(
                f"ERR script of {len(source)} bytes exceeds max_script_bytes ({limit})"
            )

    def add(self, source: bytes) -> None:
        """Add a script to the caches of all nodes."""
        self._store.add(_sha(source), source)

    async def load(self, source: bytes) -> bytes:
        """Compile and cache a script, and return the reply to ``SCRIPT LOAD``."""
        reply = await self.compile(self.parse(source))
        if not reply.startswith(b"!"):
            self.add(source)
        return reply.removeprefix(b"!")

    async def compile(self, script: Script) -> bytes:
        """Compile a script in the Lua worker without running it.

        Returns:
            The script's SHA-1 as a RESP bulk string or, for a Redis Function library, its encoded
            list of functions. On failure, ``!`` followed by the RESP error reply.
        """
        return await self._run(script, (None, (), False), {}, lambda request: OK)

    async def run(
        self, script: Script, call: ScriptCall, state: Workspace, budget: JobBudget
    ) -> bytes:
        """Run a script in the Lua worker.

        The commands that the script calls are executed on ``state``, which holds local copies of
        the cache entries.

        Returns:
            The script's RESP reply. A compilation error is prefixed with ``!``.

        Raises:
            LimitError: The script or one of its commands exceeds a limit.
        """
        commands = ScriptCommands(self._backend, call, state, budget)
        commands.read_only |= script.read_only
        values: dict[bytes, bytes | None] = {}
        prefetched = (
            call.declared[:MAX_PREFETCHED_VALUES] if len(script.code) <= SHORT_SCRIPT_BYTES else ()
        )
        for name, key in zip(call.names, prefetched, strict=False):
            if permissions.denial_of(call.user, TABLE[b"GET"], [b"GET", name], call.database):
                continue
            if state.size([Get(key)]) <= MAX_PREFETCHED_BYTES:
                (found,) = state.run([Get(key)])
                if found.status is not Status.WRONG_TYPE:
                    values[name] = found.value
        call_args = (call.names, call.arguments, call.resp3)
        reply = await self._run(script, call_args, values, commands.handle_request)
        commands.raise_if_aborted()
        if reply.startswith(b"!") and not reply.startswith(_COMPILE_ERROR):
            raise LimitError(reply[2:-2].decode(errors="replace"))
        return reply

    async def _run(
        self,
        script: Script,
        call: tuple[Any, ...],
        values: dict[bytes, bytes | None],
        handle_request: Callable[[bytes], bytes],
    ) -> bytes:
        """Send a request to the Lua worker process, and return its result."""
        result = self._backend.service.runtime.future()

        def run() -> None:
            target, host = runner.Script(*script), _Host(handle_request)
            try:
                reply = self._runner.run(target, call[0], call[1], call[2], host, isolated=True)
            except RedisError as failure:
                reply = b"!" + error(str(failure))
            if not result.done():
                result.set_result(reply)

        fiber = Fiber(self._backend.tick, run)
        fiber.start()
        try:
            reply: bytes = await result
        finally:
            fiber.cancel()
        return reply


class _Host(NamedTuple):
    """A ``ScriptHost`` for a function that handles encoded requests."""

    handle_request: Callable[[bytes], bytes]

    def call(self, version: int, args: list[bytes], /) -> bytes:
        reply = self.handle_request(_encode([version, *args]))
        if not reply:
            raise LimitError("ERR the script was aborted")
        return reply

    def restart(self) -> None:
        raise NotImplementedError


class ScriptCommands:
    """The executor of the commands that a running script issues with ``redis.call``."""

    def __init__(
        self, backend: Backend, call: ScriptCall, state: Workspace, budget: JobBudget
    ) -> None:
        self._state, self._budget = state, budget
        self.read_only = call.read_only
        self._session = Session(backend)
        self._session.database, self._session.effective_user = call.database, call.user
        self._denials = call.denials = []
        self._limits = backend.limits
        self._written, self._commands = state.written, state.commands
        """The batch's totals of bytes written and commands run when this script started.

        Several scripts can run in one batch. Subtracting these baselines gives this script's own
        usage for its limit checks.
        """
        self._published = sum(MESSAGE_BYTES + len(x.channel) + len(x.data) for x in state.messages)
        """Total size of the Pub/Sub messages that this script or its transaction has published."""
        self._failure: Exception | None = None
        """The exception that aborted the script, if any. A ``LimitError`` is returned to the client
        as the script's error reply.
        """

    def raise_if_aborted(self) -> None:
        """Re-raise the exception, if any, that aborted the script while it was calling a command.

        The stored exception is cleared, because its traceback would form a reference cycle with
        this object.
        """
        failure, self._failure = self._failure, None
        try:
            if failure is not None:
                raise failure
        finally:
            del failure

    def handle_request(self, request: bytes) -> bytes:
        """Handle a request from the running script, and return the reply.

        ``lua.CallNode`` describes the request format.
        """
        try:
            version, *args = _decode(request)
            if version == 0:
                level, text = args
                getattr(_log, _LOG_LEVELS[int(level)])(
                    "script log message", text=text.decode(errors="replace")
                )
                return OK
            if version == _ACL_CHECK:
                return self._acl_check(args)
            self._session.resp3 = version == 3
            reply = self._command(args)
        except LimitError as exc:  # redis.pcall must not catch it
            self._failure = LimitError(f"{exc}; the script was not applied")
            return b""
        except RedisError as exc:
            return error(str(exc))
        except Exception as failure:  # internal error
            self._failure = failure
            return b""
        if exceeded := self._exceeded_limit():
            self._failure = LimitError(f"ERR the script {exceeded}; it was not applied")
            return b""
        return reply

    def _exceeded_limit(self) -> str | None:
        """Return a description of the limit that the script has exceeded, or None if it is within
        all limits.
        """
        state, max_keys = self._state, self._limits.max_script_keys
        if state.written - self._written > self._limits.max_script_memory:
            return "wrote more than max_script_memory allows"
        if self._published > self._limits.max_payload_bytes // 2:
            return "published more than 50% of max_batch_bytes"
        if len(state.used) > max_keys:
            return f"used more than {max_keys} keys (max_script_keys)"
        if state.commands - self._commands > max_keys:
            return f"ran more than {max_keys} commands that modify collections (max_script_keys)"
        return None

    def _acl_check(self, args: list[bytes]) -> bytes:
        """Return the reply to ``redis.acl_check_cmd``."""
        session, spec = self._session, TABLE.get(args[0].upper())
        if spec is None or not spec.accepts(len(args)):
            raise RedisError("ERR Invalid command passed to redis.acl_check_cmd()")
        spec.check_subcommand(args)
        spec.check_lengths(session, args)
        return integer(permissions.denial_of(session.user, spec, args, session.database) is None)

    def _command(self, args: list[bytes]) -> bytes:
        spec = TABLE.get(args[0].upper())
        if spec is None:
            raise RedisError(_UNKNOWN_COMMAND + unsupported_hint(args[0]))
        if not spec.accepts(len(args)):
            raise RedisError(_WRONG_ARITY)
        if "noscript" in spec.flags:
            raise RedisError(_NOT_ALLOWED)
        if self.read_only and "write" in spec.flags:
            raise RedisError("ERR Write commands are not allowed from read-only scripts.")
        try:
            spec.check_subcommand(args)
        except RedisError as exc:
            text = _WRONG_ARITY if "wrong number" in str(exc) else _UNKNOWN_COMMAND
            raise RedisError(text) from None
        spec.check(self._session, args)
        user = self._session.user
        if denial := permissions.denial_of(user, spec, args, self._session.database):
            if len(self._denials) < MAX_DENIALS:
                self._denials.append(denial)
            raise RedisError(
                f"ERR ACL failure in script: {permissions.denial_message(user, denial)}"
            )
        if spec.name == "keys":
            return self._list_keys(args[1])
        if spec.name == "scan":
            pattern, _, kind = scan_options(args[2:])
            pattern = b"*" if pattern is None else pattern
            # Return all keys in one page, because nothing can change while the script runs.
            return array([bulk(b"0"), self._list_keys(pattern, kind)])
        plan = spec.plan(self._session, args)
        self._session.cluster_aware = False  # topology commands set this flag
        if isinstance(plan, OpsPlan):
            return plan.reply(self._state.run(plan.ops))
        if isinstance(plan, Publication):
            self._state.messages.append(plan)
            self._published += MESSAGE_BYTES + len(plan.channel) + len(plan.data)
            return integer(self._session.backend.service.channels.receivers(plan))
        reply = plan.run(self._state, self._budget) if isinstance(plan, Job) else plan
        if not isinstance(reply, bytes):
            raise RedisError(_NOT_ALLOWED)
        return reply

    def _list_keys(self, pattern: bytes, kind: bytes | None = None) -> bytes:
        user, database = self._session.user, self._session.database
        visible = partial(user.can_see, database=database)
        return array(map(bulk, self._state.matching(database, pattern, visible, kind)))


def _sha(source: bytes) -> bytes:
    return hashlib.sha1(source).hexdigest().encode()


def _parse_script(source: bytes, sha: bytes) -> Script:
    """Build a ``Script``, parsing an optional shebang line such as ``#!lua flags=no-writes``."""
    if not source.startswith(b"#!"):
        return Script(source, sha, False)
    first, newline, rest = source.partition(b"\n")
    if not newline:
        raise RedisError("ERR Invalid script shebang")
    engine, *options = first.split() or [b""]
    if engine != b"#!lua":
        raise RedisError(f"ERR Unexpected engine in script shebang: {engine.decode('latin-1')}")
    flags: set[bytes] = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise RedisError(f"ERR Unknown lua shebang option: {option.decode('latin-1')}")
        flags.update(option[6:].split(b","))
    for flag in flags - _FLAGS - {b""}:
        raise RedisError(f"ERR Unexpected flag in script shebang: {flag.decode('latin-1')}")
    return Script(newline + rest, sha, b"no-writes" in flags)


# -- commands


def _eval_command(name: str, flags: str, *, summary: str) -> CommandSpec:
    return _command(
        name, -3, flags, numkeys_at=2, max_args=2 * MAX_ATOMIC_KEYS, values=1, summary=summary
    )


@_eval_command("eval", EVAL_FLAGS, summary="Runs a Lua script.")
@_eval_command("eval_ro", f"readonly {EVAL_FLAGS}", summary="Runs a read-only Lua script.")
@_eval_command("evalsha", EVAL_FLAGS, summary="Runs a cached Lua script.")
@_eval_command(
    "evalsha_ro", f"readonly {EVAL_FLAGS}", summary="Runs a cached read-only Lua script."
)
def eval_(session: Session, args: list[bytes]) -> Plan:
    return ScriptCall(session, args, check_numkeys(integer_argument(args[2]), args))


def check_numkeys(count: int, args: list[bytes]) -> int:
    """Return ``count``, or raise ``RedisError`` if it is not a valid ``numkeys`` for ``args``."""
    if count > len(args) - 3:
        raise RedisError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise RedisError("ERR Number of keys can't be negative")
    return count


@_command(
    "script",
    -2,
    "noscript",
    max_args=MAX_NAMES,
    values=2,
    subcommands={"exists": -3, "flush": -2, "kill": 2, "load": 3},
    options="LOAD EXISTS FLUSH KILL",
    summary="Manages the cache of Lua scripts.",
)
def script(session: Session, args: list[bytes]) -> Plan:
    """Handle ``SCRIPT LOAD | EXISTS | FLUSH | KILL``."""
    scripts, name = session.backend.shared(ScriptEngine), args[1].upper()
    if name == b"LOAD":
        return ScriptLoad(scripts, args[2])
    if name == b"EXISTS":
        return ScriptExists(scripts, args[2:])
    if name == b"KILL":
        raise RedisError("NOTBUSY No scripts in execution right now.")
    check_flush(args[2:], "ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    return ScriptFlush(scripts)
