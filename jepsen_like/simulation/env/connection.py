"""Simulated TCP connections, each with two endpoints and one pipe per direction.

Bytes arrive in order or not at all, and may be fragmented at any point. Between ``write`` and
``data_received``, they pass through the sender's transport buffer (``get_write_buffer_size``), the
network and the receiver's kernel buffer. At most ``Links.window`` bytes are in flight, and they
arrive even if the sending process dies. Data from an old connection can therefore reach the
receiver long after a newer connection was opened.

Urgent data and keep-alive probes are not modeled, so an endpoint that only reads never detects that
the remote machine is down.
"""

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
"""Default high-water mark of an asyncio transport's write buffer."""
MAX_RECORDED_BYTES: Final = 16 * 1024
"""The recording of a connection for a replay attack stops after this many bytes."""

Address = tuple[str, int]


class Pipe:
    """One direction of a connection."""

    def __init__(self, links: Links, source: Endpoint, target: Endpoint) -> None:
        self._links = links
        self._source = source
        self._target = target
        self._hosts = (source.host, target.host)
        self._in_flight: deque[tuple[float, bytes | None]] = deque()
        """Segments as (arrival time, data). Data of None is a FIN."""
        self._size = 0  # bytes in flight
        self._unacknowledged = 0  # bytes delivered whose ACK was blocked
        self._last_arrival = 0.0  # arrival time of the last segment
        self._timer = Handle(None, self._arrive)
        """Delivers the next segment. The handle is reused until it is canceled."""
        self._armed = False
        self._stalled_since: float | None = None  # when delivery first failed
        self._fin_sent = False  # a FIN was sent
        self.record: bytearray | None = None
        """All data sent so far, if the connection is recorded for a replay attack."""

    @property
    def idle(self) -> bool:
        return not self._in_flight

    def pump(self) -> None:
        """Send what the TCP window allows, followed by a FIN if the sender is closing."""
        source = self._source
        buffer = source.buffer
        while buffer and (available := self.available_window()) > 0:
            chunk = bytes(buffer[:available])
            del buffer[: len(chunk)]
            self.transmit(chunk)
        source.maybe_resume_writing()
        if buffer or source.lost:
            return
        if source.closing:
            self.send_fin()
            source.finish(None)
        elif source.half_closed:
            self.send_fin()

    def available_window(self) -> int:
        """Return the number of bytes that the TCP window currently allows."""
        return self._links.window - self._size - self._unacknowledged - self._target.unread

    def transmit(self, chunk: bytes) -> None:
        """Send a chunk that fits in the TCP window, randomly split into two segments."""
        links = self._links
        if len(chunk) > 1 and links.random.random() < links.split_probability:
            cut = links.random.randint(1, len(chunk) - 1)
            self._send(chunk[:cut])
            self._send(chunk[cut:])
        else:
            self._send(chunk)

    def send_fin(self) -> None:
        """Queue a FIN after the in-flight data, unless one was already sent."""
        if not self._fin_sent:
            self._fin_sent = True
            self._send(None)

    def _send(self, chunk: bytes | None) -> None:
        links = self._links
        size = 0 if chunk is None else len(chunk)
        arrival = links.scheduler.now + links.transit_time(*self._hosts)
        if links.quantum:
            arrival = math.ceil(arrival / links.quantum) * links.quantum
        if (bandwidth := links.narrow.get(self._hosts, links.bandwidth)) is not None:
            arrival = max(arrival, self._last_arrival) + size / bandwidth
        if arrival > self._last_arrival:
            self._last_arrival = arrival
        self._size += size
        if self.record is not None and chunk is not None:
            self.record += chunk
            if len(self.record) > MAX_RECORDED_BYTES:
                self.record = None
        self._in_flight.append((self._last_arrival, chunk))
        if not self._armed:
            self._arm()

    def _arm(self) -> None:
        if not self._armed and self._in_flight and self._stalled_since is None:
            self._armed = True
            scheduler = self._links.scheduler
            timer = self._timer
            timer.when = max(self._in_flight[0][0], scheduler.now)
            scheduler.push(timer)

    def _disarm(self) -> None:
        if self._armed:
            self._armed = False
            self._timer.cancel()
            self._timer = Handle(None, self._arrive)

    def _arrive(self) -> None:
        self._armed = False
        links = self._links
        in_flight = self._in_flight
        if not links.is_reachable(*self._hosts):
            self._stall()
            return
        now = links.scheduler.now
        while in_flight and in_flight[0][0] <= now:
            self._deliver(in_flight.popleft()[1])
        if in_flight:
            self._arm()
        if self._source.buffer:
            self.pump()
        if self._target.lost and not in_flight:
            self._target.connection.maybe_release()

    def _deliver(self, chunk: bytes | None) -> None:
        links = self._links
        target = self._target
        size = 0 if chunk is None else len(chunk)
        self._size -= size
        if links.scheduler.trace is not None:
            description = "FIN" if chunk is None else f"{size} bytes"
            links.scheduler.log("net", f"{target.connection} {self._source.host}: {description}")
        if target.connection.orphaned and chunk is not None:
            target.connection.on_late_segment(target.connection)
        if target.lost:
            if chunk is not None and not target.connection.orphaned:
                self.drop()
                self._source.schedule_reset()
            return
        target.receive(chunk)
        if size and not links.is_reachable(target.host, self._source.host):
            self._unacknowledged += size
            self._start_timeout(links.scheduler.now)

    def _stall(self) -> None:
        """Stall the pipe until the link is restored or the connection times out."""
        if self._stalled_since is None:
            self._stalled_since = self._links.scheduler.now
            self._start_timeout(self._stalled_since)

    def _start_timeout(self, since: float) -> None:
        links = self._links
        links.scheduler.call_at(since + links.tcp_timeout, self._expire, since)

    def _expire(self, since: float) -> None:
        stalled = self._stalled_since == since or self._unacknowledged > 0
        if stalled and not self._source.lost:
            self.drop()
            self._source.finish(TimeoutError(errno.ETIMEDOUT, "connection timed out"))
        elif self._stalled_since == since:
            self.drop()  # the socket is closed, so the kernel gives up silently

    def retransmit(self) -> None:
        """Resume delivery of stalled segments if the link is reachable again.

        Like TCP's backoff, the random delay grows with the length of the outage, up to ``rto_max``.
        """
        links = self._links
        source = self._source
        target = self._target
        if self._unacknowledged and links.is_reachable(target.host, source.host):
            self._unacknowledged = 0
            self.pump()
        since = self._stalled_since
        if since is None or not links.is_reachable(source.host, target.host):
            return
        now = links.scheduler.now
        self._stalled_since = None
        wait = links.random.random() * min(max(now - since, 0.05), links.rto_max)
        first = now + wait + links.transit_time(source.host, target.host)
        self._in_flight = deque((max(arrival, first), chunk) for arrival, chunk in self._in_flight)
        self._last_arrival = max(self._last_arrival, first)
        self._arm()

    def expedite(self) -> None:
        """Deliver delayed segments within one retransmission timeout, after the network heals."""
        latest = self._links.scheduler.now + self._links.random.random() * self._links.rto_max
        if self._last_arrival > latest:
            self._last_arrival = latest
            self._in_flight = deque(
                (min(arrival, latest), chunk) for arrival, chunk in self._in_flight
            )
            self._disarm()
            self._arm()

    def stop_retransmitting(self) -> None:
        """Drop stalled segments, because the sending machine has lost power."""
        if self._stalled_since is not None:
            self.drop()

    def drop(self) -> None:
        self._in_flight.clear()
        self._size = 0
        self._unacknowledged = 0
        self._stalled_since = None
        self._disarm()


