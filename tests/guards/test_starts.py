"""Data directories that are replaced by an older copy: other nodes know the starts that are missing
in it (``raftcache.raft.transport.identity``). Whole nodes, with disks."""

from __future__ import annotations

import asyncio
from typing import TypeVar

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Set, Status
from tests.support.raft.scenario import nothing_unsynced_survives, scenario

T = TypeVar("T")
SLOW_S = (0.2, 0.2)


class Nodes:
    """n1 leads n2 and n3, or will."""

    def __init__(self, seed: int) -> None:
        self.scheduler = Scheduler(seed)
        self.cluster = Cluster(self.scheduler, 3, 1, durable_mode=True)
        self.cluster.small_memory = False
        self.cluster.start_all()
        self.until_ready("n1", "n2", "n3")
        leader = self.cluster.leader(0)
        if leader not in ("n1", None):
            self.cluster.nodes[leader].replicas[0].raft.transfers.begin("n1")
            self.until_ready("n1", "n2", "n3")

    def wait(self, seconds: float) -> None:
        self.scheduler.run(self.scheduler.now + seconds)

    def ready(self, *names: str) -> bool:
        nodes = self.cluster.nodes
        return all(name in nodes and nodes[name].not_ready() is None for name in names)

    def until_ready(self, *names: str) -> None:
        limit = self.scheduler.now + 20.0
        assert self.scheduler.run_until(lambda: self.ready(*names), limit)

    def result(self, future: asyncio.Future[T]) -> T:
        assert self.scheduler.run_until(future.done, self.scheduler.now + 10.0)
        return future.result()

    def set(self, key: bytes) -> None:
        node = self.cluster.nodes["n1"]
        written = self.result(node.write(Set(key, b"value"), node.now() + 5.0))
        assert written.status is Status.CREATED

    def get(self, key: bytes, via: str) -> bytes | None:
        node = self.cluster.nodes[via]
        return self.result(node.read(key, node.now() + 5.0)).value

    def start_stop_and_go_back(self, *, slow: bool = False, away: bool = False) -> bool:
        """n3 starts again, and n2 loses power as soon as n3 is ready; ``away``: n2 is down then,
        and loses power as soon as it is ready itself. n1 and n3 acknowledge a write. Then n3 gets a
        copy of its data from before that start, and is alone with n2. Returns whether the write is
        still there when n1 is back."""
        cluster = self.cluster
        cluster.crash("n3", power=False)
        if away:
            cluster.crash("n2", power=False)
        self.wait(1.0)
        copy = cluster.disks["n3"].contents()
        if slow:
            cluster.disks["n2"].sync_seconds = SLOW_S
        else:
            cluster.network.delay("n2", "n3", 0.05)  # so that n1 connects first
        cluster.start("n3")
        self.until_ready("n3")
        cluster.network.heal()
        if away:
            cluster.start("n2")
            self.until_ready("n2")
        nothing_unsynced_survives(cluster, "n2")
        cluster.crash("n2", power=True)
        self.set(b"key")
        cluster.crash("n3", power=True)
        cluster.disks["n3"].restore(copy)
        cluster.crash("n1", power=False)
        cluster.start("n2")
        cluster.start("n3")
        self.wait(3.0)
        served = self.ready("n2") or self.ready("n3")
        cluster.start("n1")
        self.until_ready("n1", "n2", "n3")
        kept = self.get(b"key", "n2") is not None
        assert kept is not served, "who serves without it has lost it"
        return kept


@scenario("noted-start")
def test_a_node_promises_nothing_until_the_others_know_that_it_has_started(guarded: bool) -> None:
    kept = [Nodes(seed).start_stop_and_go_back() for seed in range(4)]
    assert all(kept) is guarded


@scenario("start-on-disk")
def test_who_has_heard_that_a_node_has_started_does_not_forget_it(guarded: bool) -> None:
    kept = [Nodes(seed).start_stop_and_go_back(slow=True) for seed in range(4)]
    assert all(kept) is guarded


def test_who_was_away_when_a_node_started_hears_of_it_before_it_is_ready() -> None:
    for seed in range(3):
        assert Nodes(seed).start_stop_and_go_back(away=True)


@pytest.mark.parametrize("missing", ["n1", "n2"])
def test_a_node_that_is_down_does_not_keep_another_from_starting(missing: str) -> None:
    nodes = Nodes(1)
    nodes.cluster.crash(missing, power=False)
    nodes.cluster.crash("n3", power=False)
    nodes.wait(1.0)
    nodes.cluster.start("n3")
    nodes.until_ready("n3")
