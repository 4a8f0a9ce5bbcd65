"""Base class of client connections: reading, writing, memory accounting, fairness and closing.

Each protocol has a subclass that turns requests into operations but performs no I/O. ``feed``
receives input, and ``begin`` starts the complete requests. The subclass calls ``reply`` once all of
these requests have replies, after which ``begin`` is called again. Input that arrives meanwhile is
buffered, and no request starts while the client is not reading its replies. Read-ahead is limited
to ``MAX_BACKLOG_BYTES`` unless the client is still writing its pipeline. All buffers count toward
the shared client memory budget (``limits.ClientMemoryBudget``).

- **Users**: the protocol checks each request against ``user`` before it creates an operation. Lower
  layers do not know the user.
- **Push messages** are sent with ``push``, after the pending replies, or with ``send_message``,
  which does not wait for them.
- **Blocking commands** are long-running requests; ``on_client_eof`` signals that the client may no
  longer be waiting.
- **TLS and Unix sockets** are handled by ``listener.Server``; a connection works with any
  transport.
"""

from __future__ import annotations

import asyncio
import enum
from collections import deque
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final, cast

import structlog

from raftcache.cluster.batches import FinishCallback
from raftcache.server.acl import User
from raftcache.server.acl.user import Selector
from raftcache.server.net.arrival import ArrivalTracker
from raftcache.server.net.fastpath import Client
from raftcache.server.net.limits import ACCOUNTING_BYTES
from raftcache.server.net.output_buffer import CHUNK_BYTES, LazyReply, Rendered, ReplyWriter

if TYPE_CHECKING:
    from raftcache.server.net.listener import Server

MAX_BACKLOG_BYTES: Final = 1024 * 1024
"""Limit on the input that is buffered while earlier requests are in flight.

Above this many bytes, reading from the socket is paused.
"""
STALL_TIMEOUT_S: Final = 60.0
"""Time after which a client that reads none of its pending replies is disconnected."""
LINGER_S: Final = 30.0
LINGER_IDLE_S: Final = 5.0
"""Idle timeout for a connection that stays open after its final error message.

Closing immediately would reset the connection, and the client could lose the message (RFC 9112
section 9.6). The node therefore keeps discarding input until the client has been idle for this
long, or for at most ``LINGER_S``.
"""
MESSAGE_OVERHEAD_BYTES: Final = 48
"""Memory overhead per queued message."""

_log: Final[Any] = structlog.get_logger("raftcache.server")


class DisconnectReason(enum.Enum):
    """Reason why the server disconnects a client, reported in a final error message."""

    TOO_MANY_CLIENTS = enum.auto()
    MEMORY_LIMIT = enum.auto()
    """Client buffers exceed ``max_memory_clients``, and this connection uses the most."""
    TLS_REQUIRED = enum.auto()
    """The port requires TLS, but the client sent plaintext."""


