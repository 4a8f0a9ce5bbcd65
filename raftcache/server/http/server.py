"""The HTTP server: the state that the connections of a node share, and connection draining."""

import math
from functools import cache, cached_property
from typing import Final

from aiohttp import web

from raftcache.runtime.counters import FrontEndCounters, Traffic
from raftcache.runtime.fifo_lock import FifoLock
from raftcache.server.http.application import create_application
from raftcache.server.http.origins import AllowedHosts
from raftcache.server.http.responses import format_date
from raftcache.server.http.transport.connection import HttpConnection
from raftcache.server.http.transport.fastpath import HttpFastPath
from raftcache.server.http.transport.protocol import create_web_server
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import SHED_DIVISOR
from raftcache.server.net.listener import Server

IDLE_GRACE_S: Final = 1.0
"""Time at shutdown during which an idle connection may send one more request."""
METRICS_CACHE_S: Final = 1.0
"""Rendering ``/metrics`` blocks the event loop for tens of milliseconds."""

_shared_application: Final = cache(create_application)


class HttpServer(Server[HttpConnection]):
    """The HTTP server of one node."""

    def __init__(
        self,
        context: ServerContext,
        counters: FrontEndCounters,
        hosts: AllowedHosts | None = None,
    ) -> None:
        super().__init__(context, Traffic())
        self.service = context.service
        self.limits = context.limits
        self.counters = counters
        self.encode_lock = FifoLock()
        """Small responses are encoded as JSON one at a time (see ``results``)."""
        self.large_encode_lock = FifoLock()
        self.deletions = 0
        """Number of prefix deletions in progress."""
        self.idle_handlers = 0
        """Number of connections that keep a request handler for reuse."""
        self.application = _shared_application()
        """The aiohttp application. It can be replaced until the first request."""
        self._metrics_page = (b"", "")
        self._metrics_expiry = -math.inf
        self.hosts = hosts or AllowedHosts()
        context.clients.close_idle = self._close_idle_connections
        context.clients.congestion.queues.append(self.encode_lock.queue_delay_s)
        if context.native:
            self.use_fastpath(HttpFastPath(context, self.hosts, counters).native)

    def metrics_page(self) -> tuple[bytes, str]:
        """Return the body and content type of ``/metrics``, cached for ``METRICS_CACHE_S``."""
        if self.service.now() >= self._metrics_expiry:
            self._metrics_page = self.counters.render()
            self._metrics_expiry = self.service.now() + METRICS_CACHE_S
        return self._metrics_page

    def connection(self) -> HttpConnection:
        return HttpConnection(self)

    @cached_property
    def web_server(self) -> web.Server:
        """aiohttp's server, which runs ``application``."""
        return create_web_server(self.application)

    def date(self) -> str:
        return format_date(int(self.service.wall()))

    @property
    def idle_timeout_s(self) -> float:
        return min(self.limits.client_header_timeout, self.limits.keepalive_timeout)

    async def drain(self, timeout_s: float) -> None:
        """Finish in-flight requests with ``Connection: close``. End long polls and streams."""
        self.stop()
        self.draining = True
        deadline = self.service.now() + timeout_s
        for connection in self.connections:
            connection.update_fastpath()
            connection.end_wait()
        await self.wait_until_empty(min(IDLE_GRACE_S, timeout_s / 2))
        for connection in list(self.connections):
            if not connection.busy:
                connection.close()
        await self.wait_until_empty(deadline - self.service.now())
        self.close()

    def _close_idle_connections(self) -> None:
        """Free connection slots by closing the connections that have been idle longest."""
        idle = [
            each
            for each in self.connections
            if each.idle_s and not (each.reserved or each.unparsed)
        ]
        idle.sort(key=lambda connection: connection.last_active_at)
        for connection in idle[: 1 + len(idle) // SHED_DIVISOR]:
            connection.abort()
            self.unregister(connection)
