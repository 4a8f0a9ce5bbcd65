"""``LuaRunner``: runs a Lua script in the node's process or in a sandboxed worker process.

A script runs in the node's process unless the caller or ``script_isolation`` requires a worker. If
it then needs a feature or an amount of work that cannot be bounded there, it is rolled back and run
again in a worker. The results are the same in both processes (see the ``lua`` module).

Scripts run in fibers, and are suspended every few milliseconds. Each suspended script has its own
interpreter or worker, so a long script does not delay the scripts of other groups.

A running script reports its Lua memory, which counts toward the pool like that of its commands.
Only one interpreter and one worker start with a high limit, which bounds the growth between two
reports. The limit of the other interpreters rises with each report.

A script moves to a worker if it needs one of the following:

- ``load``, ``loadstring``, ``collectgarbage``, ``gcinfo``, ``newproxy`` or ``coroutine``.
- More than 32 MB of memory, a string of more than 4 MB, an array of more than 262,144 elements, or
  a table with more than 4,096 other keys.
- A pattern that could take more than about 50 ms on a string of the given length, or
  ``cjson.decode`` of more than 256 KB.
- A command whose reply has more than 8 MB.
- ``cjson.encode`` or ``cmsgpack.pack`` of more than about 100,000 values.
- More than 10,000 nested function calls, or more than 100 nested calls through functions such as
  ``pcall``.
- More than 64 calls of ``setmetatable``, or more than 32 strings as the results of one
  ``struct.unpack`` or ``cmsgpack.unpack``.
- More than 1,024 arguments of ``string.format``, or a ``string.gsub`` that could insert more than
  1,024 captures.
- About 1,000 strings with the same hash, or fewer if they are long. Lua hashes only 32 bytes of a
  long string.
- A variadic function with more than three named parameters.

If a script repeatedly needs a worker, most of its calls go there directly.

A node runs one script per 24 MB of ``max_memory_clients`` at a time in its own process, and at most
8. A script that starts while another one is running there moves to a worker if it allocates over 8
MB within a few milliseconds.

The node starts a worker on first use. While long scripts occupy the existing ones, it starts up to
one per 48 MB of ``max_memory_clients``, and at most 8. A script that needs more than 16 MB is
rolled back and waits for the first worker. A worker exits after 30 s without a script.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Final, NamedTuple, Protocol

import msgspec
import structlog

from raftcache.cache.engine.fiber import checkpoint, wait
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.ops import Cause
from raftcache.cache.types.allowance import Allowance, Claim
from raftcache.compat.redis.commands.rendering import LIMIT_ERRORS
from raftcache.compat.redis.scripting import lua
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.replies import OK, REDIS_VERSION, error
from raftcache.config.memory import MIN_POOL_BYTES
from raftcache.native import core
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime
from raftcache.runtime.subprocess_worker import Worker, WorkerError, WorkerTimeoutError

ACL_CHECK: Final = lua.ACL_CHECK
POLL: Final = lua.POLL
MAX_INTERPRETERS: Final = 8
"""Maximum number of scripts that run concurrently in a node's process. Others use a worker."""
POOL_PER_INTERPRETER: Final = 24 * 1024 * 1024
MAX_WORKERS: Final = 8
"""Maximum number of worker processes of a node. Further scripts wait in FIFO order."""
POOL_PER_WORKER: Final = 48 * 1024 * 1024
SPARE_MEMORY_BYTES: Final = 16 * 1024 * 1024
"""Replaces ``max_script_memory`` in the *spare* workers, which are all except the *main* one."""
REQUEST_COPIES: Final = 4
"""Copies of a script's arguments in the node and in a worker, which must fit into the pool."""
NEW_WORKER_DELAY_S: Final = 0.25
"""Delay before another Lua worker is started if no worker becomes idle."""
MAX_ISOLATED_SCRIPTS: Final = 256
"""Maximum number of scripts that a node records as requiring a worker process."""
_MAX_SKIPPED_RUNS: Final = 256
_MIN_WORKER_TIMEOUT_S: Final = 1.0
"""An unresponsive worker is killed after this time, or ``max_command_time`` if that is longer."""
_SILENCE_S: Final = 0.1
"""Interval at which a script that waits for a worker or its next message checks its deadline."""
_MESSAGE_OVERHEAD_BYTES: Final = 1024 * 1024
"""Extra bytes allowed in a message from a worker, beyond the values that it carries."""
_LOG_LEVELS: Final = ("debug", "info", "info", "warning")

