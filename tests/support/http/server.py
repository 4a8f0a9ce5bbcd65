"""An HTTP server that is backed by the fake node and listens on a real socket."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable
from typing import Any

from raftcache.config.limits import Limits
from raftcache.server.acl import Access
from raftcache.server.http import AllowedHosts, HttpServer
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.http.fake_service import FakeService
from tests.support.http.wire import RawResponse, Wire, exchange


class RecordedMetrics:
    """Stand-in for the request counters that records each request."""

    def __init__(self) -> None:
        self.requests: list[tuple[str, int]] = []
        self.recaches = Counter[str]()
        self.failed_batches = 0

    def observe(self, operation: str, code: int, seconds: float) -> None:
        assert seconds >= 0
        self.requests.append((operation, code))

    def render(self) -> tuple[bytes, str]:
        return b"raftcache_up 1\n", "text/plain; version=0.0.4; charset=utf-8"


class RunningServer:
    """Test client for a listening server. ``send`` uses a new connection for each request."""

    def __init__(
        self, service: FakeService, port: int, observed: RecordedMetrics | None = None
    ) -> None:
        self.service = service
        self.port = port
        self.observed = observed or RecordedMetrics()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Run the event loop until ``condition()`` is true."""
        async with asyncio.timeout(10):
            while not condition():
                await asyncio.sleep(0)

    async def connect(self) -> Wire:
        return Wire(*await asyncio.open_connection("127.0.0.1", self.port))

    async def send(
        self, method: str, target: str, body: bytes | None = None, **headers: str
    ) -> RawResponse:
        wire_headers = {name.replace("_", "-"): value for name, value in headers.items()}
        return await exchange(await self.connect(), method, target, body, wire_headers)


SMALL = Limits(
    max_response_bytes=3000,
    max_value_bytes=4096,
    max_key_bytes=1024,
    max_batch_operations=50,
    max_batch_bytes=65_536,
)


def http_server(
    service: Any,
    limits: Limits = SMALL,
    observed: Any = None,
    access: Access | None = None,
    *,
    hosts: AllowedHosts | None = None,
    clients: ConnectionLimiter | None = None,
) -> HttpServer:
    """Create an HTTP server for ``service``, with the C fast path disabled."""
    context = ServerContext(
        service, limits, clients or ConnectionLimiter(), access or Access(), native=False
    )
    return HttpServer(context, observed or RecordedMetrics(), hosts)


@contextlib.asynccontextmanager
async def listening(server: HttpServer) -> AsyncIterator[int]:
    """Start ``server`` on a free port, yield the port, and close the server on exit."""
    try:
        yield await server.start("127.0.0.1", 0)
    finally:
        server.close()
