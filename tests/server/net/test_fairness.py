"""Tests for fair sharing of event-loop ticks among clients.

On every port, one client's pipeline must not delay others, and many clients together must stay
within one tick's time budget.
"""

from collections.abc import Callable
from typing import Any, Final

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, PEER_PORT, RESP_PORT
from raftcache.compat.memcached import connection as memcached
from raftcache.compat.redis.server import connection as resp
from raftcache.runtime.counters import Traffic
from raftcache.runtime.tick import TICK_BUDGET_S
from raftcache.server.http import endpoint as http
from raftcache.server.http.api import keys as http_keys
from raftcache.server.net.output_buffer import TICK_BYTES, ReplyWriter
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.node import MEMCACHED_PORT
from tests.support.server.transport import Transport

CLIENTS: Final = 20
COUNT: Final = 50
CLOCK_STEP_S: Final = TICK_BUDGET_S / 8
"""Time by which the fake clock advances on each read."""

Case = tuple[bytes, bytes, Any, str]
PORTS: Final[dict[int, Case]] = {
    HTTP_PORT: (b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n", b"ok\n", http, "parse_query"),
    RESP_PORT: (command("ECHO", "hello"), b"hello", resp, "plan_of"),
    MEMCACHED_PORT: (b"mn\r\n", b"MN", memcached, "Call"),
}
"""For each port: a request, part of its reply, and the function that is called per request."""


class TickRecorder:
    """Counts the requests that a node starts in each tick."""

    def __init__(self, stage: Stage) -> None:
        self.started = [0]
        self._time = 0.0
        tick: Any = stage.node().runtime.tick
        next_tick = tick._next

        def next_counted() -> None:
            self.started.append(0)
            next_tick()

        tick._now = self._read_clock
        tick._next = next_counted

    def _read_clock(self) -> float:
        self._time += CLOCK_STEP_S
        return self._time

    def counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            self.started[-1] += 1
            return function(*args)

        return call


def test_ports_cover_all_client_listeners(single_node: Stage) -> None:
    assert PORTS.keys() == single_node.cluster.network.listeners("n1").keys() - {PEER_PORT}


@pytest.fixture
def single_node() -> Stage:
    return Stage(size=1, durable=False, native=True, memcached_bind=f"n1:{MEMCACHED_PORT}")


def send_concurrently(stage: Stage, port: int, data: bytes) -> list[Transport]:
    """Connect ``CLIENTS`` clients that all send ``data`` in the same tick."""
    factory = stage.cluster.network.listeners("n1")[port].factory
    clients = [Transport() for _ in range(CLIENTS)]

    def send() -> None:
        for client in clients:
            connection: Any = factory()
            connection.connection_made(client)
            connection.data_received(data)

    stage.node().process.call_soon(send)
    return clients


@pytest.mark.parametrize("port", PORTS)
def test_requests_of_many_clients_stay_within_tick_budget(
    port: int, single_node: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = single_node
    request, reply, owner, name = PORTS[port]
    recorder = TickRecorder(stage)
    monkeypatch.setattr(owner, name, recorder.counted(getattr(owner, name)))
    clients = send_concurrently(stage, port, request * COUNT)
    stage.until(lambda: all(reply in client.data for client in clients))
    assert not any(client.data.count(reply) == COUNT for client in clients), (
        "no client may finish before all have started"
    )
    stage.until(lambda: all(client.data.count(reply) == COUNT for client in clients))
    assert sum(recorder.started) == CLIENTS * COUNT
    assert max(recorder.started) <= TICK_BUDGET_S / CLOCK_STEP_S + 1


READS: Final[dict[int, Case]] = {
    HTTP_PORT: (
        b'GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nIf-None-Match: "1"\r\n\r\n',
        b" 404 ",
        http_keys,
        "problem_for_result",
    ),
    MEMCACHED_PORT: (b"mg k v\r\n", b"EN\r\n", memcached.Call, "on_results"),
}
"""For each port: a read, part of its reply, and the function that builds the reply."""


@pytest.mark.parametrize("port", READS)
def test_replies_to_many_clients_stay_within_tick_budget(
    port: int, single_node: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The results for all clients arrive together."""
    stage = single_node
    request, reply, owner, name = READS[port]
    recorder = TickRecorder(stage)
    build = recorder.counted(getattr(owner, name))
    monkeypatch.setattr(owner, name, lambda *args: build(*args))
    clients = send_concurrently(stage, port, request)
    stage.until(lambda: all(reply in client.data for client in clients))
    assert sum(recorder.started) == CLIENTS
    assert max(recorder.started) <= TICK_BUDGET_S / CLOCK_STEP_S + 1


def test_bytes_written_to_one_client_are_limited_per_tick(single_node: Stage) -> None:
    writer = ReplyWriter(Traffic())
    transport: Any = Transport()
    writer.add([bytes(TICK_BYTES // 4)] * 8)
    writer.write(transport, single_node.node().runtime.tick)
    assert len(transport.data) == TICK_BYTES
