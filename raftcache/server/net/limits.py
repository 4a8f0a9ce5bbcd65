"""The limit on the number of clients, shared by all protocols.

The number of clients is limited because each connection uses a file descriptor, and the WAL,
snapshots and peer connections need descriptors too (see ``runtime.process``).
"""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import structlog

from raftcache.server.acl.failures import network_of
from raftcache.server.net.memory_budget import TICK_S, ClientMemoryBudget
from raftcache.server.net.overload import DELAYED, REFUSED, Overload
lazy from raftcache.server.net.connection import ClientConnection

RESERVED_SLOTS: Final = 32
"""Slots beyond ``max_clients`` for administrators, like PostgreSQL's ``reserved_connections``."""
RESERVED_TICKS: Final = 4
"""``TICK_S`` intervals within which a client in a reserved slot must become established."""
SHED_DIVISOR: Final = 32
"""To free slots, 1 / ``SHED_DIVISOR`` of the candidates are disconnected, and at least one."""
SMALL_BYTES: Final = 64 * 1024
"""Input that can be processed without yielding to other clients."""
MIN_DEPARTURES: Final = 2
CONGESTED_TICKS: Final = 20
PACE_STEP: Final = 1 / 16
REPORT_INTERVAL_S: Final = 60.0
"""Minimum interval, per listener, between log events about protocol errors."""

_log: Final = structlog.get_logger()


class Congestion:
    """Detects clients that time out because their requests wait in a queue.

    The node is *congested* for ``CONGESTED_TICKS`` after a ``TICK_S`` interval in which
    ``MIN_DEPARTURES`` clients left during a request, if a queued request is older than that
    interval. Slow requests of patient clients are thus no congestion.
    """

    def __init__(self) -> None:
        self.queues: list[Callable[[], float]] = []
        """For each queue of requests, returns the age of the oldest in seconds."""
        self.departures = self._remaining_ticks = 0
        self.pace = 1.0
        """The share of the usual turns that new connections get. Each congested tick halves it."""

    def on_tick(self) -> None:
        if self.departures >= MIN_DEPARTURES and any(age_s() > TICK_S for age_s in self.queues):
            self._remaining_ticks = CONGESTED_TICKS
            self.pace = max(PACE_STEP, self.pace / 2)
        elif self._remaining_ticks:
            self._remaining_ticks -= 1
            self.pace = min(1.0, self.pace + PACE_STEP)
        self.departures = 0

    @property
    def delay_s(self) -> float:
        """The age of the oldest queued request, or 0 if the node is not congested."""
        return max(age_s() for age_s in self.queues) if self._remaining_ticks else 0.0


class _Arrival(NamedTuple):
    network: str
    """The client's IPv4 address or IPv6 /64 network, as returned by ``network_of``."""
    tick: int


