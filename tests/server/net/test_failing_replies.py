"""A bug in the making of a reply is told to the client whose reply it was, and harms no other."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Set
from raftcache.cluster.messages import ForwardReply
from raftcache.cluster.routing.forwarder import Forwarder
from raftcache.cluster.service import Consistency
from tests.support.cluster.stage import Stage
from tests.support.server.connections import MEMCACHED_PORT, Connected

READS = {
    HTTP_PORT: (
        b"GET /v1/keys/%b?timeout=1s HTTP/1.1\r\nHost: a\r\n\r\n",
        "raftcache.server.http.keys.flags_of",
        b"500 Internal Server Error",
    ),
    RESP_PORT: (
        b"GET %b\r\n",
        "raftcache.server.resp.commands.strings.value_or_null",
        b"-ERR a bug",
    ),
    MEMCACHED_PORT: (
        b"get %b\n",
        "raftcache.server.memcached.text.flags_of",
        b"SERVER_ERROR a bug",
    ),
}


def broken(*_: object) -> None:
    raise ZeroDivisionError("a bug in a front end")


@pytest.mark.parametrize("port", READS)
def test_only_the_client_whose_reply_fails_hears_of_it(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Neither who asks in the same turn, nor the node that has sent the results."""
    stage = Stage(groups=1, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    stage.lead(0, "n2")
    stage.set(b"k", b"v")
    node = stage.node("n1")
    sent, function, told = READS[port]
    client = Connected(stage, port)
    monkeypatch.setattr(function, broken)
    node.process.call_soon(client.connection.data_received, sent % b"k")
    other = node.read(b"k", node.now() + 1.0, Consistency.LINEARIZABLE)
    assert stage.result(other).value == b"v"
    stage.wait(0.1)
    assert told in client.heard()
    monkeypatch.undo()
    client.do(client.connection.data_received, sent % b"k")
    assert b"v" in client.heard()


def test_what_a_front_end_raises_does_not_reach_the_peer_that_has_answered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """asyncio would end that connection."""
    stage, on_reply, ended = Stage(groups=1, durable=False), Forwarder.on_reply, list[str]()
    stage.lead(0, "n2")

    def whole(self: Forwarder, node: str, message: ForwardReply) -> None:
        on_reply(self, node, message)
        ended.append(node)

    monkeypatch.setattr(Forwarder, "on_reply", whole)
    node = stage.node("n1")
    node.submit((Set(b"k", b"v"),), node.now() + 1.0, broken)
    stage.scheduler.run(stage.scheduler.now + 1.0)
    assert ended == ["n2"]
    (violation,) = stage.scheduler.violations  # as the event loop of a real node would log it
    assert "a bug in a front end" in violation.detail
