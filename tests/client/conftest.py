"""A cluster that the tests of the Python client share."""

from collections.abc import Iterator

import pytest

from raftcache.testing.cluster import Cluster
from tests.support.cli.fixtures import dead_url, stub
from tests.support.processes.secure import credentials_of, secure_cluster

__all__ = ["dead_url", "stub"]


@pytest.fixture(scope="package")
def running_cluster() -> Iterator[Cluster]:
    with secure_cluster(
        groups=2, memory=True, near_cache_prefixes="near:,django::1:near:,raftcache:tag:near:"
    ) as cluster:
        yield cluster


@pytest.fixture
def shared(running_cluster: Cluster) -> Iterator[Cluster]:
    """Return the shared cluster, with all nodes running. Tests must use keys of their own."""
    running_cluster.heal()
    with credentials_of(running_cluster):
        yield running_cluster
