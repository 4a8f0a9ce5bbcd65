"""Helpers that send a byte stream to the HTTP server, with or without the C fast path."""

import asyncio
import re
from collections.abc import Callable
from functools import cache
from typing import cast

from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from raftcache.server.net.context import ServerContext
from tests.support.cluster.stage import Stage
from tests.support.server.transport import Transport

GROUPS = 3


@cache
def shared_server(native: bool) -> tuple[Stage, HttpServer]:
    stage = Stage(durable=False, size=1, groups=GROUPS)
    return stage, create_server(stage, native)


def create_server(
    stage: Stage, native: bool, name: str = "n1", limits: Limits | None = None
) -> HttpServer:
    """Create an HTTP server for the node ``name``, with or without the fast path."""
    node = stage.node(name)
    asyncio._set_running_loop(node.process.loop)
    try:
        context = ServerContext(node, limits or Limits(), native=native)
        return HttpServer(context, node.metrics.front_end("http"))
    finally:
        asyncio._set_running_loop(None)


class HttpClient:
    """A connection that has made one request, so that the next ones can take the fast path."""

    def __init__(self, stage: Stage, server: HttpServer) -> None:
        node = stage.node(server.service.topology.node)
        self.stage = stage
        self._loop = node.process.loop
        self.connection = server.connection()
        self._transport = Transport()
        self.call(self.connection.connection_made, self._transport)
        self.send("GET", "/v1/keys/missing")
        self.receive()

    def call(self, function: Callable[..., object], *arguments: object) -> None:
        """Call ``function`` as a callback of the node's event loop."""
        asyncio._set_running_loop(self._loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    def send(self, method: str, target: str, *fields: str, body: str | None = None) -> None:
        length = () if body is None else (f"Content-Length: {len(body)}",)
        lines = [f"{method} {target} HTTP/1.1", "Host: localhost", *fields, *length, "", body or ""]
        self.call(self.connection.data_received, "\r\n".join(lines).encode())

    def receive(self) -> bytes:
        """Wait for output, and return everything that has arrived since the last call."""
        self.stage.until(lambda: bool(self._transport.data) and not self.connection.busy)
        return self.take()

    def take(self) -> bytes:
        """Return the output that has arrived since the last call."""
        data, self._transport.data = self._transport.data, b""
        return data

    def close(self) -> None:
        self.call(self.connection.connection_lost, None)


def responses(native: bool, chunks: list[tuple[bytes, int, bool]]) -> tuple[bytes, bool]:
    """Send ``chunks`` and return the response bytes and whether the connection was closed.

    Dates and numbers are removed, because versions keep increasing across examples.
    """
    client = send_chunks(native, chunks)
    return re.sub(rb"Date: [^\r]*|\d+", b"", client.data), client.closed


def send_chunks(native: bool, chunks: list[tuple[bytes, int, bool]]) -> Transport:
    stage, server = shared_server(native)
    loop = stage.node("n1").process.loop
    transport = Transport()
    connection = server.connection()

    def call_in_loop(*steps: object) -> None:
        function, *arguments = steps
        assert callable(function)
        asyncio._set_running_loop(loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    call_in_loop(connection.connection_made, cast(asyncio.Transport, transport))
    flush = b"DELETE /v1/keys/%s HTTP/1.1\r\nHost: localhost\r\n\r\n"
    call_in_loop(
        connection.data_received, b"".join(flush % key for key in (b"a", b"b", b"a%2Fb%00"))
    )
    stage.wait(0.1)
    for data, split, wait in chunks:
        for part in (data[:split], data[split:]):
            if part and not transport.closed:
                call_in_loop(connection.data_received, part)
        if wait:
            stage.wait(0.05)
    stage.wait(0.3)
    call_in_loop(connection.connection_lost, None)
    return transport
