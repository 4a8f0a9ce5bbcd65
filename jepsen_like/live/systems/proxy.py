"""An in-process network of TCP proxies on loopback. Requires neither root nor kernel modules.

Each node connects to each peer through a dedicated listener. The proxy therefore knows both ends of
a connection and can inject faults into each direction of each pair independently (``system.Link``).
If nodes advertise their addresses to each other, each node also has a shared listener, which
identifies the sender from the first bytes of a connection.

The proxy emulates the effect of packet-level faults on a TCP stream. It stops reading from a
stalled direction, so the sender's buffers fill up, and neither data nor a close passes until the
link is healed. A connect across a stalled link succeeds, because the kernel accepts it before the
proxy is involved, but no data arrives. Delays preserve order within a connection but not across
connections. A lost packet delays its chunk, and all later chunks, by one retransmission timeout.
"""

import asyncio
import random
import socket
import struct
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, cast

from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.system import ANY_NODE, HEALTHY, FaultKind, Link, StartError
from raftcache.testing.ports import HOST, PortsError, free_ports

HIGH_WATER_BYTES: Final = 1024 * 1024
"""Bytes that may be queued in one direction of a connection before reading is paused."""
RETRANSMISSION_S: Final = 0.2
"""Delay caused by a lost packet: the minimum retransmission timeout on Linux."""
CONNECT_TIMEOUT_S: Final = 127.0
"""Linux's connect timeout (``tcp_syn_retries``). Limits the sockets held by a stalled link."""
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
"""``SO_LINGER`` value that makes closing a socket send an RST."""
_EOF: Final = b""
SenderIdentifier = Callable[[bytes], str | None]
"""Returns the connecting node from a connection's first bytes, or None if it needs more."""


@dataclass(slots=True)
class Direction:
    """A directed link between two nodes."""

    link: Link
    pipes: dict[Pipe, None]
    """The forwarding queue (``Pipe``) of each open connection in this direction, oldest first."""

    @property
    def stalled(self) -> bool:
        return self.link.cut is CutMode.STALL


class ProxyNetwork:
    """A ``system.Network`` of TCP proxies. ``identify_sender`` enables the shared listeners."""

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

    def __init__(self, seed: int = 0, identify_sender: SenderIdentifier | None = None) -> None:
        self._identify_sender = identify_sender
        self.random = random.Random(f"proxy/{seed}")
        self.connections: dict[ProxiedConnection, None] = {}
        self._directions: dict[tuple[str, str], Direction] = {}
        self._listen_addresses: dict[tuple[str, str], tuple[str, int]] = {}  # by (node, service)
        self._proxy_addresses: dict[tuple[str, str, str], tuple[str, int]] = {}
        """Proxy addresses by (source, target, service)."""
        self._servers: list[asyncio.Server] = []

    async def open(self, nodes: Sequence[str], services: Sequence[str]) -> None:
        """Allocate the nodes' ports, and start a listener for each directed link and service."""
        loop = asyncio.get_running_loop()
        endpoints = [(node, service) for node in nodes for service in services]
        self._listen_addresses = free_addresses(endpoints)
        for source in nodes if self._identify_sender is None else (*nodes, ANY_NODE):
            for target in nodes:
                if source == target:
                    continue
                self._directions[source, target] = Direction(HEALTHY, {})
                for service in services:
                    accept = partial(self._accept, source, target, service)
                    server = await loop.create_server(accept, HOST, 0)
                    self._servers.append(server)
                    address = server.sockets[0].getsockname()
                    self._proxy_addresses[source, target, service] = (HOST, address[1])

    def _accept(self, source: str, target: str, service: str) -> asyncio.Protocol:
        if source == ANY_NODE and self._identify_sender is not None:
            connect = partial(self._accept, target=target, service=service)
            return UnidentifiedConnection(self._identify_sender, connect)
        return ProxiedConnection(self, source, target, self._listen_addresses[target, service]).near

    def listen(self, node: str, service: str) -> tuple[str, int]:
        return self._listen_addresses[node, service]

    def client(self, node: str, service: str) -> tuple[str, int]:
        """Return the node's own address. Clients bypass the proxy."""
        return self._listen_addresses[node, service]

    def reach(self, source: str, target: str, service: str) -> tuple[str, int]:
        """Return a proxy address, except that a node connects to itself directly."""
        if source == target:
            return self._listen_addresses[target, service]
        return self._proxy_addresses[source, target, service]

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        del node
        return list(command)

    def direction(self, source: str, target: str) -> Direction:
        return self._directions[source, target]

    async def shape(self, source: str, target: str, link: Link) -> None:
        direction = self._directions[source, target]
        direction.link = HEALTHY if link == HEALTHY else link
        if link.cut is CutMode.REFUSE:
            await self.reset(source, target)
            return
        for pipe in list(direction.pipes):
            pipe.wake()

    async def reset(self, a: str, b: str) -> None:
        for connection in [x for x in self.connections if {x.source, x.target} == {a, b}]:
            connection.abort()

    async def orphan(self, source: str, target: str, late_s: float) -> None:
        loop = asyncio.get_running_loop()
        for connection in [x for x in self.connections if {x.source, x.target} == {source, target}]:
            source_end = connection.near if connection.source == source else connection.far
            target_end = connection.far if source_end is connection.near else connection.near
            source_end.discarding = target_end.discarding = True
            source_end.out.flush_on_heal = False
            source_end.abort()
            loop.call_later(late_s, connection.abort)

    async def close(self) -> None:
        for server in self._servers:
            server.close()
        for connection in list(self.connections):
            connection.abort()

    def is_refusing(self, a: str, b: str) -> bool:
        """Return whether either direction between ``a`` and ``b`` currently refuses connections."""
        directions = (self._directions[a, b], self._directions[b, a])
        return any(direction.link.cut is CutMode.REFUSE for direction in directions)


