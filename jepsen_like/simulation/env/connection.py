"""A simulated TCP connection: two endpoints that applications hold, and a pipe in each direction.

Bytes arrive in order or not at all, cut anywhere. Between ``write`` and ``data_received`` they are
in the sender's transport (``get_write_buffer_size``), then on their way (at most ``Links.window``
bytes, which arrive even if the sending process dies), then in the receiver's kernel. So bytes of an
old connection may reach a receiver long after a newer connection was opened.

Not modelled: urgent data and keep-alive probes, so that an end that only listens never learns that
the other machine is gone.
"""

from __future__ import annotations

import asyncio
import errno
import math
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any, Final

from jepsen_like.simulation.env.links import Links
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Handle

HIGH_WATER: Final = 64 * 1024
"""asyncio's default limit of a transport's own buffer."""
RECORDED: Final = 16 * 1024
"""A connection on which a client has sent more bytes than this is not recorded any more."""

Address = tuple[str, int]
"""Host, port."""


class Pipe:
    """One direction of a connection."""

    def __init__(self, links: Links, source: Endpoint, target: Endpoint) -> None:
        self._links = links
        self._source = source
        self._target = target
        self._hosts = (source.host, target.host)
        self._flight: deque[tuple[float, bytes | None]] = deque()
        """Segments on their way: arrival and data, ``None`` for a FIN."""
        self._size = 0  # bytes on their way
        self._unacknowledged = 0  # bytes that were delivered, but no acknowledgement came back
        self._last = 0.0  # arrival of the last segment
        self._alarm = Handle(None, self._arrive)
        """The timer of the next arrival; reused, unless it had to be cancelled."""
        self._armed = False
        self._stuck_since: float | None = None  # when the first segment failed to get through
        self._finished = False  # a FIN was sent
        self.record: bytearray | None = None
        """All that was sent, while the network records it."""

    @property
    def idle(self) -> bool:
        return not self._flight

    def pump(self) -> None:
        """Send what the window allows of the source's buffer; after all of it a FIN, if the source
        is closing."""
        source = self._source
        buffer = source.buffer
        while buffer and (room := self.room()) > 0:
            piece = bytes(buffer[:room])
            del buffer[: len(piece)]
            self.take(piece)
        source.acknowledged()
        if buffer or source.lost:
            return
        if source.closing:
            self.finish()
            source.finish(None)
        elif source.half_closed:
            self.finish()

    def room(self) -> int:
        """Bytes that the window still allows now."""
        return self._links.window - self._size - self._unacknowledged - self._target.unread

    def take(self, piece: bytes) -> None:
        """Send a piece of data that fits into the window, as one segment or cut in two."""
        links = self._links
        if len(piece) > 1 and links.random.random() < links.cut:
            cut = links.random.randint(1, len(piece) - 1)
            self._send(piece[:cut])
            self._send(piece[cut:])
        else:
            self._send(piece)

    def finish(self) -> None:
        """Send a FIN after all that is on its way, once."""
        if not self._finished:
            self._finished = True
            self._send(None)

    def _send(self, piece: bytes | None) -> None:
        links = self._links
        size = 0 if piece is None else len(piece)
        arrival = links.scheduler.now + links.travel(*self._hosts)
        if links.beat:
            arrival = math.ceil(arrival / links.beat) * links.beat
        if links.bandwidth is not None:
            arrival = max(arrival, self._last) + size / links.bandwidth
        if arrival > self._last:
            self._last = arrival
        self._size += size
        if self.record is not None and piece is not None:
            self.record += piece
            if len(self.record) > RECORDED:
                self.record = None
        self._flight.append((self._last, piece))
        if not self._armed:
            self._arm()

    def _arm(self) -> None:
        if not self._armed and self._flight and self._stuck_since is None:
            self._armed = True
            scheduler, alarm = self._links.scheduler, self._alarm
            alarm.when = max(self._flight[0][0], scheduler.now)
            scheduler.push(alarm)

    def _disarm(self) -> None:
        if self._armed:
            self._armed = False
            self._alarm.cancel()
            self._alarm = Handle(None, self._arrive)

    def _arrive(self) -> None:
        self._armed = False
        links, flight = self._links, self._flight
        if not links.passes(*self._hosts):
            self._stall()
            return
        now = links.scheduler.now
        while flight and flight[0][0] <= now:
            self._deliver(flight.popleft()[1])
        if flight:
            self._arm()
        if self._source.buffer:
            self.pump()
        if self._target.lost and not flight:
            self._target.connection.maybe_forget()

    def _deliver(self, piece: bytes | None) -> None:
        links, target = self._links, self._target
        size = 0 if piece is None else len(piece)
        self._size -= size
        if links.scheduler.trace is not None:
            what = "FIN" if piece is None else f"{size} bytes"
            links.scheduler.log("net", f"{target.connection} {self._source.host}: {what}")
        if target.connection.orphaned and piece is not None:
            target.connection.on_late_piece(target.connection)
        if target.lost:
            if piece is not None and not target.connection.orphaned:
                self.drop()
                self._source.answer_reset()
            return
        target.receive(piece)
        if size and not links.passes(target.host, self._source.host):
            self._unacknowledged += size
            self._watch(links.scheduler.now)

    def _stall(self) -> None:
        """The next segment does not get through: it is sent again until it does, or until the
        connection dies."""
        if self._stuck_since is None:
            self._stuck_since = self._links.scheduler.now
            self._watch(self._stuck_since)

    def _watch(self, since: float) -> None:
        links = self._links
        links.scheduler.call_at(since + links.tcp_timeout, self._expire, since)

    def _expire(self, since: float) -> None:
        stuck = self._stuck_since == since or self._unacknowledged > 0
        if stuck and not self._source.lost:
            self.drop()
            self._source.finish(TimeoutError(errno.ETIMEDOUT, "connection timed out"))
        elif self._stuck_since == since:
            self.drop()  # the socket was closed, and the kernel has tried long enough

    def retransmit(self) -> None:
        """The state of links has changed: go on soon if data passes again. TCP's waits grow (up to
        ``rto_max``), so that connections do not all continue at the same time."""
        links, source, target = self._links, self._source, self._target
        if self._unacknowledged and links.passes(target.host, source.host):
            self._unacknowledged = 0
            self.pump()
        since = self._stuck_since
        if since is None or not links.passes(source.host, target.host):
            return
        now = links.scheduler.now
        self._stuck_since = None
        wait = links.random.random() * min(max(now - since, 0.05), links.rto_max)
        first = now + wait + links.travel(source.host, target.host)
        self._flight = deque((max(arrival, first), piece) for arrival, piece in self._flight)
        self._last = max(self._last, first)
        self._arm()

    def hasten(self) -> None:
        """The network is healed: late segments arrive with the next retransmission."""
        latest = self._links.scheduler.now + self._links.random.random() * self._links.rto_max
        if self._last > latest:
            self._last = latest
            self._flight = deque((min(arrival, latest), piece) for arrival, piece in self._flight)
            self._disarm()
            self._arm()

    def stop_retransmitting(self) -> None:
        """The sending machine has lost power: segments that are stuck never arrive."""
        if self._stuck_since is not None:
            self.drop()

    def drop(self) -> None:
        """Lose all segments that are on their way."""
        self._flight.clear()
        self._size = 0
        self._unacknowledged = 0
        self._stuck_since = None
        self._disarm()


