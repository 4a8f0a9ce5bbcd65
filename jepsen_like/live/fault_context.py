"""Application and tracking of the faults that nemeses inject.

Faults may overlap. A network link is subject to all of its active faults at once, and a node is
restarted only when no fault keeps it down. The number of nodes that have lost their data at the
same time never exceeds ``System.tolerated_losses``.
"""

import asyncio
import itertools
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final, cast

from jepsen_like.clients.target import OutcomeUnknown, Rejected, RequestTimeout
from jepsen_like.faults.partitions import CutMode, Pair
from jepsen_like.live.system import HEALTHY, Elastic, FaultKind, Link, System
from jepsen_like.live.verdict.outcome import MIN_FAULT_S, InjectedFault

Action = Callable[["FaultContext", random.Random, float], Awaitable[None]]
"""Injects one fault of about the given duration in seconds, and returns when it has ended."""
READY_TIMEOUT_S: Final = 120.0
"""Time allowed for a node to become ready once no fault is active."""
POLL_INTERVAL_S: Final = 0.05
LEADER_INTERVAL_S: Final = 0.1
"""Interval between queries for the leaders, for ``FAILOVER_S`` after a fault begins."""
FAILOVER_S: Final = 3.0
REFILL_INTERVAL_S: Final = 0.3
"""A full disk is filled again at this interval, because the node may delete files."""


def merge_links(links: Sequence[Link]) -> Link:
    """Return a link state that combines the faults of all ``links``."""
    if not links:
        return HEALTHY
    rates = [link.bytes_per_s for link in links if link.bytes_per_s is not None]
    cuts = [link.cut for link in links if link.cut is not None]
    return Link(
        cut=CutMode.REFUSE if CutMode.REFUSE in cuts else (CutMode.STALL if cuts else None),
        delay_s=sum(link.delay_s for link in links),
        jitter_s=max(link.jitter_s for link in links),
        loss=max(link.loss for link in links),
        bytes_per_s=min(rates, default=None),
    )


