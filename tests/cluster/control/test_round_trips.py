"""A slow node stops leading, and equal nodes keep their groups."""

from collections.abc import Callable
from itertools import combinations

import pytest

from raftcache.cluster.control import health, round_trips
from tests.support.cluster.slowness import delay, lose, pause, throttle
from tests.support.cluster.stage import Stage

Fault = Callable[[Stage, str], None]


def slow(stage: Stage) -> set[str]:
    return {name for name, node in stage.cluster.nodes.items() if node.health.slow}


def terms(stage: Stage) -> list[int]:
    groups = map(stage.cluster.replicas, range(stage.cluster.groups))
    return [max(x.raft.log.term for _, x in replicas) for replicas in groups]


def await_handover(stage: Stage, *nodes: str, limit_s: float = 6) -> None:
    groups = range(stage.cluster.groups)
    others = {*stage.cluster.names} - {*nodes}
    stage.until(lambda: {*map(stage.cluster.leader, groups)} <= others, limit_s)


def assert_stable(stage: Stage, seconds: int, *slow_nodes: str) -> None:
    before = terms(stage)
    for _ in range(seconds):
        stage.wait(1)
        assert (slow(stage), terms(stage)) == ({*slow_nodes}, before)


def settled(**options: object) -> Stage:
    stage = Stage(durable=False, **options)  # type: ignore[arg-type]
    stage.wait(5)
    return stage


@pytest.mark.slow
@pytest.mark.parametrize("fault", [delay, lose, pause])
@pytest.mark.parametrize(("size", "placement"), [(3, "follow"), (3, "spread"), (7, "follow")])
def test_slow_leader_hands_over(fault: Fault, size: int, placement: str) -> None:
    stage = settled(size=size, groups=4, replication=3, leader_placement=placement)
    fault(stage, leader := stage.leader(0))
    await_handover(stage, leader, limit_s=9 if fault is lose else 5)
    stage.wait(4)
    assert_stable(stage, 25, leader)


@pytest.mark.slow
@pytest.mark.parametrize("phase", range(20))
def test_pausing_leader_hands_over_at_any_phase(phase: int) -> None:
    stage = settled(groups=1)
    stage.wait(phase / 20)
    pause(stage, leader := stage.leader(0))
    await_handover(stage, leader)


def test_distant_node_is_slow_but_healthy() -> None:
    stage = settled()
    delay(stage, distant := stage.leader(0))
    await_handover(stage, distant)
    stage.wait(2)
    for node in stage.cluster.nodes.values():
        members = node.status().members
        assert [x.id for x in members if x.slow] == [distant]
        assert not any(x.degraded for x in members)
        assert node.not_ready_reason() is node.problems.stop_verdict().reason is None


def test_cluster_clients_are_not_sent_to_a_slow_node() -> None:
    stage = settled(leader_placement="follow")
    delay(stage, distant := str(stage.node().balancer.advertised_leader(1)))
    stage.wait(6)
    assert distant not in {x.balancer.advertised_leader(1) for x in stage.cluster.nodes.values()}


@pytest.mark.slow
@pytest.mark.parametrize("dead", [False, True], ids=["slow", "dead"])
def test_leader_of_five_hands_over_beside_another_faulty_node(dead: bool) -> None:
    stage = settled(size=5, replication=5)
    first, second = stage.leader(0), stage.leader(1)
    delay(stage, first)
    delay(stage, second)
    if dead:
        stage.cluster.crash(second, power=False)
    await_handover(stage, first, second)
    assert_stable(stage, 25, *{first, second} & {*stage.cluster.nodes})


@pytest.mark.slow
def test_distant_node_stays_slow_while_a_near_node_restarts() -> None:
    stage = Stage(groups=1, election_timeout=1.0)
    delay(stage, distant := stage.leader(0))
    stage.wait(15)
    stage.cluster.crash(near := stage.leader(0), power=False)
    stage.wait(6)
    assert stage.leader(0) != distant
    assert_stable(stage, 40, distant)
    stage.cluster.start(near)
    assert_stable(stage, 40, distant)


