"""Client-visible behavior when disks are full."""

import pytest

from raftcache.cache.ops import Idempotent, Incr, Set, Status
from raftcache.raft.group import MAX_READ_LAG
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.cluster.writes import fill


def test_full_disks_reject_writes_immediately_and_serve_reads(
    stage: Stage,
) -> None:
    acknowledged = fill(stage, *stage.cluster.names)
    key = stage.key_of(0, 50)
    for via in stage.cluster.names:
        started = stage.scheduler.now
        assert stage.set(key, b"x", via).status is Status.STORAGE_FULL
        once = Idempotent(b"session", 1, Incr(key))
        assert stage.write(once, via).status is Status.STORAGE_FULL
        assert [r.status for r in stage.batch([Set(key, b"x")], via)] == [Status.STORAGE_FULL]
        assert stage.scheduler.now - started < 0.1
        for acknowledged_key, value in acknowledged.items():
            assert stage.read(acknowledged_key, via).value == value
        assert stage.read(key, via).status is Status.NOT_FOUND


@also_busy
@pytest.mark.parametrize("graceful", [False, True])
@pytest.mark.parametrize("large", [False, True])
def test_full_disks_serve_reads_after_election(stage: Stage, large: bool, graceful: bool) -> None:
    cluster = stage.cluster
    key = stage.key_of(0, 50)
    stage.set(key, b"kept")
    if large:
        for disk in cluster.disks.values():
            disk.free_bytes = 0
        status = stage.set(stage.key_of(0), bytes(cluster._segment_bytes)).status
        # Another client's write may have filled the disks first.
        assert status is Status.UNKNOWN or (stage.loads and status is Status.STORAGE_FULL)
    else:
        fill(stage, *cluster.names)
    leader = stage.leader(0)
    if graceful:
        cluster.stop(leader, 2.0, cluster.start)
    else:
        committed = stage.node(leader).replicas[0].raft.commit_index
        cluster.crash(leader, power=False)
        stage.wait(1.0)
        if any(replica.raft.log.durable_index < committed for _, replica in cluster.replicas(0)):
            assert stage.loads
            cluster.start(leader)  # without it, no majority can store the committed entries
    stage.wait(5.0)
    assert {stage.read(key, via).value for via in cluster.nodes} == {b"kept"}
    for disk in cluster.disks.values():
        disk.free_bytes = None


def test_writes_resume_within_a_second_after_space_is_freed(stage: Stage) -> None:
    acknowledged = fill(stage, *stage.cluster.names)
    for name in stage.cluster.names:
        stage.cluster.disks[name].free_bytes = None
    stage.wait(1.0)
    for via in stage.cluster.names:
        assert stage.set(b"key", b"after", via).status in (Status.OK, Status.CREATED)
    for key, value in acknowledged.items():
        assert stage.read(key).value == value


def test_one_full_disk_rejects_no_writes(stage: Stage) -> None:
    """The node gives up its leaderships, and the other nodes form a majority."""
    leader = stage.leader(0)
    stage.cluster.disks[leader].free_bytes = 0
    raft = stage.node(leader).replicas[0].raft
    for i in range(3000):
        if not raft.log.disk_writable:
            break
        result = stage.set(stage.key_of(0, i % 20), b"%d" % i * 2000)
        assert result.status in (Status.OK, Status.CREATED)
    assert not raft.log.disk_writable
    for via in stage.cluster.names:
        assert stage.set(stage.key_of(0), b"x", via).status in (Status.OK, Status.CREATED)
    stage.wait(5.0)
    assert not raft.is_leader, "the balancer must not transfer leadership back"
    assert not stage.node(leader).status().groups[0].disk_writable


@also_busy
def test_full_disks_fail_read_of_expired_key(
    stage: Stage,
) -> None:
    """The key is no longer live, but reporting it as missing is unsafe until its expiration is
    logged.
    """
    key = stage.key_of(0, 100)
    stage.set(key, b"x", ttl_ms=10_000)
    fill(stage, *stage.cluster.names)
    assert stage.read(key).value == b"x"
    stage.wait(11.0)
    assert stage.read(key).status is Status.STORAGE_FULL
    for name in stage.cluster.names:
        stage.cluster.disks[name].free_bytes = None
    stage.wait(1.0)
    assert stage.read(key).status is Status.NOT_FOUND


def test_follower_that_cannot_store_a_snapshot_forwards_reads(stage: Stage) -> None:
    """It lags by only a few entries, but will not receive them."""
    key = stage.key_of(0)
    leader = stage.leader(0)
    follower = stage.followers(0)[0]
    raft = stage.node(follower).replicas[0].raft
    stage.isolate(follower)
    stage.cluster.disks[follower].free_bytes = 0
    for number in range(MAX_READ_LAG // 2):
        value = b"%d" % number * 100_000
        assert stage.set(key, value, leader).status in (Status.OK, Status.CREATED)
    stage.wait(1.0)
    stage.cluster.network.heal()
    stage.wait(3.0)
    assert raft.log.last_index < stage.node(leader).raft_logs[0].first_index
    assert raft.lag <= MAX_READ_LAG
    assert stage.read(key, follower).value == value
