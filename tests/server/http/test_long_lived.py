"""Tests for event streams, long polls and WebSockets, with endpoints that exist only here."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import pytest
import structlog
from aiohttp import web

from raftcache.server.http import HttpServer
from raftcache.server.http.application import create_application
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.problems import bad_request
from raftcache.server.http.query import Query, TimeoutQuery
from raftcache.server.http.request import long_lived
from raftcache.server.net.connection import MAX_BACKLOG_BYTES
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RecordedMetrics, RunningServer, http_server
from tests.support.http.wire import Wire, request

HEALTH = request("GET", "/healthz", None, {})
HANDSHAKE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
LAST_CHUNK = b"0\r\n\r\n"


class Handlers:
    """Endpoint handlers that send the items of ``events``. None ends a stream."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[bytes | Exception | None] = asyncio.Queue()
        self.request: web.Request | None = None
        """The request whose handler is waiting for an event."""

    async def _next(self, request: web.Request) -> bytes | None:
        self.request = request
        try:
            event = await self.events.get()
        finally:
            self.request = None
        if isinstance(event, Exception):
            raise event
        return event

    async def stream(self, request: web.Request, query: Query) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b": open\n\n")
        async with long_lived(request):
            while (event := await self._next(request)) is not None:
                await response.write(event)
        return response

    async def poll(self, request: web.Request, query: TimeoutQuery) -> web.Response:
        async with long_lived(request, query.timeout and query.timeout / 1000):
            return web.Response(body=await self._next(request))
        return web.Response(status=304)

    async def echo(self, request: web.Request, query: Query) -> web.WebSocketResponse:
        """Echo messages after the first event."""
        response = web.WebSocketResponse()
        await response.prepare(request)
        async with long_lived(request):
            await self._next(request)
            async for message in response:
                await response.send_bytes(message.data)
        return response

    async def change(self, request: web.Request, query: Query) -> web.Response:
        await self._next(request)
        return web.Response(status=204)


@pytest.fixture
async def handlers() -> Handlers:
    return Handlers()


@pytest.fixture
async def server(service: FakeService, observed: RecordedMetrics, handlers: Handlers) -> HttpServer:
    endpoints = [
        Endpoint(name, "GET", f"/{name}", getattr(handlers, name), "ping", {})
        for name in ("stream", "poll", "echo")
    ]
    endpoints += [Endpoint("change", "POST", "/change", handlers.change, "ping", {}, audited=True)]
    server = http_server(service, SMALL, observed)
    server.application = create_application([*ENDPOINTS, *endpoints])
    return server


@pytest.fixture
async def wire(http: RunningServer) -> AsyncIterator[Wire]:
    wire = await http.connect()
    yield wire
    wire.close()


async def start(http: RunningServer, wire: Wire, handlers: Handlers, path: str) -> None:
    """Send a request, and wait until its handler waits for an event."""
    method = "POST" if path == "/change" else "GET"
    wire.send(request(method, path, None, HANDSHAKE if path == "/echo" else {}))
    await http.until(lambda: handlers.request is not None)


async def read_until(wire: Wire, end: bytes) -> bytes:
    return await asyncio.wait_for(wire.reader.readuntil(end), 10)


def reset(wire: Wire) -> None:
    linger = struct.pack("ii", 1, 0)
    wire.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    wire.close()


def frame(payload: bytes) -> bytes:
    """Encode a binary WebSocket frame with an all-zero mask."""
    if len(payload) < 126:
        return struct.pack("!BBI", 0x82, 0x80 | len(payload), 0) + payload
    return struct.pack("!BBHI", 0x82, 0x80 | 126, len(payload), 0) + payload


async def test_stream_delivers_each_event_before_pipelined_response(
    http: RunningServer, wire: Wire, handlers: Handlers
) -> None:
    await start(http, wire, handlers, "/stream")
    wire.send(HEALTH)
    assert b"Transfer-Encoding: chunked" in await read_until(wire, b": open\n\n\r\n")
    for event in (b"data: 1\n\n", b"data: 2\n\n"):
        handlers.events.put_nowait(event)
        assert await read_until(wire, b"\n\n\r\n") == b"9\r\n%b\r\n" % event
    handlers.events.put_nowait(None)
    assert await read_until(wire, LAST_CHUNK) == LAST_CHUNK
    assert (await wire.read_response()).body == b"ok\n"
    assert http.observed.requests == [("stream", 200), ("health", 200)]


async def test_stream_blocks_while_client_does_not_read(
    http: RunningServer, server: HttpServer, wire: Wire, handlers: Handlers
) -> None:
    await start(http, wire, handlers, "/stream")
    assert handlers.request is not None and (transport := handlers.request.transport)
    event = b"x" * 100_000
    count = 300
    for each in [event] * count + [None]:
        handlers.events.put_nowait(each)
    memory = server.context.clients.memory
    await http.until(lambda: memory.used_bytes > 0)
    for _ in range(200):
        await asyncio.sleep(0)
    assert not handlers.events.empty()
    assert 0 < transport.get_write_buffer_size() < 3 * len(event)
    received = 0
    while received < count * len(event):
        received += (await asyncio.wait_for(wire.reader.read(1 << 20), 10)).count(b"x")
    await http.until(lambda: memory.used_bytes == 0 and handlers.events.empty())


@pytest.mark.parametrize("path", ["/stream", "/poll", "/echo"])
@pytest.mark.parametrize("disconnect", [Wire.close, reset])
async def test_long_lived_handler_ends_when_client_disconnects(
    http: RunningServer,
    server: HttpServer,
    wire: Wire,
    handlers: Handlers,
    path: str,
    disconnect: Any,
) -> None:
    await start(http, wire, handlers, path)
    disconnect(wire)
    await http.until(lambda: handlers.request is None and not server.connections)
    await http.until(lambda: not server.web_server.connections)
    assert [name for name, _ in http.observed.requests] == [path[1:]]