class ClientConnection(Client):
    """A client connection of any protocol.

    This is an ``asyncio.Protocol``; ``data_received`` is inherited from ``Client``.
    """

    fastpath_commands: tuple[str, ...] = ()
    """For each fast-path command of this protocol, the name of the Redis command whose ACL rules
    apply to it.
    """

    def __init__(self, server: Server[Any]) -> None:
        self.server = server
        self.fastpath = server.fastpath
        context = server.context
        self.now, self._tick = context.service.now, context.service.tick
        self._memory = context.clients.memory
        self.transport: asyncio.Transport | None = None
        """The transport, or None before the client connects and after it disconnects."""
        self._writer = ReplyWriter(server.traffic)
        self.tls = False
        self.certificate_names: tuple[str, ...] = ()
        """The names in the client's verified certificate, if it presented one."""
        self.access = context.access
        self.user: User | None = None
        """The ACL user of this connection, or None if the client has yet to authenticate."""
        self._logged_in = False
        """Whether the client has authenticated with a password."""
        self._user_confirmed = False
        """Whether ``user`` is known to come from an up-to-date copy of the cluster's user table."""
        self.reserved = False
        """Whether the client holds one of the extra connection slots beyond ``max_clients``.

        These slots allow only administrative requests (see ``limits.ConnectionLimiter``).
        """
        self.has_sent_request = False
        """Whether the client has sent a request."""
        self.busy = False
        """Whether requests are in flight."""
        self.pending_finish: FinishCallback | None = None
        """Completion callback of the in-flight operations, or None.

        The callback also identifies these operations. If the client disconnects, it is passed to
        ``Service.note_disconnect``, so that operations that are still waiting for a leader can be
        dropped.
        """
        self.input_stopped = False
        """Whether further input is ignored, because the client has closed its side or is being
        disconnected.
        """
        self.arrival = ArrivalTracker()
        self.last_active_at = 0.0
        """Time at which the client was last observed sending or reading data, on the monotonic
        clock.
        """
        self._lingering_since: float | None = None
        """Time at which ``linger`` half-closed the connection, on the monotonic clock; None if it
        has not.
        """
        self._resume_scheduled = False
        """Whether ``_process`` is scheduled for a later event-loop iteration."""
        self._pushed: list[bytes] = []
        """Push messages to send after the replies to the in-flight requests."""
        self._messages: deque[bytes] | None = None
        """Unwritten messages from ``send_message``, or None if there are none."""
        self._message_bytes = 0
        self.memory_bytes = 0
        """The connection's memory use in bytes, as last reported to ``ClientMemoryBudget``.

        Amounts below ``ACCOUNTING_BYTES`` are reported as 0.
        """
        self._uncounted = 0
        """Bytes of input and push messages that were added since memory use was last reported."""
        self._unsent = 0
        """Size of the transport's write buffer in bytes when ``check_timeouts`` last ran."""
        self._read_at = 0.0
        """Monotonic time of the last observed change in the write buffer's size, used to detect a
        client that has stopped reading.
        """
        self._unread = False
        """Whether the client has not read its pending replies for about 1 second or more.

        Replies reference cache values without copying them. While this flag is set, those values
        count toward the client's memory use.
        """
        self._reading_stopped = False
        """Whether reading from the socket is paused because the total memory use of all clients
        exceeds half of ``max_memory_clients``.
        """
        self._paused = False

    # -- protocol interface

    def feed(self, data: bytes) -> None:
        """Buffer received bytes. This is also called while requests are in flight."""
        raise NotImplementedError

    def begin(self) -> None:
        """Start executing the next fully received requests in the input buffer.

        If any are started, an implementation must set ``busy``, which stays set until ``reply`` is
        called.
        """
        raise NotImplementedError

    def resubmit(self, replies: list[Any]) -> None:
        """Resubmit operations that were postponed to limit the size of a pipeline's replies.

        This is called once the earlier replies have been written. An implementation must set
        ``busy``, which stays set until ``reply`` is called.

        Args:
            replies: The queued replies that are waiting for the results of those operations.
        """
        raise NotImplementedError

    @property
    def backlog(self) -> int:
        """Number of buffered input bytes that do not belong to an in-flight request."""
        raise NotImplementedError

    @property
    def mid_request(self) -> bool:
        """Whether the next request has been partially received."""
        return self.backlog > 0

    @property
    def input_bytes(self) -> int:
        """Memory used by the client's input, in bytes."""
        return self.backlog

    def discard_input(self) -> None:
        """Discard buffered input, except for requests that are already in flight."""
        raise NotImplementedError

    def disconnect_message(self, reason: DisconnectReason) -> bytes:
        """Return the final error message to send before disconnecting for ``reason``."""
        raise NotImplementedError

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the new connection and assign its initial user."""
        self.set_transport(cast(asyncio.Transport, transport))
        self.last_active_at = self.now()
        self.server.traffic.accepted += 1
        self.access.check_lease()
        self.log_out()  # not earlier: user changes are only delivered from now on
        self.reserved = not self.server.admit(self)
        self.update_fastpath()

    def set_transport(self, transport: asyncio.Transport) -> None:
        """Write to ``transport`` from now on."""
        self.transport = transport
        self.write, self.writelines = transport.write, self._write_chunks

    def on_handshake(self, certificate_names: tuple[str, ...]) -> None:
        """Record a completed TLS handshake. This is called before any input is received."""
        self.tls, self.certificate_names = True, certificate_names
        self.access.check_lease()
        self.log_out()
        names = {name.encode() for name in certificate_names}
        if self.user is not None and names.intersection(self.user.certificates):
            self.server.context.audit.login(self, self.user.name, "certificate")
        self.update_fastpath()

    def reject_plaintext(self) -> None:
        """Report to a plaintext client that the port requires TLS, and close."""
        self.close_with(self.disconnect_message(DisconnectReason.TLS_REQUIRED))

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's buffers, and stop counting it toward ``max_clients``."""
        self.on_client_eof()
        self.transport = self.write = self.writelines = None
        self.stop_input()
        self._writer.clear()
        self._messages, self._message_bytes = None, 0
        self._memory.record_reading(self, True)
        self.account_memory()
        self.server.unregister(self)

    def eof_received(self) -> bool:
        """Handle a half-close, keeping the connection open until the pending replies are
        written.
        """
        self.on_client_eof()
        self.close()
        return True

    def on_client_eof(self) -> None:
        """Record that the client will send no more input.

        Operations that are still waiting for a leader are dropped, because the client has probably
        given up or is retrying.
        """
        self.disconnected = True
        if self.pending_finish is not None:
            self.server.context.service.note_disconnect(self.pending_finish)

    def pause_writing(self) -> None:
        """Apply backpressure because the transport's write buffer is full."""
        self._writer.writable = self.fastpath_eligible = False
        self._memory.record_reading(self, False)
        self._pause_or_resume()
        asyncio.get_running_loop().call_soon(
            self.account_memory
        )  # deferred: a write is in progress

    def resume_writing(self) -> None:
        """Resume processing after the transport's write buffer has drained."""
        self._writer.resume()
        self._unread = False
        self._memory.record_reading(self, True)
        if self.memory_bytes:
            self.account_memory()
        self.resume_processing()

    # -- authentication

    @property
    def authenticated(self) -> bool:
        """Whether the client has authenticated or does not need to."""
        return self.user is not None

    def log_in(self, user: User | None) -> None:
        """Set the connection's ACL user, or make the connection unauthenticated if ``user`` is
        None.

        This disables the fast path until ``update_fastpath`` passes it the new user's permissions.
        """
        self.user, self._logged_in, self._user_confirmed = user, True, self.access.current
        self.fastpath_eligible = False

    def log_out(self) -> None:
        """Revert the connection to its implicit user, which requires no login.

        This is the user that matches the client certificate, or else ``default`` if that user needs
        no password. If there is no such user, the client becomes unauthenticated.
        """
        self.log_in(self.access.implicit_user(self.certificate_names))
        self._logged_in = False

    def record_auth_failure(self, name: bytes, info: str = "") -> float:
        """Record a failed attempt to authenticate as ``name``, and return the reply delay in
        seconds.

        Args:
            info: The client's ``CLIENT LIST`` line, for ``ACL LOG``.
        """
        name = name if name in self.access.users else b""  # could be a password or a value
        self.server.context.audit.auth_failure(self, name, info)
        return self.access.record_failure(self.front_end, self.host, self.now(), name)

    def check_lease(self) -> None:
        """Check whether the ACL lease has expired, and pass the lease's expiration time to the fast
        path.

        The ACL lease is the period during which this node may assume that its copy of the ACL user
        table is current.
        """
        valid_until = self.access.check_lease()
        if self.fastpath is not None:
            self.fastpath.lease_until = valid_until

    def on_users_changed(self) -> None:
        """Update the connection's ACL user after the user table has changed.

        Close the connection if its user was deleted. Also close it if the client authenticated
        against a possibly outdated table and the user's definition has since changed.
        """
        previous, self.fastpath_eligible = self.user, False
        user = None if previous is None else self.access.users.get(previous.name)
        if not (self._user_confirmed or self._logged_in):
            self.log_out()
        elif previous is None:
            return
        elif (
            user
            and user.identity == previous.identity
            and (self._user_confirmed or user == previous)
        ):
            self.user, self._user_confirmed = user, self._user_confirmed or self.access.current
        else:
            self.user = User(previous.name)  # no permissions for in-flight requests
            self.stop_input()
            self.close()

    # -- reading

    def receive(self, data: bytes) -> None:
        """Buffer and process input that the fast path did not handle."""
        self.last_active_at = self.now()
        self.access.check_lease()
        if self.input_stopped:
            return
        self.fastpath_eligible = False
        self.server.traffic.received_bytes += len(data)
        self.feed(data)
        if not self.busy:
            self.resume_processing()
        self._pause_or_resume()
        self._uncounted += len(data)
        if self._uncounted >= ACCOUNTING_BYTES or self.memory_bytes:
            self.account_memory()

    def account_unparsed(self) -> None:
        self.last_active_at = self.now()
        self._pause_or_resume()
        self.account_memory()

    def record_arrival(self, since: float) -> None:
        self.arrival.record(since)

    @property
    def backlog_full(self) -> bool:
        """Whether reading should pause because too much input is waiting to be processed.

        The limit is ``MAX_BACKLOG_BYTES``, and it applies while earlier requests are in flight. It
        does not apply while the client is not reading its replies. Such a client may write its
        whole pipeline before it reads, as redis-py does, so pausing would deadlock.
        """
        backlog = self.backlog + len(self.unparsed or b"")
        blocked = self.busy or self.pending_operations or self._resume_scheduled
        return bool(blocked) and self._writer.writable and backlog > MAX_BACKLOG_BYTES

    def _pause_or_resume(self) -> None:
        transport, pause = self.transport, self._reading_stopped or self.backlog_full
        if transport is None or transport.is_closing() or pause == self._paused:
            return
        self._paused = pause
        if pause:
            transport.pause_reading()
        else:
            transport.resume_reading()

    # -- scheduling

    def resume_processing(self) -> None:
        """Write pending replies or start the next requests.

        If this event-loop iteration has used up its time budget, the work is deferred to a later
        one.
        """
        if self._tick.exhausted:
            self.resume_later()
        elif not self._resume_scheduled:
            self._process()

    def resume_later(self) -> None:
        """Continue processing in a later event-loop iteration, after other clients have been
        served.
        """
        if not self._resume_scheduled:
            self._resume_scheduled = True
            self.arrival.record(self.now())
            self._tick.defer(self._process)

    def _process(self) -> None:
        self._resume_scheduled = False
        transport, writer = self.transport, self._writer
        if transport is None or not writer.writable:
            return
        if self.busy:
            self._write_messages()
            return
        if writer:
            self._write(transport)
            if writer and writer.writable and (unfinished := writer.unfinished()):
                self.resubmit(unfinished)
                return
            if writer or self.backlog:
                if writer.writable:
                    self.resume_later()
                return
        if self._messages is not None and not self._write_messages():
            return
        if self.pending_operations:
            self.python_has_input = True  # the fast path calls back when its operations complete
            self.arrival.record(self.now())
            return
        self.begin()
        if not (self.busy or writer or self._resume_scheduled):
            self._on_idle()
        if self._paused:
            self._pause_or_resume()

    def _on_idle(self) -> None:
        """Handle a connection that has no complete request left to process.

        If input has stopped, close the connection unless it is lingering (see ``LINGER_IDLE_S``).
        Otherwise, update its memory accounting and enable the fast path if possible.
        """
        if self.input_stopped:
            if self.transport is not None and (self._lingering_since is None or self.disconnected):
                self.transport.close()
            return
        self.arrival.idle(mid_request=self.mid_request)
        if self.memory_bytes:
            self.account_memory()
        self.update_fastpath()

    def update_fastpath(self) -> None:
        """Enable the fast path if the connection is eligible, and pass it the user's permissions.

        Call this only while no request is in flight. The fast path stays off in the middle of a
        request, because the remaining bytes could look like commands.
        """
        ineligible = self.reserved or self.input_stopped or self.mid_request
        user = self.user
        if user is None or ineligible or not (self._writer.writable and self.access.current):
            self.fastpath_eligible = False
        elif user.unrestricted:
            self.fastpath_eligible, self.readable, self.denied = True, None, None
        else:
            selector = user.selectors[0]  # commands that need another selector fall back to Python
            self.readable, self.writable = selector.readable, selector.writable
            in_database = selector.databases is None or self.database in selector.databases
            self.fastpath_eligible = in_database and self.restrict_fastpath(selector)

    def restrict_fastpath(self, selector: Selector) -> bool:
        """Disable the fast path for commands that the ACL ``selector`` does not allow.

        Returns:
            False if the protocol has no fast-path commands.
        """
        self.denied = bytes(not selector.allows(name) for name in self.fastpath_commands)
        return bool(self.fastpath_commands)

    # -- writing

    def reply(self, replies: Iterable[Rendered | LazyReply]) -> None:
        """Queue ``replies``, which complete all in-flight requests, and resume processing."""
        if self._messages is not None:
            self._write_messages()
        self.busy, self.pending_finish = False, None
        self._writer.add(replies)
        if self._pushed:
            self._writer.add(self._pushed)
            self._pushed = []
        self.resume_processing()

    def push(self, message: bytes) -> None:
        """Send an out-of-band message after the replies to earlier requests."""
        if not self._may_push():
            return
        if message and self.busy:
            self._pushed.append(message)
        elif message:
            self._writer.add((message,))
            self.resume_processing()

    def _may_push(self) -> bool:
        """Return whether the connection is still open, so that a push message may be sent.

        This node trusts its copy of the ACL user table only for a limited time (the ACL lease). If
        the lease has expired, this call first disconnects all subscribers, because their
        permissions may have been revoked.
        """
        self.access.check_lease()
        return self.transport is not None and not self.transport.is_closing()

    def send_message(self, message: bytes) -> None:
        """Queue an out-of-band message, to be sent without waiting for in-flight requests.

        The message is written before the connection starts any further request. It counts toward
        the connection's memory use until the client has read it.
        """
        if self.input_stopped:
            return
        if self._messages is None:
            self._messages = deque()
            self._tick.defer(self._send_messages)  # batches all messages of this tick
        self._messages.append(message)
        self._message_bytes += MESSAGE_OVERHEAD_BYTES + len(message)
        self._uncounted += MESSAGE_OVERHEAD_BYTES + len(message)
        if self._uncounted >= ACCOUNTING_BYTES:
            self.account_memory()

    def _send_messages(self) -> None:
        if self._messages is not None and not self._resume_scheduled:
            self._process()

    def _write_messages(self) -> bool:
        """Write the next chunk of queued out-of-band messages, about ``CHUNK_BYTES`` in size.

        Nothing is written while replies are queued.

        Returns:
            True if no messages remain and the transport is still writable.
        """
        messages, writer = self._messages, self._writer
        if messages is None or writer or not writer.writable or not self._may_push():
            return False
        assert self.transport is not None
        chunk, size = [], 0
        while messages and size < CHUNK_BYTES:
            chunk.append(messages.popleft())
            size += len(chunk[-1])
        self._message_bytes -= size + MESSAGE_OVERHEAD_BYTES * len(chunk)
        if messages:
            self._tick.defer(self._send_messages)
        else:
            self._messages = None
        if self._lingering_since is None:
            writer.add((b"".join(chunk),))
            self._write(self.transport)
        return writer.writable and not messages

    @property
    def keeps_up(self) -> bool:
        """Whether the client keeps up with its output.

        This is true if the transport's write buffer is not full and no push messages are queued
        behind in-flight requests.
        """
        return self._writer.writable and not self._pushed

    def _write_chunks(self, chunks: list[Any]) -> None:
        """Write replies from the fast path.

        Args:
            chunks: The output, in order. Items at even indexes are encoded reply bytes. Each item
                at an odd index is either a large cache value or a ``LazyReply``.
        """
        lazy_indexes = [
            index for index in range(1, len(chunks), 2) if type(chunks[index]) is not bytes
        ]
        if not (lazy_indexes or self._writer) and self.transport is not None:
            size = sum(map(len, chunks))
            if size <= CHUNK_BYTES:
                self.server.traffic.sent_bytes += size
                self.transport.writelines(chunks)
                return
        self.fastpath_eligible, start = False, 0
        for index in lazy_indexes:
            self._writer.add((chunks[start:index], chunks[index]))
            start = index + 1
        self._writer.add((chunks[start:],))
        self.resume_processing()

    def _write(self, transport: asyncio.Transport) -> None:
        """Write pending replies. On an error, abort the connection so that the client does not wait
        forever.
        """
        try:
            self._writer.write(transport, self._tick)
        except Exception:
            _log.exception("failed to write replies")
            self.abort()
        if self.memory_bytes or not self._writer.writable:
            self.account_memory()

    # -- memory and connection slots

    def account_memory(self) -> None:
        """Report the connection's memory use to ``ClientMemoryBudget``."""
        self._uncounted = size = 0
        if self.transport is not None:
            size = self.input_bytes + len(self.unparsed or b"") + self._message_bytes
            size += self._writer.memory_bytes(self.transport, self._unread)
        size = size if size >= ACCOUNTING_BYTES else 0
        if size != self.memory_bytes:
            self._memory.update(self, size)

    def throttle_reading(self, paused: bool) -> None:
        """Pause or resume reading from the client.

        ``ClientMemoryBudget`` calls this to limit the memory that clients use.
        """
        self.arrival.set_paused(paused, self.now())
        self._reading_stopped = paused and not self.input_stopped
        if paused and self.unparsed and not self.pending_operations:
            self.fastpath_eligible = False  # only Python counts the pause toward the timeout
        self._pause_or_resume()

    def account_unread(self) -> None:
        """Start counting the cache values that unread replies reference toward the client's memory
        use.

        Called when the client is slow to read its replies. The values are counted until the
        transport's write buffer has drained.
        """
        self._unread = True
        self.account_memory()

    def evict(self) -> None:
        """Disconnect the client to free memory.

        An error message is sent first only if no request is in flight and no output is pending.
        Otherwise the client could mistake the message for the reply to one of its requests.
        """
        unsent = self._writer or self._messages or self.unsent
        if self.input_stopped or self.busy or self.pending_operations or unsent:
            self.abort()
        else:
            self.close_with(self.disconnect_message(DisconnectReason.MEMORY_LIMIT))

    def claim_regular_slot(self) -> bool:
        """Try to give the client a regular connection slot, and return whether it now has one.

        A client that connected when the node was at ``max_clients`` holds a slot that is reserved
        for administration. It needs a regular slot to access data.
        """
        if self.reserved:
            self.reserved = not self.server.context.clients.promote(self)
        return not self.reserved

    # -- idle timeouts

    def sync_activity(self) -> None:
        """Update ``last_active_at`` if the fast path has handled commands since the last call."""
        if self.received_commands:
            self.received_commands, self.has_sent_request, self.last_active_at = (
                False,
                True,
                self.now(),
            )

    @property
    def idle_s(self) -> float:
        """Seconds since the client was last active; 0 while requests are in flight."""
        self.sync_activity()
        return 0.0 if self.busy or self.pending_operations else self.now() - self.last_active_at

    @property
    def idle_timeout_s(self) -> float:
        """Seconds after which the connection is closed if idle; 0 disables the timeout."""
        return self.server.idle_timeout_s

    def check_timeouts(self) -> None:
        """Close the connection if one of its timeouts has expired.

        There are timeouts for an idle client, for a client that does not read its replies, and for
        a connection that ``linger`` has half-closed.
        """
        now, unsent, lingering_since = self.now(), self.unsent, self._lingering_since
        self.sync_activity()
        if unsent != self._unsent:
            self._unsent, self._read_at, self.last_active_at = unsent, now, now
        if unsent:
            if now - self._read_at > STALL_TIMEOUT_S:
                self.abort()
        elif lingering_since is not None:
            if now - self.last_active_at > LINGER_IDLE_S or now - lingering_since > LINGER_S:
                self.abort()
        elif 0 < self.idle_timeout_s < self.idle_s:
            self.close()

    # -- closing

    def stop_input(self) -> None:
        """Discard buffered and future input. In-flight requests still get their replies."""
        self.input_stopped, self.fastpath_eligible, self._reading_stopped = True, False, False
        self.discard_input()

    def close_with(self, message: bytes) -> None:
        """Send a final error ``message``, then close once the client has had a chance to read
        it.
        """
        if self.transport is not None:
            self.transport.write(message)
            self.linger()

    def linger(self) -> None:
        """Close after the client has read the pending output, discarding any further input."""
        transport = self.transport
        if transport is None:
            return
        self.stop_input()
        self.release_input()
        self._pause_or_resume()
        self.account_memory()
        if self.disconnected or not transport.can_write_eof():
            transport.close()
        else:
            transport.write_eof()
            self._lingering_since = self.now()

    def reject_over_limit(self) -> None:
        """Send a "too many clients" error and close the connection.

        Unlike ``close_with``, this does not wait for the client to read the error, because that
        would keep a connection slot occupied. If earlier output is still unsent, the connection is
        aborted.
        """
        transport = self.transport
        if transport is None:
            return
        self.server.traffic.rejected += 1
        self.stop_input()
        if self.unsent:
            transport.abort()
        else:
            transport.write(self.disconnect_message(DisconnectReason.TOO_MANY_CLIENTS))
            transport.close()

    def abort(self) -> None:
        """Close immediately, discarding pending output."""
        if self.transport is not None:
            self.transport.abort()

    def close(self) -> None:
        """Stop accepting input, and close after replying to the requests already received."""
        self.release_input()
        self.input_stopped, self.fastpath_eligible = True, False
        self.resume_processing()

    # -- client information

    @property
    def host(self) -> str:
        """The client's host, without the port."""
        return self.address.rpartition(":")[0] or "unknown"

    @property
    def front_end(self) -> str:
        """The name of the protocol through which the client is connected."""
        name = self.transport and self.transport.get_extra_info("front_end")
        return name or ("resp", "http", "memcached")[self.protocol]

    @property
    def address(self) -> str:
        """The remote address and port."""
        return self._format_address("peername")

    @property
    def local_address(self) -> str:
        """The local address and port."""
        return self._format_address("sockname")

    def _format_address(self, name: str) -> str:
        address = None if self.transport is None else self.transport.get_extra_info(name)
        if isinstance(address, tuple):
            return f"{address[0]}:{address[1]}"
        path = None if self.transport is None else self.transport.get_extra_info("sockname")
        return f"{path}:0" if path else "unknown"  # a Unix socket, in Redis's format

    @property
    def unsent(self) -> int:
        """Number of bytes in the transport's write buffer."""
        return 0 if self.transport is None else self.transport.get_write_buffer_size()

    @property
    def fileno(self) -> int:
        """The socket's file descriptor, or -1 if there is none."""
        sock = None if self.transport is None else self.transport.get_extra_info("socket")
        return -1 if sock is None else int(sock.fileno())
