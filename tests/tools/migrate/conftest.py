"""One cluster for all these tests, and a new Redis for each."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftcache.testing.local_cluster import Cluster, Plan
from tests.support.processes import servers
from tests.support.processes.servers import Redis, ask, port_of


@pytest.fixture(scope="package")
def nodes() -> Iterator[Cluster]:
    with Cluster(Plan(port=0, groups=3, memory=True)) as cluster:
        yield cluster


@pytest.fixture
def cluster(nodes: Cluster) -> Cluster:
    """All nodes are up, and have no keys."""
    for position, node in enumerate(nodes.nodes):
        if node.ended is not None:
            nodes.restart(position)
    nodes.wait_until_ready()
    ask(port_of(nodes), "FLUSHALL")
    ask(port_of(nodes), "FUNCTION", "FLUSH")
    return nodes


@pytest.fixture
def other() -> Iterator[Redis]:
    with servers.running() as server:
        yield server
