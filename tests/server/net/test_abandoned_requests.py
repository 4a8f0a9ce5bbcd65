"""Tests that requests waiting for a leader are dropped when their client disconnects.

Otherwise every retry of such a client would eventually be applied.
"""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.connections import MEMCACHED_PORT, PLAIN, PortClient

SUCCESS = {HTTP_PORT: b"200 OK", RESP_PORT: b":1\r\n", MEMCACHED_PORT: b"STORED"}
INCREMENTS = {
    HTTP_PORT: b"POST /v1/keys/%b/incr HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n",
    RESP_PORT: b"INCR %b\r\n",
    MEMCACHED_PORT: b"add %b 0 0 1\r\n1\r\n",
}
SCRIPT = "return redis.call('INCR', KEYS[1])"
CASES = {
    **{f"counter {port}": (port, INCREMENTS[port] % b"first") for port in INCREMENTS},
    **{f"plain {port}": (port, PLAIN[port]) for port in PLAIN},
    "pipeline": (RESP_PORT, b"INCR first\r\nGET first\r\n"),
    "transaction": (RESP_PORT, b"MULTI\r\nINCR first\r\nEXEC\r\n"),
    "script": (RESP_PORT, command("EVAL", SCRIPT, 1, "first")),
}


@pytest.mark.slow
@pytest.mark.parametrize(("port", "request_"), CASES.values(), ids=CASES)
def test_request_waiting_for_leader_is_dropped_on_disconnect(port: int, request_: bytes) -> None:
    stage = Stage(size=3, groups=1, memcached_bind=f"n1:{MEMCACHED_PORT}")
    if stage.leader(0) == "n1":
        stage.node().balancer.transfer(0, "n2", stage.node().now() + 1.0)
        stage.until(lambda: stage.leader(0) != "n1")
    stage.isolate(stage.leader(0))
    stage.wait(0.22)  # the leader is unreachable, and no new one is elected yet
    patient = PortClient(stage, port)
    patient.run_in_node(patient.connection.data_received, INCREMENTS[port] % b"other")
    for _ in range(2):
        client = PortClient(stage, port)
        client.run_in_node(client.connection.data_received, request_)
        client.run_in_node(client.connection.eof_received)
    stage.wait(3.0)  # a new leader is elected
    assert SUCCESS[port] in patient.received_commands()
    assert stage.read(b"first").status is Status.NOT_FOUND
