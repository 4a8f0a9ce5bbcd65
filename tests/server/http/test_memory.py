"""Tests that HTTP client memory is bounded and that only the largest clients are evicted."""

import asyncio
import tracemalloc
from collections.abc import Callable

import pytest

from raftcache.config.limits import Limits
from raftcache.server.http.api.operations import parse
from raftcache.server.http.problems import ProblemError
from raftcache.server.net.limits import ConnectionLimiter
from raftcache.server.net.memory_budget import ClientMemoryBudget
from tests.support.http.fake_service import FakeService
from tests.support.http.server import RunningServer, http_server, listening
from tests.support.http.wire import request

VALUE = bytes(1_000_000)
BUDGET = 8 * len(VALUE)
UNFINISHED = request("PUT", "/v1/keys/a", VALUE, {})[:-1]


@pytest.mark.slow
async def test_largest_client_is_evicted_with_error(service: FakeService) -> None:
    memory = ClientMemoryBudget(BUDGET)
    server = http_server(service, Limits(), clients=ConnectionLimiter(memory=memory))
    async with listening(server) as port:
        running = RunningServer(service, port)
        small = await running.connect()
        hogs = [await running.connect() for _ in range(20)]
        for hog in hogs:
            hog.send(UNFINISHED)
        async with asyncio.timeout(30):
            while not memory.evicted:
                small.send(request("GET", "/v1/keys/none", None, {}))
                assert (await small.read_response()).code == 404
        assert memory.used_bytes <= BUDGET
        responses = [asyncio.create_task(hog.read_response()) for hog in hogs]
        done, rest = await asyncio.wait(responses, return_when=asyncio.FIRST_COMPLETED, timeout=10)
        assert {response.result().problem for response in done} == {"client-memory-exceeded"}
        for response in rest:
            response.cancel()
        small.send(request("PUT", "/v1/keys/b", VALUE[:1000], {}))
        assert (await small.read_response()).code == 201
        for wire in (small, *hogs):
            wire.close()


async def test_memory_is_released_after_response(service: FakeService) -> None:
    memory = ClientMemoryBudget(BUDGET)
    server = http_server(service, Limits(), clients=ConnectionLimiter(memory=memory))
    async with listening(server) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(UNFINISHED)
        async with asyncio.timeout(10):
            while memory.used_bytes < len(VALUE) - 1:
                await asyncio.sleep(0)
        wire.send(b"\0")
        assert (await wire.read_response()).code == 201
        assert memory.used_bytes == 0
        wire.close()


def peak_bytes(work: Callable[[], object]) -> int:
    """Return the peak memory allocated by ``work``, in bytes."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


async def test_body_memory_is_independent_of_chunk_size(
    service: FakeService,
) -> None:
    size = 100_000
    async with listening(http_server(service, Limits(default_timeout=60))) as port:
        wire = await RunningServer(service, port).connect()
        wire.send(request("PUT", "/v1/keys/a", None, {"Transfer-Encoding": "chunked"}))
        tracemalloc.start()
        try:
            for _ in range(size // 1000):
                wire.send(b"2\r\nab\r\n" * 500)
                await wire.writer.drain()
                await asyncio.sleep(0)
            assert tracemalloc.get_traced_memory()[0] < 5 * size
        finally:
            tracemalloc.stop()
        wire.send(b"0\r\n\r\n")
        assert (await wire.read_response()).code == 201
        assert service.stored(b"a") == b"ab" * (size // 2)
        wire.close()


def test_batch_decoding_stops_at_operation_limit() -> None:
    body = b"[%b]" % b",".join([b'{"op":"get","key":"a"}'] * 100_000)

    def parse_over_limit() -> None:
        with pytest.raises(ProblemError, match="more than 50 operations"):
            parse(body, 50)

    assert peak_bytes(parse_over_limit) < 100_000
    assert len(parse(body, 100_000)[0]) == 100_000
