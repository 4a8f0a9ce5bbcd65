"""Nodes of release 0.1 are understood until the cluster is at the level of TLS, and no longer.

``tests/processes/test_golden_files.py`` holds ``OldSession`` to the bytes of that release.
"""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from raftcache.raft import messages as wire
from raftcache.raft import old_way
from raftcache.raft.member_list import MemberList
from raftcache.raft.membership import Remembered
from raftcache.raft.messages import Payload, WireError
from raftcache.raft.old_way import TLS_LEVEL, OldSession, Seal
from raftcache.raft.peers import LONG_FRAME_BYTES
from raftcache.runtime.levels import LOWEST_LEVEL
from raftcache.runtime.mutual_tls import Credentials, TlsError, stretched
from tests.raft.test_secure_stream import Authority, Relay, change
from tests.support.logs import logs, reasons
from tests.support.raft.peers import LIMIT, PORT, SECRET, Caller, Intruder, Net

__all__ = ["logs"]


class OldNode(Caller):
    """The end of a connection to b that a node of release 0.1 has. ``name``: a dials, c accepts."""

    def __init__(self, name: str, secret: bytes, **said: Any) -> None:
        Intruder.__init__(self)
        self.heard, self.sent, self._said = b"", [], {"levels": (2, 2), "release": "0.1.0", **said}
        self._dials, self._key = name == "a", stretched(secret, "cluster") if secret else b""
        self.stream = self._session = OldSession(b"p" * 32, self.write, LIMIT)  # type: ignore[assignment]
        hello = [wire.MAGIC, wire.PROTOCOL_VERSION, "cluster", name, "b", self._session.public_key]
        self._hello, self._greeted = msgspec.msgpack.encode(hello), False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        Intruder.connection_made(self, transport)
        if self._dials:
            self.write(wire.frame(self._hello))

    def data_received(self, data: bytes) -> None:
        self.received += data
        if not self._greeted:
            if (other := wire.take_frame(self.received, LIMIT)) is None:
                return
            if not self._dials:
                self.write(wire.frame(self._hello))
            self._session.begin(self._key, self._hello, other, self._dials)
            self._greeted, data = True, bytes(self.received)
        proven = self._session.peer
        try:
            self.heard += self._session.receive(data)
        except TlsError:
            return
        if self._session.peer and not proven:
            self.introduce(**self._said)


def old_node(net: Net, secret: bytes = SECRET, **said: Any) -> OldNode:
    """Node a, which has dialed b. ``said``: in its introduction."""
    return net.dial("b", net.runtime("a"), OldNode("a", secret, **said))


def alone(**how: Any) -> Net:
    net = Net()
    net.start("b", **how)
    net.run(0.1)
    return net


def test_the_old_way_is_needed() -> None:
    assert LOWEST_LEVEL < TLS_LEVEL, "delete raftcache/raft/old_way.py, and this file"


@pytest.mark.parametrize("secret", [SECRET, b""])
@pytest.mark.parametrize("name", ["a", "c"])
def test_a_node_of_release_0_1_is_understood_whoever_dials(name: str, secret: bytes) -> None:
    net = alone(credentials=Credentials((secret,) if secret else ()))
    if name == "a":
        peer = old_node(net, secret)
    else:
        peer, runtime = OldNode("c", secret), net.runtime("c")
        net.network.listen(runtime.process, "c", PORT, lambda: peer)
        net.run(0.5)
    peer.tell(Payload(b"of the old"))
    net.peers["b"].send(name, Payload(b"of the new" + bytes(LONG_FRAME_BYTES)))
    net.run(0.1)
    assert net.events["b"].messages(name) == [Payload(b"of the old")]
    assert b"of the new" in peer.heard
    assert (b"of the new" in peer.received) is not bool(secret)


@pytest.mark.parametrize("secret", [b"a guess", b""])
def test_who_does_not_know_the_secret_gets_only_a_hello_in_the_old_way(secret: bytes) -> None:
    peer = old_node(alone(), secret)
    assert peer.closed and peer.received == b""


def test_a_node_with_only_a_certificate_has_no_old_way(logs: list[dict[str, Any]]) -> None:
    """It has no secret, but is no node that lets everybody in."""
    net = alone(credentials=Authority(openssl=False).credentials("b"))
    assert old_node(net, b"").closed and net.events["b"].story == []
    assert "release 0.1, which needs a secret" in reasons(logs)


def test_the_old_way_ends_when_the_level_rises_and_the_node_is_told_why() -> None:
    net = alone(remembered=Remembered("id", member_list=MemberList(1, level=TLS_LEVEL - 1)))
    peer = old_node(net, cluster_id="id")
    net.run(1.0)
    assert not peer.closed
    net.peers["b"].join_cluster("id", MemberList(2, level=TLS_LEVEL))
    net.run(0.6)
    assert peer.closed
    again = old_node(net, cluster_id="id")
    assert again.closed and net.events["b"].changes("a") == ["up", "down"]
    assert wire.decode_introduction(again.heard[wire.LENGTH_BYTES :]).needed == "0.2"


def test_the_old_way_ends_when_its_secret_is_withdrawn() -> None:
    peer = old_node(net := alone())
    change(net, "b", Credentials((b"another", SECRET)))
    assert not peer.closed
    change(net, "b", Credentials((b"another",)))
    assert peer.closed


def test_nobody_on_the_way_can_make_two_nodes_take_the_old_way(logs: list[dict[str, Any]]) -> None:
    def without_ways(data: bytes) -> bytes:
        if b"raftcache" not in data:
            return data
        hello = wire.decode_hello(data[wire.LENGTH_BYTES :])
        return wire.frame(wire.encode_body(msgspec.structs.replace(hello, ways=())))

    net = Net("ab")
    Relay.between(net, without_ways)
    net.run(2.0)
    assert net.events["a"].story == net.events["b"].story == []
    assert "secret is different" in reasons(logs)


def test_a_changed_frame_is_detected() -> None:
    frame = Seal(bytes(32)).close(b"body")
    for wrong in (b"", frame[:-1], frame + b"\0", bytes([frame[0] ^ 1]) + frame[1:]):
        with pytest.raises(WireError, match="authentication"):
            Seal(bytes(32)).open(wrong)


def test_both_ends_replace_a_key_after_the_same_frame(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Seal(bytes(32))
    unchanged = [first.close(b"x" * 60) for _ in range(3)]
    monkeypatch.setattr(old_way, "KEY_BYTES", 100)
    sending, receiving = Seal(bytes(32)), Seal(bytes(32))
    frames = [sending.close(b"x" * 60) for _ in range(3)]
    assert frames[:2] == unchanged[:2] and frames[2] != unchanged[2]
    assert [*map(receiving.open, frames)] == [b"x" * 60] * 3


@pytest.mark.parametrize("wrong", [b"", b"short", bytes(32), b"\x01" + bytes(31)])
def test_what_is_no_public_key_is_refused(wrong: bytes) -> None:
    """Points of small order among them: the common secret would be known to all."""
    hello = wire.encode_body(wire.Hello("", 0, "", "", "", wrong))
    with pytest.raises(WireError, match="no public key"):
        OldSession(b"a" * 32, print, LIMIT).begin(b"", b"", hello, dialing=True)
