"""Fuzz target for authenticated peers: no message from a member may crash the node.

The input is the peer's introduction, optionally followed by two 0xFF bytes and its messages.
"""

from types import SimpleNamespace
from typing import Any

import msgspec

from raftcache.raft import messages as wire
from raftcache.raft.transport.secure_stream import SecureStream
from tests.fuzz.targets.peers import SECRET, accept_connection, create_node


def run(data: bytes) -> None:
    peers, events = create_node()
    link, transport = accept_connection(peers)
    peers.groups[0] = lambda node, message: events.received.append(message)
    tls = peers.runtime.tls(SECRET, "cluster", "a")
    local: Any = SimpleNamespace(**{**vars(peers), "node": "a", "tls": tls})
    member = SecureStream(local, "b", link.data_received, lambda: None)
    member.open()
    while output := bytes(transport.written):
        transport.written.clear()
        member.receive(output)
    assert link.authenticated
    introduction, *messages = data.split(b"\xff\xff", 1)
    for body in (introduction, wire.encode_body([]), *messages):
        if not transport.closed:
            member.send(wire.frame(body))
    assert transport.closed or link.live
    # Whatever the node learned must be encodable for other peers and for storage.
    announcement = peers.handshake.build_introduction("a")
    assert wire.decode_introduction(wire.encode_body(announcement)) == announcement
    msgspec.msgpack.encode(peers.membership.state)
