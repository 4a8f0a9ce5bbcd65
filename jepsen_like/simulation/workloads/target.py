"""The simulated cluster as clients see it, and the host on which all clients run."""

import asyncio
import contextlib
import random
import traceback
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from math import inf
from typing import Any, Final, Unpack
from unittest.mock import patch

from jepsen_like.checkers.history import Evidence
from jepsen_like.clients.connection import REQUEST_TIMEOUT_S
from jepsen_like.clients.host import HANG_S, ClientHost
from jepsen_like.clients.http_client import VersionCache
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.clients.python_client import TIMEOUT_S, UNSUPPORTED, PythonClient
from jepsen_like.clients.target import OPERATIONS, Client, OutcomeUnknown, Rejected, RequestTimeout
from jepsen_like.clients.workloads import PYTHON
from jepsen_like.simulation.cluster import CLIENTS, PORTS, READONLY_STALENESS_S, Cluster
from jepsen_like.simulation.env.client_driver import SimDriver
from jepsen_like.simulation.env.process import Process
from jepsen_like.waivers import waive
from raftcache import AsyncClient
from raftcache.cache.keyspace.scan import FullScan
from raftcache.cache.ops import Result
from raftcache.client.api.asynchronous import client_on
from raftcache.client.options import DEFAULT_MAX_CONNECTIONS, Options
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica.evaluator import BUSY_S
from raftcache.cluster.routing.large_writes import LargeWrites
from raftcache.cluster.slots import SlotMap
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.server.net.connection import ClientConnection

CRASH_GRACE_S: Final = 0.5
"""Seconds after a node restarts during which a client timeout is not reported as a hang.

A client may still receive the first replies of a pipeline from the crashed process, and then time
out waiting for the rest.
"""
LOSS_GRACE_S: Final = 3.0
"""Seconds after packet loss during which the clients' own segments may still be retransmitted."""