_log = structlog.get_logger("raftcache.scripts")
_encode = msgspec.msgpack.Encoder().encode
_Arguments = Annotated[list[bytes], msgspec.Meta(max_length=lua.MAX_COMMAND_ARGUMENTS)]
_decode_query = msgspec.msgpack.Decoder(tuple[int, _Arguments]).decode


class Script(NamedTuple):
    """The code and attributes of a script to run."""

    code: bytes
    """The source without its shebang line."""
    name: bytes
    """The script's SHA-1."""
    read_only: bool


class ScriptHost(Protocol):
    """The executor of the commands that one script calls."""

    def call(self, version: int, args: list[bytes], /) -> bytes:
        """Run a command, and return its reply in RESP ``version`` (2 or 3).

        If ``version`` is ``ACL_CHECK``, return the integer reply 1 if the user may run the command,
        and 0 otherwise. If it is ``POLL``, check the script's ``Claim``, and return ``OK``.
        ``args`` is then empty, or has the bytes that Lua uses as a decimal number.

        Raises:
            RedisError: The command failed, which the script can catch. Any other exception, and
                ``LimitError``, aborts the script and propagates from ``LuaRunner.run``.
        """
        ...

    def restart(self) -> None:
        """Roll back the effects of all of the script's commands before the script runs again."""
        ...


class CompileError(RedisError):
    """A script has a syntax error."""


class _NoHost:
    """A ``ScriptHost`` for a script that is only compiled, and so cannot call commands."""

    def __init__(self, backend: Backend) -> None:
        self._claim = Claim(Allowance(backend.service.runtime.now, backend.limits.max_command_time))
        self._claim.begin(lambda: 0)

    def call(self, version: int, args: list[bytes], /) -> bytes:
        if version != POLL:
            raise RedisError("ERR commands cannot be called while a script is being compiled")
        self._claim.check()
        return OK

    def restart(self) -> None:
        pass


