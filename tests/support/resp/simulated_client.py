"""RESP clients for a simulated cluster."""

import asyncio
from typing import Any, cast

from raftcache.compat.redis.server.server import RespServer
from raftcache.config.limits import Limits
from raftcache.server.net.context import ServerContext
from tests.support.cluster.stage import TIMEOUT_S, Stage
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

GROUPS = 4


def front_end(
    stage: Stage, name: str, native: bool = True, limits: Limits | None = None
) -> RespServer:
    """Create a RESP server for the node ``name``."""
    node = stage.node(name)
    asyncio._set_running_loop(node.process.loop)
    try:
        context = ServerContext(node, limits or Limits(), native=native)
        return RespServer(context, node.redis)
    finally:
        asyncio._set_running_loop(None)


class Client(Transport):
    """A connection to one node, without a socket."""

    def __init__(self, stage: Stage, name: str, server: RespServer | None = None) -> None:
        """Connect to the node ``name`` through ``server``, or through a new server."""
        if server is None:
            server = front_end(stage, name)
        super().__init__()
        self._server = server
        self.node = name
        self._stage = stage
        self._connection = self._server.connection()
        self._connection.connection_made(cast(Any, self))

    def another(self) -> Client:
        """Return a new client of the same server."""
        return Client(self._stage, self.node, self._server)

    def close(self) -> None:
        """Close the connection immediately."""
        if not self.closed:
            self.closed = True
            self._connection.connection_lost(None)

    def abort(self) -> None:  # type: ignore[override]
        """Abort the connection. The server is notified in the next event-loop iteration."""
        self.closed = True
        self._stage.node(self.node).runtime.call_soon(self._connection.connection_lost, None)

    def stop_reading(self) -> None:
        """Apply backpressure, as if the client had stopped reading."""
        self._stage.node(self.node).runtime.call_soon(self._connection.pause_writing)

    def half_close(self) -> None:
        """Close the client's sending side."""
        self._connection.eof_received()

    def pipeline(self, *commands: tuple[bytes | str, ...]) -> list[bytes]:
        """Send ``commands`` as a pipeline and return their replies."""
        self.send(*commands)
        return self.replies(len(commands))

    def send(self, *commands: tuple[bytes | str, ...]) -> None:
        """Send ``commands`` as a pipeline without waiting for replies."""
        self._connection.data_received(b"".join(command(*each) for each in commands))

    def replies(self, count: int, limit_s: float = TIMEOUT_S) -> list[bytes]:
        """Run the simulation until ``count`` more replies have arrived, and return them."""
        replies: list[bytes] = []
        while len(replies) < count:
            self._stage.until(lambda: end_of_reply(self.data) is not None, limit_s)
            end = end_of_reply(self.data)
            replies.append(self.data[:end])
            self.data = self.data[end:]
        return replies

    @property
    def unread(self) -> bytes:
        """Received bytes that ``replies`` has not consumed yet."""
        return self.data

    @property
    def routed(self) -> int:
        """Number of keys that cluster-aware clients have routed to this node."""
        return self._server.counters.routed
