"""Python clients that read the common keys through near caches.

Each client process (*holder*) has a clock that drifts. It may process messages late, be paused or
suspended, reconnect, or never acknowledge. Its reads must be linearizable. In addition:

- After every log entry and every grant, each valid copy has the committed version of its key.
- A copy ends before a leader with a faster clock could expire its key.
- No copy of a key is granted while a write to that key is in flight.

With little memory, each holder also fills a group with near keys, so that its copies are evicted.
Bursts of other keys then cause backpressure (see ``invariants.memory_bound``).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import cachetools
from msgspec.structs import replace
from wsproto import ConnectionType, WSConnection, events

import raftcache
from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.target import OutcomeUnknown
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.memory_bound import MemoryBound
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.workloads.writes import NEAR_PREFIX
from raftcache.cache.command_batch import Results
from raftcache.cache.ops import (
    AcquireLease,
    Append,
    Atomic,
    Clear,
    Delete,
    Expire,
    Idempotent,
    Incr,
    Prepare,
    Result,
    Rewrite,
    Set,
    SetMany,
    Status,
)
from raftcache.client.api.wire import entry_of
from raftcache.client.near.cache import NearCache
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.transport.connection import Response
from raftcache.cluster.replica.replica import Replica

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

SETTINGS: Final = {
    "near_cache_prefixes": ((NEAR_PREFIX,),),
    "near_cache_lease": (0.1, 0.2, 0.2),
    "max_near_cache_memory": (7_200, 2**20, 2**20, 2**20),
}
"""Possible values of the node settings for a run with this workload."""
CLOCK_RATES: Final = (0.93, 0.93, 1.02)
"""Possible clock rates of a holder, which are within ``MIN_DRIFT`` of any node's rate."""
MIN_DRIFT: Final = 0.09
"""The lowest ``max_clock_drift`` that a simulated node uses."""
CLOCK_BOOTTIME: Final = 7
"""The ID of Linux's clock that keeps running during a suspend."""
FILL: Final = "redis.call('SETRANGE', KEYS[1], ARGV[1], '1') redis.call('EXPIRE', KEYS[1], 60)"
FILLER_BYTES: Final = (2_000, 60_000, 100_000)
BURST_WRITES: Final = 12
BURST_VALUE_BYTES: Final = 20_000
MAX_READS_WITHOUT_HIT: Final = 60
"""Number of lease requests after which at least one read must have been a near cache hit.

A failed request or a change of the settings resets the count.
"""


class WebSocketParser:
    """A ``ReplyParser`` for the client's side of a WebSocket."""

    def __init__(self) -> None:
        self.protocol = WSConnection(ConnectionType.CLIENT)
        self._text = ""

    def feed(self, data: bytes) -> list[Any]:
        self.protocol.receive_data(data)
        found: list[Any] = []
        for event in self.protocol.events():
            if not isinstance(event, events.TextMessage):
                found.append(event)
            elif event.message_finished:
                found.append(self._text + event.data)
                self._text = ""
            else:
                self._text += event.data
        return found


class _Holder:
    """A process with a near cache. It replaces the ``NearListener``, which needs a thread."""

    def __init__(self, cluster: Cluster, rate: float, *, deaf: bool) -> None:
        self._scheduler = cluster.scheduler
        self.rate = rate
        self.deaf = deaf
        self.frozen_until = self.suspended_s = 0.0
        self.acknowledged = asyncio.Event()
        self.connection: PipelinedConnection | None = None
        self.restart()

    def restart(self) -> None:
        def clock_gettime(clock: int) -> float:
            lost_s = 0.0 if clock == CLOCK_BOOTTIME else self.suspended_s
            return (self._scheduler.now - lost_s) * self.rate

        self.cache = NearCache(cachetools.LRUCache(8), clock_gettime)

    def attach(self, dispatcher: Dispatcher) -> None:
        dispatcher.near = self  # type: ignore[assignment]

    async def holder_for(self, _driver: object, *keys: bytes) -> str | None:
        return self.cache.holder if any(x.startswith(self.cache.prefixes) for x in keys) else None

    def after_fork(self) -> None:
        """Ignore a fork of the simulator itself."""


