"""Fuzz target for HTTP request framing: the result does not depend on chunk boundaries."""

import asyncio
from functools import cache

from tests.support.http.echo import EchoServer, ParsedRequest


@cache
def echo_server() -> tuple[asyncio.Runner, EchoServer]:
    async def create() -> EchoServer:
        return EchoServer()

    runner = asyncio.Runner()
    return runner, runner.run(create())


def run(data: bytes) -> None:
    whole = parse_requests(data, len(data))
    for size in (1, 7):
        assert parse_requests(data, size) == whole, size


def parse_requests(data: bytes, size: int) -> tuple[list[ParsedRequest], bool]:
    """Send ``data`` in chunks of ``size`` bytes.

    Returns:
        The accepted requests, and whether a malformed, oversized or incomplete one followed.
    """
    runner, server = echo_server()
    offsets = range(0, len(data), max(1, size))
    return runner.run(server.parse(data[offset : offset + size] for offset in offsets))
