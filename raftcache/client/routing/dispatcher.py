"""The entry point of all requests of a client, and its life cycle across ``fork`` and ``close``.

A caller's deadline can interrupt every call before it fails over, detects an outage or completes a
handshake. An interrupted call therefore starts a *follow-up*: a background read that does these
things for later calls. One runs at a time.

The caller of an *optional* request has another source, such as a database. The request has a short
timeout, after which a follow-up waits in its place, and other optional requests fail at once.
"""

import contextlib
import os
import weakref
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from sys import modules
from typing import TYPE_CHECKING, Any, Final

from raftcache.client.errors import Error, OutcomeUnknown, Unavailable, log_warning
from raftcache.client.options import DEFAULT_TIMEOUT_S, Options
from raftcache.client.routing.call import HEDGE_AFTER_S, Call, attempt_directly, patience_s
from raftcache.client.routing.pool import MIN_DISCOVERY_INTERVAL_S, Pool, ProcessState
from raftcache.client.routing.request import Request
from raftcache.client.transport.connection import Node, Response
from raftcache.client.transport.drivers import BACKGROUND, BLOCKING, Driver
lazy from raftcache.client.near import listener
lazy from raftcache.client.near.listener import NearListener
lazy from raftcache.client.routing import tracing
lazy from raftcache.client.transport.asyncio_driver import AsyncioDriver

if TYPE_CHECKING:
    from raftcache.client.routing.tracing import Tracer

TRACING_API: Final = "opentelemetry.trace"
OPTIONAL_TIMEOUT_S: Final = 2.0
"""Permits one hedged attempt. It grows in proportion to a ``timeout`` above the default."""


