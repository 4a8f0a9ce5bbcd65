"""A workload that runs the fault-injection harness's clients against every node over HTTP and
RESP.
"""

import asyncio
import random
import threading
import time
from collections import Counter
from collections.abc import Mapping
from typing import Any

import redis

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import Verdict, check
from jepsen_like.clients.http_client import HttpClient, VersionCache
from jepsen_like.clients.keys import KeyPool
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import Client
from jepsen_like.clients.worker import Pacing, Worker, WorkerContext
from jepsen_like.clients.workloads import Workload, kinds_of
from tests.support.deploy.compose import NODES, ComposeCluster

WORKLOADS = ("register", "counter")
WORKERS = 10
RATE = 60.0
"""Operations per second per worker."""


class BackgroundLoad:
    """Context manager that runs a background load on a Compose cluster. Implements ``Target``."""

    nodes = NODES
    operations = frozenset({"get", "set", "cas", "incr"})
    protocols = ("http", "resp")
    staleness_ms: Mapping[str, tuple[int, ...]] = {}

    def __init__(self, cluster: ComposeCluster) -> None:
        self.history: list[Operation] = []
        self.acknowledged: Counter[str] = Counter()
        """Number of acknowledged operations per node."""
        self._cluster = cluster
        self._versions = VersionCache()
        self._invalid_responses: list[str] = []
        self._stop = threading.Event()
        self._finished = False
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run()))

    def supports(self, protocol: str, op: str) -> bool:
        return True

    def evicts(self, key: str) -> bool:
        return False

    def connect(self, node: str, protocol: str) -> Client:
        if protocol == "http":
            address = "127.0.0.1", self._cluster.http_port(node)
            return self._with_ack_counter(node, HttpClient(address, self._versions))
        return self._with_ack_counter(
            node, RespClient(("127.0.0.1", self._cluster.resp_port(node)), ifeq=True)
        )

    def _with_ack_counter(self, node: str, client: Any) -> Client:
        invoke = client.invoke

        async def counted(*arguments: Any) -> Any:
            result = await invoke(*arguments)
            self.acknowledged[node] += 1
            return result

        client.invoke = counted
        return client

    async def _run(self) -> None:
        keys = KeyPool(
            kinds_of(WORKLOADS), self.evicts, lambda key: self.history.extend(key.operations)
        )
        now = time.monotonic_ns
        on_error = self._invalid_responses.append
        shared = WorkerContext(self, keys, Measurements(), Pacing(RATE), now, on_error)
        workers = []
        for number in range(WORKERS):
            rng = random.Random(number)
            protocol = self.protocols[number % 2]
            workload = Workload(number, rng, keys, self, protocol, WORKLOADS)
            workers.append(Worker(number, WORKERS, protocol, rng, shared, workload))
        keys.fill(0.0)
        running = asyncio.gather(*(worker.run() for worker in workers))
        while not self._stop.is_set() and not running.done():
            keys.fill(0.0)
            await asyncio.sleep(0.05)
        for worker in workers:
            worker.stopped = True
        await running
        keys.close_all()
        self._finished = True

    def __enter__(self) -> BackgroundLoad:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(20.0)
        assert self._finished, "the workload has raised an exception, or a request is hanging"
        # The next workload reuses the same keys.
        redis.Redis(port=self._cluster.resp_port("n1")).flushall()
        assert not self._invalid_responses, self._invalid_responses


def check_history(load: BackgroundLoad) -> None:
    """Assert that every node served requests and that the history is linearizable."""
    assert all(load.acknowledged[node] > 50 for node in NODES), load.acknowledged
    report = check(load.history, seconds=60)
    assert report.verdict is Verdict.VALID, report.invalid_keys
