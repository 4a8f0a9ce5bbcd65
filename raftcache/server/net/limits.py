"""Limits on the number of clients and on their memory, shared by all protocols.

The number of clients is limited because each connection uses a file descriptor, and the WAL,
snapshots and peer connections need descriptors too (see ``runtime.process``).

The memory budget (``max_memory_clients``) covers everything from the first byte read to the last
byte passed to the kernel: partial requests, queued transactions, watched keys, in-flight requests
and unread replies. At 100%, a client is disconnected, as with Redis's ``maxmemory-clients``: one
that has stalled in a request, or else the one that uses the most.

Most of the budget is for the copies that writes need on their way (see ``routing.large_writes``),
so it is *tight* long before. Clients with a large request then wait in a ``RequestQueue``. Those
with a *medium* request or pipeline, from ``ACCOUNTING_BYTES``, have a queue of their own, so that
they never wait behind large ones. A client leaves its queue when its request or transaction ends,
or when it stalls. Smaller requests never wait.

The size of a request is unknown until its start has been read, and one read from each of thousands
of sockets would exceed the budget. While the node is *crowded*, it therefore reads only a *share*
from each, or the rest of a request in a window.

The size of a reply is unknown until it exists. Pipelines are therefore shortened as the reads in
flight and the unread replies approach 50% of the budget (see ``pipeline_reads``). If only the reads
in flight are the cause, the fast path lets a long pipeline wait for them instead.

State that clients share, such as queued watch events, also counts toward the budget (see
``cluster.routing.client_memory``). Disconnecting a client would not release that state, so at most
50% of the budget is deducted for it.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from bisect import bisect_left, insort
from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

import structlog

from raftcache.cluster.routing.client_memory import STALL_S, ClientMemory
from raftcache.cluster.routing.large_writes import LARGE_BYTES
from raftcache.config.memory import MIN_POOL_BYTES
from raftcache.server.acl.failures import network_of
from raftcache.server.net.request_queue import PROGRESS_BYTES, RequestQueue

if TYPE_CHECKING:
    from raftcache.server.net.connection import ClientConnection

RESERVED_SLOTS: Final = 32
"""Slots beyond ``max_clients`` for administrators, like PostgreSQL's ``reserved_connections``."""
RESERVED_TICKS: Final = 4
"""``TICK_S`` intervals within which a client in a reserved slot must become established."""
SHED_DIVISOR: Final = 32
"""To free slots, 1 / ``SHED_DIVISOR`` of the candidates are disconnected, and at least one."""
ACCOUNTING_BYTES: Final = 8 * 1024
"""Granularity of memory accounting, which is too slow per request. Smaller amounts count as 0."""
SMALL_BYTES: Final = 64 * 1024
"""The read-ahead while the budget is tight."""
WINDOW_DIVISOR: Final = 8
"""Gives the window of large requests, the usage that is tight, and the sum of all shares."""
MEDIUM_WINDOW_DIVISOR: Final = 16
CROWDED_DIVISOR: Final = 4
"""The node is crowded above this fraction of the budget, and while medium requests wait."""
MIN_SHARE_BYTES: Final = 2048
RECEIVE_BYTES: Final = 256_000
"""The largest read from a socket."""
READ_BYTES: Final = 4096
"""The largest value that a reply copies from the cache."""
MIN_PIPELINE_READS: Final = 16
PIPELINE_DIVISOR: Final = 4
"""A pipeline gets this fraction of the free memory for replies. Both must match ``dispatch.c``."""
TICK_S: Final = 0.5
UNREAD_TICKS: Final = 2
"""``TICK_S`` intervals after which the values in unread replies count as client memory.

A reply shares its value with the cache, but retains it after the key is overwritten or removed.
"""
MIN_DEPARTURES: Final = 16
CONGESTED_TICKS: Final = 20
MIN_READ_BYTES_PER_S: Final = 1024 * 1024
"""Slower readers count as stalled, and are disconnected when other requests wait for memory."""
REPORT_INTERVAL_S: Final = 60.0
"""Minimum interval, per listener, between log events about protocol errors."""
EVICTION_MESSAGE: Final = (
    "Client evicted: client buffers exceed max_memory_clients and this connection had stalled or"
    " used the most. Reduce the pipeline size or raise the limit"
)

