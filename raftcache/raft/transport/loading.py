"""The reply of a node that is loading its data, which keeps its peers' restart checks waiting.

An open port would not be evidence, because a proxy or a frozen process also accepts connections.
The node therefore authenticates as usual, and then sends ``LOADING`` instead of its introduction.
"""

import asyncio
import contextlib
from typing import cast

from raftcache.raft import messages as wire
from raftcache.raft.transport.link import HANDSHAKE_TIMEOUT_S, LOADING
from raftcache.raft.transport.peers import MAX_HANDSHAKES
from raftcache.raft.transport.secure_stream import SecureStream
from raftcache.runtime.effects import Runtime
from raftcache.runtime.mutual_tls import Tls


class LoadingResponder:
    """A substitute for ``Peers`` on the peer port. It reads and changes no state."""

    def __init__(self, runtime: Runtime, node: str, cluster: str, tls: Tls, slack_s: float) -> None:
        self.runtime = runtime
        self.node = node
        self.cluster = cluster
        self.tls = tls
        self.timeout_s = 2 * (HANDSHAKE_TIMEOUT_S + slack_s)
        self.transports: set[asyncio.Transport] = set()

    async def listen(self, host: str, port: int) -> contextlib.ExitStack:
        """Respond until the result is closed. Raises ``OSError`` if the address is unavailable."""
        listener = await self.runtime.listen(host, port, lambda: _Connection(self))
        cleanup = contextlib.ExitStack()
        cleanup.callback(self._disconnect)
        cleanup.callback(listener.close)
        return cleanup

    def _disconnect(self) -> None:
        for transport in [*self.transports]:
            transport.abort()


class _Connection(asyncio.Protocol):
    """The dialer closes the connection. A reset from this side could discard the reply."""

    def __init__(self, responder: LoadingResponder) -> None:
        self._responder = responder

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        responder = self._responder
        self._transport = transport = cast(asyncio.Transport, transport)
        self._stream = SecureStream(responder, None, transport.write, self._reply)
        self._timeout = responder.runtime.call_later(responder.timeout_s, transport.abort)
        responder.transports.add(transport)
        if len(responder.transports) > MAX_HANDSHAKES:
            transport.abort()

    def data_received(self, data: bytes) -> None:
        try:
            self._stream.receive(data)
        except wire.WireError:
            self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._timeout.cancel()
        self._stream.detach()
        self._responder.transports.discard(self._transport)

    def _reply(self) -> None:
        self._stream.send(wire.frame(LOADING))
