"""Changing the eviction policy at runtime."""

from raftcache.cache.ops import ConfigOverride, Status
from tests.support.cluster.stage import Stage


def test_policy_override_survives_leader_change(stage: Stage) -> None:
    follower, other = stage.followers(0)
    assert stage.submit(ConfigOverride(policy="cache-s3fifo"), 0, via=follower).status is Status.OK
    stage.lead(0, other)
    stage.wait(1.0)
    machines = [stage.node(name).replicas[0].machine for name in stage.cluster.names]
    assert {machine.settings.policy for machine in machines} == {"cache-s3fifo"}
    assert {group.policy for group in stage.node().status().groups} == {"cache-s3fifo", "cache-lru"}
