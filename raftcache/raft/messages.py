"""Peer messages and their framing.

A frame consists of a 4-byte little-endian length and a body, which is a MessagePack list of
messages. Frames are sent over TLS (see ``secure_stream``). All messages sent to a node in one
event-loop iteration share a frame. Only the types defined here are decoded. Unknown tags, wrong
types and trailing bytes are errors, and received data is never unpickled.

Large log entries, payloads and snapshot chunks follow their frame as raw *attachments*, so that
neither side copies them into or out of the body (see ``Attachments``).
"""

import enum
from functools import reduce
from operator import or_
from types import GenericAlias
from typing import Final, final

import msgspec
from msgspec.structs import replace

from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import MemberList

PROTOCOL_VERSION: Final = 2
"""Version of the handshake and framing. The cluster version covers all other changes."""
LENGTH_BYTES: Final = 4
HANDSHAKE_FRAME_BYTES: Final = 1024
"""Maximum frame size on an unauthenticated connection."""


Bytes = bytes | bytearray | memoryview


class WireError(Exception):
    """A peer violated the protocol. The connection is closed and the message is logged."""


class ProtocolMismatchError(WireError):
    """A peer uses another ``PROTOCOL_VERSION``."""


class GroupMessage(msgspec.Struct, array_like=True, gc=False):
    """The base class of the messages between the replicas of a group. Each has a unique tag."""

    group: int


class Append(GroupMessage, tag=1):
    """AppendEntries request (Raft figure 2).

    Attributes:
        entries: (command, term) pairs, starting at index ``prev_index + 1``.
        clock_ms: The leader's reading of the group clock.
        match_all: Index up to which no replica needs entries (see ``log_trimming``).
        essential: The leader needs these entries committed in order to serve, or to repair the
            follower. A throttled follower accepts them, unless they could fill its disk.
    """

    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: list[tuple[bytes, int]]
    clock_ms: int
    match_all: int = 0
    essential: bool = False


class StopCause(enum.Enum):
    """Reason why a replica has stopped applying log entries (see ``fail_stop``)."""

    DIVERGED = "diverged"
    """The replica's state differs from that of the group."""
    FAILED = "failed"
    """The state machine raised an exception, so the entry may be partly applied."""
    CRASHED = "crashed"
    """The next entry would crash the process. The state is intact."""
    DISCARDED = "discarded"
    """The replica has discarded its state to free memory for a snapshot from the leader."""
    WAITING = "waiting"
    """The next entry needs the handoff of a split. The state is intact."""


