"""The environment in which feature workloads run, in the simulator or against a real cluster."""

import asyncio
import contextlib
import random
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Coroutine
from typing import Any, Final

from jepsen_like.checkers.history import Evidence
from jepsen_like.clients.connection import REQUEST_TIMEOUT_S, PipelinedConnection
from jepsen_like.clients.http_connection import HttpConnection, Response
from jepsen_like.clients.resp_client import RespClient
from raftcache.cluster.slots import SlotMap

CONNECT_TIMEOUT_S: Final = 2.0
HANG_S: Final = REQUEST_TIMEOUT_S + 0.2
"""Seconds within which a healthy node must reply to a request."""


class ClientHost(ABC):
    """The machine on which test clients run, and its view of a raftcache cluster.

    Attributes:
        counts: Counters of notable events, such as completed checks.
        namespace: Text that a workload includes in the name of each key, channel and user that it
            creates. The harness uses it to separate and delete the data of successive workloads.
    """

    counts: Counter[str]
    namespace = ""

    @property
    @abstractmethod
    def nodes(self) -> tuple[str, ...]:
        """Names of the nodes to which clients may send requests."""

    @property
    @abstractmethod
    def slots(self) -> SlotMap:
        """The current slot map, which a split replaces."""

    @property
    @abstractmethod
    def time_s(self) -> float:
        """Seconds since the start of the run."""

    @property
    @abstractmethod
    def latency_s(self) -> float:
        """Typical one-way network latency."""

    @abstractmethod
    def now(self) -> int:
        """Return the nanoseconds since the start of the run, for the operations of a history."""

    @abstractmethod
    def make_rng(self, purpose: str) -> random.Random:
        """Return a new random generator that is derived from the run's seed and ``purpose``."""

    @abstractmethod
    def violation(self, kind: str, details: str, evidence: Evidence = ()) -> None:
        """Report a violation, which fails the run."""

    @abstractmethod
    def log(self, message: str) -> None:
        """Write a line to the trace of requests, if there is one."""

    @abstractmethod
    def spawn(self, coroutine: Coroutine[Any, Any, None], *, sends_requests: bool = True) -> None:
        """Run a coroutine, and report any exception as a violation.

        Args:
            sends_requests: Whether the coroutine sends requests. If so, the run waits for it to
                finish before the final checks.
        """

    @abstractmethod
    async def think(self, seconds: float) -> None:
        """Sleep between two requests for at least ``seconds``."""

    @abstractmethod
    def address(self, node: str, protocol: str) -> tuple[str, int]:
        """Return the address at which clients reach ``node`` with ``protocol``."""

    @abstractmethod
    def evicts(self, key: str) -> bool:
        """Return whether ``key`` may be evicted during the run."""

    @abstractmethod
    def duration_setting(self, node: str, name: str) -> float:
        """Return the setting ``name`` of ``node``, which must be a duration, in seconds."""

    @abstractmethod
    def is_healthy(self, node: str, since: float) -> bool:
        """Return whether ``node`` has been healthy and reachable since the time ``since``."""

    def detect_hang(self, node: str, description: str) -> contextlib.AbstractContextManager[None]:
        """Report a violation if a request to a healthy node times out within the context.

        By default, timeouts are ignored, because a busy machine can cause them at any time.
        """
        del node, description
        return contextlib.nullcontext()

    def resp(self, node: str) -> RespClient:
        return RespClient(self.address(node, "resp"), ifeq=True)

    async def http(
        self,
        node: str,
        method: str,
        path: str,
        body: bytes = b"",
        *,
        headers: bytes = b"",
        timeout_s: float = HANG_S,
    ) -> Response:
        """Send one HTTP request on a new connection. ``headers`` are complete header lines.

        Raises:
            Rejected: The connection could not be established.
            OutcomeUnknown: No response arrived.
        """
        connection = HttpConnection(self.address(node, "http"))
        try:
            return await connection.request(method, path, body, timeout_s, headers)
        finally:
            connection.abort()

    async def open[Connection: PipelinedConnection](
        self, connection: Connection, protocol: str
    ) -> Connection:
        """Connect ``connection`` to its node's port for ``protocol``, and return it.

        Raises:
            OSError: The connection could not be established within ``CONNECT_TIMEOUT_S``.
        """
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await connection.open(self.address(connection.node, protocol))
        return connection
