"""Tests that an exception while building a reply affects only the client that it was for."""

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Set
from raftcache.cluster.messages import ForwardReply
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.forwarder import Forwarder
from tests.support.cluster.stage import Stage
from tests.support.server.connections import MEMCACHED_PORT, PortClient

READS = {
    "aiohttp": (
        HTTP_PORT,
        b"GET /v1/keys/%b HTTP/1.1\r\nHost: a\r\nMax-Forwards: 9\r\n\r\n",
        "raftcache.server.http.api.keys.read_status",
        b"500 Internal Server Error",
    ),
    "planned": (
        HTTP_PORT,
        b"GET /v1/keys/%b?recache=1s HTTP/1.1\r\nHost: a\r\n\r\n",
        "raftcache.server.http.api.keys.read_status",
        b"500 Internal Server Error",
    ),
    "redis": (
        RESP_PORT,
        b"GET %b\r\n",
        "raftcache.compat.redis.commands.strings.value_or_null",
        b"-ERR internal error",
    ),
    "memcached": (
        MEMCACHED_PORT,
        b"get %b\n",
        "raftcache.compat.memcached.text.flags_of",
        b"SERVER_ERROR internal error",
    ),
}


def broken(*_: object) -> None:
    raise ZeroDivisionError("a bug in a front end")


@pytest.mark.slow
@pytest.mark.parametrize("path", READS)
def test_reply_failure_affects_only_its_client(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other clients in the same tick and the node that sent the results are unaffected."""
    stage = Stage(groups=1, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    stage.lead(0, "n2")
    stage.set(b"k", b"v")
    node = stage.node("n1")
    port, sent, function, error = READS[path]
    client = PortClient(stage, port)
    monkeypatch.setattr(function, broken)
    node.process.call_soon(client.connection.data_received, sent % b"k")
    other = node.read(RequestContext(node.now() + 1.0), b"k")
    assert stage.result(other).value == b"v"
    stage.wait(0.1)
    assert error in client.received_commands()
    monkeypatch.undo()
    client.run_in_node(client.connection.data_received, sent % b"k")
    assert b"v" in client.received_commands()


def test_front_end_exception_does_not_reach_peer_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """asyncio would close the peer connection."""
    stage = Stage(groups=1, durable=False)
    on_reply = Forwarder.on_reply
    completed = list[str]()
    stage.lead(0, "n2")

    def recording_on_reply(self: Forwarder, node: str, message: ForwardReply) -> None:
        on_reply(self, node, message)
        completed.append(node)

    monkeypatch.setattr(Forwarder, "on_reply", recording_on_reply)
    node = stage.node("n1")
    node.submit(RequestContext(node.now() + 1.0), (Set(b"k", b"v"),), broken)
    stage.scheduler.run(stage.scheduler.now + 1.0)
    assert completed == ["n2"]
    (violation,) = stage.scheduler.violations  # a real node's event loop would log it
    assert "a bug in a front end" in violation.detail