class UnidentifiedConnection(asyncio.Protocol):
    """A connection to a shared listener, buffered until its first bytes identify the sender."""

    def __init__(
        self, identify_sender: SenderIdentifier, connect: Callable[[str], asyncio.Protocol]
    ) -> None:
        self._identify_sender = identify_sender
        self._connect = connect
        self._buffer = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if (source := self._identify_sender(self._buffer)) is not None:
            protocol = self._connect(source)
            self._transport.set_protocol(protocol)
            protocol.connection_made(self._transport)
            protocol.data_received(self._buffer)


class ProxiedConnection:
    """A connection with two sockets: ``near`` to ``source``, and ``far`` to ``target``."""

    def __init__(
        self, network: ProxyNetwork, source: str, target: str, address: tuple[str, int]
    ) -> None:
        self.network = network
        self.source = source
        self.target = target
        self._address = address
        self.near = ProxySocket(self)
        self.far = ProxySocket(self)
        self.near.out = Pipe(network, network.direction(source, target), self.far)
        self.far.out = Pipe(network, network.direction(target, source), self.near)
        self.near.pair = self.far
        self.far.pair = self.near
        self._connect_task: asyncio.Task[None] | None = None
        network.connections[self] = None

    def on_accepted(self) -> None:
        if self.network.is_refusing(self.source, self.target):
            self.abort()
            return
        self._connect_task = asyncio.get_running_loop().create_task(self._dial())

    async def _dial(self) -> None:
        forward = self.network.direction(self.source, self.target)
        backward = self.network.direction(self.target, self.source)
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                while forward.stalled or backward.stalled:  # noqa: ASYNC110
                    # A handshake needs both directions. TCP retransmits the SYN until they work.
                    await asyncio.sleep(RETRANSMISSION_S)
            await asyncio.sleep(forward.link.delay_s + backward.link.delay_s)
            loop = asyncio.get_running_loop()
            await loop.create_connection(lambda: self.far, *self._address)
        except OSError:
            self.abort()

    def abort(self) -> None:
        """Reset both ends."""
        if self._connect_task is not None:
            self._connect_task.cancel()
        self.network.connections.pop(self, None)
        for end in (self.near, self.far):
            end.out.close()
            end.abort()


