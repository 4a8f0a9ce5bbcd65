"""Clients that say nothing, or no more: they hold little, and get the answers they are owed."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import AsyncIterator

import pytest

from raftcache.server.http import HttpServer
from raftcache.server.net.limits import Clients
from tests.support.http.fake_service import FakeService
from tests.support.http.server import SMALL, Observed, Running, http_server, listening
from tests.support.http.wire import request

BRIEF = 0.1
LONG = 3600.0
GET = request("GET", "/v1/keys/a", None, {})


def impatient(service: FakeService, header_s: float, keepalive_s: float) -> HttpServer:
    silence = {"client_header_timeout": header_s, "keepalive_timeout": keepalive_s}
    return http_server(service, SMALL.model_copy(update=silence))


@pytest.mark.parametrize("sent", [b"", b"\r\n", b"GET /v1/keys/a HTTP/1.1\r\nHost: a\r\n"])
async def test_a_head_that_does_not_come_ends_the_connection(
    service: FakeService, sent: bytes
) -> None:
    async with listening(impatient(service, BRIEF, LONG)) as port:
        wire = await Running(service, port).connect()
        wire.send(sent)
        if len(sent) > 2:
            assert (await wire.answer()).problem == "request-timeout"
        assert await wire.ended()
        wire.close()


async def test_a_head_that_comes_by_drops_does_not_take_for_ever(service: FakeService) -> None:
    async with listening(impatient(service, BRIEF, LONG)) as port:
        wire = await Running(service, port).connect()
        wire.send(b"GET /v1/keys/a HTTP/1.1\r\nX: ")
        answer = asyncio.create_task(wire.answer())
        while not answer.done():
            wire.send(b"x")
            await asyncio.sleep(BRIEF / 10)
        assert (await answer).problem == "request-timeout"
        wire.close()


@pytest.mark.parametrize("target", ["/v1/keys/a", "/healthz"])
async def test_an_idle_connection_is_closed(service: FakeService, target: str) -> None:
    async with listening(impatient(service, LONG, BRIEF)) as port:
        wire = await Running(service, port).connect()
        wire.send(request("GET", target, None, {}))
        await wire.answer()
        assert await wire.ended()
        wire.close()


async def test_who_waits_for_an_answer_is_not_idle(service: FakeService) -> None:
    async with listening(impatient(service, BRIEF, BRIEF)) as port:
        service.hold()
        running = Running(service, port)
        wires = [await running.connect() for _ in range(2)]
        wires[0].send(request("PUT", "/v1/keys/a", b"1", {}))
        wires[1].send(request("PUT", "/v1/keys/a?flags=1", b"1", {}))
        await asyncio.sleep(5 * BRIEF)
        service.release()
        assert {(await wire.answer()).code for wire in wires} == {200, 201}
        for wire in wires:
            wire.close()


@pytest.fixture
def places() -> Clients:
    return Clients(4)


@pytest.fixture
async def small(
    service: FakeService, observed: Observed, places: Clients
) -> AsyncIterator[Running]:
    async with listening(http_server(service, SMALL, observed, clients=places)) as port:
        yield Running(service, port, observed)


@pytest.mark.parametrize("sent", [b"", b"GET /", GET])
async def test_idle_connections_give_way_to_new_clients(small: Running, sent: bytes) -> None:
    idle = [await small.connect() for _ in range(20)]
    for wire in idle[-4:]:
        wire.send(sent)
    assert (await small.send("GET", "/healthz")).code == 200
    for wire in idle:
        wire.close()


async def test_clients_beyond_the_limit_are_told_so(small: Running, places: Clients) -> None:
    small.service.hold()
    wires = [await small.connect() for _ in range(4)]
    for wire in wires:
        wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await small.until(lambda: len(small.service.writes) == 4)
    refused = await small.connect()
    answer = await refused.answer()
    assert (answer.code, answer.problem) == (503, "too-many-clients")
    assert await refused.ended()
    small.service.release()
    assert {(await wire.answer()).code for wire in wires} == {200, 201}
    for wire in (refused, *wires):
        wire.close()
    await small.until(lambda: places.count == 0)


async def test_a_client_that_resets_its_connection_disturbs_nobody(
    small: Running, places: Clients
) -> None:
    small.service.hold()
    wire = await small.connect()
    wire.send(GET)
    await small.until(lambda: len(small.service.reads) == 1)
    at_once = struct.pack("ii", 1, 0)
    wire.writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, at_once)
    wire.close()
    await small.until(lambda: places.count == 0)
    small.service.release()
    wire = await small.connect()
    for _ in range(2):
        wire.send(GET)
        assert (await wire.answer()).code == 404
    wire.close()


async def test_who_has_closed_the_sending_side_gets_all_answers(http: Running) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    wire.send(GET * 1000 + request("PUT", "/v1/keys/a", None, {"Content-Length": "9"}) + b"half")
    wire.writer.write_eof()
    http.service.release()
    assert (await wire.answer()).code == 201
    assert {(await wire.answer()).body for _ in range(1000)} == {b"1"}
    assert (await wire.answer()).problem == "bad-request"
    assert await wire.ended()
    assert http.service.stored(b"a") == b"1"
    wire.close()


async def test_a_value_far_too_large_is_answered_though_all_of_it_is_sent(http: Running) -> None:
    for length in ({"Content-Length": "40000000"}, {"Transfer-Encoding": "chunked"}):
        wire = await http.connect()
        wire.send(request("PUT", "/v1/keys/a", None, length))
        if "Transfer-Encoding" in length:
            wire.send(b"%x\r\n" % 40_000_000)
        for _ in range(40):
            wire.send(b"v" * 1_000_000)
            await wire.writer.drain()
        assert (await wire.answer()).problem == "value-too-large"
        wire.close()
