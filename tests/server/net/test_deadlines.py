"""Tests that a command's timeout starts when it arrives, on every port and wherever it waits.

A command that has timed out before it can run is not applied, because its client may have given up
and retried.
"""

from typing import Any, Final

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_TIMEOUT_S, RESP_PORT
from raftcache.cache.ops import Status
from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.server.connections import MEMCACHED_PORT, PLAIN, WRITES, PortClient

SUCCESS: Final = {HTTP_PORT: b"201 Created", RESP_PORT: b"+OK", MEMCACHED_PORT: b"STORED"}
NOT_APPLIED: Final = {
    HTTP_PORT: b"the operation was not applied",
    RESP_PORT: b"was not applied",
    MEMCACHED_PORT: b"was not applied",
}


@pytest.fixture
def stage() -> Stage:
    return Stage(size=1, groups=1, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")


@pytest.mark.parametrize("port", WRITES)
def test_commands_queued_behind_timed_out_write_are_rejected(stage: Stage, port: int) -> None:
    """Otherwise each part of a pipeline would wait a full timeout for a leader."""
    client = PortClient(stage, port)
    raft = stage.node().replicas[0].raft
    log = list[Any]()
    propose, raft.propose = raft.propose, lambda *entry: log.append(entry)  # type: ignore
    client.write("first")
    stage.wait(REQUEST_TIMEOUT_S / 2)
    client.write("second", "third")
    stage.wait(REQUEST_TIMEOUT_S / 2 + 0.2)
    raft.propose = propose  # type: ignore[method-assign]
    for entry in log:
        stage.node().process.call_soon(propose, *entry)
    stage.wait(REQUEST_TIMEOUT_S)
    assert client.received_commands().count(NOT_APPLIED[port]) == 2
    assert [stage.read(key).status for key in (b"second", b"third")] == [Status.NOT_FOUND] * 2
    client.write("fourth")
    assert SUCCESS[port] in client.received_commands()


@pytest.mark.parametrize("port", WRITES)
def test_slowly_sent_command_gets_full_timeout_once_complete(stage: Stage, port: int) -> None:
    """This holds even though its first bytes waited behind another command."""
    client = PortClient(stage, port)
    raft = stage.node().replicas[0].raft
    log = list[Any]()
    propose, raft.propose = raft.propose, lambda *entry: log.append(entry)  # type: ignore
    first = PLAIN[port]
    slow = WRITES[port]("slow")
    client.run_in_node(client.connection.data_received, first)
    client.run_in_node(client.connection.data_received, slow[:20])
    raft.propose = propose  # type: ignore[method-assign]
    for entry in log:
        stage.node().process.call_soon(propose, *entry)
    stage.wait(1.5 * REQUEST_TIMEOUT_S)
    client.run_in_node(client.connection.data_received, slow[20:])
    assert client.received_commands().count(SUCCESS[port]) == 2


@pytest.mark.parametrize("port", [RESP_PORT, MEMCACHED_PORT])
def test_wait_for_pool_extends_timeout_up_to_a_limit(
    stage: Stage, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Limits, "max_extension_s", 3.0)
    client = PortClient(stage, port)
    client.run_in_node(setattr, client.connection, "fastpath", None)  # it serves no large request
    for paused_s, reply in (
        (3.0 + 1.2 * REQUEST_TIMEOUT_S, b"max_memory_clients"),
        (3.0 + 0.8 * REQUEST_TIMEOUT_S, SUCCESS[port]),
    ):
        client.run_in_node(client.connection.throttle_reading, True)
        stage.wait(paused_s)
        client.run_in_node(client.connection.throttle_reading, False)
        client.write("k")
        assert reply in client.received_commands()
    client.write("other")
    assert SUCCESS[port] in client.received_commands()