class Endpoint(asyncio.Transport):
    """One end of a connection, exposed to its process as an asyncio transport."""

    def __init__(self, links: Links, process: Process, address: Address, peer: Address) -> None:
        super().__init__({"sockname": address, "peername": peer})
        self._links = links
        self.process = process
        self.host = process.name
        self.buffer = bytearray()
        """Data written by the application but not yet sent."""
        self.unread = 0
        """Number of bytes received but not yet read."""
        self.closing = False
        self.half_closed = False
        """Whether the application has called ``write_eof``. It can still read."""
        self.lost = False
        """Whether ``connection_lost`` has been called or scheduled."""
        self.connection: Connection
        self.pipe: Pipe
        self._peer: Endpoint
        self._protocol: asyncio.Protocol | None = None
        self._received: deque[bytes] = deque()
        self.fin_received = False
        self._reading = True
        self._read_handle = Handle(process, self._read)  # never canceled, so it is reusable
        self._read_scheduled = False
        self._write_paused = False
        self._high = HIGH_WATER
        self._low = HIGH_WATER // 4

    def attach(self, connection: Connection, peer: Endpoint) -> None:
        """Attach this endpoint to ``connection`` and create its outgoing pipe."""
        self.connection = connection
        self._peer = peer
        self.pipe = Pipe(self._links, self, peer)

    def start(self, factory: Callable[[], asyncio.Protocol]) -> None:
        """Create the protocol and start delivering data to it."""
        if self.lost:
            return
        protocol = self._protocol = factory()
        protocol.connection_made(self)
        self._schedule_read()

    # -- kernel side

    def receive(self, chunk: bytes | None) -> None:
        """Queue incoming data for the application. None is a FIN."""
        if chunk is None:
            self.fin_received = True
        else:
            self._received.append(chunk)
            self.unread += len(chunk)
        self._schedule_read()

    def _schedule_read(self) -> None:
        ready = (self._received or self.fin_received) and self._protocol is not None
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
            data = self._next_read()
            self._peer.on_peer_read()
            protocol.data_received(data)
            if self._received or self.fin_received:
                self._schedule_read()
        elif self.fin_received and not protocol.eof_received():
            self.close()

    def _next_read(self) -> bytes:
        """Return the data for one read: everything received, or a random prefix of it."""
        received = self._received
        links = self._links
        if len(received) == 1:
            data = received.popleft()
        else:
            data = b"".join(received)
            received.clear()
        if len(data) > 1 and links.random.random() < links.split_probability:
            cut = links.random.randint(1, len(data) - 1)
            received.append(data[cut:])
            data = data[:cut]
        self.unread -= len(data)
        return data

    def on_peer_read(self) -> None:
        """Send buffered data after the peer has read and thereby opened its TCP receive window."""
        if self.buffer or self.closing or self._write_paused:
            self.pipe.pump()

    def finish(self, error: OSError | None) -> None:
        """Close the socket and notify the application. Later calls have no effect."""
        if self.lost:
            return
        self.lost = self.closing = True
        self.buffer.clear()
        self._received.clear()
        self.unread = 0
        if self._protocol is not None:
            self.process.call_soon(self._protocol.connection_lost, error)
        self.connection.maybe_release()

    def schedule_reset(self) -> None:
        """Schedule a RST from the peer, which no longer has this connection."""
        self._links.after_transit(self._peer.host, self.host, self._on_reset)

    def _on_reset(self) -> None:
        if self._links.is_reachable(self._peer.host, self.host):
            self.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def on_process_death(self, silent: bool) -> None:
        """Close with a FIN, or a RST if data is unread. A power failure is ``silent``."""
        self.buffer.clear()
        if silent:
            self.pipe.stop_retransmitting()
        elif not self.lost:
            if self.unread:
                self._peer.schedule_reset()
            else:
                self.pipe.send_fin()
        self.finish(None)

    def maybe_resume_writing(self) -> None:
        """Resume a paused writer once the buffer has drained to the low-water mark."""
        if self._write_paused and len(self.buffer) <= self._low:
            self.process.call_soon(self._resume_writing)

    def _resume_writing(self) -> None:
        if self._write_paused and len(self.buffer) <= self._low and not self.lost:
            self._write_paused = False
            if self._protocol is not None:
                self._protocol.resume_writing()

    # -- application side (asyncio.Transport)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.closing or self.half_closed or not self.process.alive or not data:
            return
        if not self.buffer and not self._write_paused and len(data) <= self.pipe.available_window():
            self.pipe.transmit(bytes(data))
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
            self._peer.schedule_reset()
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

    def get_write_buffer_size(self) -> int:
        return len(self.buffer)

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
    """A pair of connected endpoints. ``on_late_segment`` is called for data after ``orphan``."""

    def __init__(
        self,
        links: Links,
        number: int,
        client: tuple[Process, Address],
        server: tuple[Process, Address],
        *,
        on_late_segment: Callable[[Connection], None],
        on_end: Callable[[Connection], None],
    ) -> None:
        self._links = links
        self.number = number
        self.orphaned = False
        """Whether only the client's end was reset (see ``orphan``)."""
        self.on_late_segment = on_late_segment
        self._on_end = on_end
        self.client = Endpoint(links, *client, peer=server[1])
        self.server = Endpoint(links, *server, peer=client[1])
        self.client.attach(self, self.server)
        self.server.attach(self, self.client)

    def __str__(self) -> str:
        return f"#{self.number} {self.client.host}->{self.server.host}"

    def connects(self, host: str, other: str) -> bool:
        """Return whether this connection is between the two hosts, in either direction."""
        return (self.client.host, self.server.host) in ((host, other), (other, host))

    def kill(self) -> None:
        """Reset both ends immediately and drop all in-flight data."""
        self._links.scheduler.log("net", f"reset {self}")
        for end in (self.client, self.server):
            end.pipe.drop()
            end.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def orphan(self) -> None:
        """Reset only the client's end, as when a firewall drops its connection state.

        The server is not notified. Data that the client already sent still arrives, and data from
        the server is lost.
        """
        self._links.scheduler.log("net", f"orphan {self}")
        self.orphaned = True
        self.client.finish(ConnectionResetError(errno.ECONNRESET, "connection reset by peer"))

    def on_process_death(self, process: Process, silent: bool) -> None:
        for end in (self.client, self.server):
            if end.process is process:
                end.on_process_death(silent)

    def expedite(self) -> None:
        self.client.pipe.expedite()
        self.server.pipe.expedite()

    def retransmit(self) -> None:
        """Resume delivery in each direction that is reachable again."""
        self.client.pipe.retransmit()
        self.server.pipe.retransmit()

    def maybe_release(self) -> None:
        """Call ``on_end`` if both ends are closed and nothing is in flight."""
        if all(end.lost and end.pipe.idle for end in (self.client, self.server)):
            self._on_end(self)