@pytest.mark.slow
def test_leadership_returns_after_each_of_several_faults() -> None:
    stage = settled(groups=4)
    leaders = [*map(stage.leader, range(4))]
    for name in stage.cluster.names:
        delay(stage, name)
        await_handover(stage, name, limit_s=8)
        stage.wait(10)
        stage.cluster.network.heal()
        stage.wait(30)
        assert [*map(stage.leader, range(4))] == leaders


@pytest.mark.slow
@pytest.mark.parametrize(
    "round_trips_s", [(0.2,), (0.2, 0.2, 0.2), (0.2, 0.14, 0.07), (0.2, 0, 0), (0.05, 0.05, 0)]
)
def test_comparable_distances_make_no_node_slow(round_trips_s: tuple[float, ...]) -> None:
    stage = settled(size=max(2, len(round_trips_s)), election_timeout=1.0)
    for link, seconds in zip(combinations(stage.cluster.names, 2), round_trips_s, strict=True):
        delay(stage, *link, round_trip_s=seconds)
    assert_stable(stage, 20)
    stage.cluster.network.heal()
    assert_stable(stage, 10)


@pytest.mark.slow
def test_distance_near_the_limit_moves_leaders_once() -> None:
    stage = settled()
    delay(stage, distant := stage.leader(0), round_trip_s=0.09)
    await_handover(stage, distant)
    delay(stage, distant, round_trip_s=0.06)
    assert_stable(stage, 40, distant)


@pytest.mark.slow
def test_loss_on_all_links_makes_no_node_slow() -> None:
    stage = settled(groups=1, election_timeout=2.0)
    for loss in 0.05, 0.02, 0.01:
        stage.cluster.network.loss = loss
        assert_stable(stage, 100)


def test_pauses_of_all_nodes_make_none_slow() -> None:
    stage = settled(election_timeout=1.0)
    for name in stage.cluster.names:
        pause(stage, name)
        stage.wait(0.3)
    assert_stable(stage, 15)


def test_long_commands_make_no_node_slow() -> None:
    stage = settled()
    stage.node().health._cpu_time = lambda: stage.scheduler.now
    pause(stage, "n1")
    assert_stable(stage, 10)


def test_single_pause_only_starts_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(round_trips, "HISTORY_INTERVALS", 8)
    stage = settled(groups=1)
    meters = [node.health.round_trips for node in stage.cluster.nodes.values()]
    assert not any(x.suspecting for x in meters)
    process = stage.cluster.process(stage.followers(0)[0])
    assert process
    process.pause()
    stage.scheduler.call_later(3, process.resume)
    assert_stable(stage, 5)
    assert all(x.suspecting for x in meters)
    assert_stable(stage, 12)
    assert not any(x.suspecting for x in meters)


@pytest.mark.slow
def test_leadership_settles_if_leading_slows_every_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "PROBATION_S", 30)
    stage = settled(groups=1)
    (before,) = terms(stage)
    for _ in range(150):
        stage.cluster.network.heal()
        delay(stage, stage.leader(0))
        stage.wait(1)
    assert terms(stage) == [before + 2]


@pytest.mark.slow
def test_distant_leader_does_not_prolong_probation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "PROBATION_S", 30)
    stage = settled(groups=1, election_timeout=1.0)
    delay(stage, distant := stage.followers(0)[0])
    stage.wait(5)
    near = [x for x in stage.cluster.names if x != distant]
    throttle(stage, lambda: {stage.leader(0)} & {*near}, 12)
    assert stage.leader(0) == distant
    await_handover(stage, distant, limit_s=40)


@pytest.mark.slow
def test_nodes_on_probation_relieve_a_leader_that_becomes_slow_later() -> None:
    stage = settled(groups=1)
    throttle(stage, lambda: [stage.leader(0)], 12)
    stage.wait(health.DEGRADED_S + health.EPISODE_GAP_S + 10)
    assert all(stage.node(name).health.speed < 1 for name in stage.followers(0))
    delay(stage, leader := stage.leader(0))
    await_handover(stage, leader, limit_s=8)
