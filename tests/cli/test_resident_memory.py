"""The bound on resident memory that a node process reports, in virtual time."""

from unittest.mock import Mock

import pytest

from raftcache.cli import process
from raftcache.cluster.replica.container import ContainerGuard, ContainerLimits
from raftcache.compat.redis.server.replies import OK
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

MB = 1024 * 1024


def test_resident_bound_follows_maxmemory() -> None:
    stage = Stage(durable=False, groups=2, max_memory=512 * MB)
    client = Client(stage, "n1")
    resident = process.ResidentMemory(stage.node("n1").settings, stage.node("n1"))
    for limit_mb, bound_mb in ((1, 512), (900, 1372), (0, 512)):
        assert client.pipeline(("CONFIG", "SET", "maxmemory", str(limit_mb * MB))) == [OK]
        assert resident.measure()[1] // MB == bound_mb


def test_resident_bound_exceeds_a_small_max_memory() -> None:
    node = Stage(durable=False, groups=1, max_memory=240 * MB).node("n1")
    assert process.ResidentMemory(node.settings, node).measure()[1] // MB == 452


def test_resident_bound_stays_within_a_small_container() -> None:
    node = Stage(durable=False, groups=1, max_memory=240 * MB, cgroup_limit=256 * MB).node("n1")
    assert process.ResidentMemory(node.settings, node).measure()[1] == 256 * MB


def test_lowered_limit_is_a_problem_until_the_capacity_fits():
    stage = Stage(durable=False, groups=1, max_memory=1024 * MB, cgroup_limit=1024 * MB)
    node = stage.node("n1")
    limits = [ContainerLimits(1024 * MB, 1024 * MB)]
    node.container.follow(lambda: limits[-1])

    def problems():
        stage.wait(5)
        return [each for each in node.problems.status().problems if each.code == "limit-lowered"]

    assert not problems()
    limits.append(ContainerLimits(512 * MB, 1024 * MB))
    (problem,) = problems()
    assert problem.unhealthy and "512 MB" in problem.message and "142 MB" in problem.message
    assert process.ResidentMemory(node.settings, node).measure()[1] == 512 * MB
    assert Client(stage, "n1").pipeline(("CONFIG", "SET", "maxmemory", "142mb")) == [OK]
    assert not problems()


@pytest.mark.parametrize(
    ("hard_mb", "resident_mb", "exits"), [(512, 480, False), (512, 500, True), (0, 900, False)]
)
def test_node_exits_only_just_before_it_would_be_killed(hard_mb, resident_mb, exits):
    runtime = Mock()
    settings = Stage(durable=False, groups=1, cgroup_limit=512 * MB).node("n1").settings
    guard = ContainerGuard(runtime, settings, lambda: 400 * MB, lambda: resident_mb * MB)
    guard.follow(lambda: ContainerLimits(512 * MB, hard_mb * MB))
    guard.check()
    assert runtime.abort.called == exits
