"""An in-process memcached server, a byte-level client and a reference server."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import time
from collections.abc import Iterator

import pytest

from raftcache.config.limits import Limits
from raftcache.node import Node
from raftcache.server.memcached import MemcachedServer
from raftcache.server.net.limits import Clients
from raftcache.testing.ports import free_ports
from tests.support.programs import program


def until_it_listens(port: int) -> None:
    """Wait for a server of another process."""
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        time.sleep(0.01)


LIMITS = Limits(max_value_bytes=100_000, max_answer_bytes=250_000)


class Wire:
    """One connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer

    @classmethod
    async def open(cls, port: int) -> Wire:
        return cls(*await asyncio.open_connection("127.0.0.1", port, limit=2**26))

    async def ask(self, text: str | bytes) -> bytes:
        """All that comes as reply to ``text``."""
        self.writer.write(text.encode() if isinstance(text, str) else text)
        self.writer.write(b"mn\r\n")
        async with asyncio.timeout(60):
            return (await self.reader.readuntil(b"MN\r\n")).removesuffix(b"MN\r\n")

    async def ended(self) -> bytes:
        """What comes until the server closes."""
        async with asyncio.timeout(60):
            with contextlib.suppress(ConnectionResetError):
                return await self.reader.read()
        return b""


class Served:
    """The node, its memcached front end, and connections to it."""

    def __init__(self, node: Node, server: MemcachedServer, clients: Clients, port: int) -> None:
        self.node, self.server, self.clients, self.port = node, server, clients, port
        self._wires: list[Wire] = []

    async def connect(self) -> Wire:
        self._wires.append(await Wire.open(self.port))
        return self._wires[-1]

    async def ask(self, text: str | bytes) -> bytes:
        """The replies to ``text`` on a connection of its own."""
        return await (await self.connect()).ask(text)

    def close(self) -> None:
        for wire in self._wires:
            wire.writer.close()


@pytest.fixture(scope="module")
def memcached() -> Iterator[int]:
    """The port of a real server."""
    (port,) = free_ports(1)
    command = [program("memcached", "memcached"), "-l", "127.0.0.1", "-p", str(port), "-U", "0"]
    process = subprocess.Popen([*command, "-u", "nobody"])
    until_it_listens(port)
    yield port
    process.kill()
    process.wait()
