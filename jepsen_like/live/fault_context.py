"""The system as faults see it: what is broken at present, and when it was broken.

Faults may overlap. So a link has the faults of all of them at the same time, a node is started
again when no fault wants it down any more, and no more nodes lose their data at a time than the
system promises to survive.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Final, cast

from jepsen_like.clients.target import NoAnswer, Refused, Unknown
from jepsen_like.faults.partitions import Cut, Pair
from jepsen_like.live.system import HEALTHY, Elastic, FaultKind, Link, System
from jepsen_like.live.verdict.outcome import InjectedFault

READY_TIMEOUT_S: Final = 120.0
"""Time for a node to serve again when no fault is in its way."""
POLL_S: Final = 0.05
REFILL_S: Final = 0.3
"""Interval at which the space is taken that a node has freed on a full disk."""


def merged(links: Iterable[Link]) -> Link:
    """A link with the faults of all of these."""
    found = list(links)
    if not found:
        return HEALTHY
    rates = [link.bytes_per_s for link in found if link.bytes_per_s is not None]
    cuts = [link.cut for link in found if link.cut is not None]
    return Link(
        cut=Cut.REFUSE if Cut.REFUSE in cuts else (Cut.STALL if cuts else None),
        delay_s=sum(link.delay_s for link in found),
        jitter_s=max(link.jitter_s for link in found),
        loss=max(link.loss for link in found),
        bytes_per_s=min(rates, default=None),
    )


class FaultContext:
    """The system as the faults of one run see it.

    ``clock`` returns seconds since the run began, ``log`` gets every change in words, and
    ``violation`` gets a kind and a description.
    """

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
        """All faults so far."""
        self.minority_s: list[tuple[float, float]] = []
        """Spans of time in which some group had no majority of nodes that are up, connected and
        have space on their disks."""
        self.pressure = 0
        """Number of faults that want memory to be filled now."""
        self.over = False
        """Whether the time for faults has ended."""
        self.operator = asyncio.Lock()
        """Held by the fault that changes members or releases."""
        self.log = log
        self._clock = clock
        self._violation = violation
        self._links: dict[Pair, list[Link]] = {}
        """The faults of each direction."""
        self._down: Counter[str] = Counter()
        """Node -> number of faults that keep it down."""
        self._falls: Counter[str] = Counter()
        """Node -> how often it was taken down. Waiting for a node to serve ends when this changes:
        another fault may take the node down, and start it, between two polls."""
        self._paused: Counter[str] = Counter()
        """Node -> number of faults that pause it."""
        self._full: Counter[str] = Counter()
        """Node -> number of faults that fill its disk."""
        self._lost: set[str] = set()
        """Nodes that may not have all of their data."""
        self._away: set[str] = set()
        """Nodes that were taken down and do not serve yet."""
        self._minority_since: float | None = None

    @property
    def nodes(self) -> tuple[str, ...]:
        """The names of all nodes that should serve."""
        return self.system.nodes

    def supports(self, kind: FaultKind) -> bool:
        """Whether the system supports a kind of fault."""
        return kind in self.system.faults

    async def sleep(self, seconds: float) -> None:
        """Wait, but not beyond the end of the time for faults."""
        until = self._clock() + seconds
        while not self.over and (left := until - self._clock()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(min(left, POLL_S))

    async def leader(self, draw: random.Random) -> str:
        """The node that leads most groups, or a random one when that is unknown."""
        leaders = await self.system.leaders()
        return leaders[0] if leaders else draw.choice(self.nodes)

    @asynccontextmanager
    async def fault(self, family: str, what: str) -> AsyncIterator[None]:
        """Record a fault that lasts as long as this context."""
        fault = InjectedFault(family, what, self._clock())
        self.faults.append(fault)
        self.log(f"{family}: {what}")
        try:
            yield
        finally:
            fault.end_s = self._clock()
            self.log(f"{family} ends")

    # -- links

    @asynccontextmanager
    async def links(self, pairs: Sequence[Pair], link: Link) -> AsyncIterator[None]:
        """Add the faults of ``link`` to these directions, as long as this context lasts."""
        for pair in pairs:
            await self._change(pair, self._links.setdefault(pair, []).append, link)
        try:
            yield
        finally:
            for pair in pairs:
                await self._change(pair, self._links[pair].remove, link)

    async def _change(self, pair: Pair, change: Callable[[Link], object], link: Link) -> None:
        change(link)
        self._check_majorities()
        await self.system.network.shape(*pair, merged(self._links[pair]))

    # -- nodes

    def take(self, wanted: Sequence[str]) -> list[str]:
        """Choose those of ``wanted`` that may lose their data now. They count as lost until they
        serve again. Needed for a kill in memory mode, and for a wipe."""
        taken = []
        for node in wanted:
            whole = node in self.nodes and node not in self._lost
            if whole and len(self._lost) < self.system.tolerated_losses:
                self._lost.add(node)
                taken.append(node)
        return taken

    @asynccontextmanager
    async def down(self, nodes: Sequence[str], *, gently: bool = False) -> AsyncIterator[None]:
        """Kill nodes (``gently``: terminate them). At the end of this context they are started
        again, and it ends when they serve. Those that are retired stay down."""
        nodes = [node for node in nodes if node in self.nodes]
        for node in nodes:
            self._down[node] += 1
            self._falls[node] += 1
            self._away.add(node)
        self._check_majorities()
        end = self.system.terminate if gently else self.system.kill
        try:
            await asyncio.gather(*(end(node) for node in nodes))
            yield
        finally:
            for node in nodes:
                self._down[node] -= 1
            up = [(node, self._falls[node]) for node in nodes if not self._down[node]]
            up = [(node, fall) for node, fall in up if node in self.nodes]
            await asyncio.gather(*(self._launch(node, fall) for node, fall in up))
            await asyncio.gather(*(self._served(node, fall) for node, fall in up))

    async def _launch(self, node: str, fall: int) -> None:
        """Start a node, unless it was taken down again since that fall."""
        if self._falls[node] == fall:
            await self.system.launch(node)

    async def served(self, node: str) -> None:
        """Wait until a node serves and has all of its data, or is taken down."""
        if not self._down[node]:
            await self._served(node, self._falls[node])

    async def _served(self, node: str, fall: int) -> None:
        """Wait until a node serves, or was taken down again since that fall."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while self._falls[node] == fall and not await self.system.ready(node):
            if self._anything_broken():
                deadline = time.monotonic() + READY_TIMEOUT_S
            if self._falls[node] != fall:
                return  # it was taken down during the question
            if self._full[node] and not self.system.running(node):
                await self.system.launch(node)  # as a supervisor does, until there is space
            elif time.monotonic() > deadline or not self.system.running(node):
                self._violation("no recovery", f"{node} does not serve again")
                return
            await asyncio.sleep(POLL_S)
        if self._falls[node] == fall:
            self._away.discard(node)
            self._lost.discard(node)
            self._check_majorities()

    async def until(self, obstacle: Callable[[], Awaitable[str | None]], poll_s: float) -> None:
        """Wait until there is no ``obstacle``. One that stays although nothing is broken is a
        violation."""
        deadline = time.monotonic() + READY_TIMEOUT_S
        while (what := await obstacle()) is not None:
            self._check_majorities()  # groups may have moved
            if self._anything_broken():
                deadline = time.monotonic() + READY_TIMEOUT_S
            if time.monotonic() > deadline:
                self._violation("no recovery", what)
                return
            await asyncio.sleep(poll_s)
        self._check_majorities()

    def _anything_broken(self) -> bool:
        """Whether a link has a fault, or a node is down, paused or without space."""
        broken = (self._links, self._down, self._paused, self._full)
        return any(any(each.values()) for each in broken)

    @asynccontextmanager
    async def paused(self, nodes: Sequence[str]) -> AsyncIterator[None]:
        """Pause nodes (SIGSTOP), as long as this context lasts."""
        for node in nodes:
            self._paused[node] += 1
        self._check_majorities()
        try:
            for node in nodes:
                await self.system.pause(node)
            yield
        finally:
            for node in nodes:
                self._paused[node] -= 1
                if not self._paused[node]:
                    await self.system.resume(node)
            self._check_majorities()

    async def full_disks(self, nodes: Sequence[str], seconds: float) -> None:
        """Leave no space on the disks of these nodes for ``seconds``."""
        until = self._clock() + seconds
        for node in nodes:
            self._full[node] += 1
        self._check_majorities()
        try:
            while not self.over and (left := until - self._clock()) > 0:
                for node in nodes:
                    await self.system.fill_disk(node, True)
                await self.sleep(min(left, REFILL_S))
        finally:
            for node in nodes:
                self._full[node] -= 1
                if not self._full[node]:
                    await self.system.fill_disk(node, False)
            self._check_majorities()

    @property
    def some_disks_full(self) -> bool:
        """Whether some node has no space on its disk now."""
        return any(self._full.values())

    def check_alive(self) -> None:
        """Report nodes that have ended by themselves."""
        for node in self.nodes:
            if not self._down[node] and node not in self._away and not self.system.running(node):
                self._violation("a node ended", f"{node} ended by itself")
                self._away.add(node)

    def check_graceful(self, node: str, why: Refused | Unknown) -> None:
        """Report a failed attempt in a run in which nodes are only restarted gracefully. A node
        that is stopping or starting may refuse requests and end connections."""
        if node not in self._away or isinstance(why, NoAnswer):
            self._violation("an error during a graceful restart", f"{node}: {why}")

    # -- members, of an ``Elastic`` system

    async def spares(self) -> list[str]:
        """The nodes that can join, as soon as no other fault holds one of them."""
        spares = [x for x in cast(Elastic, self.system).machines if x not in self.nodes]
        held = (self._down, self._paused, self._full)
        while any(each[node] for each in held for node in spares):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        return spares

    async def admit(self, node: str) -> None:
        """Start one of the ``spares``, and wait until it serves."""
        self._away.add(node)
        await self.system.launch(node)
        cast(Elastic, self.system).nodes += (node,)
        await self.served(node)

    async def retire(self, node: str, *, gently: bool = False) -> None:
        """End a node for good: no fault starts it again, and clients do not use it."""
        cast(Elastic, self.system).nodes = tuple(each for each in self.nodes if each != node)
        self._falls[node] += 1
        self._away.add(node)
        self._check_majorities()
        await (self.system.terminate if gently else self.system.kill)(node)

    def forget(self, node: str) -> None:
        """A retired node is no member any more, so nothing is lost with it."""
        self._lost.discard(node)

    # -- majorities

    def _check_majorities(self) -> None:
        """Record when some group loses its majority, and when all groups have one again."""
        lost = any(not self._has_majority(group) for group in self.system.replicas)
        if lost and self._minority_since is None:
            self._minority_since = self._clock()
        elif not lost and self._minority_since is not None:
            self.minority_s.append((self._minority_since, self._clock()))
            self._minority_since = None

    def _has_majority(self, group: Sequence[str]) -> bool:
        """Whether some node of the group could lead it: it is connected in both directions with a
        majority of nodes that run and have space on their disks."""
        unfit = (self._paused, self._full)
        up = [x for x in group if x not in self._away and not any(each[x] for each in unfit)]

        def connected(a: str, b: str) -> bool:
            return a == b or not any(
                link.cut is not None
                for pair in ((a, b), (b, a))
                for link in self._links.get(pair, ())
            )

        return any(2 * sum(connected(a, b) for b in up) > len(group) for a in up)

    def end(self) -> None:
        """End the time for faults: all that last end now."""
        self.over = True
        self._check_majorities()
