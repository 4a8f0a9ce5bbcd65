"""A degraded node stops leading, without making leadership oscillate."""

import pytest

from raftcache.cluster.control import health
from tests.support.cluster.slowness import throttle
from tests.support.cluster.stage import Stage

NODES = ("n1", "n2", "n3")


def use_cpu(stage: Stage, share: float) -> None:
    for name in NODES:
        stage.node(name).health._cpu_time = lambda: share * stage.scheduler.now
    stage.wait(1)


def degraded(stage: Stage, observer: str) -> dict[str, str]:
    return {x.id: x.degraded for x in stage.node(observer).overviews.overview().nodes if x.degraded}


def term(stage: Stage) -> int:
    return stage.node("n1").replicas[0].raft.log.term


def test_starved_node_leads_again_only_after_probation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "DEGRADED_S", 2)
    monkeypatch.setattr(health, "PROBATION_S", 10)
    stage = Stage(groups=1)
    starved = stage.leader(0)
    throttle(stage, lambda: [starved], 6)
    assert stage.leader(0) != starved
    assert degraded(stage, stage.leader(0)) == {starved: "starved of CPU"}
    stage.wait(5)
    assert stage.leader(0) != starved
    assert not degraded(stage, starved)
    stage.until(lambda: stage.cluster.leader(0) == starved)


def test_node_with_hung_disk_stops_leading() -> None:
    stage = Stage(groups=1, durable=True)
    hung = stage.leader(0)
    stage.cluster.disks[hung].sync_seconds = (1000, 1000)
    for _ in range(12):
        assert stage.set(b"key", b"value", hung).version
        stage.wait(0.5)
    assert stage.leader(0) != hung
    assert degraded(stage, stage.leader(0)) == {hung: "disk is unresponsive"}


def test_busy_node_is_not_degraded() -> None:
    stage = Stage(groups=1)
    use_cpu(stage, 1.0)
    throttle(stage, lambda: NODES[:1], 6)
    assert not degraded(stage, "n1")


def test_leadership_stays_if_all_nodes_are_starved() -> None:
    stage = Stage(groups=1)
    use_cpu(stage, 0.05)
    before = term(stage)
    throttle(stage, lambda: NODES, 10)
    assert (*degraded(stage, "n1"),) == NODES
    assert term(stage) == before


def test_leadership_settles_if_leading_starves_every_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "DEGRADED_S", 2)
    stage = Stage(groups=1)
    use_cpu(stage, 0.05)
    before = term(stage)
    throttle(stage, lambda: filter(None, [stage.cluster.leader(0)]), 40)
    assert 2 <= term(stage) - before <= 4


@pytest.mark.slow
def test_leadership_stays_if_all_disks_are_slow() -> None:
    stage = Stage(groups=1, durable=True)
    for disk in stage.cluster.disks.values():
        disk.sync_seconds = (0.25, 1.0)
    before = term(stage)
    leader = stage.leader(0)
    seen = set[str]()
    for _ in range(60):
        assert stage.set(b"key", b"value", leader).version
        seen.update(degraded(stage, leader))
    assert leader in seen
    assert term(stage) == before


@pytest.mark.slow
@pytest.mark.parametrize(("quota", "moves"), [(0.05, False), (0.2, True)])
def test_starved_leader_hands_over_only_to_a_larger_quota(quota: float, moves: bool) -> None:
    stage = Stage(groups=1)
    use_cpu(stage, 0.05)
    for name in NODES:
        stage.node(name).runtime.cpu_quota = lambda: quota
    stage.wait(5)
    raft = stage.node(leader := stage.leader(0)).replicas[0].raft
    term = raft.log.term
    throttle(stage, lambda: [leader], 10)
    stage.wait(2 * health.DEGRADED_S)
    assert (raft.log.term > term) == moves
