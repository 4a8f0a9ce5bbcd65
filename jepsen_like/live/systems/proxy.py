"""A network of TCP proxies on loopback, in this process. Needs neither root nor kernel modules.

Each node reaches each other one through a listener of its own here. So both ends of a connection
are known, and each direction of each pair can be broken on its own (``system.Link``). Where
nodes tell each other their addresses, each also has one listener for all, which reads from the
first bytes who is calling.

The proxy does to a stream what a network does to its packets. It does not read from a direction
that stalls, so that the sender's buffers fill as they would; neither data nor the end of a
connection passes until the direction is healed. Whoever connects across it gets a connection, since
the kernel accepts before the proxy is asked, but receives nothing. Delays keep the order of one
connection, but not of two. A lost packet is a delay of its piece of data, and of all after it, by
one retransmission.
"""

from __future__ import annotations

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, cast

from jepsen_like.faults.partitions import Cut
from jepsen_like.live.system import ANYBODY, HEALTHY, FaultKind, Link, StartError
from raftcache.testing.ports import HOST, PortsError, free_ports

HIGH_WATER_BYTES: Final = 1024 * 1024
"""Bytes on their way in one direction of a connection before the sender is held back."""
RETRANSMISSION_S: Final = 0.2
"""Linux's shortest retransmission timeout: the delay of a lost packet."""
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
"""``SO_LINGER`` with which closing a socket sends a RST."""
_EOF: Final = b""
Caller = Callable[[bytes], str | None]
"""The node that has sent these first bytes of a connection; ``None``: more are needed."""


@dataclass(slots=True)
class Direction:
    """One direction between two nodes."""

    source: str
    target: str
    link: Link
    pipes: dict[Pipe, None]
    """One pipe of each open connection, the oldest first."""

    @property
    def stalled(self) -> bool:
        return self.link.cut is Cut.STALL


