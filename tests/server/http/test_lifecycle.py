"""Tests for starting, draining and closing the HTTP server."""

import asyncio

import pytest
import structlog

from raftcache.cache.ops import Op, Result
from raftcache.server.http import HttpServer
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, RunningServer, http_server
from tests.support.http.wire import request


async def test_start_returns_bound_port() -> None:
    server = http_server(FakeService(), SMALL)
    port = await server.start("127.0.0.1", 0)
    assert port > 0
    server.close()


async def test_start_on_used_port_raises_os_error(http: RunningServer) -> None:
    with pytest.raises(OSError):
        await http_server(FakeService(), SMALL).start("127.0.0.1", http.port)


async def test_drain_finishes_in_flight_request_then_closes(
    http: RunningServer, server: HttpServer
) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    draining = asyncio.create_task(server.drain(10))
    await http.until(lambda: server.draining)
    http.service.release()
    response = await wire.read_response()
    assert (response.code, response.headers["connection"]) == (201, "close")
    assert await wire.wait_closed()
    wire.close()
    await draining


async def test_drain_stops_accepting_connections(http: RunningServer, server: HttpServer) -> None:
    await server.drain(1)
    with pytest.raises(OSError):
        await http.connect()


async def test_drain_allows_one_more_request_on_idle_connection(
    http: RunningServer, server: HttpServer
) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {}))
    await wire.read_response()
    draining = asyncio.create_task(server.drain(10))
    await http.until(lambda: server.draining)
    wire.send(request("GET", "/readyz", None, {}))
    response = await wire.read_response()
    assert (response.code, response.problem) == (503, "not-ready")
    assert response.headers["connection"] == "close"
    wire.close()
    await draining


async def test_drain_is_not_delayed_by_idle_connections(
    http: RunningServer, server: HttpServer
) -> None:
    wire = await http.connect()
    wire.send(request("GET", "/healthz", None, {}))
    await wire.read_response()
    await server.drain(0.02)
    assert await wire.wait_closed()


async def test_drain_aborts_requests_after_timeout(http: RunningServer, server: HttpServer) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/k", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    await server.drain(0.02)
    assert await wire.wait_closed()


async def test_close_is_idempotent(http: RunningServer, server: HttpServer) -> None:
    server.close()
    server.close()


async def test_handler_exception_is_logged_500_and_server_survives(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(op: Op) -> Result:
        raise RuntimeError("injected")

    with monkeypatch.context() as patch, structlog.testing.capture_logs() as logs:
        patch.setattr(http.service, "apply", broken)
        response = await http.send("GET", "/v1/keys/k")
    assert (response.code, response.problem) == (500, "internal-error")
    assert b"injected" not in response.body
    assert [entry["event"] for entry in logs] == ["request failed"]
    assert (await http.send("GET", "/v1/keys/k")).code == 404


async def test_drain_does_not_wait_for_client_to_close(
    http: RunningServer, server: HttpServer
) -> None:
    wire = await http.connect()
    wire.send(b"GET /healthz HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    assert (await wire.read_response()).code == 200
    async with asyncio.timeout(30):
        await server.drain(3600)
    wire.close()
