"""Clients of Redis's protocol in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from raftcache.config.limits import Limits
from raftcache.server.net.context import ServerContext
from raftcache.server.resp import RespServer
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

GROUPS = 4


def front_end(
    stage: Stage, name: str, native: bool = True, limits: Limits | None = None
) -> RespServer:
    """That of one node."""
    node = stage.node(name)
    asyncio._set_running_loop(node.process.loop)
    try:
        context = ServerContext(node, limits or Limits(), native=native)
        return RespServer(context)
    finally:
        asyncio._set_running_loop(None)


class Client(Transport):
    """A connection to one node without a socket."""

    def __init__(self, stage: Stage, name: str, server: RespServer | None = None) -> None:
        """``server``: the node's front end, if others are connected to it, too."""
        if server is None:
            server = front_end(stage, name)
        super().__init__()
        self._server = server
        self._name = name
        self._stage = stage
        self._connection = self._server.connection()
        self._connection.connection_made(cast(Any, self))

    def another(self) -> Client:
        """Connected to the same front end."""
        return Client(self._stage, self._name, self._server)

    def close(self) -> None:
        """The node ends the connection."""
        if not self.closed:
            self.closed = True
            self._connection.connection_lost(None)

    def abort(self) -> None:  # type: ignore[override]
        """The node ends the connection at once."""
        self.closed = True
        self._stage.node(self._name).runtime.call_soon(self._connection.connection_lost, None)

    def stop_reading(self) -> None:
        """Take nothing more of what the node writes."""
        self._stage.node(self._name).runtime.call_soon(self._connection.pause_writing)

    def hang_up(self) -> None:
        """Close the client's side."""
        self._connection.eof_received()

    def ask(self, *commands: tuple[bytes | str, ...]) -> list[bytes]:
        """The replies to a pipeline."""
        self.send(*commands)
        return self.replies(len(commands))

    def send(self, *commands: tuple[bytes | str, ...]) -> None:
        """A pipeline whose replies are asked for later."""
        self._connection.data_received(b"".join(command(*each) for each in commands))

    def replies(self, count: int) -> list[bytes]:
        """The next so many, however long that takes."""
        replies: list[bytes] = []
        while len(replies) < count:
            self._stage.until(lambda: end_of_reply(self.data) is not None)
            end = end_of_reply(self.data)
            replies.append(self.data[:end])
            self.data = self.data[end:]
        return replies

    @property
    def unread(self) -> bytes:
        """What has come, and was not asked for."""
        return self.data

    @property
    def routed(self) -> int:
        """Operations that came to the node on purpose."""
        return self._server.counters.routed