class ProxyNetwork:
    """Implements ``system.Network``. ``seed`` decides jitter and losses. With a ``caller``,
    nodes can be reached by ``ANYBODY``."""

    faults: frozenset[FaultKind] = frozenset(
        {
            FaultKind.CUT,
            FaultKind.ONE_WAY,
            FaultKind.REFUSE,
            FaultKind.RESET,
            FaultKind.ORPHAN,
            FaultKind.DELAY,
            FaultKind.LOSS,
            FaultKind.RATE,
        }
    )

    def __init__(self, seed: int = 0, caller: Caller | None = None) -> None:
        self._caller = caller
        self.random = random.Random(f"proxy/{seed}")
        self.connections: dict[Connection, None] = {}
        self._directions: dict[tuple[str, str], Direction] = {}
        self._listens: dict[tuple[str, str], tuple[str, int]] = {}  # node, service -> address
        self._reaches: dict[tuple[str, str, str], tuple[str, int]] = {}
        """(source, target, service) -> address."""
        self._servers: list[asyncio.Server] = []

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Implements ``Network.open``: finds ports for the nodes, and listens for each pair of
        them."""
        loop = asyncio.get_running_loop()
        places = [(node, service) for node in nodes for service in services]
        self._listens = free_addresses(places)
        for source in nodes if self._caller is None else (*nodes, ANYBODY):
            for target in nodes:
                if source == target:
                    continue
                self._directions[source, target] = Direction(source, target, HEALTHY, {})
                for service in services:
                    server = await loop.create_server(
                        self._acceptor(source, target, service), HOST, 0
                    )
                    self._servers.append(server)
                    address = server.sockets[0].getsockname()
                    self._reaches[source, target, service] = (HOST, address[1])

    def _acceptor(
        self, source: str, target: str, service: str
    ) -> Callable[[], asyncio.BaseProtocol]:
        """A function that creates the protocol of a new connection."""

        def connect(source: str) -> asyncio.Protocol:
            return Connection(self, source, target, self._listens[target, service]).near

        def accept() -> asyncio.Protocol:
            if source == ANYBODY and self._caller is not None:
                return Entrance(self._caller, connect)
            return connect(source)

        return accept

    def listen(self, node: str, service: str) -> tuple[str, int]:
        """Implements ``Network.listen``."""
        return self._listens[node, service]

    def client(self, node: str, service: str) -> tuple[str, int]:
        """Implements ``Network.client``: clients connect to the node without a proxy."""
        return self._listens[node, service]

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        """Implements ``Network.reach``: the listener for this pair. A node reaches itself
        directly."""
        if source == target:
            return self._listens[target, service]
        return self._reaches[source, target, service]

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        """Implements ``Network.command``: nodes are ordinary processes."""
        del node
        return list(command)

    def direction(self, source: str, target: str) -> Direction:
        """One direction between two nodes."""
        return self._directions[source, target]

    async def shape(self, source: str, target: str, link: Link) -> None:
        """Implements ``Network.shape``."""
        direction = self._directions[source, target]
        direction.link = HEALTHY if link == HEALTHY else link
        if link.cut is Cut.REFUSE:
            await self.reset(source, target)
            return
        for pipe in list(direction.pipes):
            pipe.shaped()

    async def reset(self, a: str, b: str) -> None:
        """Implements ``Network.reset``."""
        for connection in [x for x in self.connections if {x.source, x.target} == {a, b}]:
            connection.abort()

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        """Implements ``Network.orphan``."""
        loop = asyncio.get_running_loop()
        for connection in [x for x in self.connections if {x.source, x.target} == {source, target}]:
            ours = connection.near if connection.source == source else connection.far
            other = connection.far if ours is connection.near else connection.near
            ours.deaf = other.deaf = True
            ours.out.retimed = False
            ours.abort()
            loop.call_later(late_s, connection.abort)

    async def close(self) -> None:
        """Implements ``Network.close``."""
        for server in self._servers:
            server.close()
        for connection in list(self.connections):
            connection.abort()

    def refused(self, a: str, b: str) -> bool:
        """Whether either direction between two nodes refuses connections now."""
        directions = (self._directions[a, b], self._directions[b, a])
        return any(direction.link.cut is Cut.REFUSE for direction in directions)


class Entrance(asyncio.Protocol):
    """A connection whose source is not known yet. Then it goes on with the protocol that
    ``connect`` makes for that."""

    def __init__(self, caller: Caller, connect: Callable[[str], asyncio.Protocol]) -> None:
        self._caller = caller
        self._connect = connect
        self._first = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._first += data
        if (source := self._caller(self._first)) is not None:
            protocol = self._connect(source)
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(self._first)


class Connection:
    """A proxied connection from ``source`` to ``target``, which consists of two sockets here:
    ``near`` is connected with ``source``, ``far`` with ``target``."""

    def __init__(
        self, network: ProxyNetwork, source: str, target: str, address: tuple[str, int]
    ) -> None:
        self.network = network
        self.source = source
        self.target = target
        self._address = address
        self.near = End(self, dialled=False)
        self.far = End(self, dialled=True)
        self.near.out = Pipe(network, network.direction(source, target), self.far)
        self.far.out = Pipe(network, network.direction(target, source), self.near)
        self.near.pair, self.far.pair = self.far, self.near
        self._dialling: asyncio.Task[None] | None = None
        network.connections[self] = None

    def accepted(self) -> None:
        """``source`` has connected: connect to ``target`` as soon as packets get there."""
        if self.network.refused(self.source, self.target):
            self.abort()
            return
        self._dialling = asyncio.get_running_loop().create_task(self._dial())

    async def _dial(self) -> None:
        there = self.network.direction(self.source, self.target)
        back = self.network.direction(self.target, self.source)
        while there.stalled or back.stalled:  # noqa: ASYNC110
            # A handshake needs both directions. TCP repeats its first packet until they work.
            await asyncio.sleep(RETRANSMISSION_S)
        await asyncio.sleep(there.link.delay_s + back.link.delay_s)
        try:
            loop = asyncio.get_running_loop()
            await loop.create_connection(lambda: self.far, *self._address)
        except OSError:
            self.abort()

    def abort(self) -> None:
        """Reset both ends."""
        if self._dialling is not None:
            self._dialling.cancel()
        self.network.connections.pop(self, None)
        for end in (self.near, self.far):
            end.out.close()
            end.abort()

    def ended(self) -> None:
        """Forget the connection when both of its sockets are closed."""
        if self.near.gone and self.far.gone:
            self.abort()


class End(asyncio.Protocol):
    """One socket of a connection. What it receives goes to the pipe ``out``."""

    def __init__(self, connection: Connection, *, dialled: bool) -> None:
        self._connection = connection
        self._dialled = dialled
        self._transport: asyncio.Transport | None = None
        self.out: Pipe
        self.pair: End
        """The other socket of the connection."""
        self.gone = False
        self.deaf = False
        """Whether received data is dropped, because the connection's other end was reset."""
        self.full = False
        """Whether the kernel's send buffer is full."""
        self._reading = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not derive from asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        sock = self._transport.get_extra_info("socket")
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if not self._dialled:
            self._connection.accepted()
        self.out.shaped()
        self.pair.out.shaped()

    def data_received(self, data: bytes) -> None:
        if not self.deaf:
            self.out.put(data)

    def eof_received(self) -> bool:
        if not self.deaf:
            self.out.put(_EOF)
        return True  # half-closed: the other direction goes on

    def pause_writing(self) -> None:
        self.full = True

    def resume_writing(self) -> None:
        self.full = False
        self.pair.out.shaped()

    def connection_lost(self, exc: Exception | None) -> None:
        self.gone = True
        if not self.deaf:
            # A reset, or the end of both directions: it passes on after the data before it.
            self.out.put_end(exc is not None)
        self._connection.ended()

    @property
    def connected(self) -> bool:
        """Whether data can be written."""
        return self._transport is not None and not self.gone

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        self._transport.write(data)

    def write_eof(self) -> None:
        assert self._transport is not None
        with suppress(OSError, RuntimeError):
            self._transport.write_eof()

    def finish(self) -> None:
        """Close the socket after all data was sent."""
        if self._transport is not None and not self.gone:
            self._transport.close()
        self.gone = True

    def abort(self) -> None:
        """Close the socket with a RST."""
        transport, self.gone = self._transport, True
        if transport is not None and not transport.is_closing():
            sock = transport.get_extra_info("socket")
            with suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            transport.abort()

    def read(self, wanted: bool) -> None:
        """Read data, or leave it in the kernel's buffers, until the sender has to stop."""
        if self._transport is None or self.gone or self._reading == wanted:
            return
        self._reading = wanted
        with suppress(RuntimeError):
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()


