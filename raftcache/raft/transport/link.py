"""One peer connection: its framing and the phases of its handshake (see ``peers``)."""

import asyncio
import enum
import struct
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final, cast

import structlog

from raftcache.raft import messages as wire
from raftcache.raft.messages import Message, WireError
from raftcache.raft.transport.secure_stream import PeerAuthError, SecureStream
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.transport.peers import Peers

HANDSHAKE_TIMEOUT_S: Final = 1.5
"""Timeout for each of ``Hello``, TLS and ``Introduction``. Allows round trips of 1 s."""
WRITE_HIGH_WATER_BYTES: Final = 4 * 1024 * 1024
"""Send buffer size above which replication to a peer pauses until the buffer drains."""
ATTACHMENT_BYTES: Final = 16 * 1024
"""Minimum size of data that is sent directly, instead of being copied into a frame."""

NOT_CONNECTED_REASON: Final = "peer has not connected to this node"
LOADING_REASON: Final = "peer is loading its data"
LOADING: Final = b"loading"
"""The frame that a node sends instead of its introduction (see ``loading``)."""

_LENGTH: Final = struct.Struct("<I")
_logger = structlog.get_logger()


class _LinkState(enum.Enum):
    INTRODUCTION = 0
    PERSISTING = 1
    """Each side persists the other's incarnation, then acknowledges it with an empty frame."""
    LIVE = 2
    CLOSED = 3