class ProxySocket(asyncio.Protocol):
    """One socket of a proxied connection. ``out`` forwards its data to the other one."""

    def __init__(self, connection: ProxiedConnection) -> None:
        self._connection = connection
        self._transport: asyncio.Transport | None = None
        self.out: Pipe
        self.pair: ProxySocket
        """The other socket of the same proxied connection."""
        self.closed = False
        self.discarding = False
        """Whether to discard received data, because a fault has left the connection half-open."""
        self.write_paused = False
        self._reading = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports are not subclasses of asyncio.Transport.
        self._transport = cast(asyncio.Transport, transport)
        sock = self._transport.get_extra_info("socket")
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self is self._connection.near:
            self._connection.on_accepted()
        self.out.wake()
        self.pair.out.wake()

    def data_received(self, data: bytes) -> None:
        if not self.discarding:
            self.out.put(data)

    def eof_received(self) -> bool:
        if not self.discarding:
            self.out.put(_EOF)
        return True  # half-closed: keep the other direction open

    def pause_writing(self) -> None:
        self.write_paused = True

    def resume_writing(self) -> None:
        self.write_paused = False
        self.pair.out.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True
        if not self.discarding:
            # Forward the reset or close after any data that is still queued.
            self.out.enqueue(None, reset=exc is not None)
        if self.pair.closed:
            self._connection.abort()

    @property
    def connected(self) -> bool:
        return self._transport is not None and not self.closed

    def write(self, data: bytes) -> None:
        assert self._transport is not None
        self._transport.write(data)

    def write_eof(self) -> None:
        assert self._transport is not None
        with suppress(OSError, RuntimeError):
            self._transport.write_eof()

    def finish(self) -> None:
        """Close the socket after flushing buffered data."""
        if self._transport is not None and not self.closed:
            self._transport.close()
        self.closed = True

    def abort(self) -> None:
        """Close the socket with an RST."""
        transport = self._transport
        self.closed = True
        if transport is not None and not transport.is_closing():
            sock = transport.get_extra_info("socket")
            with suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
            transport.abort()

    def set_reading(self, enabled: bool) -> None:
        """Resume or pause reading. A pause eventually blocks the sender."""
        if self._transport is None or self.closed or self._reading == enabled:
            return
        self._reading = enabled
        with suppress(RuntimeError):
            if enabled:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()


class Pipe:
    """One direction of a connection: a queue of chunks, each with its delivery time."""

    def __init__(self, network: ProxyNetwork, direction: Direction, sink: ProxySocket) -> None:
        self._network = network
        self._direction = direction
        self._sink = sink
        self._queue: deque[tuple[float, bytes | None, bool]] = deque()
        """(delivery time, data, reset) tuples. Data of None closes or resets the connection."""
        self._bytes = 0
        self._last_delivery_time = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self.flush_on_heal = True
        """Whether delayed data is delivered immediately when the link is healed."""
        self.drained = False
        """Whether the sender's EOF has been forwarded to the receiver."""
        direction.pipes[self] = None

    @property
    def _source(self) -> ProxySocket:
        return self._sink.pair

    def put(self, data: bytes) -> None:
        """Forward ``data``, subject to the link's faults. Empty data means EOF."""
        sink = self._sink
        if (
            data
            and not self._queue
            and self._direction.link is HEALTHY
            and sink.connected
            and not sink.write_paused
        ):
            sink.write(data)  # fast path: bypass the queue
            return
        self.enqueue(data, False)

    def enqueue(self, data: bytes | None, reset: bool) -> None:
        if self._closed:
            return
        self._queue.append((self._delivery_time(len(data or b"")), data, reset))
        self._bytes += len(data or b"")
        self._flush()

    def _delivery_time(self, size: int) -> float:
        link = self._direction.link
        rng = self._network.random
        now = asyncio.get_running_loop().time()
        deliver_at = now + link.delay_s
        if link.jitter_s:
            deliver_at += rng.uniform(0.0, link.jitter_s)
        if link.loss and rng.random() < link.loss:
            deliver_at += RETRANSMISSION_S
        deliver_at = max(deliver_at, self._last_delivery_time)
        if link.bytes_per_s:
            deliver_at += size / link.bytes_per_s
        self._last_delivery_time = deliver_at
        return deliver_at

    def wake(self) -> None:
        """Resume delivery after the link has changed or a socket has become writable."""
        if self._closed:
            return
        if self._direction.link is HEALTHY and self.flush_on_heal and self._queue:
            self._queue = deque((0.0, data, reset) for _, data, reset in self._queue)
            self._last_delivery_time = 0.0
        self._flush()

    def _flush(self) -> None:
        """Deliver all queued chunks that are due, and schedule a timer for the next one."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        stalled = self._direction.stalled
        now = asyncio.get_running_loop().time()
        while self._queue and not stalled and self._sink.connected and not self._sink.write_paused:
            deliver_at, data, reset = self._queue[0]
            if deliver_at > now:
                self._timer = asyncio.get_running_loop().call_at(deliver_at, self._flush)
                break
            self._queue.popleft()
            self._deliver(data, reset)
        self._source.set_reading(not stalled and self._bytes < HIGH_WATER_BYTES)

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
        if self._timer is not None:
            self._timer.cancel()
        self._closed = True
        self._queue.clear()
        self._direction.pipes.pop(self, None)


def free_addresses(endpoints: Sequence[tuple[str, str]]) -> dict[tuple[str, str], tuple[str, int]]:
    """Allocate a loopback address for each (node, service) pair, or raise ``StartError``."""
    try:
        ports = free_ports(len(endpoints))
    except PortsError as error:
        raise StartError(str(error)) from error
    return {endpoint: (HOST, port) for endpoint, port in zip(endpoints, ports, strict=True)}
