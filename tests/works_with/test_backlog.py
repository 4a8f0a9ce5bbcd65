"""Tests that job queue libraries can build up, work on, maintain and purge a large backlog.

Each program in ``backlog`` takes the number of jobs as its argument, and checks the results itself.
All limits have the default values for the size of the node.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.clients.runner import command_for
from tests.support.docs.commands import with_cluster_ports
from tests.support.processes.leaders import elections, wait_for_preferred_leaders
from tests.support.repetitions import nightly
from tests.works_with.uses import HERE

PROGRAMS: Final = HERE / "backlog"
TIMEOUT_S: Final = 900.0
MAX_DRAINED_JOBS: Final = 50_000
"""What BullMQ can drain with the smallest pool. The cgroup test covers that case."""


@pytest.fixture
def cluster(name: str, jobs: int) -> Iterator[LocalCluster]:
    # Leaders that follow the clients are transferred, which counts as an election.
    settings = {"leader_placement": "spread"}
    if name == "bullmq.mjs" and jobs > MAX_DRAINED_JOBS:
        settings["max_memory"] = "4gb"
    with LocalCluster(ClusterSpec(port=0, settings=settings)) as cluster:
        cluster.wait_until_ready()
        wait_for_preferred_leaders(cluster)
        yield cluster


@pytest.mark.parametrize(
    ("name", "jobs"),
    [
        *(pytest.param(x.name, 6000, marks=pytest.mark.e2e) for x in sorted(PROGRAMS.glob("*.*"))),
        # On a shared CPU, ``drain`` would exceed ``max_command_time``.
        pytest.param("bullmq.mjs", 100_000, marks=[pytest.mark.nightly, pytest.mark.exclusive]),
        nightly("celery_queue.py", 100_000),
        nightly("dramatiq_queue.py", 20_000),
        nightly("rq_queue.py", 30_000),
        nightly("sidekiq.rb", 100_000),
    ],
)
def test_backlog_can_be_processed_and_purged(
    name: str, jobs: int, cluster: LocalCluster, tmp_path: Path
) -> None:
    program = PROGRAMS / name
    command = command_for(program, with_cluster_ports(cluster, program.read_text()))
    before = elections(cluster)
    subprocess.run([*command, str(jobs)], cwd=tmp_path, check=True, timeout=TIMEOUT_S)
    assert elections(cluster) == before
    assert redis.Redis.from_url(f"redis://{cluster.resp[0]}").info()["evicted_keys"] == 0
