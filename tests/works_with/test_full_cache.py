"""Tests that with default settings a full cache evicts no jobs of the supported queue libraries.

With the argument ``enqueue``, a program in ``full_cache`` enqueues jobs 0 to 9 and schedules jobs
10 to 19. With ``work``, it runs a worker. Job 0 fails once and is retried later. Every other job
creates the file ``active``, waits for the file ``filled``, and appends its number to ``done``.
"""

import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients.runner import command_for
from tests.support.docs.commands import with_cluster_ports
from tests.works_with.uses import HERE

JOBS: Final = 20
MAXMEMORY: Final = 6 * 2**20
PAGE_BYTES: Final = 4096
TIMEOUT_S: Final = 90.0


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(ClusterSpec(port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


def wait_for(condition: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)
    return condition()


def fill(client: redis.Redis) -> None:
    """Write twice the cache's capacity, half of it with a TTL."""
    pages = client.pipeline(transaction=False)
    for number in range(2 * MAXMEMORY // PAGE_BYTES):
        pages.set(f"page:{number}", bytes(PAGE_BYTES), ex=3600 if number % 2 else None)
    assert all(pages.execute())
    assert not client.exists(*(f"page:{number}" for number in range(100)))


@pytest.mark.nightly
@pytest.mark.parametrize("name", sorted(path.name for path in HERE.glob("full_cache/*.*")))
def test_full_cache_runs_every_job(name: str, cluster: LocalCluster, tmp_path: Path) -> None:
    client = redis.Redis.from_url(f"redis://{cluster.resp[0]}")
    client.flushall()
    client.config_set("maxmemory", MAXMEMORY)
    program = HERE / "full_cache" / name
    command = command_for(program, with_cluster_ports(cluster, program.read_text()))
    done = tmp_path / "done"
    done.touch()
    subprocess.run([*command, "enqueue"], cwd=tmp_path, check=True, timeout=TIMEOUT_S)
    worker = subprocess.Popen([*command, "work"], cwd=tmp_path, process_group=0)
    try:
        assert wait_for((tmp_path / "active").exists)
        fill(client)
        (tmp_path / "filled").touch()
        wait_for(lambda: len(set(done.read_text().split())) == JOBS)
        assert {*map(int, done.read_text().split())} == set(range(JOBS))
    finally:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
