"""Who can join a cluster, as docs/security.md says."""

from __future__ import annotations

import pytest

from raftcache.testing.local_cluster import Cluster, Plan, is_ready
from raftcache.tools import http_client
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_who_knows_the_secret_joins_and_needs_no_password(monkeypatch: pytest.MonkeyPatch) -> None:
    plan = Plan(nodes=1, groups=1, port=0, memory=True, settings={"password": "of the clients"})
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "of the clients")
    with Cluster(plan) as cluster:
        stranger = cluster.add_node({"secret": "a guess at the secret"})
        joined = cluster.add_node({"password": "its own"})
        until(lambda: is_ready(joined.url), "it has joined")
        assert http_client.ask(cluster.urls[0], "PUT", "/v1/keys/k", b"v").status == 201
        until(lambda: "peer connection refused" in cluster.nodes[0].log.read_text(), "a refusal")
        assert not is_ready(stranger.url)
        monkeypatch.setenv("RAFTCACHE_PASSWORD", "its own")
        assert http_client.ask(joined.url, "GET", "/v1/keys/k").body == b"v"
        cluster.keep = False


def test_nobody_joins_a_single_node_with_a_password_and_no_secret() -> None:
    settings = {"password": "of the clients", "secret": None}
    with Cluster(Plan(nodes=1, groups=1, port=0, memory=True, settings=settings)) as cluster:
        stranger = cluster.add_node({"password": None})
        until(lambda: "peer connection refused" in cluster.nodes[0].log.read_text(), "a refusal")
        assert not is_ready(stranger.url)
        cluster.keep = False
