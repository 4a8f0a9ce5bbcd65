"""Clients share the turns of the event loop: what one has sent ahead keeps no other one waiting,
at any port, and many clients take no more of a turn than one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, PEER_PORT, RESP_PORT
from raftcache.runtime.tick import TURN_S
from raftcache.server.http import keys as http_keys
from raftcache.server.http import server as http
from raftcache.server.memcached import connection as memcached
from raftcache.server.resp import connection as resp
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.node import MEMCACHED_PORT
from tests.support.server.transport import Transport

CLIENTS: Final = 20
COUNT: Final = 50
LOOK_S: Final = TURN_S / 8
"""Time goes by only when somebody looks at the clock."""

Sent = tuple[bytes, bytes, Any, str]
PORTS: Final[dict[int, Sent]] = {
    HTTP_PORT: (b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n", b"ok\n", http, "find"),
    RESP_PORT: (command("ECHO", "hello"), b"hello", resp, "plan_of"),
    MEMCACHED_PORT: (b"mn\r\n", b"MN", memcached, "Call"),
}
"""A request, what its answer has, and what is called for each."""


class Watched:
    """The turns of a node's event loop, each with the number of requests that were begun in it."""

    def __init__(self, stage: Stage) -> None:
        self.begun = [0]
        self._time = 0.0
        turn: Any = stage.node().runtime.turn
        next_turn = turn._next

        def next_counted() -> None:
            self.begun.append(0)
            next_turn()

        turn._now, turn._next = self._look, next_counted

    def _look(self) -> float:
        self._time += LOOK_S
        return self._time

    def counted(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            self.begun[-1] += 1
            return function(*args)

        return call


def test_these_are_all_ports(stage_of_one: Stage) -> None:
    assert PORTS.keys() == stage_of_one.cluster.network.listeners("n1").keys() - {PEER_PORT}


@pytest.fixture
def stage_of_one() -> Stage:
    return Stage(size=1, durable=False, native=True, memcached_bind=f"n1:{MEMCACHED_PORT}")


def all_at_once(stage: Stage, port: int, data: bytes) -> list[Transport]:
    """Clients that send this in one turn."""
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
def test_many_clients_take_no_more_of_a_turn_than_one(
    port: int, stage_of_one: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage, (request, answer, owner, name) = stage_of_one, PORTS[port]
    watched = Watched(stage)
    monkeypatch.setattr(owner, name, watched.counted(getattr(owner, name)))
    clients = all_at_once(stage, port, request * COUNT)
    stage.until(lambda: all(answer in client.data for client in clients))
    assert not any(client.data.count(answer) == COUNT for client in clients), "nobody was first"
    stage.until(lambda: all(client.data.count(answer) == COUNT for client in clients))
    assert sum(watched.begun) == CLIENTS * COUNT
    assert max(watched.begun) <= TURN_S / LOOK_S + 1


ANSWERED: Final[dict[int, Sent]] = {
    HTTP_PORT: (
        b'GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nIf-None-Match: "1"\r\n\r\n',
        b" 404 ",
        http_keys,
        "failure",
    ),
    MEMCACHED_PORT: (b"mg k v\r\n", b"EN\r\n", memcached.Call, "take"),
}
"""A read, what its answer has, and what is called to make that."""


@pytest.mark.parametrize("port", ANSWERED)
def test_many_answers_take_no_more_of_a_turn_than_one(
    port: int, stage_of_one: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The results for many clients come together."""
    stage, (request, answer, owner, name) = stage_of_one, ANSWERED[port]
    watched = Watched(stage)
    make = watched.counted(getattr(owner, name))
    monkeypatch.setattr(owner, name, lambda *args: make(*args))
    clients = all_at_once(stage, port, request)
    stage.until(lambda: all(answer in client.data for client in clients))
    assert sum(watched.begun) == CLIENTS
    assert max(watched.begun) <= TURN_S / LOOK_S + 1
