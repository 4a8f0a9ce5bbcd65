"""Connections that carry pipelines, and the testers that use them: Redis's and memcached's."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, ClassVar, Final, Protocol, cast

from jepsen_like.clients.target import NoAnswer, Unknown
from jepsen_like.simulation.cluster import PORTS, REQUEST_S, Cluster
from jepsen_like.simulation.commands import resp
from jepsen_like.simulation.commands.tester import Tester
from jepsen_like.simulation.workloads.target import SimTarget

PATIENCE_S: Final = REQUEST_S + 2.0
"""Longest wait for the next reply."""
CONNECT_S: Final = 2.0


class Reader(Protocol):
    """Parses the replies of one connection."""

    def feed(self, data: bytes) -> list[Any]:
        """Take more bytes, and return the replies that are complete now."""
        ...


class Wire(asyncio.Protocol):
    """One connection."""

    def __init__(self, node: str, reader: Callable[[], Reader] = resp.Reader) -> None:
        self.node = node
        self._reader = reader()
        self._replies: deque[Any] = deque()
        self._waiter: asyncio.Future[None] | None = None
        self.lost = False
        self.transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._replies += self._reader.feed(data)
        self._wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._wake()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def reply(self, requests: int = 1) -> Any:
        """The next reply, or ``Unknown``. ``requests``: so many may be done before it comes."""
        while not self._replies:
            if self.lost:
                raise Unknown("the connection was lost")
            self._waiter = asyncio.get_running_loop().create_future()
            try:
                async with asyncio.timeout(PATIENCE_S * requests):
                    await self._waiter
            except TimeoutError:
                raise NoAnswer(PATIENCE_S * requests, requests) from None
        return self._replies.popleft()


class WireTester(Tester):
    """A tester with a few connections, each of which has a number."""

    reader: ClassVar[type[Reader]]

    def __init__(
        self, name: str, cluster: Cluster, target: SimTarget, think_s: float | None
    ) -> None:
        super().__init__(name, cluster, target, think_s)
        self._wires: dict[int, Wire] = {}
        self._connections = 0

    async def _wire(self) -> int:
        """The number of a connection to some node: one that is there, or a new one."""
        if self._wires and (len(self._wires) >= 3 or self._draw.random() < 0.8):
            return self._draw.choice(list(self._wires))
        return await self._connect()

    async def _connect(self, host: str | None = None) -> int:
        """The number of a new connection; ``host``: to this node."""
        loop, names = asyncio.get_running_loop(), [host] if host else self._cluster.names
        while True:
            host = self._draw.choice(names)
            wire = partial(Wire, host, self.reader)
            try:
                async with asyncio.timeout(CONNECT_S):
                    _, protocol = await loop.create_connection(wire, host, PORTS[self.protocol])
            except (OSError, TimeoutError):
                if self._scheduler.now > self._calm_since + CONNECT_S:
                    self._complain("a node takes no connection", host)
                await asyncio.sleep(0.1)
                continue
            self._connections += 1
            self._wires[self._connections] = protocol
            return self._connections

    async def _send(self, wire: Wire, data: bytes) -> None:
        """Send a pipeline, perhaps cut in two anywhere."""
        self._sent = self._scheduler.now
        if self._draw.random() < 0.1:
            cut = self._draw.randint(1, len(data) - 1)
            wire.transport.write(data[:cut])
            await asyncio.sleep(self._draw.choice((0.0, 0.01, 0.3)))
            data = data[cut:]
        wire.transport.write(data)

    def _drop(self, number: int) -> None:
        """End a connection on which nothing is under way."""
        if (wire := self._wires.pop(number, None)) is not None:  # QUIT may have ended it
            wire.transport.abort()
        for world in self._worlds:
            world.sessions.pop(number, None)

    def _hang_up(self) -> None:
        for number in list(self._wires):
            self._drop(number)
