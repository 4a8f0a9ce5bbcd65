"""The simulated network: listeners, connection establishment and link faults.

Faults apply to directed pairs of hosts and last until they are removed. A blocked link either
*stalls* or *refuses*. On a stalled link, TCP keeps retransmitting until the connection times out
after ``tcp_timeout``. On a refusing link, existing connections are reset and new ones fail
immediately.
"""

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import permutations, product
from typing import Final

from jepsen_like.faults.partitions import CutMode
from jepsen_like.simulation.env.connection import Address, Connection, Endpoint
from jepsen_like.simulation.env.links import Links
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.runtime.effects import CONNECT_TIMEOUT_S

SYN_RETRIES_S: Final = (0.0, 1.0, 2.0, 4.0, 8.0)
"""Delay before each SYN (RFC 6298), capped at ``rto_max`` and in total by ``CONNECT_TIMEOUT_S``."""
POLL_INTERVAL_S: Final = 0.001
NARROW_WINDOW: Final = 16 * 1024
MAX_RECORDINGS: Final = 16
"""Maximum number of recorded connections that are retained for simulated replay attacks."""


@dataclass(frozen=True, slots=True)
class ConnectionRecording:
    """The first bytes that a client sent on a connection to the address ``target``."""

    target: tuple[str, int]
    data: bytearray


class SimListener:
    """A simulated ``raftcache.runtime.effects.Listener`` or, after ``listen``, a socket."""

    def __init__(
        self,
        network: Network,
        process: Process,
        address: tuple[str, int],
        factory: Callable[[], asyncio.Protocol],
    ) -> None:
        self._network = network
        self.process = process
        self.address = address
        self.factory = factory
        self.on_ready: Callable[[], None] | None = None
        self._backlog: deque[Endpoint] | None = None

    @property
    def port(self) -> int:
        return self.address[1]

    def close(self) -> None:
        self._network.unlisten(self)
        while self._backlog:
            self._backlog.pop().abort()

    def on_connection(self, endpoint: Endpoint) -> None:
        if self._backlog is None:
            self.process.call_soon(endpoint.start, self.factory)
            return
        self._backlog.append(endpoint)
        if len(self._backlog) == 1:
            self.process.call_soon(self._poll)

    def _poll(self) -> None:
        """Call the reader until it has emptied the backlog, as a level-triggered loop does."""
        if self.on_ready is not None:
            self.on_ready()
        if self._backlog:
            self.process.loop.call_later(POLL_INTERVAL_S, self._poll)

    # -- socket interface

    def listen(self, _size: int) -> None:
        self._backlog = deque()

    def is_ready(self, _write: bool) -> bool:
        return bool(self._backlog)

    def accept(self) -> tuple[Endpoint, Address]:
        if not self._backlog:
            raise BlockingIOError
        endpoint = self._backlog.popleft()
        return endpoint, endpoint.get_extra_info("peername")

    def getsockname(self) -> Address:
        return self.address

    def dup(self) -> SimListener:
        return self

    def setsockopt(self, *_: int) -> None:
        pass

    setblocking = setsockopt


