"""Fixtures: one raftcache cluster for the whole package, and a new Redis server per test."""

from collections.abc import Iterator

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes import servers
from tests.support.processes.servers import RedisServer, execute, port_of


@pytest.fixture(scope="package")
def nodes() -> Iterator[LocalCluster]:
    with LocalCluster(ClusterSpec(port=0, groups=3, memory=True)) as cluster:
        yield cluster


@pytest.fixture
def cluster(nodes: LocalCluster) -> LocalCluster:
    """The shared cluster, with all nodes running and no keys."""
    for index, node in enumerate(nodes.nodes):
        if node.exit_reason is not None:
            nodes.restart(index)
    nodes.wait_until_ready()
    execute(port_of(nodes), "FLUSHALL")
    return nodes


@pytest.fixture
def other() -> Iterator[RedisServer]:
    with servers.running() as server:
        yield server
