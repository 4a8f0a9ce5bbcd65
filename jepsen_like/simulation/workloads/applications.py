"""Applications that use the Python client's reads, locks, cached functions, retries and watches.

Each application is a process with a wrong clock, whose tasks share one client and are canceled at
random. It is paused or cut off while it holds the lock, and between a commit and its response.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import raftcache
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.invariants.shadow import Change
from jepsen_like.simulation.workloads.near import NearWorkload
from jepsen_like.simulation.workloads.watch import SimWatchWorkload
from jepsen_like.simulation.workloads.writes import PREFIX
from raftcache import AsyncClient

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

COUNTERS: Final = f"{PREFIX}-counter"
TTL_S: Final = 1.0
"""Duration of locks, refresh leases and cached values."""
CLOCK_RATES: Final = (0.98, 1.02)
CLOCK_ERRORS_S: Final = (0.0, 1.5, -1.5, 3600.0, -3600.0)
CANCEL_AFTER_S: Final = (0.002, 0.02, 0.2, *[None] * 7)
DISRUPTION_PROBABILITY: Final = 0.2
DISRUPTIONS: Final = (
    *[(CutMode.REFUSE, 0.0)] * 3,
    (CutMode.REFUSE, 1.2),
    (CutMode.STALL, 0.3),
    (None, 1.2),
    ("busy", 0.7),
)
"""How an application is cut off, and for how long. None pauses it, and "busy" pauses the group."""
SURGE_CALLS: Final = 32
"""Concurrent calls that exceed a client's slots, connection budget and retry budget."""
POLL_INTERVAL_S: Final = 0.05
SETTLE_S: Final = 8.0
"""Time after the end of the workload by which the lock must be free and the watches up to date."""