class FaultContext:
    """The interface through which nemeses apply faults. ``clock`` returns the run's seconds."""

    def __init__(
        self,
        system: System,
        clock: Callable[[], float],
        log: Callable[[str], None],
        violation: Callable[[str, str], None],
        *,
        durable: bool,
    ) -> None:
        self.system = system
        self.durable = durable
        self.faults: list[InjectedFault] = []
        self.no_quorum_spans: list[tuple[float, float]] = []
        """Intervals during which faults left some group without a quorum."""
        self.leaders: list[tuple[float, frozenset[str]]] = []
        """See ``RunOutcome.leaders``."""
        self.pressure = 0
        """While this is positive, the ``Filler`` forces evictions."""
        self.lagging = 0
        """While this is positive, the ``Filler`` writes at its highest rate."""
        self.filled_bytes = 0
        """Total size of the acknowledged writes of the ``Filler``."""
        self.finished = False
        """Whether the fault injection phase has ended."""
        self.operator_lock = asyncio.Lock()
        """Allows one membership change or upgrade at a time, like a single operator."""
        self.log = log
        self._clock = clock
        self.violation = violation
        self._links: dict[Pair, list[Link]] = {}
        """Active faults of each directed link."""
        self._down: Counter[str] = Counter()
        """Number of faults that keep each node down."""
        self._generations: Counter[str] = Counter()
        """How often faults have stopped each node. Polling alone could miss a quick restart."""
        self._paused: Counter[str] = Counter()
        """Number of faults that keep each node paused."""
        self._full: Counter[str] = Counter()
        """Number of faults that keep each node's disk full."""
        self._lost: set[str] = set()
        """Nodes that are about to lose their data, or have not yet recovered from the loss."""
        self._unavailable: set[str] = set()
        """Nodes that a fault has stopped and that have not become ready again."""
        self._no_quorum_since: float | None = None

    @property
    def nodes(self) -> tuple[str, ...]:
        """The current members, without spare and removed nodes."""
        return self.system.nodes

    def supports(self, kind: FaultKind) -> bool:
        return kind in self.system.faults

    async def sleep(self, seconds: float) -> None:
        deadline = self._clock() + seconds
        while not self.finished and (remaining := deadline - self._clock()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(remaining, POLL_INTERVAL_S))

    async def leader(self, rng: random.Random) -> str:
        """Return the node that leads the most groups, or a random node if that is unknown."""
        leaders = await self._observe_leaders()
        return leaders[0] if leaders else rng.choice(self.nodes)

    async def watch_leaders(self) -> None:
        """Record changes of leadership. The queries add load, so they are rarer between faults."""
        for tick in itertools.count():
            recent = self.faults and self._clock() < self.faults[-1].start_s + FAILOVER_S
            if recent or tick % 5 == 0:
                await self._observe_leaders()
            await asyncio.sleep(LEADER_INTERVAL_S)

    async def _observe_leaders(self) -> list[str]:
        leaders = await self.system.leaders()
        if leaders and not (self.leaders and self.leaders[-1][1] == {*leaders}):
            self.leaders.append((self._clock(), frozenset(leaders)))
            self.log(f"leaders: {' '.join(leaders)}")
        return leaders

    @asynccontextmanager
    async def fault(self, family: str, description: str) -> AsyncIterator[None]:
        """Record a fault of the type ``family`` as active for the duration of the context."""
        fault = InjectedFault(family, description, self._clock(), is_evidence=not self.finished)
        self.faults.append(fault)
        self.log(f"{family}: {description}")
        try:
            yield
        finally:
            fault.end_s = self._clock()
            self.log(f"{family} ended")

    # -- links

    @asynccontextmanager
    async def faulty_links(self, pairs: Sequence[Pair], link: Link) -> AsyncIterator[None]:
        """Apply the faults of ``link`` to ``pairs`` for the duration of the context."""
        for pair in pairs:
            await self._change(pair, self._links.setdefault(pair, []).append, link)
        try:
            yield
        finally:
            for pair in pairs:
                await self._change(pair, self._links[pair].remove, link)

    async def _change(self, pair: Pair, change: Callable[[Link], object], link: Link) -> None:
        change(link)
        self._update_quorum_state()
        await self.system.network.shape(*pair, merge_links(self._links[pair]))

    # -- nodes

    def reserve_for_data_loss(self, candidates: Sequence[str]) -> list[str]:
        """Reserve the ``candidates`` that can lose their data without losing acknowledged writes.

        Call this before destroying the data. A reservation ends when the node is ready again.
        """
        reserved = []
        for node in candidates:
            intact = node in self.nodes and node not in self._lost
            if intact and len(self._lost) < self.system.tolerated_losses:
                self._lost.add(node)
                reserved.append(node)
        return reserved

    def reserve_for_restart(self, candidates: list[str]) -> list[str]:
        """Return the ``candidates`` that may be stopped. In memory, that destroys their data."""
        return candidates if self.durable else self.reserve_for_data_loss(candidates)

    @asynccontextmanager
    async def down(self, nodes: Sequence[str], *, graceful: bool = False) -> AsyncIterator[None]:
        """Kill or terminate ``nodes`` for the duration of the context.

        On exit, restart those that are not retired, and wait until they are ready.
        """
        nodes = [node for node in nodes if node in self.nodes]
        for node in nodes:
            self._down[node] += 1
            self._generations[node] += 1
            self._unavailable.add(node)
        self._update_quorum_state()
        stop = self.system.terminate if graceful else self.system.kill
        try:
            await asyncio.gather(*(stop(node) for node in nodes))
            yield
        finally:
            for node in nodes:
                self._down[node] -= 1
            up = [(node, self._generations[node]) for node in nodes if not self._down[node]]
            up = [(node, generation) for node, generation in up if node in self.nodes]
            await asyncio.gather(*(self._launch(node, generation) for node, generation in up))
            await asyncio.gather(
                *(self._wait_until_ready(node, generation) for node, generation in up)
            )

    async def _launch(self, node: str, generation: int) -> None:
        """Start ``node``, unless another fault has stopped it in the meantime."""
        if self._generations[node] == generation:
            await self.system.launch(node)

    async def wait_until_ready(self, node: str) -> None:
        """Wait until ``node`` is ready or a fault stops it."""
        if not self._down[node]:
            await self._wait_until_ready(node, self._generations[node])

    async def _wait_until_ready(self, node: str, generation: int) -> None:
        """Wait until ``node`` is ready or stopped again. Report a violation if neither happens."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while self._generations[node] == generation and not await self.system.ready(node):
            if self._has_active_faults():
                deadline = time.monotonic() + READY_TIMEOUT_S
            if self._generations[node] != generation:
                return  # taken down during the readiness check
            if self._full[node] and not self.system.running(node):
                # restart it like a supervisor until space is available
                await self.system.launch(node)
            elif time.monotonic() > deadline or not self.system.running(node):
                self.violation(
                    "no recovery after faults ended", f"{node} did not become ready again"
                )
                return
            await asyncio.sleep(POLL_INTERVAL_S)
        if self._generations[node] == generation:
            self._unavailable.discard(node)
            self._lost.discard(node)
            self._update_quorum_state()

    async def wait_until_clear(
        self, blocker: Callable[[], Awaitable[str | None]], poll_s: float
    ) -> None:
        """Wait until ``blocker`` returns None instead of a reason.

        After ``READY_TIMEOUT_S`` without faults, report the reason as a violation and return.
        """
        deadline = time.monotonic() + READY_TIMEOUT_S
        while (description := await blocker()) is not None:
            self._update_quorum_state()  # replicas may have moved
            if self._has_active_faults():
                deadline = time.monotonic() + READY_TIMEOUT_S
            if time.monotonic() > deadline:
                self.violation("no recovery after faults ended", description)
                return
            await asyncio.sleep(poll_s)
        self._update_quorum_state()

    def _has_active_faults(self) -> bool:
        broken = (self._links, self._down, self._paused, self._full)
        return any(any(each.values()) for each in broken)

    @asynccontextmanager
    async def paused(self, nodes: Sequence[str]) -> AsyncIterator[None]:
        """Pause ``nodes`` with SIGSTOP for the duration of the context."""
        for node in nodes:
            self._paused[node] += 1
        self._update_quorum_state()
        try:
            for node in nodes:
                await self.system.pause(node)
            yield
        finally:
            for node in nodes:
                self._paused[node] -= 1
                if not self._paused[node]:
                    await self.system.resume(node)
            self._update_quorum_state()

    async def fill_disks(self, nodes: Sequence[str], seconds: float) -> None:
        deadline = self._clock() + seconds
        for node in nodes:
            self._full[node] += 1
        self._update_quorum_state()
        try:
            while not self.finished and (remaining := deadline - self._clock()) > 0:
                for node in nodes:
                    await self.system.fill_disk(node, True)
                await self.sleep(min(remaining, REFILL_INTERVAL_S))
        finally:
            for node in nodes:
                self._full[node] -= 1
                if not self._full[node]:
                    await self.system.fill_disk(node, False)
            self._update_quorum_state()

    @property
    def some_disks_full(self) -> bool:
        return any(self._full.values())

    def check_alive(self) -> None:
        """Report a violation for each node that has exited unexpectedly."""
        for node in self.nodes:
            if (
                not self._down[node]
                and node not in self._unavailable
                and not self.system.running(node)
            ):
                self.violation("node exited", f"{node} exited unexpectedly")
                self._unavailable.add(node)

    def check_graceful(self, node: str, error: Rejected | OutcomeUnknown) -> None:
        """Check a failed request in a run whose only faults are graceful restarts.

        A node that is stopping or starting may reject requests and close connections, but other
        nodes may not. A timeout is always a violation.
        """
        if node not in self._unavailable or isinstance(error, RequestTimeout):
            self.violation("error during graceful restart", f"{node}: {error}")

    # -- membership (``Elastic`` systems only)

    async def spares(self) -> list[str]:
        """Return the nodes that are not members, once none is down, paused or out of disk space."""
        spares = [x for x in cast(Elastic, self.system).machines if x not in self.nodes]
        active = (self._down, self._paused, self._full)
        while any(each[node] for each in active for node in spares):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        return spares

    async def admit(self, node: str) -> None:
        """Start a spare node, so that it joins the cluster, and wait until it is ready."""
        self._unavailable.add(node)
        await self.system.launch(node)
        cast(Elastic, self.system).nodes += (node,)
        await self.wait_until_ready(node)

    async def retire(self, node: str, *, graceful: bool = False) -> None:
        """Stop ``node`` permanently, so that no fault restarts it and no client uses it."""
        cast(Elastic, self.system).nodes = tuple(each for each in self.nodes if each != node)
        self._generations[node] += 1
        self._unavailable.add(node)
        self._update_quorum_state()
        await (self.system.terminate if graceful else self.system.kill)(node)

    def forget(self, node: str) -> None:
        """Stop counting a removed node, which has no replicas, toward ``tolerated_losses``."""
        self._lost.discard(node)

    # -- quorum

    def _update_quorum_state(self) -> None:
        lost = any(not self._has_quorum(group) for group in self.system.replicas)
        if lost and self._no_quorum_since is None:
            self._no_quorum_since = self._clock()
        elif not lost and self._no_quorum_since is not None:
            self.no_quorum_spans.append((self._no_quorum_since, self._clock()))
            self._no_quorum_since = None

    def _has_quorum(self, group: Sequence[str]) -> bool:
        """Return whether the connected, running replicas with free space could elect a leader."""
        impaired = (self._paused, self._full)
        up = [
            x for x in group if x not in self._unavailable and not any(each[x] for each in impaired)
        ]

        def connected(a: str, b: str) -> bool:
            return a == b or not any(
                link.cut is not None
                for pair in ((a, b), (b, a))
                for link in self._links.get(pair, ())
            )

        return any(2 * sum(connected(a, b) for b in up) > len(group) for a in up)

    def end(self) -> None:
        """End the fault injection phase, which ends all active faults."""
        for fault in self.faults:
            if fault.end_s is None and self._clock() - fault.start_s < MIN_FAULT_S:
                fault.is_evidence = False
        self.finished = True
        self._update_quorum_state()
