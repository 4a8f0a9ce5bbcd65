"""Tests of the ``raftcache_cluster`` fixture and the examples in docs/develop/testing.md."""

import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pymemcache
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftcache.testing.cluster import Cluster
from tests.support.docs.pages import blocks
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.raftcache(groups=2)]


def connect(url: str, timeout_s: float = 20) -> redis.Redis:
    """Return a client that does not retry."""
    return redis.Redis.from_url(url, socket_timeout=timeout_s, retry=Retry(NoBackoff(), 0))


@pytest.mark.e2e
def test_plugin_examples_run_in_standalone_project(tmp_path: Path) -> None:
    text = "\n".join(block.text for block in blocks("docs/develop/testing.md", "python"))
    (tmp_path / "test_mine.py").write_text(text)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--strict-markers", f"--basetemp={tmp_path}/t"],
        cwd=tmp_path,
        env=os.environ | {"RAFTCACHE_PASSWORD": "the application's password"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert "6 passed" in result.stdout, result.stdout + result.stderr


@pytest.mark.raftcache(password="a/b@c")
def test_cluster_faults_take_effect_and_heal(raftcache_cluster: Cluster) -> None:
    cluster = raftcache_cluster
    assert cluster.leader() == 1
    first = connect(cluster.redis_url, timeout_s=1)
    connect(cluster.redis_url).set("k", "before")
    first.ping()

    cluster.partition()
    assert cluster.leader() != 1
    connect(cluster.redis_url).set("k", "partitioned")
    assert first.ping()
    with pytest.raises(redis.RedisError):
        first.get("k")
    cluster.heal()
    assert connect(cluster.node(1).redis_url).get("k") == b"partitioned"

    first.ping()
    cluster.pause(1)
    with pytest.raises(redis.TimeoutError):
        first.ping()
    assert cluster.leader() != 1
    cluster.heal()

    first.ping()
    cluster.stop(2)
    cluster.kill(1)
    assert '"stopped"' in cluster.log(2) and '"stopped"' not in cluster.log(1)
    with pytest.raises(redis.RedisError):
        first.get("k")
    cluster.start(1)
    assert connect(cluster.redis_url).get("k") == b"partitioned"
    assert urllib.request.urlopen(f"{cluster.http_url}/readyz", timeout=20).status == 200
    memcached = pymemcache.Client(cluster.memcached_address, timeout=20)
    assert memcached.set("login", "default a/b@c", noreply=False)
    assert memcached.get("k") == b"partitioned"
    memcached.close()
    with pytest.raises(ValueError, match="expected 1 to 3"):
        cluster.kill(0)


def test_cluster_reports_unknown_setting() -> None:
    with pytest.raises(RuntimeError, match="max_memmory"), Cluster(1, max_memmory="1gb"):
        pass


def test_cluster_processes_exit_when_test_is_killed(tmp_path: Path) -> None:
    program = f"""
import pathlib, time
from raftcache.testing.cluster import Cluster
with Cluster(2, directory=pathlib.Path({str(tmp_path)!r})) as cluster:
    cluster.pause(1)
    print(flush=True)
    time.sleep(120)
"""
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE) as test:
        assert test.stdout is not None and test.stdout.readline()
        children = Path(f"/proc/{test.pid}/task/{test.pid}/children").read_text().split()
        test.send_signal(signal.SIGKILL)
    assert len(children) == 3
    wait_until(
        lambda: not any(map(is_running, children)), "the nodes and the relay process to exit"
    )


def is_running(pid: str) -> bool:
    try:
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
