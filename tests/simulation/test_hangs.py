"""Tests of the check that a healthy node replies within the request timeout."""

from unittest.mock import Mock

import pytest

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.host import HANG_S
from jepsen_like.clients.target import RequestTimeout
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.workloads.target import CRASH_GRACE_S, LOSS_GRACE_S, SimTarget
from raftcache.cache.keyspace.scan import FullScan
from raftcache.cache.ops import ARC_SPLIT, Scan
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.server.net.connection import ClientConnection


@pytest.mark.parametrize(
    ("sender", "start", "seconds", "hung"),
    [
        pytest.param("n1", 9.0, 0.2, False, id="explains the delay"),
        pytest.param("n1", 9.0, 0.07, True, id="too short"),
        pytest.param("n1", 1.0, 8.2, True, id="earlier request"),
        pytest.param("n2", 9.0, 0.2, True, id="other node"),
    ],
)
def test_hang_check_excludes_only_the_time_spent_sending_fragments(
    sender: str, start: float, seconds: float, hung: bool
) -> None:
    scheduler = Scheduler("hangs")
    cluster = Cluster(scheduler, 3, 1, durable_mode=False)
    cluster.forwarding_s = {(sender, batch): (start, seconds) for batch in range(2)}
    scheduler.run(10.0)
    with pytest.raises(RequestTimeout), SimTarget(cluster).detect_hang("n1", "SET"):
        raise RequestTimeout(HANG_S + 0.1, 1)
    assert bool(scheduler.violations) is hung


@pytest.mark.parametrize("loss", [0.0, 0.3])
def test_restart_does_not_shorten_the_grace_period_after_packet_loss(loss: float) -> None:
    cluster = Cluster(Scheduler("hangs"), 3, 1, durable_mode=False)
    target = SimTarget(cluster)
    cluster.start_all()
    cluster.network.loss = loss
    cluster.crash("n1", power=True)
    target.update_health()
    cluster.network.loss = 0.0
    cluster.start("n1")
    target.update_health()
    assert target.is_healthy("n1", CRASH_GRACE_S + 0.1) is (not loss)
    assert target.is_healthy("n1", LOSS_GRACE_S + 0.1)


@pytest.mark.parametrize(("node", "hung"), [("n1", False), ("n2", True)])
def test_large_command_excuses_only_the_node_that_extends_a_timeout(node: str, hung: bool) -> None:
    cluster = Cluster(scheduler := Scheduler("hangs"), 3, 1, durable_mode=False)
    target = SimTarget(cluster)
    batch = Batch(0, BatchKind.WRITE, lambda *_: None)
    cluster.start("n1")
    with target.observing():
        cluster.runtimes["n1"].call_later(1.5, batch.extend, 0.0)
        scheduler.run(2.0)
    target.last_reached_at = {"slow command is queued": 1.5}
    with pytest.raises(RequestTimeout), target.detect_hang(node, "SET"):
        raise RequestTimeout(HANG_S, 1)
    assert bool(scheduler.violations) is hung


@pytest.mark.parametrize(
    ("node", "step_at", "hung"), [("n1", 1.5, False), ("n1", 0.5, True), ("n2", 1.5, True)]
)
def test_keys_hangs_unless_its_node_completes_a_step(node: str, step_at: float, hung: bool) -> None:
    cluster = Cluster(scheduler := Scheduler("hangs"), 3, 1, durable_mode=False)
    target = SimTarget(cluster)
    scan = FullScan(Scan(0, 1), cluster.slots.arcs)
    cluster.start("n1")
    with target.observing():
        cluster.runtimes["n1"].call_later(step_at, scan.advance, ARC_SPLIT)
        scheduler.run(2.0)
    with pytest.raises(RequestTimeout), target.detect_hang(node, "KEYS *"):
        raise RequestTimeout(HANG_S, 1)
    assert bool(scheduler.violations) is hung


@pytest.mark.parametrize(
    ("node", "wait_s", "hung"), [("n1", 0.7, False), ("n1", 0.55, True), ("n2", 0.7, True)]
)
def test_accept_queue_excuses_only_the_wait_beyond_half_the_timeout(
    node: str, wait_s: float, hung: bool
) -> None:
    cluster = Cluster(scheduler := Scheduler("hangs"), 3, 1, durable_mode=False)
    target = SimTarget(cluster)
    cluster.start("n1")
    runtime = cluster.runtimes["n1"]
    client = Mock(now=runtime.now)
    client.server.context.limits.default_timeout = REQUEST_TIMEOUT_S
    with target.observing():
        runtime.call_later(
            1.8, lambda: ClientConnection.on_delayed(client, runtime.now() - wait_s, bool)
        )
        scheduler.run(2.0)
    with pytest.raises(RequestTimeout), target.detect_hang(node, "SET"):
        raise RequestTimeout(HANG_S + 0.1, 1)
    assert bool(scheduler.violations) is hung
