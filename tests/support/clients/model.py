"""Modeled HTTP nodes with a limited CPU, for tests of the Python client in virtual time."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NamedTuple, cast

from jepsen_like.simulation.env.client_driver import SimDriver
from raftcache import AsyncClient, Error
from raftcache.client.api.asynchronous import client_on
from raftcache.client.routing.dispatcher import Dispatcher
from tests.support.jepsen.world import World

NODES = ("a", "b", "c")


class Outcome(NamedTuple):
    name: str
    """``ok``, or the class of the exception."""
    started_at: float
    seconds: float


class Node:
    def __init__(self) -> None:
        self.cluster = "own"
        self.status = 200
        self.delay_s = 0.0
        self.is_frozen = False
        self.requests = 0
        self.writes = 0
        self.headers = ""
        self.delay_of: Callable[[bytes], float] = lambda request: 0
        self.status_of: Callable[[bytes, int], int] = lambda request, status: status
        self.connections: list[Connection] = []

    def replace(self, cluster: str, status: int = 200) -> None:
        """Give the address to another server. With status 0, it closes all connections."""
        self.cluster = cluster
        self.status = status
        self.requests = 0
        for connection in self.connections:
            connection.transport.close()


class Connection(asyncio.Protocol):
    def __init__(self, model: Model, node: Node) -> None:
        self.model = model
        self.node = node
        self.received = b""
        self.is_frozen = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self.node.connections.append(self)
        self.model.work(self.model.connection_cost)

    def data_received(self, data: bytes) -> None:
        self.received += data
        if not self.received.endswith(b"\r\n\r\n"):  # requests have no body
            return
        self.is_frozen |= b"/v1/cluster" in self.received  # discovery always times out
        node = self.node
        request = self.received
        self.received = b""
        is_check = b"/healthz" in request
        node.writes += request.startswith(b"PUT")
        node.requests += not is_check
        status = 200 if is_check and node.cluster else node.status_of(request, node.status)
        body = json.dumps({"type": "urn:raftcache:problem:unavailable", "detail": ""})
        body = body if status == 503 and node.cluster else node.cluster
        head = f'HTTP/1.1 {status} -\r\nETag: "1"\r\nContent-Length: {len(body)}\r\n'
        if is_check and node.cluster:
            head += f"Raftcache-Cluster-Digest: {node.cluster}\r\nRaftcache-Time: 1\r\n"
        if not node.status:
            self.transport.close()
        elif not (node.is_frozen or self.is_frozen):
            delay_s = self.model.work(1) + (
                0 if is_check else node.delay_s + node.delay_of(request)
            )
            response = f"{head}{node.headers}\r\n{body}".encode()
            self.model.scheduler.call_later(delay_s, self.transport.write, response)


class Model(World):
    """Three nodes that share one queue, and also serve requests whose client has gone."""

    def __init__(self, requests_per_s: float = 1e6) -> None:
        super().__init__()
        self._cost_s = 1 / requests_per_s
        self._idle_at = 0.0
        self.connection_cost = 5
        """The CPU time of a handshake, in requests."""
        self.servers = [Node() for _ in NODES]
        self.outcomes: list[Outcome] = []
        self._tasks: list[asyncio.Task[None]] = []
        for name, node in zip(NODES, self.servers, strict=True):
            runtime = self.start(name)
            runtime.spawn(runtime.listen("0.0.0.0", 80, partial(Connection, self, node)), name)
        self._process = self.start("application").process
        self.run(0.1)

    def work(self, requests: int) -> float:
        """Queue work, and return the time until it is done."""
        self._idle_at = max(self._idle_at, self.scheduler.now) + requests * self._cost_s
        return self._idle_at - self.scheduler.now

    def client(
        self,
        timeout: float = 10,
        slots: int = 64,
        urls: int = 3,
        scheme: str = "http",
        discover: bool = False,
    ) -> AsyncClient:
        driver = SimDriver(self._process, slots)
        seeds = [f"{scheme}://{x}:80" for x in NODES[:urls]]
        dispatcher = Dispatcher(seeds, {"timeout": timeout, "discover": discover}, driver)
        return client_on(dispatcher, driver)

    def begin(self, call: Coroutine[Any, Any, object]) -> None:
        async def record() -> None:
            name = "ok"
            started_at = self.scheduler.now
            try:
                await call
            except (Error, TimeoutError) as error:
                name = type(error).__name__
            self.outcomes.append(Outcome(name, started_at, self.scheduler.now - started_at))

        self._tasks.append(self._process.loop.create_task(record()))

    def finish(self, *calls: Coroutine[Any, Any, object]) -> Counter[str]:
        """Begin ``calls``, wait for all calls, and count the outcomes since the last ``finish``."""
        if not self._tasks:
            self.outcomes.clear()
        for call in calls:
            self.begin(call)
        while self._tasks:
            task = self._tasks.pop()
            assert self.scheduler.run_until(task.done, self.scheduler.now + 60)
            task.result()
        self.run(0.001)  # background tasks warn if they never start
        return Counter(each.name for each in self.outcomes)

    @property
    def requests(self) -> int:
        return sum(node.requests for node in self.servers)

    @property
    def writes(self) -> int:
        return sum(node.writes for node in self.servers)

    @property
    def connections(self) -> int:
        return sum(len(node.connections) for node in self.servers)