class ApplicationWorkload:
    def __init__(self, run: SimRun, near: NearWorkload, watches: SimWatchWorkload) -> None:
        self._run = run
        self._target = run.target
        self._writers = run.writers
        self._near = near
        self._watches = watches
        self._checker = run.invariants.state_checker
        self._timeline = self._checker.timeline
        self._rng = run.target.make_rng("applications")
        self._senders: dict[bytes, Any] = {}
        """The process that last began to write each key."""
        self._healthy_since = self._stopped_at = math.inf
        self._numbers = count()
        self._tokens = Counter[str]()
        self._increments = Counter[bytes]()
        self._allowed: dict[bytes, set[int]] = {}
        """The values of each counter that agree with the outcome of its only increment."""
        small = run.cluster.small_memory
        self._mutex = next(f"{{a{n}}}mutex" for n in count() if run.target.evicts(f"a{n}") is small)
        """A lock that only a flush removes, unlike the lock among the common keys."""
        self._checker.commits.listeners.append(self._on_change)

    def start(self) -> None:
        target = self._target
        rng = self._rng
        for number, holder in enumerate(self._near.holders):
            process = Process(self._run.scheduler, f"{CLIENTS}{number}", rng.uniform(*CLOCK_RATES))
            process.clock.jump(rng.choice(CLOCK_ERRORS_S))
            self._run.cluster.network.attach(process)
            target.process.closers.append(process.crash)
            connect = partial(target.python_client, process=process, timeout=1.0)
            client = connect([rng.choice(target.nodes)], max_connections=rng.choice((2, 9)))
            for step in (partial(self._lock, self._mutex), self._increment) * (2 - number):
                target.spawn(self._repeat(step, client, strict=True), process=process)
            if "surge" in self._run.options.focus:
                surging = connect(target.nodes, max_connections=SURGE_CALLS // 2)
                target.spawn(self._repeat(self._surge, surging, strict=False), process=process)
            target.spawn(self._watches.follow_with(client), process=process, sends_requests=False)
            client = connect([rng.choice(target.nodes)], configure=holder.attach)
            for step in (partial(self._lock, self._writers.lock_name), self._call):
                target.spawn(self._repeat(step, client, strict=False), process=process)
        target.spawn(self._keep_reading())

    def expect_success(self) -> None:
        self._healthy_since = self._target.time_s

    def stop(self) -> None:
        self._stopped_at = self._target.time_s
        self._target.spawn(self._check_settled())

    def _on_change(self, change: Change) -> None:
        for key, entry in change.items():
            if entry is not None and key in self._senders:
                if is_counter := key in self._allowed:
                    self._increments[key] = max(self._increments[key] + 1, int(entry.value))
                if self._rng.random() < DISRUPTION_PROBABILITY / (1 if is_counter else 4):
                    self._disrupt(self._senders[key], key)

    def _disrupt(self, process: Any, key: bytes) -> None:
        if self._writers.calm:
            return
        network = self._run.cluster.network
        cut, seconds = self._rng.choice(DISRUPTIONS)
        self._target.log(f"{process.name}: {cut or 'pause'} for {seconds} s")
        if cut == "busy":
            for node, replica in self._run.cluster.replicas(self._target.slots.group_of(key)):
                node.pause_proposals(replica.id, seconds)
        elif cut is None:
            process.pause()
            process.scheduler.call_later(seconds, process.resume)
        else:
            links = bidirectional_links([process.name], self._target.nodes)
            network.block_all(links, CutMode(cut))
            process.scheduler.call_later(seconds, network.unblock, *links)

    def _expect(self, condition: object, kind: str, details: object) -> None:
        if not condition:
            self._target.violation(kind, str(details))

    async def _repeat(
        self, step: Callable[[AsyncClient], Awaitable[None]], client: AsyncClient, *, strict: bool
    ) -> None:
        """Repeat a step. If it is ``strict``, it must succeed once the cluster has recovered."""
        expected = TimeoutError, raftcache.LockTimeout, raftcache.OutOfMemory, raftcache.WrongType
        while (began := self._target.time_s) < self._stopped_at:
            try:
                with suppress(*expected):
                    async with asyncio.timeout(self._rng.choice(CANCEL_AFTER_S)):
                        await step(client)
            except (raftcache.Unavailable, raftcache.OutcomeUnknown, raftcache.LockLost) as error:
                self._target.log(details := f"{error!r} since {began:.6f}")
                if strict and began >= self._healthy_since:
                    self._target.violation("client failed without a fault", details)
            await self._writers.think(0.15)

    async def _keep_reading(self) -> None:
        """Read the common keys through all nodes and protocols."""
        target = self._target
        rng = self._rng
        timeline = self._timeline
        while target.time_s < self._stopped_at:
            client = target.connect(rng.choice(target.nodes), rng.choice(target.protocols))
            with suppress(Rejected, OutcomeUnknown):
                for key in rng.sample(self._writers.keys, 3):
                    first = timeline.position
                    try:
                        text = await client.invoke("get", key, (), 0.5)
                    except ValueError:  # the key must hold a collection
                        text = None
                    self._writers.check_read(key, None if text is None else text.encode(), first)
            await client.close()
            await self._writers.think(0.15)

    async def _lock(self, name: str, client: AsyncClient) -> None:
        """Check that the log has the holder's token while ``held``, and rejects older tokens."""
        process = self._run.scheduler.current
        key = f"lock:{name}"
        earlier = self._tokens[name]
        exclusive = name == self._mutex and self._run.options.clients
        self._senders |= {key.encode(): process} if exclusive else {}

        def owned() -> bool:
            entry = self._timeline.current(key.encode())
            return entry is not None and (entry.token or entry.version) == lock.token

        async def write(tx: raftcache.AsyncTransaction[bytes]) -> None:
            value = self._writers.new_value()
            value.forbidden = "" if owned() else "write with a lost lock applied"
            tx.require(lock)
            tx.set(self._rng.choice(self._writers.keys), value.text)

        async with client.lock(name, ttl=TTL_S, timeout=0.5) as lock:
            self._target.counts["locks acquired"] += 1
            self._expect(lock.token > earlier, "fencing token did not increase", lock.token)
            self._tokens[name] = max(self._tokens[name], lock.token)
            if (is_long := self._rng.random() < 0.3) and exclusive:
                self._disrupt(process, key.encode())
            until = self._target.time_s + (1.4 * TTL_S if is_long else POLL_INTERVAL_S / 2)
            while lock.held and self._target.time_s < until:
                self._expect(owned() or not exclusive, "lock held without its key", lock.token)
                await asyncio.sleep(POLL_INTERVAL_S)
            if not self._writers.calm:
                await client.transaction(write)()

    async def _call(self, client: AsyncClient) -> None:
        """Call a cached function in two tasks. Each gets its own result or a current value."""
        writers = self._writers
        rng = self._rng
        key = rng.choice(writers.keys)

        @client.cached(lambda _: key, ttl=TTL_S, refresh=TTL_S / 2, lease=TTL_S)
        async def compute(own: list[bytes]) -> bytes:
            own.append(writers.new_value(leased_key=key).text.encode())
            await asyncio.sleep(rng.choice((0.0, 0.05, 0.3)))
            return own[-1]

        async def call(delay_s: float) -> None:
            await asyncio.sleep(delay_s)
            if rng.random() < 0.4:
                with writers.replacing([key], "invalidate"):
                    await compute.invalidate([])
            first = self._timeline.position
            own = list[bytes]()
            if (value := await compute(own)) not in own:
                writers.check_read(key, value, first)
            self._target.counts["cached calls"] += 1

        for error in await asyncio.gather(call(0.0), call(0.04), return_exceptions=True):
            if error is not None:
                raise error

    async def _increment(self, client: AsyncClient) -> None:
        key = f"{COUNTERS}{next(self._numbers)}".encode()
        self._allowed[key] = {0, 1}
        self._senders[key] = self._run.scheduler.current
        try:
            try:
                await client.incr(key)
            except raftcache.OutcomeUnknown as error:
                await error.retry()
        except raftcache.NotApplied:
            self._allowed[key] = {0}
            raise
        self._allowed[key] = {1}

    async def _surge(self, client: AsyncClient) -> None:
        """Increment many counters at once. A call that the client sheds must have no effect."""

        async def increment() -> None:
            try:
                await self._increment(client)
                self._target.counts["surge calls served"] += 1
            except (
                raftcache.Unavailable,
                raftcache.OutcomeUnknown,
                raftcache.OutOfMemory,
            ) as error:
                self._target.counts["surge calls shed"] += "are busy" in str(error)

        await asyncio.gather(*(increment() for _ in range(SURGE_CALLS)))

    async def _check_settled(self) -> None:
        unreported = self._watches.unreported
        key = f"lock:{self._mutex}".encode()
        while self._target.time_s < self._stopped_at + SETTLE_S:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._target.running == 1 and not (self._timeline.current(key) or any(unreported)):
                break
        self._expect(not self._timeline.current(key), "lock never released", key)
        self._expect(not any(unreported), "watch missed a change", unreported)
        for key, allowed in self._allowed.items():
            value = self._increments[key]
            details = f"{key!r} was incremented {value} times, expected {allowed}"
            self._expect(value in allowed, "client reported a wrong outcome", details)
