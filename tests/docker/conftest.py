"""A Docker engine and cluster shared by the tests in this package, and torn down after them."""

from collections.abc import Iterator

import pytest

from tests.support.deploy import compose as clusters
from tests.support.deploy.docker_engine import engine


@pytest.fixture(scope="package")
def cluster(
    tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config
) -> Iterator[clusters.ComposeCluster]:
    """Start five nodes as described in the Docker tutorial. Every test must leave them healthy."""
    assert pytestconfig.cache is not None
    directory = tmp_path_factory.mktemp("docker")
    cache = pytestconfig.cache.mkdir("docker")
    with engine(cache) as docker, clusters.cluster(docker, directory, cache) as running:
        yield running
