"""All nodes report the same cluster time, regardless of their system clocks."""

import pytest

from jepsen_like.simulation.env.process import START_TIME
from raftcache.cache.engine.state_machine import CLOCK_ORIGIN_SLACK_MS
from raftcache.cache.ops import Set
from raftcache.cluster.metadata.clock import SLEW_RATE
from tests.support.cluster.busy import also_busy, also_busy_nightly
from tests.support.cluster.stage import Stage

TOLERANCE_S = 0.1


def time_offsets(stage: Stage) -> list[float]:
    """Return each node's offset from the true time, in seconds."""
    return [node.wall() - START_TIME - stage.scheduler.now for node in stage.cluster.nodes.values()]


def jump(stage: Stage, name: str, seconds: float) -> None:
    stage.cluster.step_clock(name, seconds)


@also_busy_nightly
@pytest.mark.slow
@pytest.mark.parametrize("seconds", [-7200.0, 30.0, 7200.0])
@pytest.mark.parametrize("name", ["n1", "n2"])
def test_cluster_time_ignores_single_wrong_clock(name: str, seconds: float) -> None:
    stage = Stage(groups=3)
    jump(stage, name, seconds)
    for leader in ("n1", "n2", "n3"):
        stage.lead(0, leader)
        stage.wait(3.0)
        assert time_offsets(stage) == pytest.approx([0.0] * 3, abs=TOLERANCE_S)
    errors = {name: node.status().clock_error_s for name, node in stage.cluster.nodes.items()}
    assert errors.pop(name) == pytest.approx(seconds, abs=TOLERANCE_S)
    assert [*errors.values()] == pytest.approx([0.0] * 2, abs=TOLERANCE_S)


@also_busy
@pytest.mark.parametrize("name", ["n1", "n2", "n3"])
def test_cluster_time_ignores_clock_wrong_since_bootstrap(name: str) -> None:
    stage = Stage(groups=3, wall_errors={name: 7200.0})
    assert time_offsets(stage) == pytest.approx([0.0] * 3, abs=TOLERANCE_S)
    at_ms = int((START_TIME + stage.scheduler.now + 60) * 1000)
    for group in range(3):
        key = stage.key_of(group)
        stage.write(Set(key, b"v", at_ms=at_ms))
        assert 59_000 < stage.read(key).ttl_ms <= 60_000


class UnreadyStage(Stage):
    """A cluster that accepts requests before its nodes are ready."""

    def ready(self) -> bool:
        return len(self.cluster.nodes) == len(self.cluster.names)


@also_busy_nightly
@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3, 5])
def test_expiration_time_is_accurate_from_first_write(size: int) -> None:
    for group in range(size):
        stage = UnreadyStage(size=size, groups=size, replication=min(size, 3))
        key = stage.key_of(group)
        at_ms = int((START_TIME + stage.scheduler.now + 5) * 1000)
        assert (
            4000 < stage.write(Set(key, b"v", at_ms=at_ms)).ttl_ms <= 5000 + CLOCK_ORIGIN_SLACK_MS
        )


@also_busy_nightly
def test_cluster_time_agrees_on_nodes_without_group_0() -> None:
    stage = Stage(size=5, groups=5, replication=3)
    for name in stage.cluster.names:
        jump(stage, name, 50.0 if name in stage.cluster.names[:2] else 0.0)
    stage.wait(5.0)
    times = time_offsets(stage)
    assert max(times) - min(times) < TOLERANCE_S


@also_busy_nightly
@pytest.mark.slow
def test_cluster_time_slews_when_majority_steps_back() -> None:
    stage = Stage()
    for name in ("n1", "n2"):
        jump(stage, name, -3.0)
    last = 0.0
    started = stage.scheduler.now
    while min(map(abs, time_offsets(stage))) < 2.9:
        stage.wait(0.05)
        for node in stage.cluster.nodes.values():
            assert node.wall() >= last - TOLERANCE_S
            last = max(last, node.wall())
    assert stage.scheduler.now - started >= 2.8 / SLEW_RATE


@also_busy
def test_cluster_time_steps_when_majority_is_far_ahead() -> None:
    """This happens, for example, after all machines were suspended."""
    stage = Stage()
    for name in ("n1", "n2", "n3"):
        jump(stage, name, 30_000.0)
    stage.wait(1.5)
    assert time_offsets(stage) == pytest.approx([30_000.0] * 3, abs=TOLERANCE_S)


@also_busy
def test_cluster_time_resumes_from_log_after_full_restart() -> None:
    stage = Stage()
    stage.set(b"k", b"v")
    before = max(node.wall() for node in stage.cluster.nodes.values())
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
        stage.cluster.wall_offsets[name] = -500.0
    stage.cluster.start_all()
    stage.until(stage.ready)
    assert min(node.wall() for node in stage.cluster.nodes.values()) >= before - TOLERANCE_S


@also_busy
def test_cluster_time_is_accurate_after_short_outage() -> None:
    stage = Stage()
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
    stage.wait(0.7)
    stage.cluster.start_all()
    stage.until(stage.ready)
    assert time_offsets(stage) == pytest.approx([0.0] * 3, abs=TOLERANCE_S)


@also_busy
def test_expiration_time_is_accurate_after_full_outage() -> None:
    """The logged time lags by the whole outage, so a new leader first waits for the cluster
    time.
    """
    stage = Stage(groups=3)
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
    stage.wait(40.0)
    stage.cluster.start_all()
    stage.until(lambda: len(stage.cluster.nodes) == len(stage.cluster.names))
    for group in range(3):
        at_s = START_TIME + stage.scheduler.now + 60
        written = stage.write(Set(stage.key_of(group), b"v", at_ms=int(1000 * at_s)))
        remaining_s = at_s - START_TIME - stage.scheduler.now
        assert written.ttl_ms / 1000 == pytest.approx(remaining_s, abs=TOLERANCE_S)


@also_busy
def test_absolute_expiration_survives_a_leader_that_was_replaying_its_log() -> None:
    stage = Stage(groups=1)
    stage.wait(30)
    stage.set(b"advances the clock", b"")
    stage.wait(0.5)
    leader = stage.leader(0)
    followers = stage.followers(0)
    stage.cluster.crash(leader, power=True)
    stage.wait(0.01)
    replicas = [stage.node(name).replicas[0] for name in followers]
    for replica in replicas:
        replica.clock.sync(replica.raft.log.term + 1, 1)
    at_ms = stage.node(followers[0]).clock.now_us() // 1000 + 20_000
    stage.set(b"key", b"value", followers[0], at_ms=at_ms)
    assert stage.read(b"key", followers[0]).value == b"value"
