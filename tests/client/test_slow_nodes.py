"""The client leaves a node that is slower than another one, and only such a node."""

import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from jepsen_like.simulation.cluster import PORTS
from jepsen_like.simulation.env.client_driver import SimDriver
from jepsen_like.simulation.env.process import Process
from raftcache import AsyncClient
from raftcache.client.api.asynchronous import client_on
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.pool import ROUND_BURST, ROUNDS_PER_S, SLOW_INTERVAL_S
from tests.support.clients.model import Model
from tests.support.cluster.stage import Stage

FAULTS: dict[str, Callable[[float], float]] = {
    "delay": lambda now: 0.3,
    "loss": lambda now: 0.2 * (random.Random(now).random() < 0.35),
    "pauses": lambda now: max(0, 0.25 - now % 1),
}
"""The delay of a response, by the time of its request."""


class Application:
    """A client of modeled nodes, which starts at the first one."""

    def __init__(self, rate: int = 20) -> None:
        self.model = Model()
        self._rate = rate
        self.client = self.model.client()
        self.servers = self.model.servers

    def slow_down(self, fault: str, *nodes: int) -> None:
        for node in nodes:
            self.servers[node].delay_of = lambda _: FAULTS[fault](self.model.scheduler.now)

    def run(self, seconds: float) -> set[int]:
        """Send writes, and return the nodes that received any."""
        for node in self.servers:
            node.writes = 0
        for _ in range(int(seconds * self._rate)):
            self.model.begin(self.client.set("k", b""))
            self.model.run(1 / self._rate)
        assert self.model.finish().keys() == {"ok"}
        return {number for number, node in enumerate(self.servers) if node.writes}


@pytest.mark.parametrize("healthy_s", [0, 2])
@pytest.mark.parametrize(("fault", "rate"), [*((x, 20) for x in FAULTS), ("delay", 1)])
def test_client_avoids_a_node_while_it_is_slow(fault: str, rate: int, healthy_s: int) -> None:
    application = Application(rate)
    if healthy_s:
        application.run(healthy_s)
        assert application.model.connections == 1
    application.slow_down(fault, 0)
    application.run(3)
    assert application.run(2.5 * SLOW_INTERVAL_S) in ({1}, {2})
    application.servers[0].delay_of = lambda _: 0
    application.run(SLOW_INTERVAL_S + 3)
    assert application.run(2) == {0}


@pytest.mark.parametrize("cause", ["delay", "pauses", "writes"])
def test_common_delay_moves_no_client_and_adds_few_reads(cause: str) -> None:
    application = Application(rate=7)
    for node in application.servers:
        node.delay_of = lambda request: 0.3 * request.startswith(b"PUT")
    if cause in FAULTS:
        application.slow_down(cause, 0, 1, 2)
    assert application.run(100) == {0}
    assert application.model.requests <= 700 + 2 * (ROUND_BURST + 101 * ROUNDS_PER_S)
    application.servers[0].delay_s = 0.5
    application.run(6)
    assert 0 not in application.run(2)


def test_user_who_may_not_read_leaves_a_slow_node() -> None:
    application = Application()
    denied = list[bytes]()
    for node in application.servers:

        def deny_reads(request: bytes, status: int) -> int:
            if is_read := request.startswith(b"GET /v1/keys/"):
                denied.append(request)
            return 403 if is_read else status

        node.status_of = deny_reads
    application.slow_down("delay", 0)
    application.run(3)
    assert 0 not in application.run(2 * SLOW_INTERVAL_S)
    assert len(denied) == 2


def test_equally_lossy_nodes_keep_their_clients() -> None:
    application = Application(rate=5)
    rng = random.Random(1)
    for node in application.servers:
        node.delay_of = lambda _: 0.2 * (rng.random() < 0.2)
    assert [application.run(2) for _ in range(100)].count({0}) >= 90


def test_client_leaves_after_two_long_stalls() -> None:
    application = Application(rate=1)
    delays = iter([0.7, 0.7])
    application.servers[0].delay_of = lambda _: next(delays, 0)
    application.run(3)
    assert 0 not in application.run(3)


def test_single_stall_moves_no_client() -> None:
    application = Application(rate=1)
    delays = iter([0.3, 0.3])
    application.servers[0].delay_of = lambda _: next(delays, 0)
    assert application.run(8) == {0}


@pytest.mark.parametrize("other", [1, 2])
@pytest.mark.parametrize("status", [200, 503, 0])
def test_client_finds_the_only_good_node(other: int, status: int) -> None:
    application = Application()
    application.slow_down("delay", 0, *[other] * (status == 200))
    application.servers[other].status = status
    application.run(3)
    assert application.run(3) == {3 - other}


@pytest.mark.parametrize("status", [200, 0])
def test_client_returns_if_the_others_become_slow_or_fail(status: int) -> None:
    application = Application()
    application.slow_down("delay", 0)
    application.run(3)
    assert 0 not in application.run(1)
    for node in application.servers[1:]:
        node.status = status
        node.delay_s = 0.3
    application.run(2 * SLOW_INTERVAL_S)
    assert application.run(3) == {0}


def test_clients_of_a_slow_node_spread_over_the_others() -> None:
    application = Application(rate=2)
    used = Counter[int]()
    application.slow_down("delay", 0)
    for _ in range(20):
        application.client = application.model.client()
        application.run(3)
        used.update(application.run(1))
    assert used.keys() == {1, 2}


async def lock(client: AsyncClient) -> None:
    async with client.lock("k"):
        pass


CALLS: dict[str, Callable[[AsyncClient], Any]] = {
    "get": lambda client: client.get("k"),
    "get_many": lambda client: client.get_many(["{a}/ ?", "{a}"]),
    "command": lambda client: client.command("SADD", "set", 1),
    "lock": lock,
}


@pytest.mark.slow
@pytest.mark.parametrize("is_beside", [False, True])
@pytest.mark.parametrize("call", CALLS)
def test_client_uses_the_shortest_path_to_the_leader(call: str, is_beside: bool) -> None:
    """A follower is far from its peers. The client is beside them, and perhaps also beside it."""
    stage = Stage(groups=1)
    network = stage.cluster.network
    names = stage.cluster.names
    distant = next(name for name in names if name != stage.leader(0))
    network.attach(process := Process(stage.scheduler, "application"))
    for other in names if is_beside else [*names, "application"]:
        network.delay(distant, other, 0.08)
        network.delay(other, distant, 0.08)
    driver = SimDriver(process, 8)
    dispatcher = Dispatcher(f"http://{distant}:{PORTS['http']}", {}, driver)
    dispatcher.nodes[0].rank = b""
    client = client_on(dispatcher, driver)

    def worst_latency(seconds: float) -> float:
        end = stage.scheduler.now + seconds
        latencies = []
        while stage.scheduler.now < end:
            task = process.loop.create_task(CALLS[call](client))
            latencies.append(stage.until(task.done))
            task.result()
            stage.wait(0.2)
        return max(latencies)

    assert worst_latency(4) > 0.1
    assert worst_latency(2 * SLOW_INTERVAL_S) < 0.1
