"""The simulated network: listeners, the opening of connections, and the faults of links.

Faults are set on directed pairs of hosts and last until they are lifted. A direction that is cut
*stalls* (bytes wait as TCP retransmits them, and the connection dies after ``tcp_timeout``) or
*refuses* (connections are reset at once, new ones refused).
"""

from __future__ import annotations

import asyncio
import errno
import socket
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from jepsen_like.faults.partitions import Cut
from jepsen_like.simulation.env.connection import Connection
from jepsen_like.simulation.env.links import Links
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Scheduler

SYN_RETRIES_S: Final = (0.0, 1.0, 2.0, 4.0, 8.0)
"""Wait before each SYN to a host that does not answer (RFC 6298), each at most ``rto_max``."""
RECORDS: Final = 16
"""Recorded connections that are kept."""


@dataclass(frozen=True, slots=True)
class Record:
    """The first bytes that a client sent on a connection to ``target`` (host, port)."""

    target: tuple[str, int]
    data: bytearray


class SimListener:
    """Implements ``raftcache.runtime.effects.Listener``."""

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

    @property
    def port(self) -> int:
        return self.address[1]

    def close(self) -> None:
        self._network.unlisten(self)


class Network(Links):
    """All hosts, listeners and connections."""

    def __init__(self, scheduler: Scheduler, **links: Any) -> None:
        """``links``: parameters of ``Links``."""
        super().__init__(scheduler, **links)
        self.recorded_port: int | None = None
        """The first bytes that are sent to this port on each connection are kept in ``records``."""
        self.records: deque[Record] = deque(maxlen=RECORDS)
        self.late_pieces = 0
        """Pieces of an old connection that arrived after a newer one was accepted."""
        self.connections: dict[int, Connection] = {}
        self.unresolvable: set[str] = set()
        """Hosts whose names do not exist."""
        self._listeners: dict[tuple[str, int], SimListener] = {}
        self._ports = 40_000
        self._created = 0

    # -- what processes use

    def attach(self, process: Process) -> None:
        """Connect a new process to the network. Its name is its host, which is up from now on."""
        self._down.pop(process.name, None)
        process.loop.network = self
        process.closers.append(lambda power: self._crashed(process, power))
        self._retransmit()

    def listen(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> SimListener:
        """Accept connections to ``port`` (0: any free one) of the process's host. ``host``, the
        interface, makes no difference here."""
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
        """The ports on which a host accepts connections."""
        return {port: each for (name, port), each in self._listeners.items() if name == host}

    async def connect(
        self, process: Process, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        """Open a connection; ``OSError`` when nobody listens or no answer comes back."""
        self.resolve(host)
        target = process.name if host in ("127.0.0.1", "localhost", "::1") else host
        waiter: asyncio.Future[asyncio.Transport] = process.loop.create_future()
        self._send_syn(process, (target, port), factory, waiter, 0)
        return await waiter

    def resolve(self, host: str) -> None:
        """``OSError``: the name does not exist."""
        if host in self.unresolvable:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    def _new_port(self) -> int:
        self._ports += 1
        return self._ports

    # -- opening a connection

    def _send_syn(
        self,
        process: Process,
        address: tuple[str, int],
        factory: Callable[[], asyncio.Protocol],
        waiter: asyncio.Future[asyncio.Transport],
        tries: int,
    ) -> None:
        """Send a SYN, and again when it does not get through, up to ``SYN_RETRIES_S``."""
        source, target = process.name, address[0]

        def fail(error: OSError) -> None:
            if not waiter.done():
                waiter.set_exception(error)

        def arrive() -> None:
            if not process.alive:
                return
            cut = self._blocked.get((source, target)) or self._blocked.get((target, source))
            if cut is Cut.REFUSE:
                process.call_soon(fail, OSError(errno.EHOSTUNREACH, f"no route to {address}"))
            elif cut is Cut.STALL or target in self._down:
                self._send_syn(process, address, factory, waiter, tries + 1)
            elif (listener := self._listeners.get(address)) is None:
                error = ConnectionRefusedError(errno.ECONNREFUSED, f"refused by {address}")
                self.later(target, source, process.call_soon, fail, error)
            else:
                self._accept(process, listener, factory, waiter)

        if tries >= len(SYN_RETRIES_S):
            process.call_soon(fail, TimeoutError(errno.ETIMEDOUT, f"no answer from {address}"))
            return
        delay = min(SYN_RETRIES_S[tries], self.rto_max) + self.travel(source, target)
        self._send(delay, arrive)

    def _accept(
        self,
        process: Process,
        listener: SimListener,
        factory: Callable[[], asyncio.Protocol],
        waiter: asyncio.Future[asyncio.Transport],
    ) -> None:
        """A SYN has arrived: the server gets its end of the connection now, the client gets its own
        when the answer has travelled back."""
        self._created += 1
        client_address = (process.name, self._new_port())
        connection = Connection(
            self,
            self._created,
            (process, client_address),
            (listener.process, listener.address),
            on_late_piece=self._count_late_piece,
            on_end=self._forget,
        )
        self.connections[self._created] = connection
        if listener.port == self.recorded_port:
            record = connection.client.pipe.record = bytearray()
            self.records.append(Record(listener.address, record))
        self.scheduler.log("net", f"connection {connection}")
        listener.process.call_soon(connection.server.start, listener.factory)

        def established() -> None:
            client = connection.client
            if waiter.done():  # cancelled: the caller has given up
                client.abort()
            elif client.lost:
                waiter.set_exception(ConnectionResetError(errno.ECONNRESET, "reset"))
            else:
                client.start(factory)
                waiter.set_result(client)

        def answer() -> None:
            if self.passes(listener.address[0], process.name):
                process.call_soon(established)
            else:
                self.scheduler.call_later(1.0, answer)

        self.later(listener.address[0], process.name, answer)

    def _count_late_piece(self, connection: Connection) -> None:
        """Data has arrived on an orphaned connection: late if there is a newer one already."""
        client, server = connection.client.host, connection.server.host
        self.late_pieces += any(
            other.number > connection.number and other.joins(client, server)
            for other in self.connections.values()
        )

    def _forget(self, connection: Connection) -> None:
        self.connections.pop(connection.number, None)

    # -- faults

    def block(self, source: str, target: str, cut: Cut = Cut.STALL) -> None:
        """Cut the direction from ``source`` to ``target``."""
        self._blocked[source, target] = cut
        if cut is Cut.REFUSE:
            self.reset(source, target)

    def block_all(self, pairs: Iterable[tuple[str, str]], cut: Cut = Cut.STALL) -> None:
        """Cut these directions."""
        for source, target in pairs:
            self.block(source, target, cut)

    def unblock(self, *pairs: tuple[str, str]) -> None:
        """Lift the cuts of these directions."""
        for pair in pairs:
            self._blocked.pop(pair, None)
        self._retransmit()

    def partition(self, sides: Sequence[Iterable[str]], cut: Cut = Cut.STALL) -> None:
        """Cut both directions between any two hosts of different sides."""
        numbered = [(number, host) for number, side in enumerate(sides) for host in side]
        for number, host in numbered:
            for other_number, other in numbered:
                if number != other_number:
                    self.block(host, other, cut)

    def heal(self) -> None:
        """Lift all cuts, delays and losses, also for what is on its way already."""
        self._blocked.clear()
        self._delays.clear()
        self.loss = 0.0
        for connection in list(self.connections.values()):
            connection.hasten()
        self._hasten_packets()
        self._retransmit()

    def delay(self, source: str, target: str, seconds: float) -> None:
        """Let segments from ``source`` to ``target`` take about ``seconds`` longer; 0 ends it."""
        if seconds > 0:
            self._delays[source, target] = seconds
        else:
            self._delays.pop((source, target), None)

    def reset(self, host: str, other: str) -> int:
        """Reset both ends of all connections between two hosts; what is on its way is lost. Returns
        how many there were."""
        found = [c for c in self.connections.values() if c.joins(host, other)]
        for connection in found:
            connection.kill()
        return len(found)

    def orphan(self, client: str, server: str) -> None:
        """Reset only the client's end of all connections that ``client`` has opened to ``server``
        (``Connection.orphan``)."""
        for connection in list(self.connections.values()):
            if (connection.client.host, connection.server.host) == (client, server):
                connection.orphan()

    def _crashed(self, process: Process, power: bool) -> None:
        """Close what the kernel closes for a killed process. A host without power says nothing."""
        for listener in [x for x in self._listeners.values() if x.process is process]:
            self.unlisten(listener)
        if power:
            self._down[process.name] = None
        for connection in list(self.connections.values()):
            connection.process_died(process, silent=power)

    def _retransmit(self) -> None:
        """The state of links has changed: data that was stalled is sent again soon."""
        for connection in list(self.connections.values()):
            connection.retransmit()
