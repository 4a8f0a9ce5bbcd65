"""A leader's machine vanishes: no connection ends, and nothing answers. Clients of the other nodes
hear soon what became of their writes."""

from __future__ import annotations

import asyncio

import pytest

from raftcache.cache.ops import Incr, Result, Status
from tests.support.cluster.stage import Stage

WRITE_S = 5.0
EVERY_S = 0.01


class Counting:
    """Somebody who counts at one node, without waiting for answers."""

    def __init__(self, stage: Stage, via: str, key: bytes) -> None:
        self.stage = stage
        self.node = stage.node(via)
        self.key = key
        self.took: list[tuple[Status, float]] = []
        """How each write ended, and after how long."""
        self.asked = 0

    def go_on(self, seconds: float) -> None:
        for _ in range(round(seconds / EVERY_S)):
            began = self.node.now()

            def ended(future: asyncio.Future[Result], began: float = began) -> None:
                self.took.append((future.result().status, self.node.now() - began))

            self.node.write(Incr(self.key), began + WRITE_S).add_done_callback(ended)
            self.asked += 1
            self.stage.wait(EVERY_S)

    def count(self, status: Status) -> int:
        return sum(each is status for each, _ in self.took)


@pytest.mark.parametrize("durable", [True, False])
def test_writes_under_way_end_soon_and_later_ones_wait_for_the_next_leader(durable: bool) -> None:
    stage = Stage(groups=1, durable=durable)
    key, leader, via = stage.key_of(0), stage.leader(0), stage.followers(0)[0]
    counting = Counting(stage, via, key)
    counting.go_on(0.1)
    stage.isolate(leader)
    counting.go_on(2.0)
    stage.until(lambda: len(counting.took) == counting.asked)
    unknown = counting.count(Status.UNKNOWN)
    assert 0 < unknown <= 0.25 / EVERY_S, "only what was sent before the silence was noticed"
    assert counting.count(Status.OK) + counting.count(Status.CREATED) == counting.asked - unknown
    assert max(seconds for _, seconds in counting.took) < 2.0
    found = int(stage.read(key, via).value or b"0")
    assert counting.asked - unknown <= found <= counting.asked


def test_a_node_without_a_replica_hears_who_leads_now() -> None:
    stage = Stage(size=5, groups=5, replication=3)
    placement = stage.node().topology.placement
    group = 0
    leader = stage.leader(group)
    via = next(name for name in stage.cluster.names if name not in placement[group])
    key = stage.key_of(group)
    counting = Counting(stage, via, key)
    counting.go_on(0.1)
    stage.isolate(leader)
    counting.go_on(3.0)
    stage.until(lambda: len(counting.took) == counting.asked)
    unknown = counting.count(Status.UNKNOWN)
    assert unknown > 0
    assert max(seconds for _, seconds in counting.took) < 4.0 < WRITE_S
    found = int(stage.read(key, via).value or b"0")
    assert counting.asked - unknown <= found <= counting.asked
