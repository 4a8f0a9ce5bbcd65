"""The limit on the memory of all clients of a node (``max_memory_clients``), called the *pool*.

It covers partial requests, queued transactions, watched keys, in-flight requests and unread
replies. Three kinds of memory have a ``MemoryQueue``, in which clients wait for it:

- ``requests``: input, which waits in the client's socket. Writes are copied on their way. Large
  ones reserve memory for that (see ``routing.large_writes``). Other requests in flight count
  ``COPIES`` times.
- ``responses``: HTTP bodies and long Redis replies, from before they are built until sent.
- ``output``: the copies in write buffers and in the kernel's send queues. A reply that waits for it
  still shares its values with the cache.

Requests and replies below ``ACCOUNTING_BYTES`` never wait.

A client has *stalled* if it has neither sent nor read anything for ``STALL_TICKS``, and does not
wait for the node. It then loses its place, and is disconnected if others wait for its memory. If
the pool is exceeded nevertheless, a client is disconnected as with Redis's ``maxmemory-clients``:
one that has stalled, or else the one that uses the most.

The size of a request is unknown until its start has been read, and one read from each of thousands
of sockets would exceed the pool. While the node is *crowded*, it therefore reads only a *share*
from each, or the rest of a request that fits.

The size of a reply is unknown until it exists. Pipelines are therefore shortened as the reads in
flight and the unread replies approach 50% of the pool (see ``pipeline_reads``). If only the reads
in flight are the cause, the fast path lets a long pipeline wait for them instead.

State that clients share, such as queued watch events, also counts toward the pool (see
``cluster.routing.client_memory``). Disconnecting a client would not release that state, so at most
50% of the pool is deducted for it.
"""

import itertools
import math
from bisect import bisect_left, insort
from collections.abc import Callable, Mapping
from operator import methodcaller
from typing import Final, NamedTuple

from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.large_writes import LARGE_BYTES
from raftcache.config.memory import FULL_BUFFERS, MIN_POOL_BYTES
from raftcache.server.net.memory_queue import MemoryQueue
from raftcache.server.net.overload import REFUSED
lazy from raftcache.server.net.connection import ClientConnection

ACCOUNTING_BYTES: Final = 8 * 1024
"""Granularity of memory accounting, which is too slow per request. Smaller amounts count as 0."""
QUEUE_SHARE: Final = 3 / 8
"""The limit of each ``MemoryQueue``, relative to the pool."""
COPIES: Final = 8
"""A leader holds about 5 copies of a write, and receives the writes of other nodes too."""
STALLED_DIVISOR: Final = 4
"""While others wait, stalled clients may keep this fraction of a queue's limit."""
CROWDED_DIVISOR: Final = 4
"""The node is crowded above this fraction of the pool, or while ``requests`` is over its limit."""
SHARE_DIVISOR: Final = 8
"""Gives the sum of all shares."""
MIN_SHARE_BYTES: Final = 2048
RECEIVE_BYTES: Final = 256_000
"""The largest read from a socket."""
READ_BYTES: Final = 4096
"""The largest value that a reply copies from the cache."""
MIN_PIPELINE_READS: Final = 16
PIPELINE_DIVISOR: Final = 4
"""A pipeline gets this fraction of the free memory for replies. Both must match ``dispatch.c``."""
TICK_S: Final = 0.5
STALL_TICKS: Final = 4
"""Outlasts a busy client's pauses, but leaves the requests that wait half of their timeout."""
MAX_WORK_TICKS: Final = 60
"""Replaces ``STALL_TICKS`` while the node works on the client's request."""
POLL_S: Final = 0.02
"""Interval at which output is measured while replies wait, because no event reports its end."""
EVICTION_MESSAGE: Final = (
    "Client evicted: client buffers exceed max_memory_clients and this connection had stalled or"
    " used the most. Reduce the pipeline size or raise the limit"
)


type _Client = ClientConnection


class _Rank(NamedTuple):
    """A client's position in the eviction order. The lowest is evicted first.

    Unauthenticated clients come first, or many small ones could displace the others.
    """

    authenticated: bool
    active: bool
    """False if the client has stalled."""
    negated_bytes: int
    arrival: int
    client: _Client


class _Progress(NamedTuple):
    mark: object
    """The client's ``progress`` at the latest tick."""
    idle_ticks: int


def _defer(client: ClientConnection, work: Callable[[], None]) -> None:
    client.server.context.service.tick.defer(work)


def _grant_turn(client: ClientConnection) -> None:
    client.account.grant_turn()


