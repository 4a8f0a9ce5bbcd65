"""Leadership follows the clients and avoids unhealthy nodes."""

import pytest

from raftcache.cache.ops import Set, Status
from raftcache.cluster.control.leader_balancer import (
    BALANCE_INTERVAL_S,
    CLAIM_AFTER_INTERVALS,
    FLAPPING_INTERVALS,
)
from raftcache.cluster.replica.replica import Replica
from tests.support.cluster.stage import Stage


@pytest.mark.slow
def test_balancer_transfers_many_groups_within_one_interval() -> None:
    """Groups are transferred back to back, not one per interval."""
    stage = Stage(groups=12, leader_placement="follow")
    stage.wait(3 * BALANCE_INTERVAL_S)
    replicas = stage.node("n2").replicas.values()
    assert not any(replica.raft.is_leader for replica in replicas)

    started = stage.scheduler.now
    while not all(replica.raft.is_leader for replica in replicas):
        assert stage.scheduler.now - started < (CLAIM_AFTER_INTERVALS + 1) * BALANCE_INTERVAL_S
        stage.batch([Set(b"%d" % i, b"x") for i in range(200)], "n2")
        stage.wait(0.05)


@pytest.mark.slow
def test_balancer_backs_off_from_flapping_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each flap costs clients two leader changes.

    Without the backoff, a node that paused 30 times for 0.7 s got its groups back 30 times.
    """
    # A slow node would get no groups back, even without the backoff.
    monkeypatch.setattr("raftcache.cluster.control.round_trips.SLOW_ROUND_TRIP_S", 10.0)
    stage = Stage()
    preferred = stage.leader(0)
    process = stage.cluster.process(preferred)
    assert process is not None
    lost = 0
    for _ in range(20):
        lost += stage.leader(0) == preferred
        process.pause()
        stage.wait(0.8)
        process.resume()
        stage.wait(4 * BALANCE_INTERVAL_S)
    assert 2 <= lost <= 6
    stage.until(
        lambda: stage.cluster.leader(0) == preferred, (FLAPPING_INTERVALS + 5) * BALANCE_INTERVAL_S
    )


def test_balancer_waits_for_large_command(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(groups=1)
    preferred = stage.leader(0)
    other = stage.followers(0)[0]
    stage.lead(0, other)
    with monkeypatch.context() as patch:
        patch.setattr(Replica, "busy", True)
        stage.wait(3 * BALANCE_INTERVAL_S)
        assert stage.leader(0) == other
    stage.until(lambda: stage.cluster.leader(0) == preferred)


def test_balancer_skips_unresponsive_node() -> None:
    """The node's connections are still open, and it recently reported that it is ready."""
    stage = Stage(groups=1)
    key = stage.key_of(0)
    preferred = stage.leader(0)
    other = stage.followers(0)[0]
    stage.wait(1.5 * BALANCE_INTERVAL_S)
    stage.lead(0, other)
    process = stage.cluster.process(preferred)
    assert process is not None
    process.pause()
    for _ in range(30):
        result = stage.write(Set(key, b"v"), other, timeout_s=0.2)
        assert result.status in (Status.CREATED, Status.OK)
        stage.wait(0.1)
    process.resume()
    stage.until(lambda: stage.cluster.leader(0) == preferred, 5 * BALANCE_INTERVAL_S)


def test_manual_transfer_to_unresponsive_node_fails_fast() -> None:
    stage = Stage(groups=1)
    leader = stage.leader(0)
    unresponsive = stage.followers(0)[0]
    process = stage.cluster.process(unresponsive)
    assert process is not None
    process.pause()
    stage.wait(0.5)
    node = stage.node(leader)
    moved = node.balancer.transfer(0, unresponsive, node.now() + 5.0)
    assert stage.result(moved, 0.1).status is Status.UNAVAILABLE
    assert stage.result(node.balancer.transfer(0, None, node.now() + 5.0)).status is Status.OK
    assert stage.leader(0) not in (leader, unresponsive)
