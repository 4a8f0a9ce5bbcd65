"""Peer connections on a simulated network, and peers that violate the protocol."""

import asyncio
import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec

from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft import messages as wire
from raftcache.raft.member_list import MemberList
from raftcache.raft.messages import Message, WireError, frame
from raftcache.raft.transport.identity import MembershipState
from raftcache.raft.transport.peers import PeerOptions, Peers
from raftcache.raft.transport.secure_stream import SecureStream
from raftcache.runtime.cluster_version import CLUSTER_VERSION, MIN_CLUSTER_VERSION, ReleaseError
from raftcache.runtime.effects import Runtime
from raftcache.runtime.mutual_tls import Credentials, OpenSsl, PeerAuthMethod, Tls

PORT = 7000
SECRET = b"a secret of the cluster"
WITH_SECRET = Credentials((SECRET,))
LIMIT = 200_000


class Events:
    """Recorder of the peer events that a node receives, in order."""

    def __init__(self) -> None:
        self.history: list[tuple[Any, ...]] = []
        self.reject: Message | None = None
        self.lost_state = 0
        self.mismatches: list[object] = []
        """Reported layout and release mismatches."""

    def on_message(self, node: str, message: Message) -> None:
        if message == self.reject:
            raise WireError("rejected by the test")
        self.history.append(("message", node, message))

    def on_absent_group(self, node: str, message: wire.GroupMessage) -> None:
        self.history.append(("absent", node, message))

    def on_member_list(self) -> None:
        """Do nothing. Tests read ``Peers.membership`` instead."""

    def check_list(self, member_list: MemberList) -> None:
        """Accept every list."""

    def may_found(self, child: int) -> bool:
        return False

    def on_id_stored(self) -> None:
        """Do nothing. Tests read ``Peers.id_stored`` instead."""

    def on_layout_mismatch(self, colocate_prefixes: tuple[str, ...]) -> None:
        self.mismatches.append(colocate_prefixes)

    def on_unsupported_release(self, error: ReleaseError) -> None:
        self.mismatches.append(str(error))

    def on_up(self, node: str) -> None:
        self.history.append(("up", node))

    def on_down(self, node: str) -> None:
        self.history.append(("down", node))

    def on_congested(self, node: str, congested: bool) -> None:
        self.history.append(("congested", node, congested))

    def on_incarnation_acked(self) -> None:
        self.history.append(("incarnation_acked", ""))

    def on_lost_state(self) -> bool:
        self.lost_state += 1
        return True

    def messages(self, node: str) -> list[Message]:
        return [item[2] for item in self.history if item[:2] == ("message", node)]

    def changes(self, node: str) -> list[str]:
        return [item[0] for item in self.history if item[0] in ("up", "down") and item[1] == node]


def options(node: str, names: str, tls: Tls, **overrides: Any) -> PeerOptions:
    addresses = {name: (name, PORT) for name in names if name != node}
    defaults = PeerOptions(node, "cluster", "founding", addresses, tls, LIMIT)
    return defaults._replace(**overrides)


class Net:
    """Nodes named by letters, each on its own simulated host.

    With ``openssl``, they use real TLS instead of the simulator's fake.
    """

    def __init__(self, names: str = "abc", seed: int = 1, openssl: bool = False) -> None:
        self.openssl = openssl
        self.names = names
        self.scheduler = Scheduler(seed)
        self.network = Network(self.scheduler)
        self.events: dict[str, Events] = {}
        self.peers: dict[str, Peers] = {}
        self.runtimes: dict[str, SimRuntime] = {}

    def runtime(self, name: str) -> SimRuntime:
        disk = SimDisk(self.scheduler.make_rng(f"disk/{name}"))
        sim_runtime = self.runtimes[name] = SimRuntime(self.scheduler, self.network, disk, name)
        return sim_runtime

    def tls(self, runtime: Runtime, credentials: Credentials, node: str) -> Tls:
        return (OpenSsl if self.openssl else runtime.tls)(credentials, "cluster", node)

    def start(
        self,
        name: str,
        state: MembershipState | None = None,
        clock_error_s: float = 0.0,
        host: str = "",
        credentials: Credentials = WITH_SECRET,
        **overrides: Any,
    ) -> Peers:
        """Start a node. ``host`` overrides its listen and advertised host, which defaults to
        ``name``.
        """
        runtime = self.runtime(host or name)
        if host:
            overrides["address"] = (host, PORT)
        runtime.process.clock.jump(clock_error_s)
        events = self.events[name] = Events()
        tls = self.tls(runtime, credentials, name)
        peers = Peers(runtime, options(name, self.names, tls, **overrides), events, state)
        self.peers[name] = peers

        async def listen() -> None:
            await peers.start("0.0.0.0", PORT)

        runtime.spawn(listen(), "start")
        return peers

    def start_all(self) -> Net:
        for name in self.names:
            self.start(name)
        self.run(1.0)
        for name in self.names:
            for other in self.names:
                assert name == other or self.peers[name].connected(other)
        return self

    def run(self, seconds: float) -> None:
        self.scheduler.run(self.scheduler.now + seconds)
        assert not self.scheduler.violations, "\n".join(map(str, self.scheduler.violations))

    def intruder(self, target: str, name: str = "mallory") -> Intruder:
        """Open a raw TCP connection to ``target``."""
        return self.dial(target, self.runtime(name), Intruder())

    def fake_peer(
        self, host: str, credentials: Credentials = WITH_SECRET, owner: str = "a"
    ) -> FakePeer:
        """Connect to b, claiming to be a and using credentials issued to ``owner``."""
        runtime = self.runtime(host)
        return self.dial("b", runtime, FakePeer(runtime, self.tls(runtime, credentials, owner)))

    def dial[Protocol: asyncio.Protocol](
        self, target: str, runtime: SimRuntime, protocol: Protocol
    ) -> Protocol:

        async def connect() -> None:
            await runtime.connect(target, PORT, lambda: protocol)

        runtime.spawn(connect(), "connect")
        self.run(0.1)
        return protocol