class Pipe:
    """One direction of one connection: a queue of pieces of data, each with its time of arrival."""

    def __init__(self, network: ProxyNetwork, direction: Direction, sink: End) -> None:
        self._network = network
        self._direction = direction
        self._sink = sink
        self._queue: deque[tuple[float, bytes | None, bool]] = deque()
        """Arrival, data (``None``: the connection is closed), and whether that is a reset."""
        self._bytes = 0
        self._last_due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self.retimed = True
        """Whether delayed data arrives at once when the link is healed."""
        self.drained = False
        """Whether the source sends no more, and the sink was told so."""
        direction.pipes[self] = None

    @property
    def _source(self) -> End:
        return self._sink.pair

    def put(self, data: bytes) -> None:
        """Take data from the source; empty data means that it sends no more."""
        sink = self._sink
        if (
            data
            and not self._queue
            and self._direction.link is HEALTHY
            and sink.connected
            and not sink.full
        ):
            sink.write(data)  # the usual case needs no queue
            return
        self._enqueue(data, False)

    def put_end(self, reset: bool) -> None:
        """The source has closed the connection."""
        self._enqueue(None, reset)

    def _enqueue(self, data: bytes | None, reset: bool) -> None:
        if self._closed:
            return
        self._queue.append((self._due(len(data or b"")), data, reset))
        self._bytes += len(data or b"")
        self._run()

    def _due(self, size: int) -> float:
        link, draw = self._direction.link, self._network.random
        now = asyncio.get_running_loop().time()
        due = now + link.delay_s
        if link.jitter_s:
            due += draw.uniform(0.0, link.jitter_s)
        if link.loss and draw.random() < link.loss:
            due += RETRANSMISSION_S
        due = max(due, self._last_due)
        if link.bytes_per_s:
            due += size / link.bytes_per_s
        self._last_due = due
        return due

    def shaped(self) -> None:
        """Go on after a change: of the link, of a socket that is connected now, or has room
        again."""
        if self._closed:
            return
        if self._direction.link is HEALTHY and self.retimed and self._queue:
            self._queue = deque((0.0, data, reset) for _, data, reset in self._queue)
            self._last_due = 0.0
        self._run()

    def _run(self) -> None:
        """Deliver all data that is due, and set a timer for the next."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        stalled = self._direction.stalled
        now = asyncio.get_running_loop().time()
        while self._queue and not stalled and self._sink.connected and not self._sink.full:
            due, data, reset = self._queue[0]
            if due > now:
                self._timer = asyncio.get_running_loop().call_at(due, self._run)
                break
            self._queue.popleft()
            self._deliver(data, reset)
        self._source.read(not stalled and self._bytes < HIGH_WATER_BYTES)

    def _deliver(self, data: bytes | None, reset: bool) -> None:
        if data is None:
            self.close()
            if reset:
                self._sink.abort()
            else:
                self._sink.finish()
        elif data == _EOF:
            self.drained = True
            if self._source.out.drained and self._sink.out.drained:
                self._source.finish()
                self._sink.finish()
            else:
                self._sink.write_eof()
        else:
            self._bytes -= len(data)
            self._sink.write(data)

    def close(self) -> None:
        """Drop all data, and deliver no more."""
        if self._timer is not None:
            self._timer.cancel()
        self._closed = True
        self._queue.clear()
        self._direction.pipes.pop(self, None)


def free_addresses(places: Sequence[tuple[str, str]]) -> dict[tuple[str, str], tuple[str, int]]:
    """A free address on loopback for each service of each node. ``StartError``."""
    try:
        ports = free_ports(len(places))
    except PortsError as error:
        raise StartError(str(error)) from error
    return {place: (HOST, port) for place, port in zip(places, ports, strict=True)}