class SimTarget(ClientHost):
    """The simulated cluster as test clients see it (an implementation of ``Target``).

    It reports a violation if a healthy node does not reply within the request timeout.
    """

    protocols: tuple[str, ...] = (*PROTOCOLS, PYTHON)
    staleness_ms: Mapping[str, tuple[int, ...]] = {
        "http": (0, 10, 100, 1000),
        "resp": (int(READONLY_STALENESS_S * 1000),),
    }

    operations = frozenset(OPERATIONS)

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self.counts = cluster.counts
        self._versions = VersionCache()
        self.python_clients: dict[str, AsyncClient] = {}
        self._last_ns = 0
        self._idle: dict[asyncio.Future[None], asyncio.TimerHandle] = {}
        self._wake_rng = cluster.scheduler.make_rng("wakeups")
        self.running = 0
        """Number of running client tasks that issue requests."""
        self.paused_until = 0.0
        """Simulated time until which all clients are paused and start no new requests."""
        self.last_reached_at: Mapping[str, float] = {}
        """Simulated time at which the run most recently reached each coverage mark."""
        self._healthy_since = dict.fromkeys(cluster.disks, 0.0)
        self._extended_at: dict[object, float] = {}
        self._scanned_at: dict[object, float] = {}
        self._waits: dict[tuple[object, float], float] = {}
        """The end of each wait that no timeout covers, by process and start."""
        self._paused_at: dict[ClientConnection, float] = {}
        self._loss_grace_until = 0.0
        """Simulated time until which packet loss may delay replies, even of a crashed process."""
        self._processes: dict[str, Process | None] = {}
        self.process = cluster.clients = Process(cluster.scheduler, CLIENTS)
        cluster.network.attach(self.process)

    @property
    def nodes(self) -> tuple[str, ...]:
        """Names of all nodes, including former members."""
        return self._cluster.names

    @property
    def slots(self) -> SlotMap:
        return self._cluster.slots

    def now(self) -> int:
        """Return nanoseconds that strictly increase, because callbacks run one at a time."""
        self._last_ns = max(self._last_ns + 1, int(self._scheduler.now * 1e9))
        return self._last_ns

    def spawn(
        self,
        coroutine: Coroutine[Any, Any, None],
        *,
        sends_requests: bool = True,
        process: Process | None = None,
    ) -> None:
        self.running += sends_requests

        def on_done(task: asyncio.Task[None]) -> None:
            self.running -= sends_requests
            if not task.cancelled() and (error := task.exception()) is not None:
                details = "".join(traceback.format_exception(error))
                self._scheduler.violation("unhandled client exception", details)

        loop = (process or self.process).loop
        loop.call_soon(lambda: loop.create_task(coroutine).add_done_callback(on_done))

    async def idle(self, seconds: float) -> None:
        """Sleep for ``seconds``, or until ``wake``."""
        loop = asyncio.get_running_loop()
        woken = loop.create_future()
        self._idle[woken] = loop.call_later(seconds, set_result_if_pending, woken, None)
        try:
            await woken
        finally:
            self._idle.pop(woken).cancel()

    def wake(self, within_s: float) -> None:
        """Make all idle testers continue, so that their requests meet a fault or a handoff."""
        for woken in self._idle:
            delay_s = self._wake_rng.uniform(0.0, within_s)
            woken.get_loop().call_later(delay_s, set_result_if_pending, woken, None)

    async def think(self, seconds: float) -> None:
        """Stay ``idle`` for ``seconds``, and then wait until ``paused_until``."""
        await self.idle(seconds)
        if (remaining_s := self.paused_until - self._scheduler.now) > 0.0:
            await asyncio.sleep(remaining_s)

    def update_health(self) -> None:
        """Record which nodes are healthy, for ``detect_hang``. Call this at short intervals."""
        now = self._scheduler.now
        if self._cluster.network.loss:
            self._loss_grace_until = now + LOSS_GRACE_S
        for name in self.nodes:
            process = self._cluster.process(name)
            if process is None or process.is_degraded:
                self._healthy_since[name] = now
            elif process is not self._processes.get(name):
                self._healthy_since[name] = now + CRASH_GRACE_S
            self._processes[name] = process
            network = self._cluster.network
            reachable = network.is_reachable(CLIENTS, name) and network.is_reachable(name, CLIENTS)
            if not reachable or self.process.is_degraded:
                self._healthy_since[name] = now + network.rto_max + CRASH_GRACE_S

    def is_healthy(self, node: str, since: float) -> bool:
        return max(self._healthy_since[node], self._loss_grace_until) < since

    @contextlib.contextmanager
    def detect_hang(self, node: str, description: str, sent_at: float = inf) -> Iterator[None]:
        """Report a violation if a request in this context times out on a healthy node.

        Pass ``sent_at`` if the client waited for something else after sending the request.
        """
        try:
            yield
        except RequestTimeout as error:
            since = self._scheduler.now - error.seconds
            # The request's batch is unknown, so allow for the slowest candidate.
            suspended_s = [
                seconds
                for (sender, _), (start, seconds) in self._cluster.forwarding_s.items()
                if sender == node and start >= since
            ]
            # Each command of a pipeline has its own timeout.
            overdue_s = error.seconds - HANG_S * error.requests
            extended = overdue_s < max(suspended_s, default=0) or self._was_extended(node, since)
            extended |= overdue_s < self._wait_s(node, min(since, sent_at))
            if description.lower().startswith("keys "):  # each step restarts its timeout
                extended |= self._scanned_at.get(self._cluster.process(node), -inf) >= since
            failed = not self.is_healthy(node, min(since, sent_at))
            if overdue_s >= 0 and not (
                waive(self.counts, "client's node or connection failed", failed)
                or waive(self.counts, "timeout extended", extended)
            ):
                self._scheduler.violation(
                    "request hung", f"{description} on {node}, pending since {since:.6f}"
                )
            raise

    @contextlib.contextmanager
    def observing(self) -> Iterator[None]:
        """Record when each node extends a timeout, delays a request or advances a full scan."""
        extend = Batch.extend
        advance = FullScan.advance
        failure_of = LargeWrites._failure_of
        throttle = ClientConnection.throttle_reading
        on_delayed = ClientConnection.on_delayed

        def traced_failure_of(writes: LargeWrites, write: Any) -> Result | None:
            now = self._scheduler.now
            start = round(now - (writes._runtime.now() - write.arrived), 3)
            self._waits[self._scheduler.current, start] = now
            return failure_of(writes, write)

        def traced_throttle(client: ClientConnection, paused: bool) -> None:
            now = self._scheduler.now
            start = self._paused_at.pop(client, now)
            if paused:
                self._paused_at[client] = start
            self._waits[self._scheduler.current, start] = inf if paused else now
            throttle(client, paused)

        def traced_delay(client: ClientConnection, since: float, has_departed: Any) -> None:
            """Record the wait in the accept queue, except for the part that the timeout covers."""
            now = self._scheduler.now
            start = now - (client.now() - since)
            self._waits[self._scheduler.current, start] = now - REQUEST_TIMEOUT_S / 2
            on_delayed(client, since, has_departed)

        def traced_extend(batch: Batch, deadline: float) -> None:
            self._extended_at[self._scheduler.current] = self._scheduler.now
            extend(batch, deadline)

        def traced_advance(scan: FullScan, result: Result) -> list[bytes]:
            self._scanned_at[self._scheduler.current] = self._scheduler.now
            return advance(scan, result)

        with (
            patch.object(Batch, "extend", traced_extend),
            patch.object(FullScan, "advance", traced_advance),
            patch.object(LargeWrites, "_failure_of", traced_failure_of),
            patch.object(ClientConnection, "throttle_reading", traced_throttle),
            patch.object(ClientConnection, "on_delayed", traced_delay),
        ):
            yield

    def _wait_s(self, node: str, since: float) -> float:
        """Return how long after ``since`` a request of ``node`` waited for memory or its turn."""
        process = self._cluster.process(node)
        waits = sorted((start, end) for (x, start), end in self._waits.items() if x is process)
        total_s = 0.0
        for start, end in waits:
            end = min(end, self._scheduler.now)
            total_s += max(0.0, end - max(start, since))
            since = max(since, end)
        return total_s

    def _was_extended(self, node: str, since: float) -> bool:
        """Return whether ``node`` has extended a timeout, and a large command justifies that."""
        if self._extended_at.get(self._cluster.process(node), -HANG_S) < since - HANG_S:
            return False
        marks = (
            "long-running command proposes a chunk of its effects",
            "long cross-group evaluation restarts its timeout",
            "command waits for the locks of a large transaction",
            "slow command is queued",
        )
        times = (self.last_reached_at[name] for name in marks if name in self.last_reached_at)
        return any(self._scheduler.now < at + BUSY_S + HANG_S for at in times)

    @property
    def time_s(self) -> float:
        return self._scheduler.now

    @property
    def latency_s(self) -> float:
        return self._cluster.network.latency

    def make_rng(self, purpose: str) -> random.Random:
        return self._scheduler.make_rng(purpose)

    def violation(self, kind: str, details: str, evidence: Evidence = ()) -> None:
        self._scheduler.violation(kind, details)

    def address(self, node: str, protocol: str) -> tuple[str, int]:
        return node, PORTS[protocol]

    def duration_setting(self, node: str, name: str) -> float:
        return float(getattr(self._cluster.settings(node), name))

    def log(self, message: str) -> None:
        self._scheduler.log("client", message)

    def python_client(
        self,
        nodes: Iterable[str],
        process: Process,
        configure: Callable[[Dispatcher], None] = lambda _: None,
        **options: Unpack[Options],
    ) -> AsyncClient:
        driver = SimDriver(process, options.get("max_connections", DEFAULT_MAX_CONNECTIONS))
        urls = [f"http://{node}:{PORTS['http']}" for node in nodes]
        dispatcher = Dispatcher(urls, options, driver)
        configure(dispatcher)
        return client_on(dispatcher, driver)

    # -- Target

    def supports(self, protocol: str, op: str) -> bool:
        return op not in (UNSUPPORTED if protocol == PYTHON else PROTOCOLS[protocol].unsupported)

    def connect(self, node: str, protocol: str) -> Client:
        """Return a client for ``node`` whose requests are traced and checked for hangs."""
        if protocol == PYTHON:
            if node not in self.python_clients:
                self.python_clients[node] = self.python_client(
                    [node], self.process, timeout=TIMEOUT_S
                )
            return _MonitoredClient(PythonClient(self.python_clients[node]), self, node)
        client = PROTOCOLS[protocol].client(self.address(node, protocol), self._versions)
        return _MonitoredClient(client, self, node)

    def evicts(self, key: str) -> bool:
        """Return whether ``key`` began in a group that a run with little memory fills."""
        group = self._cluster.initial_slots.group_of(key.encode())
        return self._cluster.small_memory and group >= self._cluster.first_filled_group


class _MonitoredClient:
    """A client wrapper that traces requests and checks them for hangs."""

    def __init__(self, client: Client, target: SimTarget, node: str) -> None:
        self._client = client
        self._target = target
        self._node = node
        self.close = client.close

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        description = f"{op} {key}"
        try:
            with self._target.detect_hang(self._node, description):
                result = await self._client.invoke(op, key, args, timeout_s)
        except (Rejected, OutcomeUnknown) as failure:
            self._target.log(f"{self._node} {description} {args}: {failure!r}")
            raise
        self._target.log(f"{self._node} {description} {args}: {result}")
        return result
