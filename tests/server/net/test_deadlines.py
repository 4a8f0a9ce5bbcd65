"""The time of a command begins when it comes in, at every port and wherever it waits then. What is
over when it could be done is surely not applied: its client may have given up, and tried again."""

from __future__ import annotations

from typing import Any, Final

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_S, RESP_PORT
from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage
from tests.support.server.connections import MEMCACHED_PORT, PLAIN, WRITES, Connected

DONE: Final = {HTTP_PORT: b"201 Created", RESP_PORT: b"+OK", MEMCACHED_PORT: b"STORED"}
REFUSED: Final = b"it was not applied"


@pytest.fixture
def stage() -> Stage:
    return Stage(size=1, groups=1, durable=False, memcached_bind=f"n1:{MEMCACHED_PORT}")


@pytest.mark.parametrize("port", WRITES)
def test_what_stands_behind_a_write_that_took_all_its_time_is_refused(
    stage: Stage, port: int
) -> None:
    """Else each part of a pipeline would wait anew for a leader that comes back."""
    client, raft, log = Connected(stage, port), stage.node().replicas[0].raft, list[Any]()
    propose, raft.propose = raft.propose, lambda *entry: log.append(entry)  # type: ignore
    client.write("first")
    stage.wait(REQUEST_S / 2)
    client.write("second", "third")
    stage.wait(REQUEST_S / 2 + 0.2)
    raft.propose = propose  # type: ignore[method-assign]
    for entry in log:
        stage.node().process.call_soon(propose, *entry)
    stage.wait(REQUEST_S)
    assert client.heard().count(REFUSED) == 2
    assert [stage.read(key).status for key in (b"second", b"third")] == [Status.NOT_FOUND] * 2
    client.write("fourth")
    assert DONE[port] in client.heard()


@pytest.mark.parametrize("port", WRITES)
def test_a_command_that_comes_slowly_has_its_time_once_it_is_there(stage: Stage, port: int) -> None:
    """Although its first bytes had to wait for another one."""
    client, raft, log = Connected(stage, port), stage.node().replicas[0].raft, list[Any]()
    propose, raft.propose = raft.propose, lambda *entry: log.append(entry)  # type: ignore
    first, slow = PLAIN[port], WRITES[port]("slow")
    client.do(client.connection.data_received, first)
    client.do(client.connection.data_received, slow[:20])
    raft.propose = propose  # type: ignore[method-assign]
    for entry in log:
        stage.node().process.call_soon(propose, *entry)
    stage.wait(1.5 * REQUEST_S)
    client.do(client.connection.data_received, slow[20:])
    assert client.heard().count(DONE[port]) == 2


@pytest.mark.parametrize("port", WRITES)
def test_what_comes_from_a_client_that_was_not_read_has_waited(stage: Stage, port: int) -> None:
    client = Connected(stage, port)
    for held_back_s, reply in (1.2 * REQUEST_S, REFUSED), (0.8 * REQUEST_S, DONE[port]):
        client.do(client.connection.hold_back, True)
        stage.wait(held_back_s)
        client.do(client.connection.hold_back, False)
        client.write("k")
        assert reply in client.heard()
    client.write("other")
    assert DONE[port] in client.heard()
