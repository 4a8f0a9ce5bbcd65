"""The client sends requests to nodes that can serve them."""

import pytest

from jepsen_like.simulation.cluster import PORTS
from jepsen_like.simulation.env.client_driver import SimDriver
from jepsen_like.simulation.env.process import Process
from raftcache.client.api.asynchronous import client_on
from raftcache.client.routing.dispatcher import Dispatcher
from tests.support.cluster.stage import Stage

KEYS = [x.format(n) for n in range(8) for x in ("k{}", "a/é {}?", "x{{{}}}y", "user:{}:name")]


class Application:
    def __init__(self) -> None:
        self.stage = stage = Stage(
            size=5, groups=4, replication=3, leader_placement="spread", colocate_prefixes="user:*:"
        )
        stage.wait(3)
        self._process = Process(stage.scheduler, "application")
        stage.cluster.network.attach(self._process)
        driver = SimDriver(self._process, 8)
        self.dispatcher = Dispatcher(f"http://n1:{PORTS['http']}", {}, driver)
        self._client = client_on(self.dispatcher, driver)

    async def _use_keys(self) -> None:
        for key in KEYS:
            await self._client.set(key, "1")
            await self._client.set_many({key: "2"})
            assert await self._client.incr(key) == 3
            assert await self._client.get(key) == b"3"

    def forwarded(self) -> int:
        """Use all keys, and return the number of operations that the nodes forwarded."""
        nodes = self.stage.cluster.nodes.values()
        metrics = [node.group_metrics[group] for node in nodes for group in range(4)]
        before = sum(each.forwarded for each in metrics)
        self.stage.result(self._process.loop.create_task(self._use_keys()))
        return sum(each.forwarded for each in metrics) - before


@pytest.mark.slow
def test_routes_avoid_forwarding_also_after_a_failover() -> None:
    application = Application()
    assert application.forwarded() > 0
    assert application.forwarded() == 0
    stage = application.stage
    stage.cluster.crash(max(map(stage.leader, range(4))), power=False)
    for _ in range(2):
        application.forwarded()
        stage.wait(2)
    assert application.forwarded() == 0


@pytest.mark.slow
def test_routes_are_unused_behind_a_load_balancer() -> None:
    application = Application()
    cluster = application.stage.cluster
    cluster.network.partition([["application"], cluster.names[1:]])
    assert application.forwarded() == application.forwarded() > 0
    assert not any(node.failures for node in application.dispatcher.nodes)
