"""Clients that give up while their command waits for a leader, and try again: at no port is each of
their tries done in the end."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.connections import MEMCACHED_PORT, PLAIN, Connected

ANSWERED = {HTTP_PORT: b"200 OK", RESP_PORT: b":1\r\n", MEMCACHED_PORT: b"STORED"}
COUNTS = {
    HTTP_PORT: b"POST /v1/keys/%b/incr HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n",
    RESP_PORT: b"INCR %b\r\n",
    MEMCACHED_PORT: b"add %b 0 0 1\r\n1\r\n",
}
SCRIPT = "return redis.call('INCR', KEYS[1])"
WAYS = {
    **{f"counter {port}": (port, COUNTS[port] % b"first") for port in COUNTS},
    **{f"plain {port}": (port, PLAIN[port]) for port in PLAIN},
    "pipeline": (RESP_PORT, b"INCR first\r\nGET first\r\n"),
    "transaction": (RESP_PORT, b"MULTI\r\nINCR first\r\nEXEC\r\n"),
    "script": (RESP_PORT, command("EVAL", SCRIPT, 1, "first")),
}


@pytest.mark.parametrize(("port", "request_"), WAYS.values(), ids=WAYS)
def test_what_waits_for_a_leader_is_not_done_for_who_has_gone(port: int, request_: bytes) -> None:
    stage = Stage(size=3, groups=1, memcached_bind=f"n1:{MEMCACHED_PORT}")
    if stage.leader(0) == "n1":
        stage.node().transfer(0, "n2", stage.node().now() + 1.0)
        stage.until(lambda: stage.leader(0) != "n1")
    stage.isolate(stage.leader(0))
    stage.wait(0.22)  # it is silent, and nobody else leads yet
    stays = Connected(stage, port)
    stays.do(stays.connection.data_received, COUNTS[port] % b"other")
    for _ in range(2):
        client = Connected(stage, port)
        client.do(client.connection.data_received, request_)
        client.do(client.connection.eof_received)
    stage.wait(3.0)  # another one leads
    assert ANSWERED[port] in stays.heard()
    assert stage.read(b"first").status is Status.NOT_FOUND