class Endpoint(asyncio.Transport):
    """One end of a connection, as its process sees it."""

    def __init__(self, links: Links, process: Process, address: Address, peer: Address) -> None:
        super().__init__({"sockname": address, "peername": peer})
        self._links = links
        self.process = process
        self.host = process.name
        self.buffer = bytearray()
        """Written by the application, not sent yet."""
        self.unread = 0
        """Bytes that have arrived and were not read yet."""
        self.closing = False
        self.half_closed = False
        """Whether the application has written all that it will (``write_eof``), but still reads."""
        self.lost = False
        """Whether the socket is gone: the protocol was told ``connection_lost``, or will be."""
        self.connection: Connection
        self.pipe: Pipe
        self._peer: Endpoint
        self._protocol: asyncio.Protocol | None = None
        self._received: deque[bytes] = deque()
        self._ended = False  # a FIN has arrived
        self._reading = True
        self._read_handle = Handle(process, self._read)  # reused: nobody cancels it
        self._read_scheduled = False
        self._write_paused = False
        self._high = HIGH_WATER
        self._low = HIGH_WATER // 4

    def join(self, connection: Connection, peer: Endpoint) -> None:
        self.connection = connection
        self._peer = peer
        self.pipe = Pipe(self._links, self, peer)

    def start(self, factory: Callable[[], asyncio.Protocol]) -> None:
        """Hand the connection to the application."""
        if self.lost:
            return
        protocol = self._protocol = factory()
        protocol.connection_made(self)
        self._schedule_read()

    # -- from the kernel

    def receive(self, piece: bytes | None) -> None:
        if piece is None:
            self._ended = True
        else:
            self._received.append(piece)
            self.unread += len(piece)
        self._schedule_read()

    def _schedule_read(self) -> None:
        ready = (self._received or self._ended) and self._protocol is not None
        if ready and self._reading and not self.closing and not self._read_scheduled:
            self._read_scheduled = True
            if self.process.alive:
                self.process.scheduler.ready.append(self._read_handle)

    def _read(self) -> None:
        self._read_scheduled = False
        protocol = self._protocol
        if self.lost or self.closing or not self._reading or protocol is None:
            return
        if self._received:
            data = self._take()
            self._peer.drained()
            protocol.data_received(data)
            if self._received or self._ended:
                self._schedule_read()
        elif self._ended and not protocol.eof_received():
            self.close()

    def _take(self) -> bytes:
        """The data of one read: all that has arrived, or a part of it."""
        received, links = self._received, self._links
        if len(received) == 1:
            data = received.popleft()
        else:
            data = b"".join(received)
            received.clear()
        if len(data) > 1 and links.random.random() < links.cut:
            cut = links.random.randint(1, len(data) - 1)
            received.append(data[cut:])
            data = data[:cut]
        self.unread -= len(data)
        return data

    def drained(self) -> None:
        """The other end has read, so that its window has room for what waits here."""
        if self.buffer or self.closing or self._write_paused:
            self.pipe.pump()

    def finish(self, error: OSError | None) -> None:
        """The socket is gone: tell the application, once."""
        if self.lost:
            return
        self.lost = self.closing = True
        self.buffer.clear()
        self._received.clear()
        self.unread = 0
        if self._protocol is not None:
            self.process.call_soon(self._protocol.connection_lost, error)
        self.connection.maybe_forget()

    def answer_reset(self) -> None:
        """The other end does not know this connection any more: it sends this one a RST."""
        self._links.later(self._peer.host, self.host, self._reset_arrives)

    def _reset_arrives(self) -> None:
        if self._links.passes(self._peer.host, self.host):
            self.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def died(self, silent: bool) -> None:
        """The process is dead. Its kernel sends a FIN, or a RST if data was unread, or nothing at
        all (``silent``: the machine has no power)."""
        self.buffer.clear()
        if silent:
            self.pipe.stop_retransmitting()
        elif not self.lost:
            if self.unread:
                self._peer.answer_reset()
            else:
                self.pipe.finish()
        self.finish(None)

    def acknowledged(self) -> None:
        """Some of the buffer was sent: the application may write again."""
        if self._write_paused and len(self.buffer) <= self._low:
            self.process.call_soon(self._resume_writing)

    def _resume_writing(self) -> None:
        if self._write_paused and len(self.buffer) <= self._low and not self.lost:
            self._write_paused = False
            if self._protocol is not None:
                self._protocol.resume_writing()

    # -- from the application: asyncio.Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.closing or self.half_closed or not self.process.alive or not data:
            return
        if not self.buffer and not self._write_paused and len(data) <= self.pipe.room():
            self.pipe.take(bytes(data))
            return
        self.buffer += data
        self.pipe.pump()
        if len(self.buffer) > self._high and not self._write_paused:
            self._write_paused = True
            if self._protocol is not None:
                self._protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if not self.closing and self.process.alive:
            self.closing = True
            self.pipe.pump()

    def abort(self) -> None:
        if not self.lost and self.process.alive:
            self._peer.answer_reset()
            self.finish(None)

    def is_closing(self) -> bool:
        return self.closing

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self.half_closed and not self.closing and self.process.alive:
            self.half_closed = True
            self.pipe.pump()

    def pause_reading(self) -> None:
        self._reading = False

    def resume_reading(self) -> None:
        self._reading = True
        self._schedule_read()

    def is_reading(self) -> bool:
        return self._reading and not self.closing

    def get_write_buffer_size(self) -> int:
        return len(self.buffer)

    def get_write_buffer_limits(self) -> tuple[int, int]:
        return self._low, self._high

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        if high is None:
            high = HIGH_WATER if low is None else 4 * low
        self._high = high
        self._low = high // 4 if low is None else low

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        assert isinstance(protocol, asyncio.Protocol)
        self._protocol = protocol

    def get_protocol(self) -> Any:
        return self._protocol


