"""Applications that use the Python client's locks, cached functions, retries and watches.

Each application is a process with a wrong clock, whose tasks share one client and are canceled at
random. It is paused or cut off while it holds the lock, and between a commit and its response.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any, Final

import raftcache
from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.reference.model import ReferenceEntry, ReferenceModel
from jepsen_like.simulation.cluster import CLIENTS
from jepsen_like.simulation.env.process import Process
from raftcache import AsyncClient

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

COUNTERS: Final = "counted-"
TTL_S: Final = 1.0
"""Duration of locks, refresh leases and cached values."""
CLOCK_ERRORS_S: Final = (0.0, 1.5, -1.5, 3600.0, -3600.0)
CANCEL_AFTER_S: Final = (0.002, 0.02, 0.2, *[None] * 7)
DISRUPTION_PROBABILITY: Final = 0.2
DISRUPTIONS: Final = (
    *[(CutMode.REFUSE, 0.0), (CutMode.REFUSE, 1.2)] * 2,
    (CutMode.STALL, 0.3),
    (None, 1.2),
)
"""How an application is cut off (None pauses it), and for how many seconds."""
OVERTIME_S: Final = 1.7
"""Disruptions continue while the cluster recovers, because few writes commit before that."""
POLL_INTERVAL_S: Final = 0.05
SETTLE_S: Final = 8.0
"""Time after the end of the workload by which the lock must be free and the watches up to date."""


class ApplicationWorkload:
    def __init__(self, run: SimRun) -> None:
        self._run, self._target = run, run.target
        self._rng = run.target.make_rng("applications")
        self._writers: dict[str, Any] = {}
        """The process that last began to write each key."""
        self._healthy_since = self._stopped_at = math.inf
        self._disrupt_until = run.options.seconds + OVERTIME_S if run.faults else 0.0
        self._numbers = count()
        self._stored: dict[str, ReferenceEntry] = {}
        self._token = 0
        self._source = self._invalidated = 0
        """The result of the cached function, now and before the last completed invalidation."""
        self._allowed: dict[str, set[int]] = {}
        """The values of each counter that agree with the outcome of its only increment."""
        self._unreported: list[dict[str, tuple[int, int]]] = []
        """For each watch, the group and log index of the counters that it has yet to report."""
        small = run.cluster.small_memory
        tag = next(f"{{a{n}}}" for n in count() if run.target.evicts(f"a{n}") is small)
        self._cached_key, self._lock_name = f"{tag}cached", f"{tag}mutex"
        run.invariants.state_checker.entry_listeners.append(self._on_entry)

    def start(self) -> None:
        target, rng = self._target, self._rng
        for number in range(2):
            process = Process(self._run.scheduler, f"{CLIENTS}{number}", rng.uniform(0.98, 1.02))
            process.clock.jump(rng.choice(CLOCK_ERRORS_S))
            self._run.cluster.network.attach(process)
            target.process.closers.append(process.crash)
            client = target.python_client(
                [rng.choice(target.nodes)], process, timeout=1.0, max_connections=rng.choice((2, 9))
            )
            for step in (self._lock, self._call, self._increment) * 2:
                target.spawn(self._repeat(step, client), process=process)
            target.spawn(self._watch(client), process=process, sends_requests=False)

    def expect_success(self) -> None:
        self._healthy_since = self._target.time_s

    def stop(self) -> None:
        self._stopped_at = self._target.time_s
        self._target.spawn(self._check_settled())

    def _on_entry(self, group: int, index: int, model: ReferenceModel) -> None:
        for name in model.changed:
            key = name.decode("latin-1").removeprefix("lock:")
            if key not in self._writers:
                continue
            if name not in model.entries:
                self._stored.pop(key, None)
            elif model.entries[name] != self._stored.get(key):
                self._stored[key] = model.entries[name]
                evictable = key == self._lock_name and name not in model._protected
                self._expect(not evictable, "lock can be evicted", name)
                for unreported in self._unreported if key in self._allowed else ():
                    unreported[key] = group, index
                if self._rng.random() < DISRUPTION_PROBABILITY / (1 if key in self._allowed else 4):
                    self._disrupt(self._writers[key])

    def _disrupt(self, process: Any) -> None:
        if self._target.time_s >= self._disrupt_until:
            return
        network, (cut, seconds) = self._run.cluster.network, self._rng.choice(DISRUPTIONS)
        self._target.log(f"{process.name}: {cut or 'pause'} for {seconds} s")
        if cut is None:
            process.pause()
            process.scheduler.call_later(seconds, process.resume)
        else:
            links = bidirectional_links([process.name], self._target.nodes)
            network.block_all(links, cut)
            process.scheduler.call_later(seconds, network.unblock, *links)

    def _expect(self, condition: object, kind: str, details: object) -> None:
        if not condition:
            self._target.violation(kind, str(details))

    async def _repeat(
        self, step: Callable[[AsyncClient], Awaitable[None]], client: AsyncClient
    ) -> None:
        while (began := self._target.time_s) < self._stopped_at:
            try:
                with suppress(TimeoutError, raftcache.LockTimeout, raftcache.OutOfMemory):
                    async with asyncio.timeout(self._rng.choice(CANCEL_AFTER_S)):
                        await step(client)
            except (raftcache.Unavailable, raftcache.OutcomeUnknown, raftcache.LockLost) as error:
                self._target.log(details := f"{step.__name__} since {began:.6f}: {error!r}")
                self._expect(began < self._healthy_since, "client failed without a fault", details)
            await asyncio.sleep(self._rng.uniform(0.0, 0.3))
            if self._target.time_s >= self._disrupt_until:
                await self._target.think(0.3)

    async def _lock(self, client: AsyncClient) -> None:
        """Check that the log has the holder's token while ``held``, which excludes all others."""
        process = self._writers[self._lock_name] = self._run.scheduler.current
        async with client.lock(self._lock_name, ttl=TTL_S, timeout=0.5) as lock:
            self._target.counts["locks acquired"] += 1
            if lock.held:
                self._expect(lock.token > self._token, "fencing token did not increase", lock.token)
                self._token = lock.token
            if is_long := self._rng.random() < 0.3:
                self._disrupt(process)
            until = self._target.time_s + (1.4 * TTL_S if is_long else POLL_INTERVAL_S / 2)
            while lock.held and self._target.time_s < until:
                entry = self._stored.get(self._lock_name)
                owned = entry and (entry.token or entry.version) == lock.token
                self._expect(owned, "lock held without its key", f"token {lock.token}: {entry}")
                await asyncio.sleep(POLL_INTERVAL_S)

    async def _call(self, client: AsyncClient) -> None:
        values = client.namespace(codec=json, ttl=TTL_S)

        @values.cached(lambda: self._cached_key, refresh=TTL_S / 2, lease=TTL_S)
        async def read() -> int:
            value = self._source
            await asyncio.sleep(self._rng.choice((0.0, 0.05, 0.3, 0.6)) * TTL_S)
            self._writers[self._cached_key] = self._run.scheduler.current
            return value

        if self._rng.random() < 0.4:
            self._source = value = self._source + 1
            await read.invalidate()
            self._invalidated = max(self._invalidated, value)
        oldest, value = self._invalidated, await read()
        self._target.counts["cached calls"] += 1
        self._expect(value >= oldest, "invalidated value returned", f"{value} after {oldest}")

    async def _increment(self, client: AsyncClient) -> None:
        key = next(x for n in self._numbers if not self._target.evicts(x := f"{COUNTERS}{n}"))
        self._allowed[key], self._writers[key] = {0, 1}, self._run.scheduler.current
        try:
            try:
                await client.incr(key)
            except raftcache.OutcomeUnknown as error:
                await error.retry()
        except raftcache.NotApplied:
            self._allowed[key] = {0}
            raise
        self._allowed[key] = {1}

    async def _watch(self, client: AsyncClient) -> None:
        watch, reported = client.watch(prefix=COUNTERS), set[object]()
        unreported: dict[str, tuple[int, int]] = {}
        self._unreported.append(unreported)
        while True:
            with suppress(raftcache.Unavailable):  # only before the first event
                async for event in watch:
                    if not isinstance(event, raftcache.Changed):
                        unreported.clear()
                        reported.clear()
                        continue
                    group, index = unreported.pop(event.key, (0, 0))
                    missed = [x for x, at in unreported.items() if (group, 0) < at < (group, index)]
                    self._expect(not missed, "watch missed a change", f"{missed} before {event}")
                    self._expect(event not in reported, "watch repeated a change", event)
                    reported.add(event)
            await asyncio.sleep(TTL_S)

    async def _check_settled(self) -> None:
        lock = self._lock_name
        while self._target.time_s < self._stopped_at + SETTLE_S:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._target.running == 1 and not (lock in self._stored or any(self._unreported)):
                break
        self._expect(lock not in self._stored, "lock never released", self._stored.get(lock))
        self._expect(not any(self._unreported), "watch missed a change", self._unreported)
        for key, allowed in self._allowed.items():
            value = int(self._stored[key].value) if key in self._stored else 0
            details = f"{key} was incremented {value} times, expected {allowed}"
            self._expect(value in allowed, "client reported a wrong outcome", details)
