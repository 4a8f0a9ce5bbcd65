"""TTLs and the cluster time on real processes."""

import time
from pathlib import Path

import pytest
import redis

from jepsen_like.live.system import FaultKind
from jepsen_like.live.systems.machine_faults import MachineFaults
from raftcache.testing.cluster import Cluster
from tests.support.cluster.clocks import DAY_S

TTL_S = 1000


@pytest.mark.e2e
def test_ttl_counts_idle_time_and_outages() -> None:
    with Cluster(replication=3) as cluster:
        for down, idle_s, down_s in (((1, 2, 3), 3, 0), ((1, 2, 3), 0, 3), ((1, 2), 0, 3)):
            with redis.Redis.from_url(cluster.redis_url) as client:
                client.set("session", "alice", px=3100)
                sent_at = time.monotonic()
                client.set("long", "v", ex=TTL_S)
                written_at = time.monotonic()
            time.sleep(idle_s)
            cluster.kill(*down)
            time.sleep(down_s)
            cluster.start(*down)
            time.sleep(max(0, written_at + 4.1 - time.monotonic()))
            with redis.Redis.from_url(cluster.node(1).redis_url) as client:
                assert client.get("session") is None
                min_age_s = time.monotonic() - written_at
                counted_s = TTL_S - client.pttl("long") / 1000
                assert min_age_s - 1 < counted_s < time.monotonic() - sent_at + 0.01


@pytest.mark.nightly
def test_cluster_time_returns_after_excursion(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults = MachineFaults(["all"], durable=True, small_disks=False)
    if reason := faults.unsupported.get(FaultKind.CLOCK):
        pytest.skip(reason)
    faults.prepare(tmp_path, {})
    for name, value in faults.environment("all").items():
        monkeypatch.setenv(name, value)
    with (
        Cluster(replication=3, max_idempotency_keys=4) as cluster,
        redis.Redis.from_url(cluster.redis_url) as resp,
        cluster.client() as client,
    ):
        resp.set("long", "v", ex=TTL_S)
        for step, error_s in enumerate((DAY_S, 0)):
            faults.shift("all", error_s)
            deadline = time.monotonic() + 90
            while abs(resp.time()[0] - time.time() - error_s) > 2:
                assert time.monotonic() < deadline
                time.sleep(0.5)
            for count in range(20 * step, 20 * step + 20, 2):
                with cluster.client() as new:  # displaces an idempotency record
                    assert (new.incr("count"), client.incr("count")) == (count + 1, count + 2)
        resp.set("session", "alice", exat=int(time.time()) + 3600)
        assert resp.mget("session", "long") == [b"alice", b"v"]
