"""Requests of HTTP clients, from the first byte to the answer: none ends in a bug, who has sent
everything is answered and let go, and it does not matter in which pieces that came."""

from __future__ import annotations

import asyncio
import random
from functools import cache
from typing import Any, cast

from raftcache.cache import Machine
from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from tests.support.http.fake_service import FakeService
from tests.support.http.server import http_server
from tests.support.server.transport import Transport

LIMITS = Limits(max_key_bytes=30, max_value_bytes=100, max_batch_operations=5, max_batch_bytes=300)


class Observed:
    """The outcome of the requests."""

    def __init__(self) -> None:
        self.codes: list[int] = []

    def observe(self, operation: str, code: int, seconds: float) -> None:
        self.codes.append(code)

    def render(self) -> tuple[bytes, str]:
        return b"", "text/plain"


@cache
def front_end() -> tuple[asyncio.Runner, FakeService, HttpServer, Observed]:
    """The limits of a node that is nothing but a cache."""
    runner, observed = asyncio.Runner(), Observed()

    async def served() -> tuple[FakeService, HttpServer]:
        service = FakeService()
        return service, http_server(service, LIMITS, observed)

    return runner, *runner.run(served()), observed


def run(data: bytes) -> None:
    """See above."""
    draw = random.Random(data)
    whole = outcome([data])
    cuts = sorted(draw.randint(0, len(data)) for _ in range(5))
    pairs = zip([0, *cuts], [*cuts, len(data)], strict=True)
    assert outcome([data[start:end] for start, end in pairs]) == whole


def outcome(pieces: list[bytes]) -> list[int]:
    """The status of all answers; 400 for all refusals, since what is wrong in two ways is refused
    for one of them."""
    runner, service, server, observed = front_end()
    service.machine = Machine()
    observed.codes.clear()
    runner.run(answered(server, pieces))
    assert 500 not in observed.codes
    return [min(code, 400) for code in observed.codes]


async def answered(server: HttpServer, pieces: list[bytes]) -> None:
    """The client sends all of it, and then no more."""
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    for piece in filter(None, pieces):
        connection.data_received(piece)
        await asyncio.sleep(0)
    if not connection.eof_received():
        client.close()
    async with asyncio.timeout(5):
        while not client.closed:
            await asyncio.sleep(0)
    connection.connection_lost(None)
    assert not b"".join(pieces).strip(b"\r\n") or client.data.startswith(b"HTTP/1.1 ")
