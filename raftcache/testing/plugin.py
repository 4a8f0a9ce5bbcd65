"""pytest plugin with the ``raftcache_cluster`` and ``raftcache_client`` fixtures."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from raftcache.common.installation import server_problem

# pytest reads this module's attributes and signatures in every run, which resolves lazy imports.
if TYPE_CHECKING:
    from raftcache.client import Client
    from raftcache.testing.cluster import Cluster


def pytest_configure(config: pytest.Config) -> None:
    """Register the ``raftcache`` marker."""
    config.addinivalue_line(
        "markers",
        "raftcache(nodes=3, **settings): set the size and settings of the raftcache_cluster"
        " fixture",
    )


@pytest.fixture
def raftcache_cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> "Iterator[Cluster]":
    """Provide a new three-node ``Cluster`` for each test, ready for requests.

    Connect with ``redis_url``, ``http_url`` or ``memcached_address``. Inject faults with
    ``kill(1)``, ``pause(1)`` or ``partition()``, and undo them with ``heal()``. Configure the
    cluster with a marker, for example ``@pytest.mark.raftcache(nodes=5, max_memory="64mb")``. The
    nodes are killed after the test, and their data and logs remain in ``directory``.
    """
    if problem := server_problem():
        pytest.fail(f"cannot start raftcache_cluster: {problem}", pytrace=False)
    from raftcache.testing.cluster import Cluster  # noqa: PLC0415

    # The closest marker comes last and overrides class and module markers.
    marks = reversed(list(request.node.iter_markers("raftcache")))
    settings = {name: value for mark in marks for name, value in mark.kwargs.items()}
    with Cluster(directory=tmp_path_factory.mktemp("raftcache"), **settings) as cluster:
        print(f"raftcache: data and logs are in {cluster.directory}")
        yield cluster


@pytest.fixture
def raftcache_client(raftcache_cluster: "Cluster") -> "Client":
    """Provide a ``raftcache.Client`` that is connected to ``raftcache_cluster``.

    It uses node 1 until that node fails, and has a near cache if the cluster has
    ``near_cache_prefixes``. In an ``async`` test, use its attribute ``aio``.
    """
    client = raftcache_cluster.client()
    client.get_json("/v1/cluster")
    return client
