"""Shared cluster fixture that requests client certificates and has every type of listener."""

from collections.abc import Iterator

import pytest

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.processes.tls import (
    GREETING,
    MAX_HANDSHAKES,
    PASSWORD,
    TlsCluster,
    is_fully_replicated,
)
from tests.support.waiting import wait_until


@pytest.fixture(scope="package")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsCluster]:
    directory = tmp_path_factory.mktemp("tls")
    (directory / "passwords").write_text(f"{PASSWORD}\n")
    settings = {
        "password_file": "passwords",
        "reload_interval": "100ms",
        "max_tls_handshakes": MAX_HANDSHAKES,
        "tls_handshake_timeout": "10m",
        "login_timeout": "10m",
        "election_timeout": "2s",
        "leader_placement": "spread",
    }
    plan = ClusterSpec(1, 3, 0, directory=directory, memory=True, settings=settings, tls=True)
    with LocalCluster(plan) as cluster:
        secured_cluster = TlsCluster(cluster, directory)
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("RAFTCACHE_PASSWORD", PASSWORD)
            wait_until(
                lambda: is_fully_replicated(cluster), "every node has a replica of every group"
            )
        secured_cluster.redis(secured_cluster.other).set("greeting", GREETING)
        yield secured_cluster
