"""Moving a full node to a smaller container."""

import os
import signal
from pathlib import Path

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


def restart(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, limit_mb: int) -> None:
    """Restart the node as if its container had this memory limit."""
    node = cluster.nodes[0]
    if node.exit_reason is None:
        os.kill(node.process.pid, signal.SIGTERM)
        wait_until(lambda: node.exit_reason, "the node has stopped")
    hooks = cluster.directory / f"container-{limit_mb}"
    hooks.mkdir(exist_ok=True)
    (hooks / "sitecustomize.py").write_text(
        "from raftcache.runtime import process\n"
        f"process.cgroup_limit_bytes = lambda **_: {limit_mb} * 2**20\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(hooks))
    cluster.restart(0)


def test_node_exits_with_a_remedy_that_lets_it_shrink(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"max_memory": "512mb"}
    spec = ClusterSpec(1, 2, port=0, resp_port=0, directory=tmp_path, settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        url = f"redis://{cluster.resp[0]}"
        with redis.Redis.from_url(url, socket_timeout=60) as client:
            for number in range(2500):
                client.set(f"key:{number}", bytes(100_000))

        restart(cluster, monkeypatch, 200)
        wait_until(lambda: cluster.nodes[0].exit_reason, "the node has exited")
        assert "first run CONFIG SET maxmemory 40mb" in cluster.nodes[0].log.read_text()

        restart(cluster, monkeypatch, 512)
        cluster.wait_until_ready()
        with redis.Redis.from_url(url, socket_timeout=60) as client:
            client.config_set("maxmemory", "40mb")

        restart(cluster, monkeypatch, 200)
        cluster.wait_until_ready()
        with redis.Redis.from_url(url, socket_timeout=60) as client:
            assert 370 < client.dbsize() < 430
            assert client.exists("key:2499")
