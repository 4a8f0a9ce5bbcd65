"""A client moves to another cluster only if no URL leads to its own."""

from __future__ import annotations

import pytest

from raftcache import AsyncClient
from raftcache.client.call import ADOPTION_WAIT_S
from raftcache.client.pool import _NO_CLUSTER
from tests.support.clients.model import Model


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
    dead.status, own.status = 0, own_status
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
        node.is_frozen, node.status = is_silent, 200 if is_silent else 0
    for pause_s in (1, 1, ADOPTION_WAIT_S) if is_silent else ():
        model.run(pause_s)
        assert "ok" not in model.finish(client.get("k"))
    assert model.finish(client.get("k"), client.get("k")) == {"ok": 2}
    assert caplog.text.count("cluster replaced") == 1
    new.status = 503
    for node in old:
        node.is_frozen, node.status = False, 200
    assert model.finish(client.get("k")) == {"Unavailable": 1}
