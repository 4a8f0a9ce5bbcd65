"""Scenarios in which peers detect a data directory that was replaced with an older copy.

They use full nodes with disks. See ``raftcache.raft.transport.identity``.
"""

import asyncio
from unittest.mock import patch

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Set, Status
from raftcache.cluster.request_context import RequestContext
from tests.support.raft.scenario import lose_unsynced_data, scenario, without_restart_check

SLOW_S = (0.2, 0.2)


class ThreeNodes:
    """A three-node durable cluster in which n1 is or will become the leader."""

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
        return all(
            name in nodes
            and nodes[name].not_ready_reason() is None
            and nodes[name].replicas[0].raft.caught_up
            for name in names
        )

    def until_ready(self, *names: str) -> None:
        limit = self.scheduler.now + 20.0
        assert self.scheduler.run_until(lambda: self.ready(*names), limit)

    def result[T](self, future: asyncio.Future[T]) -> T:
        assert self.scheduler.run_until(future.done, self.scheduler.now + 10.0)
        return future.result()

    def set(self, key: bytes) -> None:
        node = self.cluster.nodes["n1"]
        written = self.result(node.write(RequestContext(node.now() + 5.0), Set(key, b"value")))
        assert written.status is Status.CREATED

    def get(self, key: bytes, via: str) -> bytes | None:
        node = self.cluster.nodes[via]
        return self.result(node.read(RequestContext(node.now() + 5.0), key)).value

    def run_rollback(self, *, slow: bool = False, n2_down: bool = False) -> bool:
        """Roll n3 back across a restart, and return whether an acknowledged write survives.

        Node n3 restarts, and n2 loses power as soon as n3 is ready. Nodes n1 and n3 acknowledge a
        write. Then n3 is restored from a copy made before its restart and runs with only n2, until
        n1 returns.

        Args:
            slow: Give n2 a slow disk instead of a slow link to n3.
            n2_down: Keep n2 down while n3 restarts, and cut its power as soon as it is ready.
        """
        cluster = self.cluster
        cluster.crash("n3", power=False)
        if n2_down:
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
        if n2_down:
            cluster.start("n2")
            self.until_ready("n2")
        lose_unsynced_data(cluster, "n2")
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
        assert kept is not served, "the write is lost exactly if n2 and n3 became ready without n1"
        return kept


@pytest.mark.slow
@scenario("incarnation-ack")
@without_restart_check
def test_node_waits_until_peers_record_its_incarnation(guarded: bool) -> None:
    kept = [ThreeNodes(seed).run_rollback() for seed in range(4)]
    assert all(kept) is guarded


@pytest.mark.slow
@scenario("incarnation-fsync")
@without_restart_check
def test_peer_persists_incarnation_before_acknowledging(guarded: bool) -> None:
    kept = [ThreeNodes(seed).run_rollback(slow=True) for seed in range(4)]
    assert all(kept) is guarded


@pytest.mark.slow
def test_restarted_peer_learns_missed_incarnation_before_ready() -> None:
    for seed in range(3):
        assert ThreeNodes(seed).run_rollback(n2_down=True)


@pytest.mark.parametrize("missing", ["n1", "n2"])
def test_node_starts_while_peer_is_down(missing: str) -> None:
    nodes = ThreeNodes(1)
    nodes.cluster.crash(missing, power=False)
    nodes.cluster.crash("n3", power=False)
    nodes.wait(1.0)
    nodes.cluster.start("n3")
    nodes.until_ready("n3")


@pytest.mark.slow
@pytest.mark.parametrize("disk_recovers", [False, True])
def test_rollback_is_not_forgotten_if_recording_it_fails(disk_recovers: bool) -> None:
    """Node n3 detects its rollback, fails to write its ``state`` file, and restarts."""
    nodes = ThreeNodes(0)
    cluster = nodes.cluster
    cluster.crash("n3", power=False)
    copy = cluster.disks["n3"].contents()
    cluster.start("n3")
    nodes.until_ready("n1", "n2", "n3")
    cluster.crash("n2", power=False)
    nodes.set(b"key")
    cluster.crash("n1", power=False)
    cluster.crash("n3", power=True)
    cluster.disks["n3"].restore(copy)
    with patch("raftcache.storage.group_log.write_state", side_effect=OSError("injected")):
        cluster.start("n2")
        cluster.start("n3")
        nodes.wait(3.0)
    if disk_recovers:
        nodes.wait(3.0)
        assert cluster.nodes["n3"].peers.connected("n2")
    cluster.crash("n3", power=False)
    cluster.start("n3")
    nodes.wait(3.0)
    cluster.start("n1")
    nodes.until_ready("n1", "n2", "n3")
    assert nodes.get(b"key", "n2") == b"value"
