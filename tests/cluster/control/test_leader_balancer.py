"""Groups are led where their clients are, soon after that is clear."""

from __future__ import annotations

from raftcache.cache.ops import Set, Status
from raftcache.cluster.control.leader_balancer import BALANCE_INTERVAL_S, FLAPPING_FOR, GATHER_AFTER
from tests.support.cluster.stage import Stage


def test_a_node_that_all_clients_ask_leads_many_groups_as_soon_as_few() -> None:
    """They are handed over one after the other, not one at each look."""
    stage = Stage(groups=12)
    stage.wait(3 * BALANCE_INTERVAL_S)
    replicas = stage.node("n2").replicas.values()
    assert sum(replica.raft.is_leader for replica in replicas) < 6

    started = stage.scheduler.now
    while not all(replica.raft.is_leader for replica in replicas):
        assert stage.scheduler.now - started < (GATHER_AFTER + 1) * BALANCE_INTERVAL_S
        stage.batch([Set(b"%d" % i, b"x") for i in range(200)], "n2")
        stage.wait(0.05)


def test_a_node_that_stumbles_again_and_again_is_not_handed_its_groups_each_time() -> None:
    """Each time costs clients two changes of leaders. (A node that stood still for 0.7 s thirty
    times had its groups back thirty times.)"""
    stage = Stage()
    home = stage.leader(0)
    process = stage.cluster.process(home)
    assert process is not None
    lost = 0
    for _ in range(20):
        lost += stage.leader(0) == home
        process.pause()
        stage.wait(0.8)
        process.resume()
        stage.wait(4 * BALANCE_INTERVAL_S)
    assert 2 <= lost <= 6
    stage.until(lambda: stage.cluster.leader(0) == home, (FLAPPING_FOR + 5) * BALANCE_INTERVAL_S)


def test_a_node_that_is_silent_is_not_handed_its_group() -> None:
    """Its connections are open, and it has said a moment ago that it is ready."""
    stage = Stage(groups=1)
    key, home, other = stage.key_of(0), stage.leader(0), stage.followers(0)[0]
    stage.wait(1.5 * BALANCE_INTERVAL_S)
    stage.lead(0, other)
    process = stage.cluster.process(home)
    assert process is not None
    process.pause()
    for _ in range(30):
        result = stage.write(Set(key, b"v"), other, timeout_s=0.2)
        assert result.status in (Status.CREATED, Status.OK)
        stage.wait(0.1)
    process.resume()
    stage.until(lambda: stage.cluster.leader(0) == home, 5 * BALANCE_INTERVAL_S)


def test_an_operator_hears_at_once_that_a_silent_node_cannot_lead() -> None:
    stage = Stage(groups=1)
    leader, silent = stage.leader(0), stage.followers(0)[0]
    process = stage.cluster.process(silent)
    assert process is not None
    process.pause()
    stage.wait(0.5)
    node = stage.node(leader)
    moved = node.transfer(0, silent, node.now() + 5.0)
    assert stage.result(moved, 0.1).status is Status.UNAVAILABLE
    assert stage.result(node.transfer(0, None, node.now() + 5.0)).status is Status.OK
    assert stage.leader(0) not in (leader, silent)
