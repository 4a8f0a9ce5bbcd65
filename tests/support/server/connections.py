"""Client connections to each port of a simulated node."""

from collections.abc import Callable
from typing import Any, Final

from jepsen_like.simulation.cluster import HTTP_PORT, PEER_PORT, RESP_PORT
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

MEMCACHED_PORT: Final = 11211
WRITES: Final[dict[int, Callable[[str], bytes]]] = {
    HTTP_PORT: lambda key: (
        b"PUT /v1/keys/%b?ttl=1h HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nv" % key.encode()
    ),
    RESP_PORT: lambda key: command("SET", key, "v", "EX", "3600"),
    MEMCACHED_PORT: lambda key: b"set %b 0 3600 1\r\nv\r\n" % key.encode(),
}
PLAIN: Final = {
    HTTP_PORT: b"PUT /v1/keys/first HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nv",
    RESP_PORT: command("SET", "first", "v"),
    MEMCACHED_PORT: WRITES[MEMCACHED_PORT]("first"),
}
"""Writes that the C fast path handles."""


class PortClient:
    """A client connection to one port of a node."""

    def __init__(self, stage: Stage, port: int) -> None:
        self._stage = stage
        self._port = port
        self._transport = Transport()
        self.connection: Any = None
        listeners = stage.cluster.network.listeners("n1")
        assert {*WRITES, PEER_PORT} == {*listeners}, "the test must cover all ports of a node"

        def connect() -> None:
            self.connection = listeners[port].factory()
            self.connection.connection_made(self._transport)

        self.run_in_node(connect)

    def run_in_node(self, function: Callable[..., object], *arguments: object) -> None:
        """Call ``function`` in the node's process."""
        self._stage.node().process.call_soon(function, *arguments)
        self._stage.wait(0.01)

    def write(self, *keys: str) -> None:
        """Send a pipeline of writes."""
        self.run_in_node(self.connection.data_received, b"".join(map(WRITES[self._port], keys)))

    def received_commands(self) -> bytes:
        """Return the data received since the last call."""
        data, self._transport.data = self._transport.data, b""
        return data
