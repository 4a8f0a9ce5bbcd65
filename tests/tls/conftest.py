"""One cluster for these tests: it asks clients for certificates, and has every kind of listener."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftcache.testing.local_cluster import Cluster, Plan
from tests.support.processes.tls import (
    GREETING,
    MOST_HANDSHAKES,
    PASSWORD,
    Secured,
    is_fully_replicated,
)
from tests.support.waiting import until


@pytest.fixture(scope="session")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("tls")
    (directory / "passwords").write_text(f"{PASSWORD}\n")
    settings = {
        "password_file": "passwords",
        "reload_interval": "100ms",
        "max_tls_handshakes": MOST_HANDSHAKES,
        "tls_handshake_timeout": "10m",
        "login_timeout": "10m",
        "election_timeout": "2s",
        "leaders": "spread",
    }
    plan = Plan(1, 3, 0, directory=directory, memory=True, settings=settings, tls=True)
    with Cluster(plan) as cluster:
        made = Secured(cluster, directory)
        with pytest.MonkeyPatch.context() as environment:
            environment.setenv("RAFTCACHE_PASSWORD", PASSWORD)
            until(lambda: is_fully_replicated(cluster), "every node has every group")
        made.redis(made.other).set("greeting", GREETING)
        yield made
