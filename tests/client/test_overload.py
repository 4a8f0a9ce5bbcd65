"""The client neither multiplies the load of a slow cluster nor stays at a failed node."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from raftcache import AsyncClient, AsyncNamespace
from raftcache.client.routing.pool import CONNECTION_BURST, RETRIES_PER_S, RETRY_BURST
from raftcache.client.transport.connection import Connection
from tests.support.clients.model import Model

CAPACITY = 100
CALLS = 50


def warm_up(model: Model, urls: int = 3, timeout: float = 10) -> AsyncClient:
    """Return a client with a connection for each of ``CALLS``."""
    client = model.client(timeout, urls=urls)
    node = model.servers[0]
    node.delay_s = timeout / 20
    model.finish(*(client.get("k") for _ in range(CALLS)))
    node.delay_s = 0
    model.run(1)
    model.outcomes.clear()
    return client


@pytest.mark.parametrize(("timeout", "slots"), [(1, 64), (10, 8)])
def test_surge_keeps_throughput_and_ends_with_its_cause(timeout: float, slots: int) -> None:
    client = (model := Model(CAPACITY)).client(timeout, slots)
    end = model.scheduler.now + 3
    for rate in 5 * CAPACITY, CAPACITY // 4:
        for _ in range(3 * rate):
            model.begin(client.set("k", b""))
            model.run(1 / rate)
    counts = model.finish()
    assert counts.keys() == {"ok", "Unavailable"}
    assert model.writes == counts["ok"]
    served = [x for x in model.outcomes if x.name == "ok" and x.started_at + x.seconds < end]
    assert len(served) > 0.7 * 3 * CAPACITY
    assert all(x.name == "ok" and x.seconds < 0.3 for x in model.outcomes if x.started_at > end + 2)


@pytest.mark.parametrize("calls", [1, CALLS])
def test_slow_responses_cause_duplicates_only_at_first(calls: int) -> None:
    client = warm_up(model := Model())
    for node in model.servers:
        node.delay_s = 1.5
    for _ in range(4):
        assert model.finish(*(client.set("k", b"") for _ in range(calls))) == {"ok": calls}
    assert model.writes <= 4 * calls + min(calls, RETRY_BURST + RETRIES_PER_S)


def test_slow_calls_of_one_caller_open_no_further_connections() -> None:
    client = (model := Model()).client(timeout=1)
    for node in model.servers:
        node.delay_s = 0.6
    model.finish(client.get("k"))
    before = model.connections
    for _ in range(5):
        assert model.finish(client.get("k")) == {"ok": 1}
    assert model.connections == before


def test_rejected_calls_share_the_retry_budget() -> None:
    client = warm_up(model := Model())
    for node in model.servers:
        node.status = 503
    assert model.finish(*(client.set("k", b"") for _ in range(CALLS))) == {"Unavailable": CALLS}
    assert model.writes <= CALLS + RETRY_BURST + 10 * RETRIES_PER_S


@pytest.mark.parametrize("fault", ["frozen", "rejecting", "closing", "frozen backend"])
def test_all_calls_leave_a_failed_node(fault: str) -> None:
    client = warm_up(model := Model(), urls=1 if fault == "frozen backend" else 3)
    node = model.servers[0]
    node.is_frozen = fault == "frozen"
    node.status = {"rejecting": 503, "closing": 0}.get(fault, 200)
    for connection in node.connections[::2]:
        connection.is_frozen = fault == "frozen backend"
    for _ in range(CALLS):
        model.begin(client.set("k", b""))
    for _ in range(20):
        model.run(0.1)
        model.begin(client.get("k"))
    assert model.finish().keys() == {"ok"}
    assert max(x.seconds for x in model.outcomes) < (1.2 if "frozen" in fault else 0.2)


@pytest.mark.parametrize("timeout", [0.3, 1])
def test_calls_do_not_wait_for_a_connection_to_the_frozen_leader(timeout: float) -> None:
    client = warm_up(model := Model(), timeout=timeout)
    model.servers[0].is_frozen = True
    for _ in range(CALLS):
        model.begin(client.set("k", b""))
    for step in range(40):
        for node in model.servers:
            node.status = 503 if step < 9 else 200
            node.delay_s = 0.01
        model.begin(client.set("k", b""))
        model.run(timeout / 20)
    assert model.finish() == {"ok": CALLS + 40}


def test_failover_does_not_wait_for_a_handshake_per_call(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Connection, "_start_tls", AsyncMock())
    client = (model := Model(1000)).client(scheme="https")
    model.finish(client.get("k"))
    model.servers[0].is_frozen = True
    for _ in range(CALLS):
        model.begin(client.set("k", b""))
    model.run(0.5)
    model.connection_cost = 100
    assert model.finish().keys() == {"ok"}
    assert max(x.seconds for x in model.outcomes) < 3.5


def test_first_calls_reach_a_distant_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    client = (model := Model()).client(timeout=1)
    monkeypatch.setattr(model, "work", lambda _: 0.12)
    assert model.finish(*(client.set("k", b"") for _ in range(CALLS))) == {"ok": CALLS}


def test_interrupted_calls_open_few_connections() -> None:
    client = (model := Model(CAPACITY)).client()
    for _ in range(CALLS):
        assert model.finish(asyncio.wait_for(client.get("k"), 0.005)) == {"TimeoutError": 1}
    assert model.connections <= 2 * CONNECTION_BURST


def test_slow_discovery_closes_one_connection() -> None:
    client = (model := Model()).client(timeout=1, discover=True)
    for _ in range(10):
        assert model.finish(client.get("k")) == {"ok": 1}
        model.run(1)
    assert model.connections == 2


@pytest.mark.parametrize(("status", "outcome"), [(200, "ok"), (401, "Forbidden")])
def test_closed_connections_are_replaced_after_latency_has_risen(
    status: int, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = warm_up(model := Model(), urls=1, timeout=1)
    model.servers[0].replace("own", status)
    model.servers[0].headers = "Connection: close\r\n"
    monkeypatch.setattr(model, "work", lambda _: 0.11)
    model.run(1)
    for _ in range(10):
        assert model.finish(client.get("k")) == {outcome: 1}


def test_calls_share_probes_during_outage() -> None:
    client = (model := Model()).client(timeout=1)
    for node in model.servers:
        node.is_frozen = True
    for _ in range(200):
        model.begin(client.set("k", b""))
        model.run(0.02)
    assert "ok" not in model.finish()
    assert model.connections < 30
    for node in model.servers:
        node.is_frozen = False
    model.run(1)
    assert model.finish(*(client.set("k", b"") for _ in range(CALLS))) == {"ok": CALLS}


def test_slow_tls_handshakes_are_awaited_instead_of_repeated() -> None:
    client = (model := Model()).client(timeout=1, scheme="https")  # no handshake ever ends

    def count_connections(seconds: float) -> int:
        before = model.connections
        end = model.scheduler.now + seconds
        while model.scheduler.now < end:
            model.finish(client.set("k", b""))
            model.run(0.1)
        return model.connections - before

    count_connections(5)
    assert len(model.servers) <= count_connections(20) <= 8 * len(model.servers)


@pytest.mark.parametrize("fault", ["frozen", "rejecting", "closing"])
def test_optional_reads_wait_once_and_briefly(fault: str) -> None:
    client = AsyncNamespace(warm_up(model := Model())._keys.optional())
    model.finish(client.get("k"))
    for node in model.servers:
        node.is_frozen = fault == "frozen"
        node.status = 0 if fault == "closing" else 503
    for limit_s in [2.1] + [0.5] * 40:
        assert model.finish(client.get("k")) == {"Unavailable": 1}
        assert model.outcomes[0].seconds < limit_s
        model.run(0.5)
    for node in model.servers:
        node.is_frozen = False
        node.status = 200
    model.run(2)
    assert model.finish(client.get("k")) == {"ok": 1}


def test_optional_reads_use_a_slow_cluster() -> None:
    client = AsyncNamespace(warm_up(model := Model())._keys.optional())
    for node in model.servers:
        node.delay_s = 4
    assert model.finish(client.get("k")) == {"Unavailable": 1}
    model.run(5)
    for _ in range(3):
        assert model.finish(client.get("k")) == {"ok": 1}