async def test_long_poll_responds_to_half_closed_client(
    http: RunningServer, wire: Wire, handlers: Handlers
) -> None:
    await start(http, wire, handlers, "/poll")
    wire.send(request("GET", "/poll", None, {}))
    wire.writer.write_eof()
    assert [(await wire.read_response()).code for _ in range(2)] == [304, 304]
    assert await wire.wait_closed()


async def test_long_poll_returns_event_or_times_out(
    http: RunningServer, wire: Wire, handlers: Handlers
) -> None:
    wire.send(request("GET", "/poll?timeout=1ms", None, {}))
    assert (await wire.read_response()).code == 304
    await start(http, wire, handlers, "/poll")
    handlers.events.put_nowait(b"event")
    assert (await wire.read_response()).body == b"event"


@pytest.mark.parametrize("path", ["/stream", "/poll", "/echo"])
async def test_long_lived_request_is_exempt_from_idle_timeouts(
    http: RunningServer, server: HttpServer, wire: Wire, handlers: Handlers, path: str
) -> None:
    await start(http, wire, handlers, path)
    (connection,) = server.connections
    later = connection.now() + 10 * SMALL.keepalive_timeout
    connection.now = lambda: later
    connection.check_timeouts()
    assert not connection.input_stopped and not connection.idle_s


@pytest.mark.parametrize(
    ("path", "end"), [("/stream", LAST_CHUNK), ("/poll", b"Connection: close\r\n\r\n")]
)
async def test_drain_completes_long_lived_response(
    http: RunningServer, server: HttpServer, wire: Wire, handlers: Handlers, path: str, end: bytes
) -> None:
    await start(http, wire, handlers, path)
    draining = asyncio.create_task(server.drain(3600))
    await read_until(wire, end)
    assert await wire.wait_closed()
    wire.close()
    await draining


@pytest.mark.parametrize("error", [bad_request("Injected."), RuntimeError()])
async def test_stream_is_truncated_by_error(
    http: RunningServer, wire: Wire, handlers: Handlers, error: Exception
) -> None:
    await start(http, wire, handlers, "/stream")
    await read_until(wire, b": open\n\n\r\n")
    with structlog.testing.capture_logs() as logs:
        handlers.events.put_nowait(error)
        assert await wire.wait_closed()
    assert len(logs) == isinstance(error, RuntimeError)


async def test_stream_has_no_body_for_head(wire: Wire) -> None:
    wire.send(request("HEAD", "/stream", None, {}) + HEALTH)
    assert (await wire.read_response(is_head=True)).code == 200
    assert (await wire.read_response()).body == b"ok\n"


async def test_stream_closes_http_1_0_connection(wire: Wire, handlers: Handlers) -> None:
    handlers.events.put_nowait(None)
    wire.send(b"GET /stream HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
    assert b"Connection: close" in await read_until(wire, b"\r\n\r\n: open\n\n")
    assert await wire.wait_closed()


async def test_audited_request_is_recorded_after_connection_reset(
    http: RunningServer, server: HttpServer, wire: Wire, handlers: Handlers
) -> None:
    addresses = []
    server.context.audit.change = lambda client, *_, **__: addresses.append(client.address)
    await start(http, wire, handlers, "/change")
    address = "{}:{}".format(*wire.writer.get_extra_info("sockname"))
    reset(wire)
    await http.until(lambda: not server.connections)
    handlers.events.put_nowait(b"")
    await http.until(lambda: not server.web_server.connections)
    assert addresses == [address]
    assert http.observed.requests == [("change", 204)]


async def test_websocket_echoes_messages_and_closes_at_drain(
    http: RunningServer, server: HttpServer, handlers: Handlers
) -> None:
    handlers.events.put_nowait(b"")
    url = f"http://127.0.0.1:{http.port}/echo"
    async with aiohttp.ClientSession() as session, session.ws_connect(url) as client:
        for message in (HEALTH, bytes(2_000_000)):
            await client.send_bytes(message)
            assert await client.receive_bytes(timeout=10) == message
        draining = asyncio.create_task(server.drain(3600))
        assert (await client.receive(10)).type is aiohttp.WSMsgType.CLOSE
    await draining


async def test_websocket_receives_frames_sent_with_handshake(
    wire: Wire, handlers: Handlers
) -> None:
    handlers.events.put_nowait(b"")
    wire.send(request("GET", "/echo", None, HANDSHAKE) + frame(b"early"))
    assert (await wire.read_response()).code == 101
    assert await read_until(wire, b"early") == b"\x82\x05early"


async def test_websocket_input_is_paused_while_handler_does_not_read(
    http: RunningServer, server: HttpServer, wire: Wire, handlers: Handlers
) -> None:
    await start(http, wire, handlers, "/echo")
    await wire.read_response()
    (connection,) = server.connections
    size = 50_000
    count = 200
    wire.send(frame(bytes(size)) * count)
    await http.until(lambda: connection.backlog_full)
    for _ in range(200):
        await asyncio.sleep(0)
    assert server.traffic.received_bytes < 3 * MAX_BACKLOG_BYTES
    handlers.events.put_nowait(b"")
    await asyncio.wait_for(wire.reader.readexactly(count * (4 + size)), 10)


async def test_websocket_handshake_error_is_problem_document(http: RunningServer) -> None:
    assert (await http.send("GET", "/echo")).problem == "bad-request"
