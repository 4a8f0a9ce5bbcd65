"""An HTTP server that records how it parses each request, for tests of request framing."""

import asyncio
from collections.abc import Iterable
from typing import Any, Final, NamedTuple, cast

from aiohttp import web

from raftcache.config.limits import Limits
from raftcache.server.http.problems import ProblemError
from raftcache.server.http.request import connection_of
from raftcache.server.http.transport.protocol import handler_of, on_response_prepare
from tests.support.http.fake_service import FakeService
from tests.support.http.server import RecordedMetrics, http_server
from tests.support.server.transport import Transport

_LIMITS: Final = Limits(max_key_bytes=30)


class ParsedRequest(NamedTuple):
    """A request that the server has accepted."""

    method: str
    target: str
    headers: list[tuple[str, str]]
    body: bytes
    size: int
    """Number of input bytes that belong to the request."""


class EchoServer:
    """A server whose application accepts any request. It must be created on the event loop."""

    def __init__(self) -> None:
        self._requests: list[ParsedRequest] = []
        self._observed = RecordedMetrics()
        self._server = http_server(FakeService(), _LIMITS, self._observed)
        self._server.application = application = web.Application(middlewares=[self._record])
        application.on_response_prepare.append(on_response_prepare)

    @web.middleware
    async def _record(self, request: web.Request, handler: object) -> web.StreamResponse:
        protocol = handler_of(request)
        connection_of(request).request_body(send_continue=False)
        try:
            body = await request.content.read()
            if (error := request.content.exception()) is not None:
                raise error
        except ProblemError as problem:
            self._observed.observe("other", problem.kind.status, 0.0)
            return problem.response()
        assert protocol.head is not None
        headers = list(protocol.head.headers.items())
        self._requests.append(
            ParsedRequest(request.method, request.raw_path, headers, body, protocol.size)
        )
        return web.Response()

    async def parse(self, chunks: Iterable[bytes]) -> tuple[list[ParsedRequest], bool]:
        """Send ``chunks`` followed by EOF on a new connection.

        Returns:
            The accepted requests, and whether the input after them was rejected.
        """
        self._requests = []
        self._observed.requests = []
        client = Transport()
        connection = self._server.connection()
        connection.connection_made(cast(Any, client))
        for chunk in chunks:
            connection.data_received(chunk)
            await asyncio.sleep(0)
        connection.eof_received()
        async with asyncio.timeout(10):
            while not client.closed:
                await asyncio.sleep(0)
        connection.connection_lost(None)
        return self._requests, bool(self._observed.requests)
