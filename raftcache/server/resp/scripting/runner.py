"""``LuaRunner``: runs a Lua script from synchronous code in a fiber."""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple, Protocol

import msgspec
import structlog

from raftcache.cache.engine.fiber import wait
from raftcache.cache.errors import LimitError, RedisError
from raftcache.runtime.subprocess_worker import WorkerError
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.replies import OK, REDIS_VERSION, error

ACL_CHECK: Final = 1
"""The ``version`` with which ``redis.acl_check_cmd`` calls ``ScriptHost.call``."""
_LOG_LEVELS: Final = ("debug", "info", "info", "warning")

_log = structlog.get_logger("raftcache.scripts")


class Script(NamedTuple):
    """The code and attributes of a script or function to run."""

    code: bytes
    """The source without its shebang line."""
    name: bytes
    """The script's SHA-1, or the name of the function to call. Empty when loading a library."""
    read_only: bool
    library: bool = False
    """Whether ``code`` is a Redis Function library rather than an ``EVAL`` script."""


class ScriptHost(Protocol):
    """The executor of the commands that one script calls."""

    def call(self, version: int, args: list[bytes], /) -> bytes:
        """Run a command, and return its reply in RESP ``version`` (2 or 3).

        If ``version`` is ``ACL_CHECK``, return the integer reply 1 if the user may run the command,
        and 0 otherwise.

        Raises:
            RedisError: The command failed, which the script can catch. Any other exception, and
                ``LimitError``, aborts the script and propagates from ``LuaRunner.run``.
        """
        ...

    def restart(self) -> None:
        """Roll back the effects of all calls, because the script is about to run again."""
        ...


class CompileError(RedisError):
    """A script has a syntax error, or a function library failed to load."""


class LuaRunner:
    """A node's Lua interpreters. Its methods must be called in a fiber, which they may suspend."""

    def __init__(self, backend: Backend) -> None:
        limits, self._service = backend.limits, backend.service
        self._worker = self._service.runtime.worker(
            str(Path(__file__).with_name("lua.py")),
            [str(limits.max_script_steps), str(limits.max_script_memory), REDIS_VERSION],
            limits.max_script_time,
            2 * limits.max_script_memory + 2**20,
        )

    def run(
        self,
        script: Script,
        keys: list[bytes],
        args: list[bytes],
        resp3: bool,
        host: ScriptHost,
        *,
        isolated: bool,
    ) -> bytes:
        """Run a script or function, and return its RESP reply, which may be an error reply.

        Args:
            isolated: Whether the script must run in a worker process.

        Raises:
            CompileError: The script has a syntax error.
            LimitError: The script exceeded a limit. The caller must roll back its effects.
        """
        return self._run(script, keys, args, resp3, host)

    def compile(self, script: Script, *, isolated: bool) -> bytes:
        """Compile a script, or load a function library, without calling it.

        Returns:
            The script's SHA-1 as a RESP bulk string. For a library, a MessagePack list with the
            name, description and flags of each function.

        Raises:
            CompileError: The source is invalid.
            LimitError: Loading exceeded a limit.
        """
        return self._run(script, None, [], False, None)

    def _run(
        self,
        script: Script,
        keys: list[bytes] | None,
        args: list[bytes],
        resp3: bool,
        host: ScriptHost | None,
    ) -> bytes:
        failures: list[Exception] = []

        def handle(request: bytes) -> bytes:
            version, *command = msgspec.msgpack.decode(request)
            if version == 0:
                text = command[1].decode(errors="replace")
                getattr(_log, _LOG_LEVELS[int(command[0])])("script log message", text=text)
                return OK
            assert host is not None
            try:
                return host.call(version, command)
            except Exception as failure:
                if isinstance(failure, RedisError) and not isinstance(failure, LimitError):
                    return error(str(failure))
                failures.append(failure)
                return b""

        seed = self._service.random_int() & 0xFFFFFFFF
        fields = (script.code, script.name, keys, args, resp3, seed, {}, script.library)
        result = self._worker.run(msgspec.msgpack.encode(fields), handle)
        if not result.done():
            wait(result.add_done_callback)
        try:
            reply = result.result()
        except WorkerError as failure:
            raise LimitError(f"ERR {failure}; it was not applied") from None
        if failures:
            raise failures.pop()
        if reply.startswith(b"!"):
            kind = CompileError if reply.startswith(b"!-ERR Error ") else LimitError
            raise kind(reply[2:-2].decode(errors="replace"))
        return reply