class LuaRunner:
    """A node's Lua interpreters. Its methods must be called in a fiber, which they may suspend."""

    def __init__(self, backend: Backend) -> None:
        limits = backend.limits
        service = backend.service
        runtime = service.runtime
        self._backend = backend
        self._limits = lua.ScriptLimits(limits.max_script_steps, limits.max_script_memory)
        self._environment = lua.Environment(
            None if runtime.simulated else runtime.now,
            checkpoint,
            service.random_int,
            _log_message,
            _error_reply,
        )
        self._in_process = limits.script_isolation == "auto"
        self._idle: list[lua.Interpreter] = []
        self._interpreters = 0
        pool_bytes = max(limits.max_memory_clients, MIN_POOL_BYTES)
        self.max_interpreters = min(pool_bytes // POOL_PER_INTERPRETER, MAX_INTERPRETERS)
        self._alone_bytes = min(limits.max_script_memory, lua.IN_PROCESS_MEMORY_BYTES)
        self._concurrent_bytes = min(limits.max_script_memory, lua.GROWTH_BYTES)
        self._isolated: dict[bytes, tuple[int, int]] = {}
        """For each script that needed a worker: the runs that still use one, and the next backoff.

        The backoff doubles, so one large run has little effect, and a script that always needs a
        worker is rarely run twice.
        """
        main = _new_worker(backend, limits.max_script_memory)
        spare_bytes = min(limits.max_script_memory, SPARE_MEMORY_BYTES)
        new_spare = partial(_new_worker, backend, spare_bytes)
        max_workers = min(pool_bytes // POOL_PER_WORKER, MAX_WORKERS)
        self._workers = _WorkerPool(runtime, main, new_spare, max_workers)

    def compile(self, script: Script, *, isolated: bool) -> None:
        """Compile a script without running it.

        Raises:
            CompileError: The source is invalid.
            LimitError: Compiling exceeded a limit.
        """
        self.run(script, None, (), False, _NoHost(self._backend), isolated=isolated)

    def run(
        self,
        script: Script,
        keys: Sequence[bytes] | None,
        args: Sequence[bytes],
        resp3: bool,
        host: ScriptHost,
        *,
        isolated: bool,
    ) -> bytes:
        """Run a script, and return its RESP reply, which may be an error reply.

        Args:
            keys: The script's ``KEYS``, or None to only compile it (see ``compile``).
            isolated: Whether the script must run in a worker process.

        Raises:
            CompileError: The script has a syntax error.
            LimitError: The script exceeded a limit. The caller must roll back its effects.
        """
        code, name, _ = script
        if len(self._idle) < self._interpreters:
            checkpoint()  # the longest steps of several scripts must not add up to one stall
        try:
            if isolated or (name in self._isolated and self._skip_attempt(name)):
                interpreter = None
            else:
                interpreter = self._idle.pop() if self._idle else self._new_interpreter()
            if interpreter is not None:
                is_alone = len(self._idle) + 1 == self._interpreters
                interpreter.max_memory = self._alone_bytes if is_alone else self._concurrent_bytes
                try:
                    reply = interpreter.run(code, name, keys, args, resp3, host.call)
                except lua.IsolationRequiredError:
                    interpreter.collect_garbage()
                    self._note_isolation(name)
                except Exception:
                    interpreter.collect_garbage()
                    raise
                else:
                    interpreter.collect_garbage()
                    if self._isolated:
                        self._isolated.pop(name, None)
                    if not buggify("script run again in a worker"):
                        return reply
                finally:
                    self._idle.append(interpreter)
                host.restart()
            request = (code, name, keys, args, resp3, self._environment.seed())
            return self._run_in_worker(_encode(request), host)
        except lua.ScriptCompileError as failure:
            raise CompileError(failure.args[0].decode(errors="replace")) from None
        except lua.ScriptLimitError as failure:
            raise LimitError(f"ERR the script exceeded {failure}; it was not applied") from None

    def _new_interpreter(self) -> lua.Interpreter | None:
        """Return a new interpreter in the node's process, or None if a worker must be used."""
        if not self._in_process or self._interpreters == self.max_interpreters:
            return None
        try:
            new = lua.Interpreter(
                self._limits, REDIS_VERSION, self._environment, core, in_process=True
            )
        except OSError as failure:
            _log.warning("all scripts will run in worker processes", reason=str(failure))
            self._in_process = False
            return None
        self._interpreters += 1
        return new

    def _skip_attempt(self, name: bytes) -> bool:
        """Return whether this run goes directly to a worker, because recent runs needed one."""
        remaining, backoff = self._isolated[name]
        self._isolated[name] = max(0, remaining - 1), backoff
        return remaining > 0

    def _note_isolation(self, name: bytes) -> None:
        """Record that a script could not finish in the node's process."""
        _, backoff = self._isolated.pop(name, (0, 0))
        self._isolated[name] = backoff, min(2 * backoff + 1, _MAX_SKIPPED_RUNS)
        if len(self._isolated) > MAX_ISOLATED_SCRIPTS:
            del self._isolated[next(iter(self._isolated))]

    def _run_in_worker(self, request: bytes, host: ScriptHost, needs_main: bool = False) -> bytes:
        """Run an encoded request (see ``lua.Program``), and return the script's reply."""
        runtime = self._backend.service.runtime
        poll = partial(host.call, POLL, [])
        host.call(POLL, [b"%d" % (REQUEST_COPIES * len(request))])
        checkpoint()  # ``Worker.poll`` blocks
        worker = self._workers.acquire(poll, needs_main)
        inbox = _Inbox[bytes](runtime, poll)
        try:
            worker.start(request, inbox.put)
            worker.poll()
            while (message := inbox.take()).startswith(lua.QUERY):
                try:
                    reply = _reply_to(message, host)
                    checkpoint()
                except msgspec.DecodeError:
                    raise WorkerError("the worker sent an invalid message") from None
                except Exception:
                    worker.reply(b"")  # cheaper than restarting the worker
                    inbox.take()
                    raise
                worker.reply(reply)
                worker.poll()
        except WorkerTimeoutError:
            limit = self._backend.limits.max_command_time
            raise lua.ScriptLimitError(f"max_command_time ({limit:g} s)") from None
        except WorkerError as failure:
            raise LimitError(f"ERR {failure}; the script was not applied") from None
        finally:
            inbox.close()
            worker.cancel()
            self._workers.release(worker)
        kind = message[1:2]
        result = message[2:]
        if kind == lua.COMPILE_ERROR:
            raise lua.ScriptCompileError(result)
        if kind == lua.TOO_LARGE:
            raise LimitError(LIMIT_ERRORS[Cause.REPLY_TOO_LARGE])
        if kind != lua.REPLY:
            if worker is not self._workers.main and result.startswith(lua.MEMORY_LIMIT.encode()):
                host.restart()
                return self._run_in_worker(request, host, needs_main=True)
            raise lua.ScriptLimitError(result.decode(errors="replace"))
        return result


def _new_worker(backend: Backend, memory_bytes: int) -> Worker:
    limits = backend.limits
    max_bytes = limits.max_payload_bytes
    return backend.service.runtime.worker(
        lua.__file__,
        [
            *map(str, (limits.max_script_steps, memory_bytes, max_bytes)),
            REDIS_VERSION,
            core.__file__,
        ],
        max(limits.max_command_time, _MIN_WORKER_TIMEOUT_S),
        max_bytes + _MESSAGE_OVERHEAD_BYTES,
    )


def _reply_to(query: bytes, host: ScriptHost) -> bytes:
    """Handle a request from a worker's script, such as a ``redis.call``, and return the reply."""
    checkpoint()  # each step copies the query, which may be large
    version, args = _decode_query(memoryview(query)[1:])
    checkpoint()
    if version == lua.LOG:
        _log_message(int(args[0]), args[1])
        return OK
    try:
        return host.call(version, args)
    except Exception as failure:
        reply = _error_reply(failure)
        if reply is None:
            raise
        return reply


def _error_reply(failure: BaseException) -> bytes | None:
    """Return the error reply for an exception that a script may catch, and None for any other."""
    if isinstance(failure, RedisError) and not isinstance(failure, LimitError):
        return error(str(failure))
    return None


def _log_message(level: int, text: bytes) -> None:
    """Implement ``redis.log``."""
    getattr(_log, _LOG_LEVELS[level])("script log message", text=text.decode(errors="replace"))


class _Inbox[T]:
    """A fiber's queue of unread messages. While none arrive, ``poll`` may abort the wait."""

    def __init__(self, runtime: Runtime, poll: Callable[[], object]) -> None:
        self._runtime = runtime
        self._poll = poll
        self._messages: deque[T | WorkerError] = deque()
        self._waiters: list[Callable[[None], None]] = []
        self._silent = True
        self._timer = runtime.call_later(_SILENCE_S, self._on_timer)

    def close(self) -> None:
        self._timer.cancel()
        del self._timer  # avoid a reference cycle

    def put(self, message: T | WorkerError) -> None:
        """Add a message, and resume the fiber if it is waiting."""
        self._messages.append(message)
        self._silent = False
        if self._waiters:
            self._waiters.pop()(None)

    def _on_timer(self) -> None:
        self._timer = self._runtime.call_later(_SILENCE_S, self._on_timer)
        silent, self._silent = self._silent, True
        if silent and self._waiters:
            self._waiters.pop()(None)

    def take(self) -> T:
        """Wait for the next message in the current fiber, or raise ``WorkerError``."""
        while not self._messages:
            wait(self._waiters.append)
            if not self._messages:
                self._poll()
        message = self._messages.popleft()
        if isinstance(message, WorkerError):
            raise type(message)(*message.args)  # a copy, which forms no cycle with this frame
        return message


class _WorkerPool:
    """A node's Lua worker processes, and the fibers that wait for one.

    Short scripts share one worker. Another is started only if long scripts occupy all of them.
    """

    def __init__(
        self, runtime: Runtime, main: Worker, create: Callable[[], Worker], max_count: int
    ) -> None:
        self._max_count = max_count
        self._runtime = runtime
        self.main = main
        self._create = create
        self._idle = [main]
        self._count = 1
        self._waiters: dict[_Inbox[Worker], bool] = {}
        """Whether each waiting script needs the main worker."""
        self._releases = 0
        self._timer_set = False

    def acquire(self, poll: Callable[[], object], needs_main: bool) -> Worker:
        """Return an idle worker, suspending the current fiber until there is one."""
        if not self._waiters and (worker := self._take(needs_main)) is not None:
            return worker
        inbox = _Inbox[Worker](self._runtime, poll)
        self._waiters[inbox] = needs_main
        self._runtime.call_soon(self._assign)
        self._set_timer()
        try:
            return inbox.take()
        except BaseException:
            if self._waiters.pop(inbox, None) is None:  # a worker was assigned in the meantime
                self.release(inbox.take())
            raise
        finally:
            inbox.close()

    def release(self, worker: Worker) -> None:
        self._idle.append(worker)
        self._releases += 1
        if self._waiters:
            self._runtime.call_soon(self._assign)

    def _assign(self) -> None:
        for inbox, needs_main in [*self._waiters.items()] if self._idle else ():
            if inbox in self._waiters and (worker := self._take(needs_main)) is not None:
                del self._waiters[inbox]
                inbox.put(worker)

    def _take(self, needs_main: bool) -> Worker | None:
        if self.main in self._idle:
            self._idle.remove(self.main)
            return self.main
        return self._idle.pop() if self._idle and not needs_main else None

    def _set_timer(self) -> None:
        if self._waiters and not self._timer_set and self._count < self._max_count:
            self._timer_set = True
            self._runtime.call_later(NEW_WORKER_DELAY_S, self._grow, self._releases)

    def _grow(self, releases: int) -> None:
        """Start another worker if none has been released since the count was ``releases``."""
        self._timer_set = False
        if self._waiters and not self._idle and releases == self._releases:
            self._count += 1
            self.release(self._create())
        self._set_timer()
