"""A node with one key, perhaps a password, and clients of all its ports, in virtual time."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable
from functools import cache
from typing import Any, Final, cast

from jepsen_like.simulation.cluster import (
    HTTP_PORT,
    PEER_PORT,
    RESP_PORT,
    Observer,
    SimNode,
    SimReplica,
)
from raftcache.cache.ops import Set
from raftcache.cluster.batches import Batch
from raftcache.server.acl.throttle import LONGEST_WAIT_S
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

MEMCACHED_PORT: Final = 11211
HIGH_WATER_BYTES: Final = 64 * 1024
"""Unread bytes after which a node is told to write no more, as by asyncio."""
PASSWORD: Final = b"hardly ever made by chance"
TOKEN: Final = base64.b64encode(b"default:" + PASSWORD)
VALUE: Final = b"the treasure"


def http(said: bytes) -> bytes:
    return b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nAuthorization: %b\r\n\r\n" % said


def redis(said: bytes) -> bytes:
    return command("AUTH", said) + command("GET", "k")


def memcached(said: bytes) -> bytes:
    return b"set k 0 0 %d\r\n%b\r\nget k\r\n" % (len(said), said)


READ: Final = {HTTP_PORT: http, RESP_PORT: redis, MEMCACHED_PORT: memcached}
"""For each port what a client sends that says a password and reads the key ``k``."""
RIGHT: Final = {
    HTTP_PORT: b"Basic " + TOKEN,
    RESP_PORT: PASSWORD,
    MEMCACHED_PORT: b"default " + PASSWORD,
}
"""The right password, as each port wants it."""


class Noting(Observer):
    """Notes the batches that come to a replica."""

    def __init__(self, batches: list[object]) -> None:
        self._batches = batches

    def on_read(self, node: SimNode, group: int, batch: Batch) -> None:
        self._batches.append(batch)


class ServedNode:
    """A node with all its ports for clients, which has the key ``k``. ``size``: of its cluster;
    ``settings``: more of its own."""

    def __init__(self, size: int = 1, **settings: Any) -> None:
        self._stage = Stage(
            size=size,
            durable=False,
            native=True,
            memcached_bind=f"n1:{MEMCACHED_PORT}",
            **settings,
        )
        listeners = self._stage.cluster.network.listeners("n1")
        self.ports = {port: x.factory for port, x in listeners.items() if port != PEER_PORT}
        self._stage.write(Set(b"k", VALUE))
        self.batches: list[object] = []
        """The operations that clients have caused: batches as they come to a replica."""
        for replica in self._stage.node().replicas.values():
            cast(SimReplica, replica).observer = Noting(self.batches)

    def connect(self, port: int, *pieces: bytes, host: str = "10.0.0.1") -> Visitor:
        """A new client that sends these one after the other."""
        visitor = Visitor(self, port, host)
        for piece in pieces:
            visitor.send(piece)
        return visitor

    def answer(self, port: int, *pieces: bytes) -> bytes:
        """What a new client gets that sends these one after the other."""
        visitor = self.connect(port, *pieces)
        self.wait(LONGEST_WAIT_S)  # answers to wrong passwords may be late
        visitor.leave()
        return visitor.data

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self._stage.wait(seconds)

    def isolate(self) -> None:
        """Cut the node off from the others."""
        self._stage.isolate("n1")

    def do(self, function: Callable[..., object], *arguments: object) -> None:
        """Call a function within the node's process."""
        self._stage.node().process.call_soon(function, *arguments)
        self.wait(0.01)


class Visitor(Transport):
    """A client's connection to a port of a node."""

    def __init__(self, there: ServedNode, port: int, host: str) -> None:
        super().__init__()
        self._there, self._host = there, host
        self.reads = True
        """It takes what the node writes. To be set before that writes anything."""
        self._unread = 0
        self._connection: Any = None
        there.do(self._connect, there.ports[port])

    def _connect(self, factory: Callable[[], Any]) -> None:
        self._connection = factory()
        self._connection.connection_made(self)

    def write(self, data: bytes) -> None:
        super().write(data)
        if not self.reads:
            if self._unread <= HIGH_WATER_BYTES < self._unread + len(data):
                asyncio.get_running_loop().call_soon(self._connection.pause_writing)
            self._unread += len(data)

    def get_write_buffer_size(self) -> int:
        return self._unread

    def get_extra_info(self, name: str) -> Any:
        return (self._host, 50_000) if name == "peername" else None

    def send(self, data: bytes) -> None:
        """Send something, if the node has not closed the connection."""
        if not self.closed:
            self._there.do(self._connection.data_received, data)

    def leave(self) -> None:
        """Close the connection."""
        self._there.do(self.close)

    def close(self) -> None:
        """The node closes it."""
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self._connection.connection_lost, None)

    abort = write_eof = close


class GuardedNode(ServedNode):
    """One with a password. ``known``: somebody has said the right one at every port."""

    def __init__(self, known: bool) -> None:
        super().__init__(password=PASSWORD.decode())
        if known:
            for port in self.ports:
                assert VALUE in self.answer(port, READ[port](RIGHT[port]))
            assert len(self.batches) == len(self.ports)
            self.batches.clear()


@cache
def open_node() -> ServedNode:
    """One without a password, for all tests of a process."""
    return ServedNode()


@cache
def node(known: bool) -> GuardedNode:
    """One for all tests of a process."""
    return GuardedNode(known)
