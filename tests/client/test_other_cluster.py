"""A client moves to another cluster only if no URL leads to its own."""

from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pytest
from cachetools import LRUCache

from raftcache import AsyncClient, Client
from raftcache.client.routing.call import ADOPTION_WAIT_S
from raftcache.client.routing.pool import _NO_CLUSTER, MAX_IDLE_S
from raftcache.testing.cluster import Cluster
from raftcache.testing.ports import HOST, free_ports
from raftcache.testing.relay import RelayProcess
from tests.support.clients.model import Model
from tests.support.waiting import wait_until


def connect(model: Model) -> AsyncClient:
    client = model.client(timeout=2)
    assert model.finish(client.get("k")) == {"ok": 1}
    return client


@pytest.mark.parametrize("status", [200, 401, 404, 503])
@pytest.mark.parametrize("cluster", ["other", ""])
def test_foreign_server_counts_as_failed_node(cluster: str, status: int) -> None:
    client = connect(model := Model())
    model.servers[0].replace(cluster, status)
    model.run(0.1)
    assert model.finish(client.get("k"), client.set("k", b"")) == {"ok": 2}
    assert not model.servers[0].requests


@pytest.mark.parametrize(
    ("cluster", "own_status"), [("other", 503), ("", 0), (_NO_CLUSTER.decode(), 0)]
)
def test_adoption_needs_another_cluster_and_no_own_node(cluster: str, own_status: int) -> None:
    client = connect(model := Model())
    foreign, dead, own = model.servers
    foreign.replace(cluster)
    dead.status = 0
    own.status = own_status
    for _ in range(3):
        model.run(ADOPTION_WAIT_S)
        assert "ok" not in model.finish(client.get("k"))
    assert not foreign.requests


@pytest.mark.parametrize("is_silent", [False, True])
def test_replaced_cluster_is_adopted_with_one_warning(
    is_silent: bool, caplog: pytest.LogCaptureFixture
) -> None:
    client = connect(model := Model())
    new, *old = model.servers
    new.replace("other")
    for node in old:
        node.is_frozen = is_silent
        node.status = 200 if is_silent else 0
    for pause_s in (1, 1, ADOPTION_WAIT_S) if is_silent else ():
        model.run(pause_s)
        assert "ok" not in model.finish(client.get("k"))
    assert model.finish(client.get("k"), client.get("k")) == {"ok": 2}
    assert caplog.text.count("cluster replaced") == 1
    new.status = 503
    for node in old:
        node.is_frozen = False
        node.status = 200
    assert model.finish(client.get("k")) == {"Unavailable": 1}


@pytest.mark.parametrize("has_connection", [False, True])
def test_write_in_doubt_is_not_repeated_in_other_cluster(has_connection: bool) -> None:
    client = connect(model := Model())
    if not has_connection:  # which a direct attempt needs
        model.run(MAX_IDLE_S + 1)
    model.servers[0].delay_s = 0.2
    model.begin(client.set("k", b""))
    model.run(0.1)
    for node in model.servers:
        node.replace("other")
    assert model.finish()["OutcomeUnknown"] == 1
    assert not model.requests
    assert model.finish(client.set("k", b"")) == {"ok": 1}


@pytest.mark.integration
def test_near_cache_moves_to_other_cluster() -> None:
    """The address changes its target, but the listener's connection stays open."""
    settings = {"near_cache_prefixes": "k", "near_cache_lease": 2, "memory": True, "groups": 1}
    (port,) = free_ports(1)
    near = LRUCache[Any, Any](10)
    with (
        Cluster(1, **settings) as old,
        Cluster(1, **settings) as new,
        closing(RelayProcess()) as relay,
        Client(f"http://{HOST}:{port}", near=near, discover=False, timeout=60) as client,
    ):
        for cluster in (old, new):
            relay.route({port: urlsplit(cluster.http_url).port})
            client._keys.dispatcher.process().idle.clear()
            client.get("other")
            assert not near
            wait_until(lambda: client.get("k") or near, "the near cache has a copy")