class ConnectionLimiter:
    """Connection slots shared by all protocols.

    There are ``max_clients`` regular slots and ``RESERVED_SLOTS`` reserved ones. Every connection
    is accepted, and gets a reserved slot if no regular slot is free. In a reserved slot, a client
    may only renew locks or administer the node, for example to find out why it is full. If
    the client sends any other request, it is moved to a regular slot.

    To free a regular slot, the limiter disconnects *unestablished* clients, which are those that
    have not authenticated or have sent no request. It starts with the address that has the most
    such clients, oldest connection first. If there are no unestablished clients, the ``close_idle``
    callback may close idle connections.

    Args:
        login_timeout_s: Time after which unauthenticated clients are disconnected; 0 disables it.
    """

    def __init__(
        self,
        max_clients: int = 10_000,
        memory: ClientMemoryBudget | None = None,
        login_timeout_s: float = 0.0,
    ) -> None:
        self.max_clients = max_clients
        self.waiting = 0
        """Number of connections in the accept queues, which have a descriptor but no slot."""
        self.delayed: set[ClientConnection] = set()
        """Clients with a queued TLS handshake step. That wait counts toward no timeout."""
        self.congestion = Congestion()
        self.overload = Overload()
        self.overloaded_queues = 0
        """Number of accept queues that are overloaded."""
        self.close_idle: Callable[[], None] = lambda: None
        self.memory = ClientMemoryBudget() if memory is None else memory
        self._login_ticks = math.ceil(login_timeout_s / TICK_S) or math.inf
        self._regular: dict[ClientConnection, None] = {}
        self._unestablished: dict[ClientConnection, _Arrival] = {}
        """Clients in regular slots that are not known to be established, in order of arrival."""
        self._reserved: dict[ClientConnection, _Arrival] = {}
        """Clients in reserved slots, in order of arrival."""
        self._ticks = 0
        """Number of ``TICK_S`` intervals since the first listener was started."""
        self._timer: asyncio.TimerHandle | None = None
        self._reported: dict[str, float] = {}
        """For each protocol, when a protocol error was last logged, on the monotonic clock."""

    @property
    def count(self) -> int:
        """Number of clients that count toward ``max_clients``."""
        return len(self._regular)

    @property
    def excess(self) -> int:
        """Clients and waiting connections beyond ``max_clients``; negative if slots remain."""
        return self.count + self.waiting - self.max_clients

    def acquire(self, client: ClientConnection) -> bool:
        """Assign a slot to a new client, and return whether it is a regular one."""
        arrival = _Arrival(network_of(client.host), self._ticks)
        if self.count < self.max_clients:
            self._regular[client] = None
            self._unestablished[client] = arrival
            return True
        if len(self._reserved) >= RESERVED_SLOTS:
            self._reject(next(iter(_eviction_order(self._reserved))))
        self._reserved[client] = arrival
        return False

    def promote(self, client: ClientConnection) -> bool:
        """Move a client to a regular slot, or return False if none can be freed."""
        if self.count >= self.max_clients:
            self._free_slots()
        if self.count >= self.max_clients:
            self.overload.record(REFUSED, "max_clients")
            return False
        self._reserved.pop(client, None)
        self._regular[client] = None
        return True

    def release(self, client: ClientConnection) -> None:
        """Release the connection slot of a client that has disconnected or is about to."""
        for slots in (self._regular, self._unestablished, self._reserved):
            slots.pop(client, None)

    def _free_slots(self) -> None:
        self._prune_established()
        if self._unestablished:
            # Disconnect several at once to amortize the cost of sorting.
            candidates = _eviction_order(self._unestablished)
            for client in candidates[: 1 + len(candidates) // SHED_DIVISOR]:
                self._reject(client)
        else:
            self.close_idle()

    def _prune_established(self) -> None:
        for client in [client for client in self._unestablished if _is_established(client)]:
            del self._unestablished[client]

    def _reject(self, client: ClientConnection) -> None:
        self.release(client)
        client.reject_over_limit()

    def start(self) -> None:
        """Start the timer that enforces the time limits for new clients."""
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tick(self) -> None:
        self._timer = None
        self.start()
        self._ticks += 1
        self.congestion.on_tick()
        self._sample_overload()
        self._prune_established()
        for client, arrival in list(self._unestablished.items()):
            if client in self.delayed:
                self._unestablished[client] = arrival._replace(tick=arrival.tick + 1)
                client.last_active_at = client.now()
            elif self._ticks - arrival.tick > self._login_ticks and _is_late(client):
                client.abort()
        for client, arrival in list(self._reserved.items()):
            if self._ticks - arrival.tick > RESERVED_TICKS and not _is_established(client):
                self._reject(client)

    def _sample_overload(self) -> None:
        self.overload.advance(TICK_S)
        if self.count >= self.max_clients:
            self.overload.prolong(REFUSED, "max_clients")
        if self.memory.has_waiting_clients:
            self.overload.record(DELAYED, "max_memory_clients")
        if self.overloaded_queues:
            limit = "max_clients" if self.excess >= 0 else "its rate of new connections"
            self.overload.record(DELAYED, limit)

    def log_protocol_error(self, port: str, reason: str, client: str, now: float) -> None:
        """Log a protocol error, subject to a rate limit. ``port`` is the protocol's name."""
        if now >= self._reported.get(port, float("-inf")) + REPORT_INTERVAL_S:
            self._reported[port] = now
            _log.warning(
                "connection closed after protocol error",
                protocol=port,
                reason=reason,
                client=client,
            )


def _is_late(client: ClientConnection) -> bool:
    """A login that waits for the user table ends with an error after its own timeout."""
    return not client.identity.authenticated and (client.access.current or not client.busy)


def _is_established(client: ClientConnection) -> bool:
    return client.received_commands or (client.identity.authenticated and client.has_sent_request)


def _eviction_order(clients: Mapping[ClientConnection, _Arrival]) -> list[ClientConnection]:
    """Sort unestablished clients first, starting with the network that has the most of them."""
    unestablished = Counter(
        arrival.network for each, arrival in clients.items() if not _is_established(each)
    )
    return sorted(
        clients, key=lambda each: _is_established(each) or -unestablished[clients[each].network]
    )