class Dispatcher(Pool):
    """Executes the requests of a client. All threads and loops share it."""

    def __init__(
        self, urls: str | Iterable[str] | None, options: Options, driver: Driver | None = None
    ) -> None:
        """The simulator passes a ``driver``, which replaces both threads and asyncio."""
        super().__init__(urls, options, driver or BACKGROUND)
        self._asyncio = driver
        provider = options.get("tracer_provider")
        self._has_provider = provider is not None
        self._tracer: Tracer | None = None if provider is None else tracing.create(provider)
        self.warnings: set[object] = set()
        """What ``get_or_compute`` has logged."""
        self.near: NearListener | None = None
        if (copies := options.get("near")) is not None:
            self.near = listener.NearListener(self, copies)
        _dispatchers.add(self)

    @property
    def asyncio(self) -> Driver:
        if self._asyncio is None:
            self._asyncio = AsyncioDriver(self.max_connections)
        return self._asyncio

    def tracer(self) -> "Tracer | None":
        """Return the tracer, if any. An application may set its provider at any time."""
        # ``get_tracer_provider`` would read the environment on every request.
        if not self._has_provider and getattr(modules.get(TRACING_API), "_TRACER_PROVIDER", None):
            self._tracer = tracing.create(None)
            self._has_provider = True
        return self._tracer

    def trace_context(self) -> object:
        """Return the ``Request.trace_context`` for background work on behalf of the caller."""
        return tracer.current_context() if (tracer := self.tracer()) else None

    def traced[T](
        self, name: str, steps: Callable[[], Coroutine[Any, Any, T]]
    ) -> Coroutine[Any, Any, T]:
        """See ``Tracer.call``."""
        return tracer.call(name, steps) if (tracer := self.tracer()) else steps()

    def process(self) -> ProcessState:
        """Return the state of the current process."""
        if self.state.pid != os.getpid():  # uWSGI forks without running Python's hooks
            self.after_fork()
        return self.state

    def after_fork(self) -> None:
        """Discard the state that belongs to the parent process."""
        if self.near is not None:
            self.near.after_fork()
        self.state = ProcessState()
        self.counters.reset()

    def _adopt(self, seed: Node, cluster: bytes) -> None:
        if self.near is not None:
            self.near.cache.reset()
        super()._adopt(seed, cluster)

    def close(self) -> None:
        """Close the idle connections and reject further requests."""
        self.closed = True
        if self.near is not None:
            self.process()
            self.near.close()
        self.state.idle.clear()
        self.state.reserved.clear()
        self.state.probes.clear()

    def send(self, driver: Driver, request: Request) -> Coroutine[Any, Any, Response]:
        """Return a response that is a success, a 304 or a miss. Otherwise, raise ``Error``."""
        tracer = self.tracer() if TRACING_API in modules else None
        if tracer and (driver is not self.background or request.trace_context):
            return tracer.request(request, partial(self._execute, driver, request))
        return self._execute(driver, request)

    async def _execute(
        self,
        driver: Driver,
        request: Request,
        on_response: Callable[[Node, Response], None] | None = None,
    ) -> Response:
        if (response := request.response) is None:
            process = self.state if self.state.pid == os.getpid() else self.process()
            started_at = driver.monotonic()
            release = None
            # A blocking read must not keep other requests waiting.
            if driver is not BLOCKING and not (request.wait or request.is_essential):
                release = await driver.admit((request.timeout or self.timeout) / 2)
                if release is None:
                    raise request.failure("All max_connections are busy waiting for the cluster.")
            try:
                outcome = await attempt_directly(self, driver, request, started_at)
                if isinstance(outcome, Response):
                    response = outcome
                    node: Node = request.node  # type: ignore[assignment]
                else:
                    node, response = await Call(self, driver, request, started_at, outcome).run()
                    self._record_response(node, request, response)
            except BaseException as error:
                self.follow_up(request, error)
                raise
            finally:
                if release is not None:
                    release()
            if on_response is not None:
                on_response(node, response)
            if request.session is not None:
                # Only a write with a result returns its key. Others may be sent again.
                request.response = response
                process.sessions.append(request.session)
            if node.responded_at >= self._discover_at and response.status != 401:
                await self._discover_after(driver, request, node, started_at)
        if response.status < 300 or response.is_success:
            return response
        raise response.error()

    async def _discover_after(
        self, driver: Driver, request: Request, node: Node, started_at: float
    ) -> None:
        now = self._discovered_at = self.monotonic()
        self._discover_at = now + MIN_DISCOVERY_INTERVAL_S
        timeout = request.timeout or self.timeout
        deadline = started_at + timeout + request.wait
        # Discovery must neither begin just before the deadline nor delay a lock renewal.
        if now > deadline - timeout / 2 or (request.renewer and driver is self.background):
            self._spawn(self._discover(self.background, node, now + self.timeout))
            return
        limit_s = HEDGE_AFTER_S + now - started_at
        try:
            await self._discover(driver, node, min(now + limit_s, deadline))
        except BaseException as error:
            self.follow_up(request, error, discover_from=node)
            raise

    async def send_optional(self, driver: Driver, request: Request) -> Response:
        process = self.process()
        started_at = self.monotonic()
        if self.served_at < process.stalled_at and started_at < process.follow_up_until:
            raise request.failure("An earlier request has timed out.")
        timeout = OPTIONAL_TIMEOUT_S * max(1, self.timeout / DEFAULT_TIMEOUT_S)
        request.timeout = min(self.timeout, timeout + 2 * self.nodes[0].latency_s)
        try:
            return await self.send(driver, request)
        except Unavailable, OutcomeUnknown:
            if request.timeout < self.timeout and self.monotonic() > started_at + timeout * 0.7:
                if process.follow_up_until < self.monotonic():
                    log_warning("cache bypassed: no response within %.1f s", request.timeout)
                process.stalled_at = self.monotonic()
                self.follow_up(request, TimeoutError())
            raise

    def follow_up(
        self, request: Request, error: BaseException, discover_from: Node | None = None
    ) -> None:
        """Start a follow-up if ``error`` has interrupted ``request`` or the discovery after it."""
        driver = self.background
        process = self.state
        now = self.monotonic()
        is_ending = self.closed or isinstance(error, GeneratorExit | SystemExit)
        if is_ending or isinstance(error, Error) or now < process.follow_up_until:
            return

        async def read() -> None:
            with contextlib.suppress(Error, RuntimeError):  # the client may be closed
                if discover_from is None:
                    await self.send(driver, request.follow_up())
                else:
                    await self._discover(driver, discover_from, now + self.timeout)
            process.follow_up_until = 0.0

        process.follow_up_until = now + self.timeout + patience_s(self.timeout)  # it starts later
        self._spawn(read())


_dispatchers: Final[weakref.WeakSet[Dispatcher]] = weakref.WeakSet()


def _after_fork() -> None:
    for dispatcher in list(_dispatchers):
        dispatcher.after_fork()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(after_in_child=_after_fork)
