"""Tests that requests waiting for a leader are dropped when their client disconnects.

Otherwise every retry of such a client would eventually be applied. A write with several steps must
complete instead.
"""

import cProfile
import json
from unittest.mock import patch

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Delete, Status
from raftcache.cluster.batches import Batch
from raftcache.compat.memcached.text import CHUNK_KEYS
from raftcache.raft.log.proposals import ProposalOutcome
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
@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize(("port", "request_"), CASES.values(), ids=CASES)
def test_request_waiting_for_leader_is_dropped_on_disconnect(
    port: int, request_: bytes, native: bool
) -> None:
    stage = Stage(size=3, groups=1, native=native, memcached_bind=f"n1:{MEMCACHED_PORT}")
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


@pytest.mark.parametrize("port", INCREMENTS)
def test_disconnect_cost_is_independent_of_other_requests(port: int) -> None:
    stage = Stage(groups=1, durable=False, native=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    stage.isolate("n1")
    calls = []
    for count in 1, 50:
        clients = [PortClient(stage, port) for _ in range(count)]
        for client in clients:
            client.run_in_node(client.connection.data_received, INCREMENTS[port] % b"first")
        stage.until(lambda count=count: stage.node().router.operations >= count)
        profile = cProfile.Profile()
        client.run_in_node(profile.runcall, client.connection.eof_received)
        calls.append(sum(each.callcount for each in profile.getstats()))
    assert calls[0] == calls[1] > 0


def http_post(path: str, body: str = "") -> str:
    head = f"POST /v1/{path} HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\n\r\n{body}"


KEYS = "a", "b", "c", "d"
DELETIONS = json.dumps({"operations": [{"op": "delete", "key": key} for key in KEYS]})
MULTI_STEP_DELETIONS = {
    "http flush": (HTTP_PORT, http_post("flush")),
    "http batch": (HTTP_PORT, http_post("batch", DELETIONS)),
    "redis flush": (RESP_PORT, "FLUSHALL\r\n"),
    "redis transaction": (RESP_PORT, f"DEL {' '.join(KEYS)}\r\n"),
    "memcached chunks": (MEMCACHED_PORT, f"gat -1 {'KEY_0 ' * CHUNK_KEYS}{' '.join(KEYS)}\r\n"),
    "memcached flush": (MEMCACHED_PORT, "flush_all\r\n"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", MULTI_STEP_DELETIONS)
def test_write_to_several_groups_survives_disconnect(case: str) -> None:
    port, request = MULTI_STEP_DELETIONS[case]
    stage = Stage(durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    assert {stage.slots.group_of(key.encode()) for key in KEYS} == {0, 1}
    for key in KEYS:
        stage.set(key.encode(), b"v")
    stage.isolate("n2")
    stage.wait(0.22)  # only group 0 has a leader
    client = PortClient(stage, port)
    client.run_in_node(
        client.connection.data_received, request.encode().replace(b"KEY_0", stage.key_of(0))
    )
    client.run_in_node(client.connection.eof_received)
    stage.wait(3.0)
    assert {stage.read(key.encode()).status for key in KEYS} == {Status.NOT_FOUND}


def test_later_step_of_redis_write_is_retried_after_disconnect() -> None:
    stage = Stage(size=1, groups=1, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")
    client = PortClient(stage, RESP_PORT)
    replica = stage.node().replicas[0]
    submit = replica.submit

    def reject_deletion(batch: Batch) -> None:
        if Delete in map(type, batch.ops):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        else:
            submit(batch)

    # With a second database in the group, FLUSHDB deletes key by key.
    commands = b"SELECT 1\r\nSET a 1\r\nSELECT 0\r\nSET a 1\r\nFLUSHDB\r\n"
    with patch.object(replica, "submit", reject_deletion):
        client.run_in_node(client.connection.data_received, commands)
        client.run_in_node(client.connection.eof_received)
        assert stage.read(b"a").status is Status.OK
    stage.wait(0.5)
    assert stage.read(b"a").status is Status.NOT_FOUND