class NearWorkload:
    def __init__(self, run: SimRun) -> None:
        self._cluster = cluster = run.cluster
        self._scheduler = run.scheduler
        self._target = run.target
        self._writers = run.writers
        self._checker = run.invariants.state_checker
        self._lease_s = cluster.settings(cluster.names[0]).near_cache_lease
        self._keys = [*run.writers.near_keys, f"{NEAR_PREFIX}-quiet"]
        self._requested = self._hits = 0
        self._stopped = False
        self._random = rng = run.target.make_rng("near")
        self.holders = [
            _Holder(cluster, rng.choice(CLOCK_RATES), deaf=deaf)
            for deaf in (False, rng.random() < 0.5)
        ]
        self._late = rng.choice((0.1, 0.3))
        """Probability that a near cache client processes a response or a revocation late."""
        self._checker.entry_listeners += self._on_entry, MemoryBound(run.scheduler).on_entry

    def start(self) -> None:
        for holder in self.holders:
            self._target.spawn(self._listen(holder), sends_requests=False)
            self._target.spawn(self._use(holder))

    def listen(self) -> None:
        """Start the holders without readers, for a workload that attaches its own clients."""
        for holder in self.holders:
            self._target.spawn(self._listen(holder), sends_requests=False)

    def stop(self) -> None:
        """Stop the clients, and check that reads were served from a near cache."""
        self._stopped = True
        self._configure(changed=False)
        if self._requested >= MAX_READS_WITHOUT_HIT and not self._hits:
            details = f"none of {self._requested} reads that requested a lease led to a hit"
            self._scheduler.violation("near cache never used", details)

    def _configure(self, *, changed: bool) -> None:
        """Change or restore the near cache settings of all running nodes.

        A rolling restart would do the same, but its leader changes would hide most bugs.
        """
        change: dict[str, Any] = {"near_cache_lease": self._lease_s / 2}
        if self._random.random() < 0.6:
            change = {"near_cache_prefixes": ()}
        for name, node in self._cluster.nodes.items():
            settings = node.settings
            if changed and not self._stopped:
                settings = settings.model_copy(update=change)
                self._cluster.settings_history[name].append(settings)
            node.reports.settings = replace(
                node.reports.settings,
                near_cache_prefixes=tuple(each.encode() for each in settings.near_cache_prefixes),
                near_cache_lease_ms=round(settings.near_cache_lease * 1000),
            )
            node.reports.send_soon()

    # -- holders

    async def _run_when_awake(self, holder: _Holder) -> None:
        """Wait while the holder is paused, and sometimes for a random delay."""
        if self._random.random() < self._late and not self._writers.calm:
            await asyncio.sleep(self._random.choice((0.1, 0.3, 1.2)) * self._lease_s)
        if (frozen_s := holder.frozen_until - self._scheduler.now) > 0:
            await asyncio.sleep(frozen_s + 0.02 * self._random.random())

    async def _listen(self, holder: _Holder) -> None:
        while not self._stopped:
            node = self._random.choice(self._target.nodes)
            frames = WebSocketParser()
            connection = PipelinedConnection(node, frames)
            with suppress(OSError, TimeoutError, OutcomeUnknown):
                holder.connection = await self._target.open(connection, "http")
                try:
                    await self._receive(holder, connection, frames.protocol)
                finally:
                    connection.transport.abort()
            holder.cache.holder = None
            await self._writers.think(0.05)

    async def _receive(
        self, holder: _Holder, connection: PipelinedConnection, protocol: WSConnection
    ) -> None:
        def send(event: events.Event) -> None:
            if protocol.state.name == "OPEN" or isinstance(event, events.Request):
                connection.transport.write(protocol.send(event))

        send(events.Request("a", "/v1/leases"))
        while not self._stopped and self._random.random() > 0.02:
            event = await connection.reply()
            if isinstance(event, events.RejectConnection | events.CloseConnection):
                return
            if isinstance(event, events.Ping):
                send(event.response())
            deaf = holder.deaf and not self._writers.calm
            if not isinstance(event, str) or (deaf and '"revoke"' in event):
                continue
            await self._run_when_awake(holder)
            self._check_copies(holder)
            if (reply := holder.cache.receive(event)) is not None:
                send(events.TextMessage(reply))
                holder.acknowledged.set()
                if self._random.random() < 0.4:  # a further revocation may be waiting
                    await asyncio.sleep(0.3 * self._lease_s)
        send(events.TextMessage(holder.cache.release()))
        self._check_copies(holder)
        holder.restart()
        await connection.reply()

    async def _use(self, holder: _Holder) -> None:
        def configure(dispatcher: Dispatcher) -> None:
            holder.attach(dispatcher)
            dispatcher.send = partial(self._send, holder, dispatcher.send)  # type: ignore[method-assign]

        rng = self._random
        target = self._target
        nodes = [rng.choice(target.nodes)]
        client = target.python_client(nodes, target.process, configure, timeout=0.4)
        if self._cluster.small_memory:
            target.spawn(self._fill(client))
        while not self._stopped:
            await self._writers.think(0.04)
            if rng.random() < 0.06 and not self._writers.calm:
                await self._disturb(holder)
            self._check_copies(holder)
            cached = [key for key in self._keys if holder.cache.get(key.encode()) is not None]
            self._hits += len(cached)
            target.counts["near cache hits"] += len(cached)
            try:
                wanted = [*cached, *rng.sample(self._keys, 3)]
                if self._writers.calm:  # the margin of a TTL grows while its group logs nothing
                    await client.set(wanted[0], "1", ttl=0.2)
                    await asyncio.sleep(0.15)
                for key in wanted:
                    first = self._checker.timeline.position
                    keys = client.namespace()
                    if rng.random() < 0.7:
                        value = await keys.get(key)
                    else:
                        other = rng.choice(self._keys)
                        values = await keys.get_many([other, key])
                        self._writers.check_read(other, values.get(other), first)
                        value = values.get(key)
                    self._writers.check_read(key, value, first)
            except raftcache.NotApplied, raftcache.OutcomeUnknown:
                self._requested = 0
            self._check_copies(holder)

    async def _fill(self, client: raftcache.AsyncClient) -> None:
        """Hold small keys, and write large ones to the same group."""
        cluster = self._cluster
        rng = self._random
        tag = next(f"f{n}" for n in count() if self._target.evicts(f"f{n}"))
        limit = cluster.settings(cluster.names[0]).max_value_bytes - 1
        while not self._stopped:
            await self._writers.think(0.02)
            held, *large = (f"{NEAR_PREFIX}{{{tag}}}{n}" for n in rng.sample(range(1000), 4))
            size = 1 if self._writers.calm else min(limit, rng.choice(FILLER_BYTES))
            with suppress(raftcache.Error):
                await client.set(held, "1", ttl=60)
                await client.get(held)
                writes = (client.command("EVAL", FILL, 1, key, size) for key in large)
                await asyncio.gather(*writes, return_exceptions=True)
                if not self._writers.calm and rng.random() < 0.3:
                    size = min(limit, BURST_VALUE_BYTES)
                    burst = [self._add(client, tag, size) for _ in range(BURST_WRITES)]
                    await asyncio.gather(*burst, return_exceptions=True)

    async def _add(self, client: raftcache.AsyncClient, tag: str, size: int) -> None:
        """Add a key that no client can hold, on any ``WritePath``."""
        key = f"burst{{{tag}}}{self._random.randrange(1000)}"
        draw = self._random.randrange(3)
        if draw:  # a second key is often in another group
            keys = [key, f"burst{self._random.randrange(1000)}"][:draw]
            await client.command(
                "EVAL", f"redis.call('EXISTS', KEYS[#KEYS]) {FILL}", draw, *keys, size
            )
        else:
            await client.set(key, "1" * size, ttl=60)

    async def _disturb(self, holder: _Holder) -> None:
        fault = self._random.choice(("pause", "configure", *2 * ["suspend", "reconnect"]))
        if fault == "reconnect" and holder.connection is not None:
            holder.connection.transport.abort()
        elif fault == "configure":
            self._requested = 0
            self._configure(changed=True)
            self._scheduler.call_later(3 * self._lease_s, partial(self._configure, changed=False))
        elif fault in ("pause", "suspend"):
            seconds = self._random.uniform(0.5, 3) * self._lease_s
            holder.frozen_until = self._scheduler.now + seconds
            await asyncio.sleep(seconds)
            holder.suspended_s += seconds * (fault == "suspend")

    async def _send(self, holder: _Holder, send: Any, driver: object, request: Any) -> Response:
        """Send a request of the holder's client, and check and delay any grant."""
        response: Response = await send(driver, request)
        path, leased, _ = request.target.partition(b"?holder=")
        self._requested += bool(leased)
        if (grant := response.headers.get(b"raftcache-lease")) is not None:
            self._check_ttl(path.removeprefix(b"/v1/keys/"), response, int(grant.split()[2]))
        if grant is not None or (leased and path == b"/v1/batch/get"):
            if not holder.deaf and self._random.random() < 0.1:
                await self._await_revocation(holder)
            if self._random.random() < 0.4:
                await self._run_when_awake(holder)
        return response

    async def _await_revocation(self, holder: _Holder) -> None:
        """Delay the response to a read, so that a near cache revocation may arrive first."""
        holder.acknowledged.clear()
        with suppress(TimeoutError):
            await asyncio.wait_for(holder.acknowledged.wait(), 0.3)

    # -- invariants

    def _on_entry(self, applied: AppliedEntry) -> None:
        for holder in self.holders:
            self._check_copies(holder)
        for node, replica in self._cluster.replicas(applied.group):
            leases = replica.leases
            if not isinstance(leases.on_propose, partial):
                leases.on_propose = partial(self._on_propose, node, replica, leases.on_propose)  # type: ignore[method-assign]

    def _on_propose(
        self, node: SimNode, replica: Replica, on_propose: Callable[..., None], batches: Any
    ) -> None:
        """Request leases on the keys that a new log entry writes, which the leader must deny.

        A holder's own request rarely arrives in the short time before the entry is applied.
        """
        on_propose(batches)
        raft = replica.raft
        held = [key.encode() for key in self._keys]
        term = raft.log.term
        index = raft.log.last_index + 1
        keys = [key for ops in batches for op in ops for key in held if _writes(op, key)]

        def request() -> None:
            if raft.log.term == term and raft.applied_index < index and not raft.closed:
                ops = [AcquireLease(key, holder="probe", node=node.name) for key in keys]
                reads = Results([Result(Status.NOT_FOUND)] * len(ops))
                if any(each.parts for each in replica.leases.grant(ops, reads, 0)):
                    details = f"{node.name} granted one of {keys} before applying entry {index}"
                    self._scheduler.violation("near cache copy granted during a write", details)

        if keys:
            node.process.call_soon(request)

    def _check_copies(self, holder: _Holder) -> None:
        cache = holder.cache
        for key in [*cache.copies]:
            entry = self._checker.machine_of(key).cache.table.get(key)
            version = 0 if entry is None else entry.version
            stored = cachetools.Cache.__getitem__(cache.copies, key)
            if stored.version != version and cache.get(key) is not None:
                details = f"{key!r} has version {version}, and a valid copy has {stored.version}"
                self._scheduler.violation("stale near cache copy", details)
            if stored.ttl and stored.expires_at > stored.read_at + stored.ttl * (1 - MIN_DRIFT):
                self._scheduler.violation("near cache copy may outlive its key", repr(key))

    def _check_ttl(self, key: bytes, response: Response, granted_ms: int) -> None:
        table = self._checker.machine_of(key).cache.table
        read = entry_of(response)
        entry = table.find(key)
        ttl_ms = int(response.headers.get(b"raftcache-ttl-ms", -1))
        if entry and read and entry.version == read.version and entry.deadline:
            limit_ms = max(0.0, ttl_ms - MIN_DRIFT * (entry.deadline - table.time_ms))
            if not 0 <= granted_ms <= limit_ms:
                details = f"{key!r} is granted for {granted_ms} ms, at most {limit_ms} is safe"
                self._scheduler.violation("near cache copy may outlive its key", details)


def _writes(op: Any, key: bytes) -> bool:
    """Return whether ``op`` is known to write ``key`` if its conditions hold."""
    match op:
        case Idempotent():
            return _writes(op.op, key)
        case Prepare():
            return _writes(op.part, key)
        case Atomic():
            return any(_writes(each, key) for each in op.ops)
        case SetMany():
            return key in dict(op.items)
        case Set() | Delete() | Incr() | Append() | Rewrite() | Expire():
            return op.key == key
    return type(op) is Clear and op.database < 0
