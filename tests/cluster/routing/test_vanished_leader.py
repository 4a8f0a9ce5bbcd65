"""Writes complete promptly when the leader's host disappears without closing its connections."""

import asyncio

import pytest

from raftcache.cache.ops import Incr, Result, Status
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage

WRITE_TIMEOUT_S = 5.0
WRITE_INTERVAL_S = 0.01


class Incrementer:
    """A client that increments a counter through one node without waiting for results."""

    def __init__(self, stage: Stage, via: str, key: bytes) -> None:
        self.stage = stage
        self.node = stage.node(via)
        self.key = key
        self.outcomes: list[tuple[Status, float]] = []
        """The status and duration of each completed write."""
        self.sent = 0

    def run(self, seconds: float) -> None:
        for _ in range(round(seconds / WRITE_INTERVAL_S)):
            started_at = self.node.now()

            def on_done(future: asyncio.Future[Result], started_at: float = started_at) -> None:
                self.outcomes.append((future.result().status, self.node.now() - started_at))

            self.node.write(
                RequestContext(started_at + WRITE_TIMEOUT_S), Incr(self.key)
            ).add_done_callback(on_done)
            self.sent += 1
            self.stage.wait(WRITE_INTERVAL_S)

    def count(self, status: Status) -> int:
        return sum(each is status for each, _ in self.outcomes)


@pytest.mark.parametrize("durable", [True, False])
def test_vanished_leader_fails_no_write(durable: bool) -> None:
    stage = Stage(groups=1, durable=durable)
    key = stage.key_of(0)
    leader = stage.leader(0)
    via = stage.followers(0)[0]
    client = Incrementer(stage, via, key)
    client.run(0.1)
    stage.isolate(leader)
    client.run(2.0)
    stage.until(lambda: len(client.outcomes) == client.sent)
    assert client.count(Status.OK) + client.count(Status.CREATED) == client.sent
    assert max(seconds for _, seconds in client.outcomes) < 2.0
    found = int(stage.read(key, via).value or b"0")
    assert found == client.sent


@pytest.mark.slow
def test_vanished_leader_is_replaced_for_node_without_replica() -> None:
    stage = Stage(size=5, groups=5, replication=3)
    placement = stage.node().topology.placement
    group = 0
    leader = stage.leader(group)
    via = next(name for name in stage.cluster.names if name not in placement[group])
    key = stage.key_of(group)
    client = Incrementer(stage, via, key)
    client.run(0.1)
    stage.isolate(leader)
    client.run(3.0)
    stage.until(lambda: len(client.outcomes) == client.sent)
    assert client.count(Status.OK) + client.count(Status.CREATED) == client.sent
    assert max(seconds for _, seconds in client.outcomes) < 4.0 < WRITE_TIMEOUT_S
    found = int(stage.read(key, via).value or b"0")
    assert found == client.sent
