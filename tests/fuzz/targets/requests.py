"""Fuzz target for the complete HTTP request path.

No request may cause an internal error. After EOF, the client must get its responses and be
disconnected. The outcome must not depend on chunk boundaries.
"""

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


class StatusRecorder:
    """Metrics sink that records the status code of each response."""

    def __init__(self) -> None:
        self.codes: list[int] = []

    def observe(self, operation: str, code: int, seconds: float) -> None:
        self.codes.append(code)

    def render(self) -> tuple[bytes, str]:
        return b"", "text/plain"


@cache
def front_end() -> tuple[asyncio.Runner, FakeService, HttpServer, StatusRecorder]:
    """Create an HTTP server with small limits, backed by an in-memory fake service."""
    runner = asyncio.Runner()
    recorder = StatusRecorder()

    async def create_server() -> tuple[FakeService, HttpServer]:
        service = FakeService()
        return service, http_server(service, LIMITS, recorder)

    return runner, *runner.run(create_server()), recorder


def run(data: bytes) -> None:
    rng = random.Random(data)
    whole = outcome([data])
    cuts = sorted(rng.randint(0, len(data)) for _ in range(5))
    pairs = zip([0, *cuts], [*cuts, len(data)], strict=True)
    assert outcome([data[start:end] for start, end in pairs]) == whole


def outcome(chunks: list[bytes]) -> list[int]:
    """Return the status codes of all responses, with every error mapped to 400.

    A request with two defects may be rejected for either one, depending on the chunk boundaries.
    """
    runner, service, server, recorder = front_end()
    service.machine = Machine()
    recorder.codes.clear()
    runner.run(send_and_wait(server, chunks))
    assert 500 not in recorder.codes
    return [min(code, 400) for code in recorder.codes]


async def send_and_wait(server: HttpServer, chunks: list[bytes]) -> None:
    """Send ``chunks`` followed by EOF, and wait for the server to close the connection."""
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    for chunk in filter(None, chunks):
        connection.data_received(chunk)
        await asyncio.sleep(0)
    if not connection.eof_received():
        client.close()
    async with asyncio.timeout(5):
        while not client.closed:
            await asyncio.sleep(0)
    connection.connection_lost(None)
    if sent := b"".join(chunks).strip(b"\r\n"):
        # aiohttp responds with the version of the request.
        version = b"HTTP/1.0 " if b"HTTP/1.0" in sent.partition(b"\n")[0] else b"HTTP/1.1 "
        assert client.data.startswith((version, b"HTTP/1.1 ")), client.data
