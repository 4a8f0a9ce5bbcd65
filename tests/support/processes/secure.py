"""A cluster with production settings: a password and mutual TLS."""

import contextlib
from collections.abc import Iterator
from typing import Any, Final

import pytest

from raftcache.testing.cluster import Cluster

PASSWORD: Final = "open-sesame-for-the-tests"


def secure_cluster(nodes: int = 3, **settings: Any) -> Cluster:
    return Cluster(nodes, tls=True, tls_auth_clients="yes", password=PASSWORD, **settings)


@contextlib.contextmanager
def credentials_of(cluster: Cluster) -> Iterator[None]:
    """Make the cluster's credentials the default of all clients, also in subprocesses."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in cluster.environment.items():
            patch.setenv(name, value)
        yield