class Intruder(asyncio.Protocol):
    """A raw TCP client. ``closed`` is set once the node disconnects it."""

    def __init__(self) -> None:
        self.received = bytearray()
        self.closed = False
        self.transport: asyncio.Transport | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        self.received += data

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed = True

    def send_frames(self, *bodies: bytes) -> None:
        assert self.transport is not None
        self.transport.write(b"".join(frame(body) for body in bodies))


class FakePeer(Intruder):
    """A client that performs node a's TLS handshake and leaves the rest to the test.

    Attributes:
        decrypted: Frame data received over TLS.
        rejection: Reason why the handshake failed, if it did.
    """

    def __init__(self, runtime: Runtime, tls: Tls) -> None:
        super().__init__()
        self.decrypted = b""
        self.rejection = ""
        self.sent = list[bytes]()
        local: Any = SimpleNamespace(runtime=runtime, node="a", cluster="cluster", tls=tls)
        self.stream = SecureStream(local, "b", self.write, lambda: None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.stream.open()

    def data_received(self, data: bytes) -> None:
        super().data_received(data)
        try:
            self.decrypted += b"".join(self.stream.receive(data))
        except WireError as error:
            self.rejection = str(error)

    def write(self, data: bytes) -> None:
        assert self.transport is not None
        self.sent.append(data)
        self.transport.write(data)

    def send_frames(self, *bodies: bytes) -> None:
        self.stream.send(b"".join(map(frame, bodies)))

    def send_messages(self, *messages: Message) -> None:
        self.send_frames(wire.encode_body([*messages]))

    def introduce(self, **overrides: Any) -> None:
        self.send_frames(wire.encode_body(msgspec.structs.replace(INTRODUCTION, **overrides)))
        self.send_messages()


class Relay(asyncio.Protocol):
    """A man-in-the-middle between a and b that passes each chunk through ``edit``."""

    def __init__(self, edit: Callable[[bytes], bytes], other: Relay | None = None) -> None:
        self._edit = edit
        self._waiting = b""
        self.other = other or Relay(edit, self)
        self.transport: Any = None

    @classmethod
    def between(cls, net: Net, edit: Callable[[bytes], bytes], **credentials: Credentials) -> None:
        runtime = net.runtime("relay")
        net.network.split_probability = 0.0

        async def connect(far: Relay) -> None:
            await runtime.connect("b", PORT, lambda: far)

        def accept() -> Relay:
            near = cls(edit)
            runtime.spawn(connect(near.other), "relay")
            return near

        net.network.listen(runtime.process, "relay", PORT, accept)
        net.start("b", seeds={}, credentials=credentials.get("b", WITH_SECRET))
        net.start("a", seeds={"b": ("relay", PORT)}, credentials=credentials.get("a", WITH_SECRET))

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.transport.write(self._waiting)

    def data_received(self, data: bytes) -> None:
        if self.other.transport is None:
            self.other._waiting += self._edit(data)
        else:
            self.other.transport.write(self._edit(data))

    def connection_lost(self, exc: Exception | None) -> None:
        if self.other.transport is not None:
            self.other.transport.close()


HELLO = wire.Hello(wire.MAGIC, wire.PROTOCOL_VERSION, "cluster", "a", "b", (PeerAuthMethod.SECRET,))
INTRODUCTION = wire.Introduction(
    bootstrap_digest="founding",
    cluster_id="",
    incarnation=1 << 60,
    incarnations={},
    connected=0,
    survivor=False,
    member_list=MemberList(),
    address=None,
    explicit_address=False,
    release="",
    cluster_versions=(MIN_CLUSTER_VERSION, CLUSTER_VERSION),
    required_releases="",
    colocate_prefixes=(),
)


def hello(**overrides: Any) -> bytes:
    return wire.encode_body(msgspec.structs.replace(HELLO, **overrides))


def connect_authenticated(net: Net, host: str, **overrides: Any) -> FakePeer:
    """Complete a handshake with b as node a, with ``overrides`` applied to the introduction."""
    peer = net.fake_peer(host)
    peer.introduce(**overrides)
    net.run(0.1)
    return peer


class PickleBomb:
    """An object that creates the directory ``marker`` when it is unpickled."""

    def __init__(self, marker: str) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[Any, ...]:
        return os.mkdir, (self.marker,)
