"""Members at the peer port: one that knows the secret may say anything, and the node goes on. Its
introduction comes first, and after two bytes FF its messages."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec

from raftcache.raft import messages as wire
from raftcache.raft.transport.secure_stream import SecureStream
from tests.fuzz.targets.peers import SECRET, dialed, node


def run(data: bytes) -> None:
    """See above."""
    peers, events = node()
    link, transport = dialed(peers)
    peers.groups[0] = lambda node, message: events.heard.append(message)
    tls = peers.runtime.tls(SECRET, "cluster", "a")
    local: Any = SimpleNamespace(**{**vars(peers), "node": "a", "tls": tls})
    member = SecureStream(local, "b", link.data_received, lambda: None)
    member.open()
    while said := bytes(transport.said):
        transport.said.clear()
        member.receive(said)
    assert link.proven
    introduction, *messages = data.split(b"\xff\xff", 1)
    for body in (introduction, wire.encode_body([]), *messages):
        if not transport.closed:
            member.send(wire.frame(body))
    assert transport.closed or link.live
    # What it has learnt can be told to others, and kept.
    told = peers.introduction("a")
    assert wire.decode_introduction(wire.encode_body(told)) == told
    msgspec.msgpack.encode(peers.membership.remembered)
