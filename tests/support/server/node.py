"""A simulated node with one key and an optional password, and clients for all its ports."""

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
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

MEMCACHED_PORT: Final = 11211
HIGH_WATER_BYTES: Final = 64 * 1024
"""Write buffer size at which writing is paused, as in asyncio."""
PASSWORD: Final = b"hardly ever made by chance"
TOKEN: Final = base64.b64encode(b"default:" + PASSWORD)
VALUE: Final = b"the treasure"


def http(credentials: bytes) -> bytes:
    return b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nAuthorization: %b\r\n\r\n" % credentials


def redis(credentials: bytes) -> bytes:
    return command("AUTH", credentials) + command("GET", "k")


def memcached(credentials: bytes) -> bytes:
    return b"set k 0 0 %d\r\n%b\r\nget k\r\n" % (len(credentials), credentials)


READ: Final = {HTTP_PORT: http, RESP_PORT: redis, MEMCACHED_PORT: memcached}
"""For each port, a function that builds input that authenticates and reads the key ``k``."""
VALID_CREDENTIALS: Final = {
    HTTP_PORT: b"Basic " + TOKEN,
    RESP_PORT: PASSWORD,
    MEMCACHED_PORT: b"default " + PASSWORD,
}
"""The correct credentials in the format of each port."""


class BatchRecorder(Observer):
    """Records the batches that reach a replica."""

    def __init__(self, batches: list[object]) -> None:
        self._batches = batches

    def on_batch(self, node: SimNode, group: int, batch: Batch) -> None:
        self._batches.append(batch)


class ServedNode:
    """A node that serves all client protocols and holds the key ``k``.

    Args:
        size: Number of nodes in its cluster.
        settings: Additional node settings.
    """

    def __init__(self, size: int = 1, **settings: Any) -> None:
        if size == 1:  # fewer timers make long waits cheaper
            settings = {"heartbeat_interval": 0.25, "election_timeout": 1.0} | settings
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
        """The batches of client operations that have reached a replica."""
        for replica in self._stage.node().replicas.values():
            cast(SimReplica, replica).observer = BatchRecorder(self.batches)

    def connect(self, port: int, *chunks: bytes, host: str = "10.0.0.1") -> NodeConnection:
        """Connect a new client and send ``chunks`` in order."""
        client = NodeConnection(self, port, host)
        for chunk in chunks:
            client.send(chunk)
        return client

    def exchange(self, port: int, *chunks: bytes) -> bytes:
        """Send ``chunks`` on a new connection and return the data received."""
        client = self.connect(port, *chunks)
        self.wait(5)  # the default timeout of a request
        client.disconnect()
        return client.data

    def wait(self, seconds: float) -> None:
        """Advance virtual time."""
        self._stage.wait(seconds)

    def isolate(self) -> None:
        """Partition the node from the others."""
        self._stage.isolate("n1")

    def run_in_node(self, function: Callable[..., object], *arguments: object) -> None:
        """Call ``function`` in the node's process."""
        self._stage.node().process.call_soon(function, *arguments)
        self.wait(0.01)


class NodeConnection(Transport):
    """A client connection to a port of a node."""

    def __init__(self, server: ServedNode, port: int, host: str) -> None:
        super().__init__()
        self._server = server
        self._host = host
        self.reads = True
        """Whether the client reads what the node writes. Set this before the first write."""
        self._unread = 0
        self._connection: Any = None
        server.run_in_node(self._connect, server.ports[port])

    def _connect(self, factory: Callable[[], Any]) -> None:
        # The garbage collector may end an unfinished request, and call ``close`` outside the node.
        self._loop = asyncio.get_running_loop()
        self._connection = factory()
        self._connection.connection_made(self)

    def write(self, data: bytes) -> None:
        super().write(data)
        if not self.reads:
            if self._unread <= HIGH_WATER_BYTES < self._unread + len(data):
                self._loop.call_soon(self._connection.pause_writing)
            self._unread += len(data)

    def catch_up(self) -> None:
        """Read what the node has written so far."""
        was_full = self._unread > HIGH_WATER_BYTES
        self._unread = 0
        if was_full and not self.closed:
            self._server.run_in_node(self._connection.resume_writing)

    def get_write_buffer_size(self) -> int:
        return self._unread

    def get_extra_info(self, name: str) -> Any:
        return (self._host, 50_000) if name == "peername" else None

    def send(self, data: bytes) -> None:
        """Send ``data`` unless the node has closed the connection."""
        if not self.closed:
            self._server.run_in_node(self._connection.data_received, data)

    def disconnect(self) -> None:
        """Close the connection from the client side."""
        self._server.run_in_node(self.close)

    def close(self) -> None:
        """Close the connection from the node's side."""
        if not self.closed:
            self.closed = True
            self._loop.call_soon(self._connection.connection_lost, None)

    abort = write_eof = close


class PasswordNode(ServedNode):
    """A node with a password. If ``warm`` is set, a client has already authenticated on every
    port.
    """

    def __init__(self, warm: bool) -> None:
        super().__init__(password=PASSWORD.decode())
        if warm:
            for port in self.ports:
                assert VALUE in self.exchange(port, READ[port](VALID_CREDENTIALS[port]))
            assert len(self.batches) == len(self.ports)
            self.batches.clear()


@cache
def open_node() -> ServedNode:
    """Return a node without a password that all tests of a process share."""
    return ServedNode()


@cache
def node(warm: bool) -> PasswordNode:
    """Return a node with a password that all tests of a process share."""
    return PasswordNode(warm)
