"""A cluster shared by the examples of all documentation pages."""

from collections.abc import Iterator

import pytest
import redis

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster


@pytest.fixture(scope="package")
def shared_cluster() -> Iterator[LocalCluster]:
    """Start three nodes, as ``make demo`` does."""
    settings = {"near_cache_prefixes": "flags:", "no_evict_prefixes": "flags:"}
    with LocalCluster(ClusterSpec(port=0, memory=True, settings=settings)) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared_cluster: LocalCluster) -> LocalCluster:
    """Return the shared cluster after restarting any stopped nodes and deleting all keys."""
    for position, node in enumerate(shared_cluster.nodes):
        if node.exit_reason is not None:
            shared_cluster.restart(position)
    shared_cluster.wait_until_ready()
    host, port = shared_cluster.resp[0].split(":")
    redis.Redis(host, int(port)).flushall()
    return shared_cluster