class ReplicaStop(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Where and why a replica has stopped. A snapshot that includes ``index`` repairs it."""

    index: int
    cause: StopCause


class AppendReply(GroupMessage, tag=2):
    """AppendEntries reply. Without ``success`` or ``reset``, it only shows liveness.

    Attributes:
        success: The follower's log matches the leader's below ``next_index``.
        reset: The logs do not match, and the leader should resend from ``next_index``.
        healthy: The follower may vote, is not stopped, and ``StateGate.has_state``.
    """

    term: int
    next_index: int
    success: bool
    reset: bool
    disk_writable: bool = True
    healthy: bool = True
    stop: ReplicaStop | None = None
    applied_index: int = 0


class Heartbeat(GroupMessage, tag=24):
    """An empty ``Append`` after the entry at ``index``, which is committed and from ``term``."""

    term: int
    index: int
    clock_ms: int


class HeartbeatReply(GroupMessage, tag=25):
    """A quiescent follower's sign of life."""

    term: int


class RequestVote(GroupMessage, tag=3):
    """RequestVote (Raft figure 2). ``transfer`` means that the leader has sent ``TimeoutNow``."""

    term: int
    last_index: int
    last_term: int
    transfer: bool


class Vote(GroupMessage, tag=4):
    """A granted vote, with the latest known incarnation of every node (see ``recovery``)."""

    term: int
    incarnations: dict[str, int]
    promises_ms: dict[str, int]
    """The time for which each node may still hold a read lease (see ``leases``)."""


class PreVote(GroupMessage, tag=5):
    """PreVote request (Raft dissertation, section 9.6). ``term`` is the sender's current term."""

    term: int
    last_index: int
    last_term: int


class PreVoteGranted(GroupMessage, tag=6):
    """A granted pre-vote. ``term`` is copied from the request."""

    term: int


class TermNotice(GroupMessage, tag=7):
    """Response to a message with a stale term. ``term`` is the sender's current term."""

    term: int


class TimeoutNow(GroupMessage, tag=10):
    """Instruction to campaign immediately (Raft dissertation, section 3.10)."""

    term: int


class LeaseRequest(GroupMessage, tag=26):
    """A follower's request for a read lease. Only the sender interprets ``sent_at``."""

    term: int
    sent_at: float
    duration_ms: int


class LeaseGrant(GroupMessage, tag=27):
    """The reply to the request with this ``term`` and ``sent_at``. A denial has no reply."""

    term: int
    sent_at: float
    index: int
    """The leader's commit index, which the holder must apply first."""


class SnapshotChunk(GroupMessage, tag=13):
    """One chunk of an InstallSnapshot transfer (Raft figure 13).

    Attributes:
        index: Index of the last entry that the snapshot covers.
        last_term: Term of that entry.
        prev_term: Term of the preceding entry.
        command: Command of the last covered entry. First chunk only.
        configuration: Encoded configuration as of ``index``. First chunk only.
        may_discard: Whether the follower may free its old state before the transfer is complete.
        generation: The ``StateGate.generation`` of the snapshot.
        urgent: Whether the sender's background work is falling behind (``Background.hurry``).
    """

    term: int
    index: int
    last_term: int
    prev_term: int
    command: bytes
    offset: int
    data: bytes
    last: bool
    configuration: bytes = b""
    may_discard: bool = False
    generation: int = 0
    urgent: bool = False


class SnapshotReply(GroupMessage, tag=14):
    """InstallSnapshot reply. It never advances the follower's match index.

    Attributes:
        offset: Number of bytes received in order so far.
        done: The snapshot was installed, is no longer needed, or was aborted.
    """

    term: int
    index: int
    offset: int
    done: bool


RESTART_ROUND: Final = -1
"""The ``round`` of a restart check, whose sender is not known to have lost anything."""


class RecoveryRequest(GroupMessage, tag=16):
    """Request for a replica's status, sent by a replica that has restarted or lost its state."""

    round: int


class RecoveryReply(GroupMessage, tag=17):
    """A replica's status, with a ``RecoveryPhase``. Nodes without a replica also reply."""

    round: int
    phase: int
    term: int
    leader: bool
    last_index: int
    committed: Configuration = Configuration()
    latest: Configuration = Configuration()
    last_term: int = 0


@final
class Payload(msgspec.Struct, array_like=True, gc=False, tag=15):
    """An opaque non-Raft message, encoded and decoded by ``cluster.messages``."""

    data: bytes


@final
class ClusterInfo(msgspec.Struct, array_like=True, gc=False, tag=22):
    """The sender's cluster ID, membership list and ``Membership.confirmed``."""

    id: str
    member_list: MemberList = MemberList()
    confirmed: bool = False
    moved: dict[str, tuple[str, int]] = {}
    """Peer addresses of the sender's connected members, if they differ from those in the list."""


class LastAcknowledged(GroupMessage, tag=23):
    """The leader's record of the last entry that a follower has acknowledged in this term.

    This is the leader's first message on a new connection. A follower that lacks the entry at
    ``index`` with term ``entry_term`` has lost state.
    """

    term: int
    index: int
    entry_term: int


class StateDigest(GroupMessage, tag=40):
    """Hash of the sender's state at ``index``. An empty ``digest`` starts a state check.

    Round 0 requests a check from the leader.
    """

    term: int
    round: int
    index: int
    digest: bytes


@final
class Attachments(msgspec.Struct, array_like=True, gc=False, tag=18):
    """A description of the raw data that follows a frame. It is the frame's last message.

    Attributes:
        items: (message, entry, size in bytes) for each attachment, in the order of transmission.
            ``message`` is an index into the frame. The attachment is the command at index ``entry``
            of an ``Append``, or the ``data`` of a ``Payload`` or ``SnapshotChunk``. That field is
            empty in the frame.
    """

    items: list[tuple[int, int, int]]


@final
class ReadRound(msgspec.Struct, array_like=True, gc=False, tag=8):
    """The part of a node's ReadIndex round that concerns the receiver.

    Attributes:
        checks: (group, term, promises) for groups that the sender leads. The promises are as in
            ``Vote``.
        requests: (group, term) for groups that the receiver leads. The term is -1 while the sender
            may not vote.
    """

    id: int
    checks: list[tuple[int, int, dict[str, int]]]
    requests: list[tuple[int, int]]


@final
class ReadRoundReply(msgspec.Struct, array_like=True, gc=False, tag=9):
    """A reply to ``ReadRound``. A read index that is not known yet follows in another reply.

    Attributes:
        confirmed: (group, term) for the checks that the sender confirms.
        indexes: (group, read index) for the requests. 0 rejects a request.
    """

    id: int
    confirmed: list[tuple[int, int]]
    indexes: list[tuple[int, int]]


ReadMessage = ReadRound | ReadRoundReply
Message = GroupMessage | ReadMessage | Payload | ClusterInfo | Attachments
_NODE_MESSAGES: Final = (ReadRound, ReadRoundReply, Payload, ClusterInfo, Attachments)
MESSAGE_TYPES: Final = (*GroupMessage.__subclasses__(), *_NODE_MESSAGES)


class _Preamble(msgspec.Struct, array_like=True):
    """The fields with which ``Hello`` starts in every protocol version."""

    magic: str
    version: int


class Hello(_Preamble):
    """First frame from each side. ``auth_methods`` holds ``PeerAuthMethod`` values."""

    cluster: str
    sender: str
    receiver: str
    auth_methods: tuple[str, ...]


class Introduction(msgspec.Struct, array_like=True):
    """Handshake frame that each side sends after ``Hello``, over TLS.

    Attributes:
        cluster_id: Empty if the sender does not know the cluster ID yet.
        connected: The receiver's incarnation to which the sender is already connected, or 0.
        survivor: Whether the sender is the survivor of a forced recovery.
    """

    bootstrap_digest: str
    cluster_id: str
    incarnation: int
    incarnations: dict[str, int]
    connected: int
    survivor: bool
    member_list: MemberList
    address: tuple[str, int] | None
    """The sender's peer address, if known."""
    explicit_address: bool
    """Whether ``address`` overrides the receiver's ``members`` setting."""
    release: str
    cluster_versions: tuple[int, int]
    """Lowest and highest cluster version of the sender's release."""
    required_releases: str
    """Description of the releases that can join the sender's cluster, for error messages."""
    colocate_prefixes: tuple[str, ...]
    fixed_members: tuple[str, ...] = ()
    """The sender's ``members`` if ``fixed_membership`` is set, otherwise empty."""
    superseded: tuple[int, ...] = ()
    """Earlier incarnations of the receiver, which must check that it has recorded them."""
    guessed: bool = False
    """See ``AddressBook.guessed``."""


MAGIC: Final = "raftcache-peer"

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[list[Message]]
_decoder = msgspec.msgpack.Decoder(GenericAlias(list, reduce(or_, MESSAGE_TYPES)))
_hello_decoder = msgspec.msgpack.Decoder(Hello)
_preamble_decoder = msgspec.msgpack.Decoder(_Preamble)
_introduction_decoder = msgspec.msgpack.Decoder(Introduction)
_MALFORMED: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Decoding errors. Deeply nested unknown fields cause ``RecursionError``."""


def frame(body: bytes) -> bytes:
    """Return ``body`` with a length prefix."""
    return len(body).to_bytes(LENGTH_BYTES, "little") + body


def take_frame(buffer: bytearray, limit: int) -> bytes | None:
    """Remove the first frame and return its body, or None if it is incomplete."""
    if len(buffer) < LENGTH_BYTES:
        return None
    prefix = bytes(buffer[:LENGTH_BYTES])
    end = LENGTH_BYTES + int.from_bytes(prefix, "little")
    if end > LENGTH_BYTES + limit:
        raise WireError(f"not a raftcache peer: expected a frame length, received {prefix!r}")
    if len(buffer) < end:
        return None
    body = bytes(buffer[LENGTH_BYTES:end])
    del buffer[:end]
    return body


def encode_body(value: list[Message] | Hello | Introduction) -> bytes:
    return _encoder.encode(value)


def encode_messages(messages: list[Message], min_bytes: int) -> tuple[bytes, list[bytes]]:
    """Return a frame body and attachments of at least ``min_bytes``. The input is unchanged."""
    items: list[tuple[int, int, int]] = []
    attachments: list[bytes] = []
    messages = messages.copy()
    for index, message in enumerate(messages):
        if type(message) is Append:
            entries = message.entries
            for entry, (command, term) in enumerate(entries):
                if len(command) >= min_bytes:
                    if entries is message.entries:
                        entries = entries.copy()
                        messages[index] = replace(message, entries=entries)
                    entries[entry] = b"", term
                    items.append((index, entry, len(command)))
                    attachments.append(command)
        elif (type(message) is Payload or type(message) is SnapshotChunk) and (
            len(message.data) >= min_bytes
        ):
            messages[index] = replace(message, data=b"")
            items.append((index, 0, len(message.data)))
            attachments.append(message.data)
    if items:
        messages.append(Attachments(items))
    return _encoder.encode(messages), attachments


def attach(messages: list[Message], index: int, entry: int, data: bytes) -> None:
    """Store a received attachment in its message (see ``Attachments``)."""
    message = messages[index] if 0 <= index < len(messages) else None
    if type(message) is Append and 0 <= entry < len(message.entries):
        message.entries[entry] = data, message.entries[entry][1]
    elif type(message) is Payload or type(message) is SnapshotChunk:
        message.data = data
    else:
        raise WireError("malformed frame: an attachment belongs to no message")


def decode_messages(body: Bytes) -> list[Message]:
    """Decode the body of a post-handshake frame. Raises ``WireError`` if it is malformed."""
    try:
        return _decoder.decode(body)
    except _MALFORMED as error:
        raise WireError(f"malformed frame: {error}") from None


def decode_hello(body: Bytes) -> Hello:
    """Decode the first frame. Raises ``WireError`` if it is malformed or of another version."""
    try:
        preamble = _preamble_decoder.decode(body)
        if (preamble.magic, preamble.version) != (MAGIC, PROTOCOL_VERSION):
            raise ProtocolMismatchError(
                f"unsupported peer protocol {preamble.magic!r} version {preamble.version}: this"
                f" node requires {MAGIC!r} version {PROTOCOL_VERSION}. Run compatible releases on"
                " all nodes"
            )
        return _hello_decoder.decode(body)
    except _MALFORMED as error:
        raise WireError(f"malformed handshake message (Hello): {error}") from None


def decode_introduction(body: Bytes) -> Introduction:
    try:
        return _introduction_decoder.decode(body)
    except _MALFORMED as error:
        raise WireError(f"malformed handshake message (Introduction): {error}") from None
