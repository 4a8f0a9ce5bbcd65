"""Runs scripts through a ``LuaRunner``, with commands that need no cache."""

import asyncio
import hashlib
import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from raftcache.cache.engine.fiber import Fiber, wait
from raftcache.cache.errors import RedisError
from raftcache.cache.types.allowance import Allowance, Claim
from raftcache.compat.redis.scripting.runner import POLL, LuaRunner, Script
from raftcache.compat.redis.server.replies import array, bulk, error
from raftcache.config.limits import Limits
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.runtime.subprocess_worker import ProcessWorker


class Host:
    """A ``ScriptHost`` with these commands:

    - ``ECHO value`` and ``RANGE count`` return a string and a list of strings.
    - ``SET`` returns ``OK``, and ``INCR`` returns the number of calls so far.
    - ``BLOCK`` suspends the script until the callback in ``blocked`` is called.
    - ``CRASH`` raises ``KeyError``.
    """

    def __init__(self, limits: Limits, clock: Callable[[], float] = time.monotonic) -> None:
        self._claim = Claim(Allowance(clock, limits.max_command_time))
        self._claim.begin(lambda: 0)
        self.calls = self.restarts = 0
        self.blocked: list[Callable[[None], None]] = []

    def call(self, version: int, args: list[bytes], /) -> bytes:
        if version == POLL:
            self._claim.check()
            return b"+OK\r\n"
        self.calls += 1
        match args:
            case [b"INCR", *_]:
                return b":%d\r\n" % self.calls
            case [b"SET", *_]:
                return b"+OK\r\n"
            case [b"ECHO", value]:
                return bulk(value)
            case [b"RANGE", count] if count.isdigit() and len(count) < 8:
                return array(bulk(b"job:%d" % number) for number in range(int(count)))
            case [b"BLOCK"]:
                wait(self.blocked.append)
                return b"+OK\r\n"
            case [b"CRASH"]:
                raise KeyError("injected bug")
        raise RedisError("ERR unknown command")

    def restart(self) -> None:
        self.calls = 0
        self.restarts += 1


class Lua:
    """A ``LuaRunner`` on the running event loop.

    Args:
        settings: Fields of ``Limits``.
    """

    def __init__(self, **settings: Any) -> None:
        self.runtime = runtime = AsyncioRuntime()
        self.workers: list[ProcessWorker] = []
        create = runtime.worker

        def worker(*arguments: Any) -> Any:
            self.workers.append(create(*arguments))  # type: ignore[arg-type]
            return self.workers[-1]

        runtime.worker = worker  # type: ignore[method-assign,assignment]
        service = SimpleNamespace(runtime=runtime, random_int=lambda: 1)
        settings.setdefault("max_command_time", 60)  # allow for a busy machine
        self._limits = Limits(**settings)
        backend: Any = SimpleNamespace(limits=self._limits, service=service)
        self.runner = LuaRunner(backend)
        self.host, self.fiber = Host(self._limits), Fiber(runtime.tick, list)
        """The host and the fiber of the latest script."""

    def run(self, source: str, *args: bytes, isolated: bool = False) -> asyncio.Future[bytes]:
        """Start a script. A ``RedisError`` becomes an error reply."""
        code = source.encode()
        result = self.runtime.future()
        name = hashlib.sha1(code).hexdigest().encode()
        script = Script(code, name, False)
        host = self.host = Host(self._limits)

        def run() -> None:
            try:
                reply = self.runner.run(script, [b"key"], [*args], False, host, isolated=isolated)
            except RedisError as failure:
                result.set_result(error(str(failure)))
            except Exception as failure:
                result.set_exception(failure)
            else:
                result.set_result(reply)

        self.fiber = Fiber(self.runtime.tick, run)
        self.fiber.start()
        return result
