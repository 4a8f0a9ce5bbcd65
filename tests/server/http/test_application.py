"""Tests for the way in which the server uses aiohttp."""

import asyncio
import gc
import inspect
from typing import Any, cast

import pytest
from aiohttp import web
from aiohttp.http import RawRequestMessage
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.streams import StreamReader

from raftcache.cache.ops import Set
from raftcache.server.http import HttpServer
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.http.transport.protocol import (
    _ROUTED_SEGMENTS,
    SMALL_REQUEST_BYTES,
    SingleRequestHandler,
    _routing_url,
)
from tests.support.cluster.stage import Stage
from tests.support.http.fake_service import FakeService
from tests.support.http.server import RunningServer
from tests.support.http.wire import request
from tests.support.native.http import HttpClient, create_server, send_chunks, shared_server
from tests.support.server.transport import Transport

GET = request("GET", "/v1/keys/a", None, {"Host": "localhost"})
H2C = {"Connection": "Upgrade, HTTP2-Settings", "Upgrade": "h2c", "HTTP2-Settings": "AAMAAABk"}
WEBSOCKET = {"Connection": "Upgrade", "Upgrade": "websocket"}
CHUNKED = {"Transfer-Encoding": "chunked"}


async def test_aiohttp_queues_heads_and_errors_in_private_attribute(server: HttpServer) -> None:
    handler = SingleRequestHandler(server.connection())
    handler.data_received(GET)
    handler.data_received(b"nonsense\r\n\r\n")
    (head, body), (error, _) = handler._messages
    assert isinstance(head, RawRequestMessage) and isinstance(body, StreamReader)
    assert isinstance(cast(Any, error).exc, HttpProcessingError)
    handler.abort()


def test_aiohttp_application_has_private_request_handler() -> None:
    assert inspect.iscoroutinefunction(web.Application._handle)
    assert list(inspect.signature(web.Application._handle).parameters) == ["self", "request"]


def test_routing_url_has_bounded_number_of_segments() -> None:
    assert _routing_url("/v1/keys" + "/" * 10_000).path_safe.count("/") == _ROUTED_SEGMENTS + 1
    assert max(each.path.count("/") for each in ENDPOINTS) <= _ROUTED_SEGMENTS


@pytest.mark.parametrize("origin", ["", "http://localhost", "http://xn--"])
async def test_router_preserves_key_with_many_segments(http: RunningServer, origin: str) -> None:
    path = origin + "/v1/keys/" + "a/%2F%252F/%0A%FF/../+{}/" * 9
    assert (await http.send("POST", path + "/incr")).code == 200
    assert http.service.stored(b"a//%2F/\n\xff/../+{}/" * 9) == b"1"


@pytest.mark.parametrize("path", ["/v1/%6Beys/a", "/v1%2Fkeys/a", "//v1/keys/a", "/a/../healthz"])
async def test_router_does_not_normalize_path(http: RunningServer, path: str) -> None:
    assert (await http.send("GET", path)).problem == "not-found"


@pytest.mark.parametrize("expectation", ["100-continue", "other"])
async def test_unknown_path_with_expect_is_404(http: RunningServer, expectation: str) -> None:
    response = await http.send("PUT", "/nowhere", Expect=expectation, Content_Length="1")
    assert (response.problem, response.headers["connection"]) == ("not-found", "close")


@pytest.mark.parametrize("upgrade", [H2C, WEBSOCKET], ids=["h2c", "websocket"])
@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize("chunked", [False, True])
async def test_upgrade_header_does_not_change_framing(
    http: RunningServer, upgrade: dict[str, str], method: str, chunked: bool
) -> None:
    """The handler of ``DELETE`` does not read the body."""
    http.service.apply(Set(b"a", b"old"))
    body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(GET), GET) if chunked else GET
    wire = await http.connect()
    wire.send(request(method, "/v1/keys/a", body, upgrade | (CHUNKED if chunked else {})) + GET)
    wire.writer.write_eof()
    first, second = await wire.read_response(), await wire.read_response()
    assert (first.code, second.code) == ((200, 200) if method == "PUT" else (400, 200))
    assert method != "PUT" or second.body == GET
    assert await wire.wait_closed()
    wire.close()


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
def test_fast_path_resumes_after_chunked_request(method: str) -> None:
    _, server = shared_server(True)
    if server.fastpath is None:
        pytest.skip("requires the C extension")
    chunked = request(method, "/v1/keys/a", b"1\r\nv\r\n0\r\nX: y\r\n\r\n", CHUNKED)

    def count_aiohttp_requests(*requests: bytes) -> int:
        before = server.web_server.requests_count
        client = send_chunks(True, [(each, 0, True) for each in requests])
        assert not client.closed
        return server.web_server.requests_count - before

    send_chunks(True, [])  # starts aiohttp's server and caches the Host value
    assert count_aiohttp_requests(chunked, GET, GET) == count_aiohttp_requests(chunked)


