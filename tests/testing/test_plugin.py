"""The fixture ``raftcache_cluster``: its faults are real, and docs/testing.md runs."""

from __future__ import annotations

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
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.raftcache(groups=2)]


def connect(url: str, timeout_s: float = 20) -> redis.Redis:
    """A client that repeats nothing."""
    return redis.Redis.from_url(url, socket_timeout=timeout_s, retry=Retry(NoBackoff(), 0))


def test_the_page_runs_in_a_project_that_has_only_installed_raftcache(tmp_path: Path) -> None:
    text = "\n".join(block.text for block in blocks("docs/testing.md", "python"))
    (tmp_path / "test_mine.py").write_text(text)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--strict-markers", f"--basetemp={tmp_path}/t"],
        cwd=tmp_path,
        env=os.environ | {"RAFTCACHE_PASSWORD": "of the program's own cluster"},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert "5 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.raftcache(password="a/b@c")
def test_each_fault_is_what_it_says_and_heals(raftcache_cluster: Cluster) -> None:
    cluster = raftcache_cluster
    assert cluster.leader() == 1
    first = connect(cluster.redis_url, timeout_s=1)
    connect(cluster.redis_url).set("k", "before")
    first.ping()

    cluster.partition()
    assert cluster.leader() != 1
    connect(cluster.redis_url).set("k", "cut off")
    assert first.ping()
    with pytest.raises(redis.RedisError):
        first.get("k")
    cluster.heal()
    assert connect(cluster.node(1).redis_url).get("k") == b"cut off"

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
    assert connect(cluster.redis_url).get("k") == b"cut off"
    assert urllib.request.urlopen(f"{cluster.http_url}/readyz", timeout=20).status == 200
    memcached = pymemcache.Client(cluster.memcached_address, timeout=20)
    assert memcached.set("login", "default a/b@c", noreply=False)
    assert memcached.get("k") == b"cut off"
    with pytest.raises(ValueError, match="they are 1 to 3"):
        cluster.kill(0)


def test_a_wrong_setting_is_named() -> None:
    with pytest.raises(RuntimeError, match="max_memmory"), Cluster(1, max_memmory="1gb"):
        pass


def test_nothing_outlives_a_test_that_is_killed(tmp_path: Path) -> None:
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
    until(lambda: not any(map(runs, children)), "the nodes and the relays have ended")


def runs(pid: str) -> bool:
    try:
        return "zombie" not in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False
