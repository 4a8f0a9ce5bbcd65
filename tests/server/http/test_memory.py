"""What HTTP clients hold together is bounded; who holds most is cut off, and nobody else."""

from __future__ import annotations

import asyncio
import tracemalloc
from collections.abc import Callable

import pytest

from raftcache.config.limits import Limits
from raftcache.server.http.operations import parse
from raftcache.server.http.problems import ProblemError
from raftcache.server.net.limits import Clients, Memory
from tests.support.http.fake_service import FakeService
from tests.support.http.server import Running, http_server, listening
from tests.support.http.wire import request

VALUE = bytes(1_000_000)
BUDGET = 8 * len(VALUE)
UNFINISHED = request("PUT", "/v1/keys/a", VALUE, {})[:-1]


async def test_who_sends_most_is_told_so_and_cut_off(service: FakeService) -> None:
    memory = Memory(BUDGET)
    server = http_server(service, Limits(), clients=Clients(memory=memory))
    async with listening(server) as port:
        running = Running(service, port)
        small = await running.connect()
        hogs = [await running.connect() for _ in range(20)]
        for hog in hogs:
            hog.send(UNFINISHED)
        async with asyncio.timeout(30):
            while not memory.evicted:
                small.send(request("GET", "/v1/keys/none", None, {}))
                assert (await small.answer()).code == 404
        assert memory.held <= BUDGET
        answers = [asyncio.create_task(hog.answer()) for hog in hogs]
        done, rest = await asyncio.wait(answers, return_when=asyncio.FIRST_COMPLETED, timeout=10)
        assert {answer.result().problem for answer in done} == {"clients-memory-full"}
        for answer in rest:
            answer.cancel()
        small.send(request("PUT", "/v1/keys/b", VALUE[:1000], {}))
        assert (await small.answer()).code == 201
        for wire in (small, *hogs):
            wire.close()


async def test_nothing_counts_once_it_is_answered(service: FakeService) -> None:
    memory = Memory(BUDGET)
    server = http_server(service, Limits(), clients=Clients(memory=memory))
    async with listening(server) as port:
        wire = await Running(service, port).connect()
        wire.send(UNFINISHED)
        async with asyncio.timeout(10):
            while memory.held < len(VALUE) - 1:
                await asyncio.sleep(0)
        wire.send(b"\0")
        assert (await wire.answer()).code == 201
        assert memory.held == 0
        wire.close()


def most_bytes(work: Callable[[], object]) -> int:
    """Memory that it takes at most."""
    tracemalloc.start()
    try:
        work()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


async def test_a_body_takes_what_it_holds_however_small_its_chunks_are(
    service: FakeService,
) -> None:
    size = 100_000
    async with listening(http_server(service, Limits())) as port:
        wire = await Running(service, port).connect()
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
        assert (await wire.answer()).code == 201
        assert service.stored(b"a") == b"ab" * (size // 2)
        wire.close()


def test_operations_beyond_the_most_are_not_made() -> None:
    body = b"[%b]" % b",".join([b'{"op":"get","key":"a"}'] * 100_000)

    def refused() -> None:
        with pytest.raises(ProblemError, match="more than 50 operations"):
            parse(body, 50)

    assert most_bytes(refused) < 100_000
    assert len(parse(body, 100_000)[0]) == 100_000