async def test_large_value_is_sent_without_copy(server: HttpServer, service: FakeService) -> None:
    service.apply(Set(b"a", bytes(1_000_000)))
    apply = service.apply
    written = []
    results: list[Any] = []
    service.apply = lambda op: results.append(apply(op)) or results[-1]
    client = Transport()
    connection = server.connection()
    client.writelines = written.extend
    connection.connection_made(cast(Any, client))
    connection.data_received(GET)
    await RunningServer(service, 0).until(lambda: bool(written or client.data))
    assert written[-1] is results[-1].value
    connection.connection_lost(None)


async def test_response_body_is_freed_while_request_body_is_pending(http: RunningServer) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/v1/keys/a", b"v", {"Host": "pending.example"})[:-1])
    value = (await wire.read_response()).body
    assert b"pending.example" in value
    assert not any(type(each) is web.Response and each.body == value for each in gc.get_objects())
    wire.close()


@pytest.mark.parametrize(
    ("body", "headers", "reused"),
    [
        (b"v", {}, True),
        (bytes(SMALL_REQUEST_BYTES), {}, False),
        (b"1\r\nv\r\n0\r\nIf-Match: *\r\n\r\n", CHUNKED, False),
        (b"v", WEBSOCKET, False),
    ],
    ids=["small", "large", "chunked", "upgrade"],
)
async def test_handler_is_reused_only_after_ordinary_request(
    http: RunningServer, server: HttpServer, body: bytes, headers: dict[str, str], reused: bool
) -> None:
    wire = await http.connect()
    wire.send(GET)
    await wire.read_response()
    (first,) = server.web_server.connections
    wire.send(request("PUT", "/v1/keys/a", body, headers) + request("PUT", "/v1/keys/b", b"v", {}))
    assert [(await wire.read_response()).code for _ in range(2)] == [201, 201]
    assert (server.web_server.connections[-1] is first) == reused
    wire.close()
    await http.until(lambda: not server.web_server.connections)


async def test_idle_handlers_are_limited(
    http: RunningServer, server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcache.server.http.transport.connection.MAX_IDLE_HANDLERS", 2)
    for _ in range(2):
        wires = [await http.connect() for _ in range(5)]
        for wire in wires * 2:
            wire.send(GET)
            await wire.read_response()
        await http.until(lambda: len(server.web_server.connections) == 2)
        for wire in wires:
            wire.close()
        await http.until(lambda: not server.web_server.connections)


async def test_idle_connection_retains_no_request_or_response(
    http: RunningServer, server: HttpServer
) -> None:
    """Requests are freed by reference counting, without waiting for the garbage collector."""

    def count_live_objects() -> int:
        kinds = web.Request, web.Response, SingleRequestHandler
        return sum(type(each) in kinds for each in gc.get_objects())

    wire = await http.connect()
    gc.disable()
    try:
        before = count_live_objects()
        wire.send(GET + request("PUT", "/v1/keys/a", b"v", {}) + request("GET", "/x", b"v", {}))
        assert [(await wire.read_response()).code for _ in range(3)] == [404, 201, 404]
        for connection in server.connections:
            connection.check_timeouts()
        await http.until(lambda: not server.web_server.connections)
        await asyncio.sleep(0)
        assert count_live_objects() <= before
    finally:
        gc.enable()
        wire.close()


def test_abandoned_handler_ends_without_running_event_loop() -> None:
    """The garbage collector closes the tasks of a simulated cluster that was never stopped."""
    stage = Stage(durable=False, size=1, groups=1)
    client = HttpClient(stage, create_server(stage, native=False))
    client.send("GET", "/v1/keys/missing?wait=60s")
    stage.wait(0.01)
    handler = client.connection._handler
    assert handler is not None
    coroutines = [task.get_coro() for task in stage.node().process.loop.tasks]
    [coroutine] = [x for x in coroutines if x.__qualname__ == "RequestHandler.start"]
    coroutine.close()
    assert handler.detached