class ClientMemoryBudget:
    """Enforces ``max_memory_clients`` by pausing or disconnecting clients."""

    def __init__(self, max_bytes: int = MIN_POOL_BYTES) -> None:
        self._connection_bytes = 0
        self._shared: ClientMemory | None = None
        self.evicted = 0
        """Number of clients disconnected to enforce the limit on client memory."""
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
        self.requests = MemoryQueue(_defer, methodcaller("throttle_reading", False))
        self.responses = MemoryQueue(_defer, _grant_turn)
        # Thousands of stalled clients must not delay the next reply to a healthy one.
        self.output = MemoryQueue(_defer, methodcaller("resume_later"), backlog_share=3 / 4)
        self._queues = (self.requests, self.responses, self.output)
        self._progress: dict[ClientConnection, _Progress] = {}
        self._stalled: dict[ClientConnection, None] = {}
        self._replies: dict[ClientConnection, int] = {}
        """The size of each client's unwritten replies, including values shared with the cache."""
        self._reply_bytes = 0
        self.on_read_capacity: list[Callable[[int], object]] = []
        """Listeners for changes of ``read_capacity``."""
        self.slow: dict[ClientConnection, None] = {}
        """The clients with a full write buffer."""
        self._is_ticking = False
        self._is_polling = False
        self.resize(max_bytes)

    def attach(self, shared: ClientMemory) -> None:
        """Include the memory that belongs to no single connection in this budget."""
        self._shared = shared
        shared.has_slow_clients = lambda: bool(self.slow or self.responses.held)
        shared.is_oldest = self.requests.is_oldest
        shared.evict_slow_clients = self._evict_slow
        shared.has_unread_backlog = self._has_unread_backlog

    def _has_unread_backlog(self) -> bool:
        """While replies wait to be written, further ones could only add to their memory."""
        assert self._shared is not None
        limit = self.output.limit if self.output.waiting else self._shared.reply_limit
        return self._reply_bytes > limit

    def resize(self, max_bytes: int) -> None:
        """Change the size of the whole pool."""
        self.max_bytes = max_bytes
        for queue in self._queues:
            queue.limit = int(max_bytes * QUEUE_SHARE)
            queue.schedule()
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
    def has_waiting_clients(self) -> bool:
        reads_wait = self._shared is not None and self._shared.has_waiting_reads
        return reads_wait or any(queue.waiting for queue in self._queues)

    @property
    def _limit(self) -> int:
        """The bytes that remain for connections after deducting the shared state."""
        state_bytes = 0 if self._shared is None else self._shared.recent_state_bytes
        return self.max_bytes - min(state_bytes, self.max_bytes // 2)

    def evict(self, client: ClientConnection) -> None:
        self.evicted += 1
        client.server.context.clients.overload.record(REFUSED, "max_memory_clients")
        client.evict()
        self.update(client, 0)
        self.responses.remove(client)
        self.output.remove(client)

    def update(self, client: ClientConnection, size: int) -> None:
        """Record that ``client`` now uses ``size`` bytes, and enforce the budget."""
        delta = size - client.account.used_bytes
        client.account.used_bytes = size
        self._connection_bytes += delta
        self._update_request(client)
        self.update_rank(client)
        while self._connection_bytes > self._limit:
            self.evict(self._ranking[0].client)
        crowded = self._connection_bytes > self.max_bytes // CROWDED_DIVISOR
        crowded = crowded or self.requests.held_bytes > self.requests.limit
        if crowded != self.crowded:
            self.crowded = crowded
            for listener in self.on_crowded:
                listener(crowded)

    def update_rank(self, client: ClientConnection) -> None:
        """Update the eviction order after the client's memory or user has changed."""
        previous = self._holders.get(client)
        if previous is not None:
            del self._ranking[bisect_left(self._ranking, previous)]
        if used_bytes := client.account.used_bytes:
            arrival = next(self._arrivals) if previous is None else previous.arrival
            active = not self.has_stalled(client)
            rank = _Rank(client.identity.authenticated, active, -used_bytes, arrival, client)
            self._holders[client] = rank
            insort(self._ranking, rank)
        else:
            self._holders.pop(client, None)

    # -- requests

    def share_bytes(self, connections: int) -> int:
        """Return the input that each connection may read ahead while the node is crowded."""
        return max(MIN_SHARE_BYTES, self.max_bytes // SHARE_DIVISOR // max(1, connections))

    def readable_bytes(self, client: ClientConnection, share_bytes: int) -> int:
        """Return the size of the next read from ``client`` while the node is crowded."""
        held_bytes = self.requests.held.get(client)
        if held_bytes is None:
            return share_bytes
        size = max(client.request_bytes, client.pipeline_bytes)
        if not self.requests.fits(client, max(0, size - held_bytes)):
            return 1  # a read cannot be declined, but the client is paused after it
        if client.awaits_reply:
            return share_bytes
        return RECEIVE_BYTES if size >= LARGE_BYTES else max(share_bytes, client.missing_bytes)

    def _update_request(self, client: ClientConnection) -> None:
        size = max(client.request_bytes, client.pipeline_bytes) if client.account.used_bytes else 0
        if size < ACCOUNTING_BYTES:
            self.requests.remove(client)
            client.throttle_reading(False)
            return
        held_bytes = min(size, client.account.used_bytes)
        is_unreserved = client.pending_operations or (client.awaits_reply and size < LARGE_BYTES)
        self.requests.hold(client, held_bytes * COPIES if is_unreserved else held_bytes)
        client.throttle_reading(not self.requests.admit(client, size - held_bytes))
        is_few = len(self.requests.held) <= FULL_BUFFERS
        if (size if is_few else held_bytes) >= LARGE_BYTES:
            client.widen_socket()
        self._watch(client)

    def on_request_end(self, client: ClientConnection) -> None:
        """Make ``client`` the newest, in case its next request is as large."""
        self.requests.requeue(client)
        if client in self._progress:
            self._progress[client] = _Progress(None, 0)

    # -- replies

    @property
    def read_capacity(self) -> int:
        """Number of reads whose replies are sure to fit beside the unwritten ones."""
        return max(0, self.max_bytes // 2 - self._reply_bytes) // READ_BYTES

    def pipeline_reads(self, in_flight: int) -> int:
        """Return how many reads a pipeline may start while ``in_flight`` others have no reply."""
        return max(MIN_PIPELINE_READS, (self.read_capacity - in_flight) // PIPELINE_DIVISOR)

    def update_replies(self, client: ClientConnection, size: int) -> None:
        """Record the size of the replies that ``client`` has yet to receive."""
        previous = self._replies.pop(client, 0)
        if size:
            self._replies[client] = size
        if size != previous:
            self._reply_bytes += size - previous
            self._publish_read_capacity()

    def update_output(self, client: ClientConnection, size: int) -> None:
        """Record the copies among the unsent bytes of ``client``."""
        if not (client.account.output_bytes or client in self.output.waiting):
            self.output.remove(client)
            return
        self.output.hold(client, size)
        self._watch(client)
        if self.output.held_bytes > self.max_bytes:  # a stream cannot wait
            self.evict(client)

    def admit_reply(
        self, queue: MemoryQueue[ClientConnection], client: ClientConnection, size: int
    ) -> bool:
        """Like ``MemoryQueue.admit``, for ``responses`` or ``output``."""
        self._watch(client)
        if queue.admit(client, size):
            return True
        if not self._is_polling:
            self._is_polling = True
            _defer(client, self._poll)
        return False

    def _poll(self) -> None:
        for client in [client for client in self.output.held if client.account.output_bytes]:
            client.account.measure_output()
        waiting = self.responses.waiting or self.output.waiting
        self._is_polling = bool(waiting)
        if waiting:
            next(iter(waiting)).server.context.service.runtime.call_later(POLL_S, self._poll)

    def _publish_read_capacity(self) -> None:
        for listener in self.on_read_capacity:
            listener(self.read_capacity)

    # -- stalled clients

    def _watch(self, client: ClientConnection) -> None:
        if client not in self._progress:
            self._progress[client] = _Progress(None, 0)
        if not self._is_ticking:
            self._is_ticking = True
            client.server.context.service.runtime.call_later(TICK_S, self._tick)

    def forget(self, client: ClientConnection) -> None:
        """Remove a client that has disconnected, or that is in no queue."""
        self._progress.pop(client, None)
        self._stalled.pop(client, None)
        for queue in self._queues:
            queue.remove(client)

    def has_stalled(self, client: ClientConnection) -> bool:
        return client in self._stalled and client.progress == self._progress[client].mark

    def _tick(self) -> None:
        for client in [*self._progress]:
            if client in self.output.held:
                client.account.measure_output()
            if any(client in queue.held for queue in self._queues):
                self._check_progress(client)
            else:
                self.forget(client)
        for queue in self._queues:
            if queue.waiting or queue.held_bytes > self.max_bytes // 2:
                self._evict_stalled(queue.held, queue.limit // STALLED_DIVISOR)
            queue.schedule()  # the clients that were resumed last may not have used the memory
        self._is_ticking = False
        if self._progress:
            self._watch(next(iter(self._progress)))

    def _check_progress(self, client: ClientConnection) -> None:
        mark, idle_ticks = self._progress[client]
        awaits_turn = client in self.responses.waiting or client in self.output.waiting
        waits = client.throttled or (awaits_turn and not client.account.output_bytes)
        idle_ticks = 0 if waits or client.progress != mark else idle_ticks + 1
        self._progress[client] = _Progress(client.progress, idle_ticks)
        is_served = client.awaits_reply and not client.account.output_bytes
        if idle_ticks >= (MAX_WORK_TICKS if is_served else STALL_TICKS):
            if client not in self._stalled:
                self._stalled[client] = None
                client.account.report()
            for queue in self._queues:
                queue.requeue(client)
        elif client in self._stalled:
            del self._stalled[client]
            client.account.report()

    def _evict_stalled(self, sizes: Mapping[ClientConnection, int], max_bytes: int) -> None:
        """Disconnect the largest stalled clients until the rest have at most ``max_bytes``."""
        stalled = {x: sizes[x] for x in self._stalled if x in sizes and self.has_stalled(x)}
        total = sum(stalled.values())
        for client in sorted(stalled, key=stalled.__getitem__, reverse=True):
            if total <= max_bytes:
                break
            total -= stalled[client]
            self.evict(client)

    def _evict_slow(self) -> bool:
        """Implements ``ClientMemory.evict_slow_clients``."""
        assert self._shared is not None
        self._evict_stalled(self._replies, self.max_bytes // 2)
        readers = self.output.held.keys() | self.responses.held.keys()
        moving = readers.difference(self._stalled)
        return sum(self._replies.get(client, 0) for client in moving) > self._shared.reply_limit
