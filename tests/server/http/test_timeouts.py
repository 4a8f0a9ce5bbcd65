"""Tests that idle and half-closed clients hold few resources and still get their responses."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator

import pytest

from raftcache.server.http import HttpServer
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RecordedMetrics, RunningServer, http_server, listening
from tests.support.http.wire import request

BRIEF = 0.1
LONG = 3600.0
GET = request("GET", "/v1/keys/a", None, {})


def server_with_timeouts(service: FakeService, header_s: float, keepalive_s: float) -> HttpServer:
    timeouts = {"client_header_timeout": header_s, "keepalive_timeout": keepalive_s}
    return http_server(service, SMALL.model_copy(update=timeouts))


@pytest.mark.parametrize("sent", [b"", b"\r\n", b"GET /v1/keys/a HTTP/1.1\r\nHost: a\r\n"])
async def test_header_timeout_closes_connection(service: FakeService, sent: bytes) -> None:
    async with listening(server_with_timeouts(service, BRIEF, LONG)) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(sent)
        if len(sent) > 2:
            assert (await wire.read_response()).problem == "request-timeout"
        assert await wire.wait_closed()
        wire.close()


async def test_header_timeout_applies_to_trickled_headers(service: FakeService) -> None:
    async with listening(server_with_timeouts(service, BRIEF, LONG)) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(b"GET /v1/keys/a HTTP/1.1\r\nX: ")
        response = asyncio.create_task(wire.read_response())
        while not response.done():
            wire.send(b"x")
            await asyncio.sleep(BRIEF / 10)
        assert (await response).problem == "request-timeout"
        wire.close()


@pytest.mark.parametrize("target", ["/v1/keys/a", "/healthz"])
async def test_idle_connection_is_closed(service: FakeService, target: str) -> None:
    async with listening(server_with_timeouts(service, LONG, BRIEF)) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(request("GET", target, None, {}))
        await wire.read_response()
        assert await wire.wait_closed()
        wire.close()


async def test_connection_with_in_flight_request_is_not_idle(service: FakeService) -> None:
    async with listening(server_with_timeouts(service, BRIEF, BRIEF)) as port:
        service.hold()
        running = RunningServer(service, port)
        wires = [await running.connect() for _ in range(2)]
        wires[0].send(request("PUT", "/v1/keys/a", b"1", {}))
        wires[1].send(request("PUT", "/v1/keys/a?flags=1", b"1", {}))
        await asyncio.sleep(5 * BRIEF)
        service.release()
        assert {(await wire.read_response()).code for wire in wires} == {200, 201}
        for wire in wires:
            wire.close()


@pytest.fixture
def slots() -> ConnectionLimiter:
    return ConnectionLimiter(4)


@pytest.fixture
async def small(
    service: FakeService, observed: RecordedMetrics, slots: ConnectionLimiter
) -> AsyncIterator[RunningServer]:
    async with listening(http_server(service, SMALL, observed, clients=slots)) as port:
        yield RunningServer(service, port, observed)


@pytest.mark.parametrize("sent", [b"", b"GET /", GET])
async def test_idle_connections_are_evicted_for_new_clients(
    small: RunningServer, sent: bytes
) -> None:
    idle = [await small.connect() for _ in range(20)]
    for wire in idle[-4:]:
        wire.send(sent)
    assert (await small.send("GET", "/healthz")).code == 200
    for wire in idle:
        wire.close()


async def test_client_beyond_max_clients_gets_503(
    small: RunningServer, slots: ConnectionLimiter
) -> None:
    small.service.hold()
    wires = [await small.connect() for _ in range(4)]
    for wire in wires:
        wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await small.until(lambda: len(small.service.writes) == 4)
    rejected = await small.connect()
    response = await rejected.read_response()
    assert (response.code, response.problem) == (503, "too-many-clients")
    assert await rejected.wait_closed()
    small.service.release()
    assert {(await wire.read_response()).code for wire in wires} == {200, 201}
    for wire in (rejected, *wires):
        wire.close()
    await small.until(lambda: slots.count == 0)


@pytest.mark.parametrize(("key", "code"), [(b"lock:a", 200), (b"a", 503)])
async def test_client_beyond_max_clients_can_renew_locks(
    small: RunningServer, slots: ConnectionLimiter, key: bytes, code: int
) -> None:
    slots.max_clients = 0
    body = b'[{"op":"expire","key":"%b","ttl_ms":1000}]' % key
    wire = await small.connect()
    wire.send(request("POST", "/v1/batch", body, {"Content-Type": "application/json"}))
    assert (await wire.read_response()).code == code
    wire.close()


async def test_connection_reset_does_not_affect_other_clients(
    small: RunningServer, slots: ConnectionLimiter
) -> None:
    small.service.hold()
    wire = await small.connect()
    wire.send(GET)
    await small.until(lambda: len(small.service.reads) == 1)
    reset_on_close = struct.pack("ii", 1, 0)
    wire.writer.get_extra_info("socket").setsockopt(
        socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close
    )
    wire.close()
    await small.until(lambda: slots.count == 0)
    small.service.release()
    wire = await small.connect()
    for _ in range(2):
        wire.send(GET)
        assert (await wire.read_response()).code == 404
    wire.close()


async def test_half_closed_client_gets_all_responses(http: RunningServer) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    wire.send(GET * 1000 + request("PUT", "/v1/keys/a", None, {"Content-Length": "9"}) + b"half")
    wire.writer.write_eof()
    http.service.release()
    assert (await wire.read_response()).code == 201
    assert {(await wire.read_response()).body for _ in range(1000)} == {b"1"}
    assert (await wire.read_response()).problem == "bad-request"
    assert await wire.wait_closed()
    assert http.service.stored(b"a") == b"1"
    wire.close()


async def test_oversized_value_gets_413_even_if_sent_in_full(http: RunningServer) -> None:
    for length in ({"Content-Length": "40000000"}, {"Transfer-Encoding": "chunked"}):
        wire = await http.connect()
        wire.send(request("PUT", "/v1/keys/a", None, length))
        if "Transfer-Encoding" in length:
            wire.send(b"%x\r\n" % 40_000_000)
        for _ in range(40):
            wire.send(b"v" * 1_000_000)
            await wire.writer.drain()
        assert (await wire.read_response()).problem == "value-too-large"
        wire.close()