class PeerLink(asyncio.Protocol):
    """One inbound or outbound peer connection, including its handshake and framing."""

    def __init__(self, peers: Peers, dialing: str | None) -> None:
        self._peers = peers
        self._options = peers.options
        self._dialing = dialing
        self.node = dialing
        self.host = ""
        """IP address of the peer."""
        self._state = _LinkState.INTRODUCTION
        self._transport: asyncio.Transport | None = None
        self._chunks: list[bytes] = []
        """Incomplete data, joined only at the end because copying dominates for large values."""
        self._missing_bytes = 0
        """Bytes missing from the current body or attachment, or 0 between frames."""
        self._partial_length = b""
        """The start of a length prefix whose remainder has yet to arrive."""
        self._messages: list[Message] = []
        """The messages of a frame whose attachments are still arriving."""
        self._attachments: list[tuple[int, int, int]] = []
        """The items of ``Attachments`` that have yet to arrive, in reverse order."""
        self.incarnation = 0
        self.congested = False
        self.reason = "peer closed the connection during the handshake; see its log"
        """Reason why the connection closed before the handshake completed."""
        self._ack_sent = self._ack_received = False
        """Progress of the ``PERSISTING`` phase."""
        self._introduced_at = self.last_received = self.last_sent = peers.runtime.now()

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not derive from asyncio.Transport.
        self._transport = transport = cast(asyncio.Transport, transport)
        self.host = (transport.get_extra_info("peername") or ("",))[0]
        transport.set_write_buffer_limits(high=WRITE_HIGH_WATER_BYTES)
        self.stream = SecureStream(self._peers, self._dialing, transport.write, self._introduce)
        self._peers.register(self)
        if self._state is not _LinkState.CLOSED:
            self.stream.open()

    def data_received(self, data: bytes) -> None:
        self.last_received = self._peers.runtime.now()
        try:
            for chunk in self.stream.receive(data):
                self._parse(chunk)
        except WireError as error:
            self.reject(error)

    def eof_received(self) -> None:
        """Close the transport on EOF by returning None."""

    def connection_lost(self, exc: Exception | None) -> None:
        self._close()
        self.stream.detach()

    def pause_writing(self) -> None:
        self._set_congested(True)

    def resume_writing(self) -> None:
        self._set_congested(False)

    def _set_congested(self, congested: bool) -> None:
        if self._state is _LinkState.LIVE and self.node is not None:
            self.congested = congested
            self._peers.events.on_congested(self.node, congested)

    # -- frames

    def _parse(self, data: bytes) -> None:
        """Handle the frames and attachments that ``data`` completes, and buffer the remainder."""
        if self._partial_length:
            data = self._partial_length + data
            self._partial_length = b""
        start = 0
        size = len(data)
        while start < size and self._state is not _LinkState.CLOSED:
            length = self._missing_bytes
            if not length:
                if size - start < _LENGTH.size:
                    self._partial_length = data[start:]
                    return
                (length,) = _LENGTH.unpack_from(data, start)
                if not length or length > self._options.max_frame_bytes:
                    self._check_length(length)
                start += _LENGTH.size
            end = start + length
            if end > size:
                self._chunks.append(data[start:])
                self._missing_bytes = end - size
                return
            complete = data[start:end]
            start = end
            self._missing_bytes = 0
            if self._chunks:
                complete = b"".join([*self._chunks, complete])
                self._chunks = []
            if self._attachments:
                self._on_attachment(complete)
            else:
                self._on_frame(complete)

    def _check_length(self, length: int) -> None:
        """Raise ``WireError`` for an oversized frame before any of it is buffered."""
        if not length:
            raise WireError("malformed frame: the body is empty")
        if length > self._options.max_frame_bytes:
            mark("oversized peer frame rejected")
            raise WireError(
                f"frame of {length} bytes exceeds the limit of {self._options.max_frame_bytes}"
                " bytes"
            )

    def _on_frame(self, frame: bytes) -> None:
        if self._state is _LinkState.LIVE:
            messages = wire.decode_messages(frame)
            if messages and type(last := messages[-1]) is wire.Attachments:
                sizes = [size for _, _, size in last.items]
                if min(sizes, default=0) < 1:
                    raise WireError("malformed frame: an attachment is empty")
                self._check_length(len(frame) + sum(sizes))
                self._messages = messages[:-1]
                self._attachments = last.items[::-1]
                self._missing_bytes = sizes[0]
            else:
                self._deliver(messages)
        elif self._state is _LinkState.INTRODUCTION:
            self._on_introduction(frame)
        elif wire.decode_messages(frame):
            raise WireError("received messages before the handshake completed")
        else:
            self._ack_received = True
            self._go_live_if_acked()

    def _on_attachment(self, data: bytes) -> None:
        index, entry, _ = self._attachments.pop()
        wire.attach(self._messages, index, entry, data)
        if self._attachments:
            self._missing_bytes = self._attachments[-1][2]
        else:
            messages, self._messages = self._messages, []
            self._deliver(messages)

    def _deliver(self, messages: list[Message]) -> None:
        peers = self._peers
        node = self.node
        assert node is not None
        for message in messages:
            if isinstance(message, wire.GroupMessage):
                handler = peers.groups.get(message.group) or peers.events.on_absent_group
                handler(node, message)
            elif type(message) is wire.ReadRound or type(message) is wire.ReadRoundReply:
                peers.read_rounds.on_message(node, message)
            elif type(message) is wire.Payload:
                peers.events.on_message(node, message)
            elif type(message) is wire.ClusterInfo:
                peers.on_cluster_info(node, message)
            else:
                raise WireError("malformed frame: Attachments is not the last message")
            if self._state is not _LinkState.LIVE:
                return

    def write_messages(self, messages: list[Message]) -> None:
        """Send ``messages`` as one frame, or as several if they exceed the frame limit."""
        body, attachments = wire.encode_messages(messages, ATTACHMENT_BYTES)
        size = sum(map(len, attachments), len(body)) if attachments else len(body)
        single_frame = len(messages) == 1 or not buggify("frame split")
        if single_frame and size <= self._options.max_frame_bytes:
            self.write_frame(body, attachments)
        elif len(messages) > 1:
            middle = len(messages) // 2
            self.write_messages(messages[:middle])
            self.write_messages(messages[middle:])
        else:
            # Dropping only this message would break ordering, so close the connection.
            _logger.error("message exceeds the frame limit", peer=self.node, bytes=size)
            self.abort()

    def write_frame(self, body: bytes, attachments: Sequence[bytes] = ()) -> None:
        length = _LENGTH.pack(len(body))
        if len(body) < ATTACHMENT_BYTES:
            self.stream.send(length + body, *attachments)
        else:
            self.stream.send(length, body, *attachments)
        self.last_sent = self._peers.runtime.now()

    # -- handshake

    @property
    def timed_out(self) -> bool:
        """Whether a handshake phase or a TLS session renewal has timed out."""
        since = self.stream.handshake_started_at
        if since is None and not self.live:
            since = self._introduced_at
        timeout_s = HANDSHAKE_TIMEOUT_S + self._options.slack_s
        return since is not None and self._peers.runtime.now() - since > timeout_s

    def _introduce(self) -> None:
        self.node = self.stream.node
        assert self.node is not None
        allowed = (*self._options.seeds, *self._options.allowed_names)
        if not any(fnmatchcase(self.node, each) for each in allowed):
            raise PeerAuthError("peer name is not in members or peer_allowed_names")
        self.write_frame(wire.encode_body(self._peers.handshake.build_introduction(self.node)))
        self._introduced_at = self.last_sent

    def _on_introduction(self, body: wire.Bytes) -> None:
        if body == LOADING:
            self.reason = LOADING_REASON
            self.finish()
            return
        introduction = wire.decode_introduction(body)
        self.incarnation = introduction.incarnation
        assert self.node is not None
        self._peers.handshake.check_introduction(self.node, introduction)
        if self.inbound == (self.node > self._options.node):  # a dial-back request
            self.reason = NOT_CONNECTED_REASON
            self.finish()
            self._peers.dial_now(self.node)
            return
        self._state = _LinkState.PERSISTING
        self._peers.when_stored(self._on_stored)

    def _on_stored(self) -> None:
        """Notify the peer that its incarnation is persisted."""
        if self._state is _LinkState.PERSISTING:
            self._ack_sent = True
            self.write_frame(wire.encode_body([]))
            self._go_live_if_acked()

    def _go_live_if_acked(self) -> None:
        if self._ack_sent and self._ack_received:
            self._state = _LinkState.LIVE
            self._peers.on_link_live(self)

    # -- status and closing

    @property
    def inbound(self) -> bool:
        return self._dialing is None

    @property
    def live(self) -> bool:
        return self._state is _LinkState.LIVE

    @property
    def authenticated(self) -> bool:
        return self.stream.authenticated

    def reject(self, error: WireError) -> None:
        """Close the connection because of an error caused by the peer."""
        self.reason = str(error)
        self._peers.on_rejected(self, error)
        if self._state is _LinkState.LIVE and not isinstance(error, PeerAuthError):
            self.abort()
        else:
            # Flush pending data, from which the peer may learn what is wrong with its certificate
            # or that it needs a higher incarnation.
            self.finish()

    def abort(self) -> None:
        """Close immediately, discarding unsent data."""
        if self._transport is not None:
            self._transport.abort()
        self._close()

    def finish(self) -> None:
        """Close after all buffered data has been sent."""
        if self._transport is not None:
            self._transport.close()
        self._close()

    def _close(self) -> None:
        if self._state is not _LinkState.CLOSED:
            was_live = self._state is _LinkState.LIVE
            self._state = _LinkState.CLOSED
            self._chunks = []
            self._messages = []
            self._attachments = []
            self._peers.on_link_closed(self, was_live)
