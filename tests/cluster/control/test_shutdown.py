"""Leadership transfer and data safety during graceful shutdown."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

import pytest

from raftcache.cluster.control.leader_balancer import BALANCE_INTERVAL_S
from raftcache.cluster.messages import Lifecycle
from tests.support.acl.simulated_client import Client
from tests.support.cluster.busy import also_busy, also_busy_nightly
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests  # noqa: F401


@also_busy_nightly
@pytest.mark.parametrize("group", range(2))
def test_shutdown_leadership_is_not_transferred_back(stage: Stage, group: int) -> None:
    """This holds even though the node is the preferred leader and was recently ready."""
    node = stage.node(stage.node().topology.placement[group][0])
    raft = node.replicas[group].raft
    stage.until(lambda: raft.is_leader, 10 * BALANCE_INTERVAL_S)
    stage.wait(2 * BALANCE_INTERVAL_S)  # until all nodes have reported that they are ready
    node.runtime.spawn(node.graceful_stop.transfer_leadership(), "retire")
    stage.until(lambda: not raft.is_leader)
    deadline = stage.scheduler.now + 3 * BALANCE_INTERVAL_S
    assert not stage.scheduler.run_until(lambda: raft.is_leader, deadline)
    assert stage.leader(group) != node.settings.node


@also_busy
def test_shutdown_passes_on_leadership_received_late() -> None:
    stage = Stage(groups=1)
    leader = stage.leader(0)
    node = stage.node(stage.followers(0)[0])
    stage.until(lambda: stage.node(leader).replicas[0].raft.leader_ready)
    stage.node(leader).replicas[0].raft.transfers.begin(node.settings.node)
    node.runtime.spawn(node.graceful_stop.transfer_leadership(), "retire")
    raft = node.replicas[0].raft
    stage.until(lambda: raft.is_leader)
    stage.until(lambda: not raft.is_leader, 0.5)


@also_busy
def test_shutdown_timeout_raises_no_errors(stage: Stage) -> None:
    """No other node can take over, and the timeout expires while the process is suspended."""
    leader = stage.leader(0)
    node = stage.node(leader)
    stage.isolate(leader)

    async def stop() -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(0.095):
                await node.graceful_stop.transfer_leadership()

    node.runtime.spawn(stop(), "stop")
    stage.wait(0.09)
    node.process.pause()
    stage.wait(0.1)
    node.process.resume()
    stage.wait(1.0)


@also_busy
def test_shutdown_of_two_nodes_waits_for_recovering_replicas() -> None:
    """Without disks, a restarted node copies its data from the others."""
    stage = Stage(durable=False, size=5, groups=1)
    for number in range(100):
        stage.set(b"key-%d" % number, bytes(30_000))
    restarted = ("n1", "n2")
    stopping = ("n3", "n4")
    for name in restarted:
        stage.cluster.crash(name, power=False)
    stage.cluster.network.bandwidth = 1e6
    for name in restarted:
        stage.cluster.start(name)
    stage.until(lambda: len(stage.cluster.nodes) == 5)
    stopped: list[str] = []
    for name in stopping:
        stage.cluster.stop(name, 1.0, stopped.append)
    stage.until(lambda: len(stopped) == 2, 60.0)
    assert stage.read(b"key-7", "n1").value == bytes(30_000)


@also_busy
def test_shutdown_does_not_trust_outdated_peer_readiness() -> None:
    """The stopping node is partitioned and has not noticed that a peer has lost its data."""
    stage = Stage(durable=False, groups=1)
    stage.set(b"key", b"value")
    stage.wait(2 * BALANCE_INTERVAL_S)  # until all nodes have reported that they are ready
    stage.isolate("n1")
    stage.cluster.crash("n2", power=False)
    stopped: list[str] = []
    stage.cluster.stop("n1", 1.0, stopped.append)
    stage.cluster.start("n2")
    stage.wait(3.0)
    assert not stopped
    stage.cluster.network.heal()
    stage.until(lambda: bool(stopped), 30.0)
    assert stage.read(b"key", "n2").value == b"value"


@also_busy
def test_shutdown_does_not_trust_outdated_peer_shutdown() -> None:
    """The stopping node is partitioned and has not noticed that the peer restarted without data.

    Found by the simulator with seed 3003619.
    """
    stage = Stage(durable=False, groups=1)
    stage.set(b"key", b"value")
    stopped: list[str] = []
    stage.cluster.stop("n2", 1.0, stopped.append)
    reports = stage.node("n1").reports.nodes
    stage.until(lambda: reports["n2"].lifecycle is Lifecycle.STOPPING)
    stage.isolate("n1")
    stage.until(lambda: stopped == ["n2"])
    stage.cluster.start("n2")
    stage.cluster.stop("n1", 1.0, stopped.append)
    stage.until(lambda: not stage.node("n1").peers.connected("n2"), 10.0)
    stage.wait(3.0)
    assert stopped == ["n2"]
    stage.cluster.network.heal()
    stage.until(lambda: len(stopped) == 2, 30.0)
    assert stage.read(b"key", "n2").value == b"value"


@also_busy
@pytest.mark.parametrize("delay_s", [0.0, 0.003, 0.02])
@pytest.mark.parametrize("size", [3, 5])
def test_shutdown_of_all_diskless_nodes_does_not_deadlock(size: int, delay_s: float) -> None:
    stage = Stage(durable=False, groups=1, size=size)
    stage.set(b"key", b"value")
    stopped: list[str] = []
    for name in stage.cluster.names:
        stage.cluster.stop(name, 1.0, stopped.append)
        stage.wait(delay_s)
    stage.until(lambda: len(stopped) == size, 5.0)


@also_busy
@pytest.mark.usefixtures("close_requests")
def test_shutdown_gives_requests_the_whole_grace_period() -> None:
    stage = Stage(groups=1, default_timeout=5.0)
    name = stage.followers(0)[0]
    stage.node(stage.leader(0)).pause_proposals(0, 3.0)
    (client := Client(stage, name)).send("INCR a")
    header = "Content-Type: application/json"
    body = b'["INCR", "b"]'
    request = PendingRequest(stage, name, "/v1/commands", header, method="POST", body=body)
    stage.wait(0.01)
    stage.cluster.stop(name, 4.0, lambda name: None)
    assert (request.status(), client.reply()) == (200, b":1\r\n")


@pytest.mark.parametrize(
    ("replay_s", "others_up", "stored"),
    [(0.5, True, True), (0.01, True, False), (0.5, False, False)],
)
def test_shutdown_stores_a_snapshot_if_that_shortens_the_start(replay_s, others_up, stored):
    stage = Stage(groups=1)
    stage.set(b"key", b"value")
    name, other = stage.followers(0)
    if not others_up:
        stage.cluster.crash(other, power=False)
    stage.wait(1)
    raft = stage.node(name).replicas[0].raft
    raft.log.applying_s = replay_s
    index = raft.applied_index
    stage.cluster.stop(name, 5.0, stage.cluster.start)
    stage.until(lambda: name in stage.cluster.nodes and raft.closed, 2)
    stage.wait(1)
    assert (stage.node(name).replicas[0].raft.installed_index >= index) == stored


def test_shutdown_gives_up_a_snapshot_within_its_grace_period():
    stage = Stage(groups=1, shutdown_grace=2)
    node = stage.node()
    node.replicas[0].raft.log.applying_s = 0.5
    node.replicas[0].raft.log.request_snapshot = lambda: None
    stage.cluster.stop("n1", 5.0, lambda _: None)
    assert 1 <= stage.until(lambda: "n1" not in stage.cluster.nodes) < 2


def test_recovery_is_no_client_activity():
    stage = Stage(groups=1)
    node = stage.node(stage.followers(0)[0])
    for was_ready in True, False:
        with patch.object(type(node.reporter), "was_ready", was_ready):
            before = node.runtime.background.activity()
            stage.set(b"key", b"value", stage.leader(0))
            stage.wait(0.5)
            assert (node.runtime.background.activity() != before) == was_ready