_log: Final = structlog.get_logger()


class _Rank(NamedTuple):
    """A client's position in the eviction order. The lowest is evicted first.

    Unauthenticated clients come first, or many small ones could displace the others.
    """

    authenticated: bool
    active: bool
    """False if the client has stalled in a medium or large request."""
    negated_bytes: int
    arrival: int
    client: ClientConnection


class ClientMemoryBudget:
    """Enforces ``max_memory_clients`` by pausing or disconnecting clients."""

    def __init__(self, max_bytes: int = MIN_POOL_BYTES) -> None:
        self.max_bytes = max_bytes
        self._connection_bytes = 0
        self._shared: ClientMemory | None = None
        self.evicted = 0
        """Number of clients disconnected to enforce the limit on client memory."""
        self.tight = False
        self.crowded = False
        self.on_crowded: list[Callable[[bool], object]] = []
        """Listeners for changes of ``crowded``."""
        self.receive_buffer = memoryview(bytearray(RECEIVE_BYTES))
        """Shared by all sockets, whose input is copied from it at once."""
        self._holders: dict[ClientConnection, _Rank] = {}
        """Clients whose reported memory use is not 0."""
        self._ranking: list[_Rank] = []
        """The values of ``_holders``, sorted."""
        self._arrivals = itertools.count()
        self._medium = RequestQueue()
        self._large = RequestQueue()
        self._stalled: dict[ClientConnection, int] = {}
        """Each stalled client's ``progress``. It rejoins its queue once it makes more."""
        self._replies: dict[ClientConnection, int] = {}
        """The size of each client's unwritten replies, including values shared with the cache."""
        self._reply_bytes = 0
        self.on_read_capacity: list[Callable[[int], object]] = []
        """Listeners for changes of ``read_capacity``."""
        self._unread: dict[ClientConnection, int] = {}
        """For each client, the ``TICK_S`` intervals since it stopped reading its replies."""
        self._slow: dict[ClientConnection, tuple[float, int]] = {}
        """For each client with a full write buffer, when it filled and its size at that time."""
        self._timer: object = None

    def attach(self, shared: ClientMemory) -> None:
        """Include the memory that belongs to no single connection in this budget."""
        self._shared = shared
        shared.has_slow_clients = lambda: bool(self._slow)
        shared.evict_slow_clients = self._evict_slow
        shared.has_unread_backlog = lambda: self._reply_bytes > shared.reply_limit

    def resize(self, max_bytes: int) -> None:
        """Change the size of the whole pool."""
        self.max_bytes = max_bytes
        if self._shared is not None:
            self._shared.resize(max_bytes)
        self._publish_read_capacity()

    @property
    def write_failed_at(self) -> float:
        return -math.inf if self._shared is None else self._shared.write_failed_at

    @property
    def used_bytes(self) -> int:
        """All client memory. A value in an unread reply may be counted twice."""
        shared = self._shared
        return self._connection_bytes + (
            0 if shared is None else shared.state_bytes + shared.copied_bytes
        )

    @property
    def _limit(self) -> int:
        """The bytes that remain for connections after deducting the shared state."""
        state_bytes = 0 if self._shared is None else self._shared.recent_state_bytes
        return self.max_bytes - min(state_bytes, self.max_bytes // 2)

    def _evict_slow(self) -> None:
        """Disconnect the largest stalled clients until slow ones use under half the budget."""
        for client in [*self._slow]:
            client.account_unread()
        self._evict_stalled_readers()

    def _evict_stalled_readers(self) -> None:
        total = sum(client.memory_bytes for client in self._slow)
        stalled = sorted(
            filter(self._is_stalled, self._slow), key=lambda client: client.memory_bytes
        )
        while stalled and total >= self.max_bytes // 2:
            total -= stalled[-1].memory_bytes
            self.evict(stalled.pop())

    def _is_stalled(self, client: ClientConnection) -> bool:
        since, unsent = self._slow[client]
        elapsed_s = client.now() - since
        return elapsed_s >= STALL_S and unsent - client.unsent < MIN_READ_BYTES_PER_S * elapsed_s

    def evict(self, client: ClientConnection) -> None:
        self.evicted += 1
        client.evict()
        self.update(client, 0)

    def update(self, client: ClientConnection, size: int) -> None:
        """Record that ``client`` now uses ``size`` bytes, and enforce the budget."""
        delta = size - client.memory_bytes
        client.memory_bytes = size
        self._connection_bytes += delta
        self._update_queue(client)
        self.update_rank(client)
        while self._connection_bytes > self._limit:
            self.evict(self._ranking[0].client)
        self.tight = self._connection_bytes > self.max_bytes // WINDOW_DIVISOR
        self._large.set_window(self.max_bytes // WINDOW_DIVISOR if self.tight else math.inf)
        is_filling = self._connection_bytes > self.max_bytes // CROWDED_DIVISOR
        crowded = is_filling or bool(self._medium.paused)
        if crowded != self.crowded:
            self.crowded = crowded
            for listener in self.on_crowded:
                listener(crowded)

    def has_space(self, client: ClientConnection, size: int) -> bool:
        """Return whether ``client`` can use ``size`` more bytes without being disconnected."""
        own_bytes = client.memory_bytes + size
        stalled_bytes = sum(each.memory_bytes for each in self._stalled if each is not client)
        if self._connection_bytes - stalled_bytes + size <= self._limit:
            return True
        return any(each.memory_bytes > own_bytes for each in self._holders)

    def update_rank(self, client: ClientConnection) -> None:
        """Update the eviction order after a change of ``memory_bytes`` or ``authenticated``."""
        previous = self._holders.get(client)
        if previous is not None:
            del self._ranking[bisect_left(self._ranking, previous)]
        if client.memory_bytes:
            arrival = next(self._arrivals) if previous is None else previous.arrival
            active = client not in self._stalled
            rank = _Rank(client.authenticated, active, -client.memory_bytes, arrival, client)
            self._holders[client] = rank
            insort(self._ranking, rank)
        else:
            self._holders.pop(client, None)

    # -- medium and large requests

    def share_bytes(self, connections: int) -> int:
        """Return the input that each connection may read ahead while the node is crowded."""
        return max(MIN_SHARE_BYTES, self.max_bytes // WINDOW_DIVISOR // max(1, connections))

    def admitted_bytes(self, client: ClientConnection) -> int:
        """Return the input for which ``client`` has space in a window."""
        if client in self._large.reading:
            return RECEIVE_BYTES
        is_admitted = client in self._medium.reading and not client.awaits_reply
        return client.missing_bytes if is_admitted else 0

    def _update_queue(self, client: ClientConnection) -> None:
        request_bytes = client.request_bytes if client.memory_bytes else 0
        is_large = request_bytes >= LARGE_BYTES
        size = request_bytes
        if client.memory_bytes and not is_large:
            size = max(request_bytes, client.pipeline_bytes)
        if not is_large and size < ACCOUNTING_BYTES:
            self._stalled.pop(client, None)
            self._medium.remove(client)
            self._large.remove(client)
            return
        if client in self._stalled:
            if client.progress - self._stalled[client] < PROGRESS_BYTES:
                return
            del self._stalled[client]
        if is_large:
            self._medium.remove(client)
            self._large.put(client, size)
            if client in self._large.reading:
                client.widen_socket()
        else:
            self._large.remove(client)
            self._medium.set_window(self.max_bytes // MEDIUM_WINDOW_DIVISOR)
            self._medium.put(client, size)
        self._schedule_tick()

    def on_request_end(self, client: ClientConnection) -> None:
        self._stalled.pop(client, None)
        self._medium.on_request_end(client)
        self._large.on_request_end(client)

    def _remove_stalled(self) -> None:
        """Remove stalled clients from the queues, and disconnect those beyond half the budget."""
        for client in (*self._medium.remove_stalled(), *self._large.remove_stalled()):
            self._stalled[client] = client.progress
            self.update_rank(client)
        if not (self._medium.reading or self._large.reading):
            return
        holders = sorted(self._stalled, key=lambda client: client.memory_bytes)
        total = sum(client.memory_bytes for client in holders)
        while total > self.max_bytes // 2:
            total -= holders[-1].memory_bytes
            self.evict(holders.pop())

    # -- replies

    @property
    def read_capacity(self) -> int:
        """Number of reads whose replies are sure to fit beside the unwritten ones."""
        return max(0, self.max_bytes // 2 - self._reply_bytes) // READ_BYTES

    def pipeline_reads(self, in_flight: int) -> int:
        """Return how many reads a pipeline may start while ``in_flight`` others have no reply."""
        return max(MIN_PIPELINE_READS, (self.read_capacity - in_flight) // PIPELINE_DIVISOR)

    def has_space_for_output(self, size: int) -> bool:
        """Return whether ``size`` bytes fit beside the output that clients are still reading.

        Stalled clients delay nothing. They are disconnected if they hold half of the budget.
        """
        self._evict_stalled_readers()
        unsent = sum(client.unsent for client in self._slow if not self._is_stalled(client))
        return unsent <= max(self.max_bytes // 2 - size, self.max_bytes // WINDOW_DIVISOR)

    def update_replies(self, client: ClientConnection, size: int) -> None:
        """Record the size of the replies that ``client`` has yet to receive."""
        previous = self._replies.pop(client, 0)
        if size:
            self._replies[client] = size
        if size != previous:
            self._reply_bytes += size - previous
            self._publish_read_capacity()

    def _publish_read_capacity(self) -> None:
        for listener in self.on_read_capacity:
            listener(self.read_capacity)

    def record_reading(self, client: ClientConnection, keeps_up: bool) -> None:
        """Record that the client's write buffer has drained (``keeps_up``) or filled."""
        if keeps_up:
            self._unread.pop(client, None)
            self._slow.pop(client, None)
        else:
            self._slow[client] = client.now(), client.unsent
            self._unread[client] = 0
            self._schedule_tick()

    def _schedule_tick(self) -> None:
        clients = self._medium.reading or self._large.reading or self._unread
        if self._timer is None and clients:
            client = next(iter(clients))
            self._timer = client.server.context.service.runtime.call_later(TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        for client in list(self._unread):
            self._unread[client] += 1
            if self._unread[client] == UNREAD_TICKS:
                del self._unread[client]
                client.account_unread()
        self._remove_stalled()
        self._schedule_tick()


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

    def on_tick(self) -> None:
        if self.departures >= MIN_DEPARTURES and any(age_s() > TICK_S for age_s in self.queues):
            self._remaining_ticks = CONGESTED_TICKS
        elif self._remaining_ticks:
            self._remaining_ticks -= 1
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
    return not client.authenticated and (client.access.current or not client.busy)


def _is_established(client: ClientConnection) -> bool:
    return client.received_commands or (client.authenticated and client.has_sent_request)


def _eviction_order(clients: Mapping[ClientConnection, _Arrival]) -> list[ClientConnection]:
    """Sort unestablished clients first, starting with the network that has the most of them."""
    unestablished = Counter(
        arrival.network for each, arrival in clients.items() if not _is_established(each)
    )
    return sorted(
        clients, key=lambda each: _is_established(each) or -unestablished[clients[each].network]
    )
