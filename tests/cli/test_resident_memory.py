"""The bound on resident memory that a node process reports, in virtual time."""

from __future__ import annotations

from raftcache.cli import process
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
