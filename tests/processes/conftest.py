"""Fixtures for tests of clusters of real processes."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import aiohttp
import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes.cluster import NODES


@pytest.fixture
def durable_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A ready cluster of three nodes and four groups, with data directories."""
    with LocalCluster(
        ClusterSpec(nodes=NODES, groups=4, port=0, directory=tmp_path / "data")
    ) as cluster:
        cluster.wait_until_ready()
        yield cluster


@pytest.fixture
def memory_cluster() -> Iterator[LocalCluster]:
    """A ready cluster of three nodes and four groups, without persistence."""
    with LocalCluster(ClusterSpec(nodes=NODES, groups=4, port=0, memory=True)) as cluster:
        cluster.wait_until_ready()
        yield cluster


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    """An HTTP client session without a connection limit."""
    connector = aiohttp.TCPConnector(limit=0)
    timeout = aiohttp.ClientTimeout(total=20)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
        yield session
