"""Tests of what an idle node does, and of what wakes it."""

from unittest.mock import patch

from raftcache.cluster.dispatch import CONTROL_INTERVAL_S, SETTLE_S
from tests.support.cluster.stage import Stage


def idle_stage(groups: int) -> Stage:
    stage = Stage(durable=False, groups=groups, leader_placement="spread", state_check_interval=0)
    stage.wait(2.5 * SETTLE_S)
    return stage


def test_idle_groups_share_frames_and_are_rarely_polled() -> None:
    stage = idle_stage(8)
    replica = stage.node().replicas[1]
    link = stage.node().peers._links["n2"]
    with (
        patch.object(replica, "on_timer", wraps=replica.on_timer) as polls,
        patch.object(link, "write_messages", wraps=link.write_messages) as frames,
    ):
        stage.wait(1.0)
    assert 0 < polls.call_count <= 1 / CONTROL_INTERVAL_S + 1
    assert 0 < frames.call_count <= 1 / stage.node().settings.heartbeat_interval + 6


def test_idle_group_expires_keys_between_polls() -> None:
    stage = idle_stage(1)
    cache = stage.node(stage.followers(0)[0]).replicas[0].machine.cache
    for _ in range(2):
        stage.set(b"key", b"value", ttl_ms=600)
        stage.until(lambda: len(cache) == 1, 0.1)
        stage.until(lambda: len(cache) == 0, 0.7)


def test_idle_follower_resumes_its_timer_before_the_election_timeout() -> None:
    stage = idle_stage(1)
    follower = stage.node(stage.followers(0)[0])
    assert follower.replica_manager.idle
    stage.isolate(stage.leader(0))
    stage.until(
        lambda: not follower.replica_manager.idle, 3.2 * follower.settings.heartbeat_interval
    )
