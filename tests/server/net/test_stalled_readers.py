"""Output that clients do not read stays within the pool, including what the kernel holds."""

import asyncio
import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest
from aiohttp import web

import raftcache.server.http.api
from raftcache.cache.ops import Get, Set
from raftcache.config.limits import Limits
from raftcache.server.http.application import create_application
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.query import TimeoutQuery
from raftcache.server.http.request import context_of
from raftcache.server.http.results import execute
from raftcache.server.net.limits import ConnectionLimiter
from raftcache.server.net.memory_budget import ClientMemoryBudget
from tests.support.http.fake_service import FakeService
from tests.support.http.server import RunningServer, http_server, listening
from tests.support.http.wire import request

POOL = 2**20
CLIENTS = 60


async def copy_value(request: web.Request, query: TimeoutQuery) -> web.Response:
    result = await execute(request, context_of(request, query), Get(b"k"))
    return web.Response(body=result.value + b"\n")


async def invent_body(request: web.Request, query: TimeoutQuery) -> web.Response:
    return web.Response(body=bytes(100_000))


def serve(service, memory):
    server = http_server(service, Limits(), clients=ConnectionLimiter(memory=memory))
    new = [
        Endpoint("copy", "GET", "/copy", copy_value, "ping", {}),
        Endpoint("invent", "GET", "/invent", invent_body, "ping", {}),
    ]
    server.application = create_application([*ENDPOINTS, *new])
    return server


def stall(stack, port, path):
    sock = stack.enter_context(socket.socket())
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
    sock.connect(("127.0.0.1", port))
    sock.sendall(request("GET", path, None, {}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "size"), [("/v1/keys/k", 30_000), ("/v1/keys/k", 100_000), ("/copy", 100_000)]
)
async def test_kernel_output_of_stalled_readers_stays_within_the_pool(path, size):
    service = FakeService()
    service.apply(Set(b"k", bytes(size)))
    memory = ClientMemoryBudget(POOL)
    server = serve(service, memory)
    async with listening(server) as port, asyncio.timeout(30):
        with ExitStack() as stack:
            for _ in range(CLIENTS):
                stall(stack, port, path)
            while not memory.evicted:
                sockets = [each.transport.get_extra_info("socket") for each in server.connections]
                assert sum(map(service.runtime.unsent_bytes, sockets)) < POOL
                assert memory.used_bytes < POOL
                await asyncio.sleep(0.01)
            assert memory.evicted < CLIENTS // 2  # only those that had their turn
            assert (await RunningServer(service, port).send("GET", "/v1/keys/none")).code == 404


async def test_new_endpoint_serves_readers_beyond_the_pool_in_turn():
    service = FakeService()
    service.apply(Set(b"k", bytes(300_000)))
    memory = ClientMemoryBudget(POOL)
    async with listening(serve(service, memory)) as port:
        running = RunningServer(service, port)
        responses = await asyncio.gather(*(running.send("GET", "/copy") for _ in range(CLIENTS)))
    assert {len(response.body) for response in responses} == {300_001}
    assert not memory.evicted


async def test_body_of_any_endpoint_is_charged_until_it_is_sent():
    service = FakeService()
    memory = ClientMemoryBudget(POOL)
    async with listening(serve(service, memory)) as port:
        running = RunningServer(service, port)
        with ExitStack() as stack:
            stall(stack, port, "/invent")
            await running.until(lambda: memory.used_bytes >= 100_000)
        await running.until(lambda: memory.used_bytes == 0)


def test_endpoints_read_values_only_through_the_shared_code():
    for path in Path(raftcache.server.http.api.__file__).parent.glob("*.py"):
        assert not re.search(r"service\.(batch|submit)\(", path.read_text()), path.name
