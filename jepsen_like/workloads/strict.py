"""Base classes of the test clients whose requests must succeed once the cluster has recovered."""

import asyncio
import math
from abc import ABC, abstractmethod
from collections import deque
from typing import ClassVar, Final

from jepsen_like.clients.connection import PipelinedConnection, ReplyParser
from jepsen_like.clients.host import CONNECT_TIMEOUT_S, ClientHost
from jepsen_like.clients.target import OutcomeUnknown, Rejected

REPORTED_REQUESTS: Final = 12
"""Number of recent requests included in a violation report."""


class StrictClient(ABC):
    """A test client that repeats ``_step``, and reports failures that no fault can explain."""

    protocol: ClassVar[str]
    """Name of the protocol that this client uses: ``http``, ``resp`` or ``memcached``."""

    def __init__(self, name: str, host: ClientHost, think_s: float) -> None:
        """Create a client. ``think_s`` is the mean delay between requests."""
        self._name = name
        self._host = host
        self._rng = host.make_rng(name)
        self._think_s = think_s
        self._recent: deque[str] = deque(maxlen=REPORTED_REQUESTS)
        """Descriptions of the most recent requests and replies."""
        self._sent_at = 0.0
        """Time, in seconds, at which the in-flight requests were sent."""
        self._fault_free_since = math.inf
        self._connections_fresh = True
        self._stopped = False

    def start(self) -> None:
        self._host.spawn(self._run())

    def expect_success(self) -> None:
        """Require that requests succeed. Call this after recovery."""
        self._fault_free_since = self._host.time_s
        self._connections_fresh = False

    def stop(self) -> None:
        self._stopped = True

    @abstractmethod
    async def _step(self) -> None:
        """Send one randomly chosen request or sequence of requests, and check the replies."""

    @abstractmethod
    def _disconnect(self) -> None:
        """Close all connections."""

    async def _run(self) -> None:
        while not self._stopped:
            await self._host.think(self._rng.expovariate(1.0 / self._think_s))
            if not self._connections_fresh:  # faults may have silently broken the connections
                self._connections_fresh = True
                self._disconnect()
            try:
                await self._step()
            except (Rejected, OutcomeUnknown) as error:
                self._record_failure(error)

    @property
    def _must_succeed(self) -> bool:
        """Whether the requests in flight and their connections both began after the last fault."""
        return self._sent_at > self._fault_free_since and self._connections_fresh

    def _record_failure(self, error: Rejected | OutcomeUnknown) -> None:
        """Count a failed request, and report a violation if no fault can explain it."""
        rejected = isinstance(error, Rejected)
        self._host.counts["commands rejected" if rejected else "commands with unknown outcome"] += 1
        if self._must_succeed:
            self._report(
                "command rejected without faults" if rejected else "command failed without faults",
                str(error),
            )

    def _report(self, kind: str, details: str) -> None:
        self._host.violation(
            kind, f"{self._name}: {details}; recent requests: {'; '.join(self._recent)}"
        )


class PooledClient(StrictClient):
    """A ``StrictClient`` with a small pool of connections, identified by integer IDs."""

    reader: ClassVar[type[ReplyParser]]

    def __init__(self, name: str, host: ClientHost, think_s: float) -> None:
        super().__init__(name, host, think_s)
        self._pool: dict[int, PipelinedConnection] = {}
        self._last_connection_id = 0

    async def _pick_connection(self) -> int:
        """Return the ID of an existing or new connection to a random node."""
        if self._pool and (len(self._pool) >= 3 or self._rng.random() < 0.8):
            return self._rng.choice(list(self._pool))
        return await self._connect()

    async def _connect(self, parser: ReplyParser | None = None) -> int:
        """Open a connection to a random node and return its ID. ``parser`` replaces ``reader``."""
        names = self._host.nodes
        while True:
            connection = PipelinedConnection(self._rng.choice(names), parser or self.reader())
            try:
                await self._host.open(connection, self.protocol)
            except OSError:
                if self._host.time_s > self._fault_free_since + CONNECT_TIMEOUT_S:
                    self._report("connection failed without faults", connection.node)
                await asyncio.sleep(0.1)
                continue
            self._last_connection_id += 1
            self._pool[self._last_connection_id] = connection
            return self._last_connection_id

    async def _send(self, wire: PipelinedConnection, data: bytes) -> None:
        """Send a pipeline, occasionally split into two writes at a random byte."""
        self._sent_at = self._host.time_s
        if self._rng.random() < 0.1:
            cut = self._rng.randint(1, len(data) - 1)
            wire.write(data[:cut])
            await asyncio.sleep(self._rng.choice((0.0, 0.01, 0.3)))
            wire.write(data[cut:])
        else:
            wire.write(data)

    def _drop(self, connection_id: int) -> None:
        """Close a connection that has no requests in flight."""
        if (wire := self._pool.pop(connection_id, None)) is not None:
            wire.abort()

    def _disconnect(self) -> None:
        for connection_id in list(self._pool):
            self._drop(connection_id)