class Connection:
    """A pair of endpoints; each of ``client`` and ``server`` is a process and its address.

    ``number`` is the order of creation. ``on_late_piece`` is called when data arrives on an
    orphaned connection, ``on_end`` when both ends are gone and nothing is on its way.
    """

    def __init__(
        self,
        links: Links,
        number: int,
        client: tuple[Process, Address],
        server: tuple[Process, Address],
        *,
        on_late_piece: Callable[[Connection], None],
        on_end: Callable[[Connection], None],
    ) -> None:
        self._links = links
        self.number = number
        self.orphaned = False
        """Whether only the client's end was reset."""
        self.on_late_piece = on_late_piece
        self._on_end = on_end
        self.client = Endpoint(links, *client, peer=server[1])
        self.server = Endpoint(links, *server, peer=client[1])
        self.client.join(self, self.server)
        self.server.join(self, self.client)

    def __str__(self) -> str:
        return f"#{self.number} {self.client.host}->{self.server.host}"

    def joins(self, host: str, other: str) -> bool:
        """Whether this is a connection between the two hosts, whoever opened it."""
        return (self.client.host, self.server.host) in ((host, other), (other, host))

    def kill(self) -> None:
        """Reset both ends now; what is on its way is lost."""
        self._links.scheduler.log("net", f"reset {self}")
        for end in (self.client, self.server):
            end.pipe.drop()
            end.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def orphan(self) -> None:
        """Reset the client's end only, without the server's knowledge, as when a firewall forgets
        the connection: what the client had sent still arrives, what the server sends is lost."""
        self._links.scheduler.log("net", f"orphan {self}")
        self.orphaned = True
        self.client.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def process_died(self, process: Process, silent: bool) -> None:
        """Close the ends of a dead process (see ``Endpoint.died``)."""
        for end in (self.client, self.server):
            if end.process is process:
                end.died(silent)

    def hasten(self) -> None:
        self.client.pipe.hasten()
        self.server.pipe.hasten()

    def retransmit(self) -> None:
        self.client.pipe.retransmit()
        self.server.pipe.retransmit()

    def maybe_forget(self) -> None:
        """Report the end of the connection when both ends are gone and nothing is on its way."""
        if all(end.lost and end.pipe.idle for end in (self.client, self.server)):
            self._on_end(self)