class Network(Links):
    """The hosts, listeners and connections of a simulation."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(scheduler)
        self.recorded_port: int | None = None
        """Port whose incoming connections are recorded in ``records``, if any."""
        self.records: deque[ConnectionRecording] = deque(maxlen=MAX_RECORDINGS)
        self.late_segments = 0
        """Number of segments that arrived on an old connection after a newer one was opened."""
        self.connections: dict[int, Connection] = {}
        self.unresolvable: set[str] = set()
        self._listeners: dict[tuple[str, int], SimListener] = {}
        self._last_port = 40_000
        self._connection_count = 0

    # -- process interface

    def attach(self, process: Process) -> None:
        """Attach a new process to the network and mark its host as powered on."""
        self._down.pop(process.name, None)
        process.loop.network = self
        process.closers.append(lambda power: self._on_crash(process, power))
        self._retransmit()

    def listen(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> SimListener:
        """Listen on ``port``, or on any free port if it is 0. ``host`` is ignored."""
        del host
        address = (process.name, port or self._new_port())
        if address in self._listeners:
            raise OSError(errno.EADDRINUSE, f"address already in use: {address}")
        listener = SimListener(self, process, address, factory)
        if process.alive:
            self._listeners[address] = listener
        return listener

    def unlisten(self, listener: SimListener) -> None:
        if self._listeners.get(listener.address) is listener:
            del self._listeners[listener.address]

    def listeners(self, host: str) -> dict[int, SimListener]:
        return {port: each for (name, port), each in self._listeners.items() if name == host}

    async def connect(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        """Open a connection, or raise ``OSError``."""
        self.resolve(host)
        target = process.name if host in ("127.0.0.1", "localhost", "::1") else host
        waiter: asyncio.Future[asyncio.Transport] = process.loop.create_future()
        deadline = self.scheduler.now + CONNECT_TIMEOUT_S
        self._send_syn(process, (target, port), factory, waiter, 0, deadline)
        return await waiter

    def resolve(self, host: str) -> None:
        if host in self.unresolvable:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    def _new_port(self) -> int:
        self._last_port += 1
        return self._last_port

    # -- connection establishment

    def _send_syn(
        self,
        process: Process,
        address: tuple[str, int],
        factory: Callable[[], asyncio.Protocol],
        waiter: asyncio.Future[asyncio.Transport],
        attempt: int,
        deadline: float,
    ) -> None:
        """Send a SYN, retrying according to ``SYN_RETRIES_S`` if it is dropped."""
        source = process.name
        target = address[0]

        def fail(error: OSError) -> None:
            if not waiter.done():
                waiter.set_exception(error)

        def arrive() -> None:
            if not process.alive or self.scheduler.now >= deadline:
                return
            if timer is not None:
                timer.cancel()  # healing has expedited the SYN
            cut = self._blocked.get((source, target)) or self._blocked.get((target, source))
            if cut is CutMode.REFUSE:
                process.call_soon(fail, OSError(errno.EHOSTUNREACH, f"no route to {address}"))
            elif cut is CutMode.STALL or target in self._down:
                self._send_syn(process, address, factory, waiter, attempt + 1, deadline)
            elif (listener := self._listeners.get(address)) is None:
                error = ConnectionRefusedError(
                    errno.ECONNREFUSED, f"connection refused by {address}"
                )
                self.after_transit(target, source, process.call_soon, fail, error)
            else:
                self._accept(process, listener, factory, waiter)

        def time_out() -> None:
            process.call_soon(
                fail, TimeoutError(errno.ETIMEDOUT, f"timed out connecting to {address}")
            )

        if attempt >= len(SYN_RETRIES_S):
            time_out()
            return
        delay = min(SYN_RETRIES_S[attempt], self.rto_max) + self.transit_time(source, target)
        late = self.scheduler.now + delay >= deadline
        timer = self.scheduler.call_at(deadline, time_out) if late else None
        self._send(delay, arrive)

    def _accept(
        self,
        process: Process,
        listener: SimListener,
        factory: Callable[[], asyncio.Protocol],
        waiter: asyncio.Future[asyncio.Transport],
    ) -> None:
        """Give the server its endpoint now, and the client when the SYN-ACK arrives."""
        self._connection_count += 1
        client_address = (process.name, self._new_port())
        connection = Connection(
            self,
            self._connection_count,
            (process, client_address),
            (listener.process, listener.address),
            on_late_segment=self._count_late_segment,
            on_end=self._remove_connection,
        )
        self.connections[self._connection_count] = connection
        if listener.port == self.recorded_port:
            record = connection.client.pipe.record = bytearray()
            self.records.append(ConnectionRecording(listener.address, record))
        self.scheduler.log("net", f"connection {connection}")
        listener.on_connection(connection.server)

        def established() -> None:
            client = connection.client
            if waiter.done():  # the caller canceled the attempt
                client.abort()
            elif client.lost:
                waiter.set_exception(ConnectionResetError(errno.ECONNRESET, "reset"))
            else:
                client.start(factory)
                waiter.set_result(client)

        def deliver_syn_ack() -> None:
            if self.is_reachable(listener.address[0], process.name):
                process.call_soon(established)
            else:
                self.scheduler.call_later(1.0, deliver_syn_ack)

        self.after_transit(listener.address[0], process.name, deliver_syn_ack)

    def _count_late_segment(self, connection: Connection) -> None:
        """Count a segment of an orphaned connection if its hosts already have a newer one."""
        client = connection.client.host
        server = connection.server.host
        self.late_segments += any(
            other.number > connection.number and other.connects(client, server)
            for other in self.connections.values()
        )

    def _remove_connection(self, connection: Connection) -> None:
        self.connections.pop(connection.number, None)

    # -- faults

    def block(self, source: str, target: str, cut: CutMode = CutMode.STALL) -> None:
        self._blocked[source, target] = cut
        if cut is CutMode.REFUSE:
            self.reset(source, target)

    def block_all(self, pairs: Iterable[tuple[str, str]], cut: CutMode = CutMode.STALL) -> None:
        for source, target in pairs:
            self.block(source, target, cut)

    def unblock(self, *pairs: tuple[str, str]) -> None:
        for pair in pairs:
            self._blocked.pop(pair, None)
        self._retransmit()

    def partition(self, sides: Sequence[Iterable[str]], cut: CutMode = CutMode.STALL) -> None:
        """Block both directions between all hosts on different sides."""
        for side, other_side in permutations(map(list, sides), 2):
            self.block_all(product(side, other_side), cut)

    def heal(self) -> None:
        """Remove all blocks, delays and packet loss, including for data already in flight."""
        self._blocked.clear()
        self._delays.clear()
        self.narrow.clear()
        self.loss = 0.0
        for connection in list(self.connections.values()):
            connection.expedite()
        self._expedite_packets()
        self._retransmit()

    def delay(self, source: str, target: str, seconds: float) -> None:
        """Delay a link's segments by about ``seconds``. 0 removes the delay."""
        if seconds > 0:
            self._delays[source, target] = seconds
        else:
            self._delays.pop((source, target), None)

    def narrow_links_to(self, target: str, sources: Iterable[str], bytes_per_s: float) -> None:
        """Limit the bandwidth to ``target``. Small windows keep such links from falling silent."""
        self.narrow |= {(source, target): bytes_per_s for source in sources}
        self.window = min(self.window, NARROW_WINDOW)
        self.split_probability = 0.0  # with a full window, segments would shrink to single bytes

    def reset(self, host: str, other: str) -> int:
        """Reset all connections between two hosts, and return their number."""
        found = [c for c in self.connections.values() if c.connects(host, other)]
        for connection in found:
            connection.kill()
        return len(found)

    def orphan(self, client: str, server: str) -> None:
        """Apply ``Connection.orphan`` to all connections from ``client`` to ``server``."""
        for connection in list(self.connections.values()):
            if (connection.client.host, connection.server.host) == (client, server):
                connection.orphan()

    def _on_crash(self, process: Process, power: bool) -> None:
        """Close the sockets of a dead process. After a power failure, peers are not notified."""
        for listener in [x for x in self._listeners.values() if x.process is process]:
            self.unlisten(listener)
        if power:
            self._down[process.name] = None
        for connection in list(self.connections.values()):
            connection.on_process_death(process, silent=power)

    def _retransmit(self) -> None:
        """Resume stalled connections after a change in reachability."""
        for connection in list(self.connections.values()):
            connection.retransmit()
