"""One cluster for the commands of all pages."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import redis

from raftcache.testing.local_cluster import Cluster, Plan


@pytest.fixture(scope="package")
def running() -> Iterator[Cluster]:
    """Three nodes, as ``make demo`` starts them."""
    with Cluster(Plan(port=0, memory=True)) as cluster:
        yield cluster


@pytest.fixture
def cluster(running: Cluster) -> Cluster:
    """The same, with all nodes up and without keys, whatever an earlier page did."""
    for position, node in enumerate(running.nodes):
        if node.ended is not None:
            running.restart(position)
    running.wait_until_ready()
    host, port = running.resp[0].split(":")
    redis.Redis(host, int(port)).flushall()
    return running
