"""An in-process memcached server and a byte-level client."""

import asyncio
import contextlib
import socket
import time

from raftcache.compat.memcached import MemcachedServer
from raftcache.config.limits import Limits
from raftcache.node import Node
from raftcache.server.net.limits import ConnectionLimiter


def wait_for_port(port: int) -> None:
    """Wait until another process listens on ``port``."""
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.01)


LIMITS = Limits(max_value_bytes=100_000, max_response_bytes=250_000)


class Wire:
    """A raw client connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, port: int) -> Wire:
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=2**26))

    async def exchange(self, text: str | bytes) -> bytes:
        """Send ``text`` and return all replies to it."""
        self.writer.write(text.encode() if isinstance(text, str) else text)
        self.writer.write(b"mn\r\n")
        async with asyncio.timeout(60):
            return (await self.reader.readuntil(b"MN\r\n")).removesuffix(b"MN\r\n")

    async def read_until_closed(self) -> bytes:
        """Return all data received until the server closes the connection."""
        async with asyncio.timeout(60):
            with contextlib.suppress(ConnectionResetError):
                return await self.reader.read()
        return b""


class MemcachedFixture:
    """A node, its memcached server, and the connections to it."""

    def __init__(
        self, node: Node, server: MemcachedServer, clients: ConnectionLimiter, port: int
    ) -> None:
        self.node = node
        self.server = server
        self.clients = clients
        self.port = port
        self._wires: list[Wire] = []

    async def connect(self) -> Wire:
        self._wires.append(await Wire.open(self.port))
        return self._wires[-1]

    async def exchange(self, text: str | bytes) -> bytes:
        """Send ``text`` on a new connection and return the replies."""
        return await (await self.connect()).exchange(text)

    def close(self) -> None:
        for wire in self._wires:
            wire.writer.close()
