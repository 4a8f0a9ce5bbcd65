"""Fuzz target for unauthenticated connections to the peer port.

Their input must never be delivered, and must cause only minimal output and memory use. ``members``
covers authenticated peers.
"""

import asyncio
import random
import time
from dataclasses import replace
from typing import cast

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft import messages as wire
from raftcache.raft.member_list import MemberList
from raftcache.raft.transport.link import PeerLink
from raftcache.raft.transport.peers import PeerOptions, Peers
from raftcache.runtime import certificates
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, Tls

SECRET = Credentials((b"a secret of the cluster",))
_CA = certificates.create_ca("ca", time.time(), 10)
_NODE_CERTIFICATE = certificates.issue(_CA, "b", time.time(), 10, hosts=["b"])
SECRET_AND_CERTIFICATE = replace(
    SECRET,
    cert=_NODE_CERTIFICATE.certificate_pem,
    key=_NODE_CERTIFICATE.key_pem,
    ca=_CA.certificate_pem,
)
OPENSSL = OpenSsl(SECRET_AND_CERTIFICATE, "cluster", "b")
"""Real TLS with both peer authentication methods: shared secret and certificates."""


class Events:
    """``PeerEvents`` implementation that records what the node receives."""

    def __init__(self) -> None:
        self.received: list[object] = []

    def on_message(self, node: str, message: wire.Payload) -> None:
        self.received.append(message)

    on_absent_group = on_message

    def on_member_list(self) -> None:
        self.received.append("members")

    def on_layout_mismatch(self, colocate_prefixes: tuple[str, ...]) -> None:
        self.received.append(colocate_prefixes)

    def on_unsupported_release(self, error: Exception) -> None:
        self.received.append(error)

    def on_up(self, node: str) -> None:
        self.received.append(node)

    def on_down(self, node: str) -> None:
        self.received.append(node)

    def on_congested(self, node: str, congested: bool) -> None:
        """Ignore the event."""

    def check_list(self, member_list: MemberList) -> None:
        """Accept every list."""

    def may_found(self, child: int) -> bool:
        return False

    def on_id_stored(self) -> None:
        """Ignore the event."""

    def on_incarnation_acked(self) -> None:
        """Ignore the event."""

    def on_lost_state(self) -> bool:
        return True


class RecordingTransport:
    """Transport that records everything written to it."""

    def __init__(self) -> None:
        self.written = bytearray()
        self.closed = False

    def write(self, data: bytes) -> None:
        self.written += data

    def close(self) -> None:
        self.closed = True

    abort = close

    def get_extra_info(self, name: str) -> None:
        """Return None, since the transport has no address."""

    def set_write_buffer_limits(self, high: int) -> None:
        """Ignore the limits."""


def create_node(tls: Tls | None = None) -> tuple[Peers, Events]:
    """Create node b with no connections, using the simulator's TLS by default."""
    scheduler = Scheduler(1)
    disk = SimDisk(scheduler.make_rng("disk"))
    events = Events()
    runtime = SimRuntime(scheduler, Network(scheduler), disk, "b")
    tls = tls or runtime.tls(SECRET, "cluster", "b")
    options = PeerOptions("b", "cluster", "topology", {"a": ("a", 1)}, tls, 5000)
    return Peers(runtime, options, events), events


def accept_connection(peers: Peers) -> tuple[PeerLink, RecordingTransport]:
    """Simulate an inbound connection."""
    link = PeerLink(peers, None)
    transport = RecordingTransport()
    link.connection_made(cast(asyncio.BaseTransport, transport))
    return link, transport


def run(data: bytes) -> None:
    rng = random.Random(data)
    whole = outcome([data])
    cuts = sorted(rng.randint(0, len(data)) for _ in range(5))
    pairs = zip([0, *cuts], [*cuts, len(data)], strict=True)
    assert outcome([data[start:end] for start, end in pairs]) == whole


def outcome(chunks: list[bytes]) -> tuple[bool, bool]:
    """Return whether the connection was closed and whether the node sent anything."""
    peers, events = create_node(OPENSSL)
    link, transport = accept_connection(peers)
    for chunk in chunks:
        if not transport.closed:
            link.data_received(chunk)
        assert not link._chunks
        assert len(link.stream._unread) < wire.LENGTH_BYTES + wire.HANDSHAKE_FRAME_BYTES
    assert not link.authenticated and not events.received
    assert len(transport.written) < 3000, "expected at most a hello and one TLS flight"
    return transport.closed, bool(transport.written)
