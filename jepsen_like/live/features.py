"""Runs the feature workloads of ``jepsen_like.workloads`` against a real cluster.

The workloads run in *rounds*. Each round has new workload objects and its own namespace, whose keys
and users are deleted afterward. Neither the harness nor the cluster therefore accumulates state,
however long the run is.
"""

import asyncio
import math
import random
import re
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final, cast

from jepsen_like.checkers.history import Evidence
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.resp_client import Command
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.system import Featured
from jepsen_like.workloads.registry import FEATURES, FeatureWorkload
from raftcache.cluster.slots import SlotMap

LATENCY_S: Final = 0.001
"""Assumed time from sending a request until a node handles it."""
RECOVERY_S: Final = 2.0
"""Seconds after the end of a fault during which no node counts as healthy."""
DRAIN_TIMEOUT_S: Final = 15.0
"""Time that the clients of a round have to finish. Any that remain are canceled."""
CLEANUP_TIMEOUT_S: Final = 3.0
SCAN_COUNT: Final = 1000
CYCLE_S: Final = 3.0
"""Length of the cycle in which each workload sends requests for a while and then pauses."""
_NAMESPACE: Final = re.compile(r"~\d+~")
_WORKLOAD: Final = ContextVar("workload", default="")
"""The name of the workload to which the current task belongs."""
_CYCLE_OFFSET_S: Final = ContextVar("cycle offset", default=0.0)
"""Offset within ``CYCLE_S`` at which the current task's workload starts sending requests."""


class LiveHost(ClientHost):
    """The ``ClientHost`` of one round.

    A workload sends requests during the fraction ``duty_cycle`` of each ``CYCLE_S``. Unlike a rate
    limit, this reduces the load without making races less likely.
    """

    def __init__(
        self,
        faults: FaultContext,
        report: Callable[[str, str, str, Evidence], None],
        now: Callable[[], int],
        seed: int,
        number: int,
        counts: Counter[str],
        duty_cycle: float,
    ) -> None:
        self._faults = faults
        self._now = now
        self._seed = seed
        self._report = report
        self._active_s = duty_cycle * CYCLE_S
        self._featured = cast(Featured, faults.system)
        self.counts = counts
        self.namespace = f"~{number}~"
        self._tasks: dict[asyncio.Task[None], bool] = {}
        """The running tasks, and whether each sends requests."""

    @property
    def nodes(self) -> tuple[str, ...]:
        return self._faults.nodes

    @property
    def slots(self) -> SlotMap:
        return SlotMap(self._featured.groups)

    @property
    def time_s(self) -> float:
        return self._now() / 1e9

    @property
    def latency_s(self) -> float:
        return LATENCY_S

    def now(self) -> int:
        return self._now()

    def make_rng(self, purpose: str) -> random.Random:
        return random.Random(f"run/{self._seed}/{self.namespace}/{purpose}")

    def violation(self, kind: str, details: str, evidence: Evidence = ()) -> None:
        self._report(kind, details, _WORKLOAD.get(), evidence)

    def log(self, message: str) -> None:
        """Do nothing, because the trace of a real run has no individual requests."""

    def spawn(self, coroutine: Coroutine[Any, Any, None], *, sends_requests: bool = True) -> None:
        task = asyncio.create_task(coroutine)
        self._tasks[task] = sends_requests
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.violation("unhandled client exception", "".join(traceback.format_exception(error)))

    async def think(self, seconds: float) -> None:
        phase_s = (self.time_s + seconds - _CYCLE_OFFSET_S.get()) % CYCLE_S
        if phase_s > self._active_s:
            # Pause for whole tenths of a second, to keep the small offsets between racing clients.
            seconds += math.ceil((CYCLE_S - phase_s) * 10) / 10
        await asyncio.sleep(seconds)

    def address(self, node: str, protocol: str) -> tuple[str, int]:
        return self._featured.address(node, protocol)

    def evicts(self, key: str) -> bool:
        return self._faults.system.evicts(key)

    def duration_setting(self, node: str, name: str) -> float:
        return self._featured.duration_setting(name)

    def is_healthy(self, node: str, since: float) -> bool:
        """Return whether ``node`` is a member and no fault has been active since ``since``."""
        ends = (fault.end_s for fault in self._faults.faults)
        return node in self.nodes and all(x is not None and x + RECOVERY_S < since for x in ends)

    async def drain(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the tasks that send requests, and then cancel all tasks."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while sending := [task for task, sends in self._tasks.items() if sends]:
                    await asyncio.wait(sending)
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            await asyncio.wait([*self._tasks])


class FeatureRounds:
    """The feature workloads of a run. ``names`` are keys of ``FEATURES``, and may be empty."""

    def __init__(
        self,
        faults: FaultContext,
        report: Callable[[str, str, str, Evidence], None],
        now: Callable[[], int],
        seed: int,
        names: Sequence[str],
        duty_cycle: float = 1.0,
    ) -> None:
        self._faults = faults
        self._now = now
        self._seed = seed
        self._names = names
        self._report = report
        self._counts: Counter[str] = Counter()
        self._rounds = 0
        self._duty_cycle = duty_cycle
        self._host: LiveHost | None = None
        self._workloads: list[tuple[str, FeatureWorkload]] = []

    @property
    def checks(self) -> dict[str, int]:
        """Number of replies, messages or other items checked by each workload."""
        return {name: self._counts[FEATURES[name].counter] for name in self._names}

    def start(self) -> None:
        if not self._names:
            return
        self._rounds += 1
        self._host = LiveHost(
            self._faults,
            self._report,
            self._now,
            self._seed,
            self._rounds,
            self._counts,
            self._duty_cycle,
        )
        self._workloads = [(name, FEATURES[name].create(self._host)) for name in self._names]
        # Different workloads overlap in each round.
        self._host.make_rng("order").shuffle(self._workloads)
        for position, (name, workload) in enumerate(self._workloads):
            _CYCLE_OFFSET_S.set(CYCLE_S * position / len(self._workloads))
            _WORKLOAD.set(name)
            workload.start()  # its tasks inherit both variables

    async def finish(self) -> None:
        """End the current round, check it and delete its data. The cluster must have recovered."""
        if (host := self._host) is None:
            return
        for name, workload in self._workloads:
            _WORKLOAD.set(name)
            workload.stop()
        await host.drain(DRAIN_TIMEOUT_S)
        for name, workload in self._workloads:
            _WORKLOAD.set(name)
            if hasattr(workload, "check"):
                workload.check()
        # The next round deletes whatever a failure leaves behind.
        with suppress(Rejected, OutcomeUnknown):
            await _delete_data(host)
        self._host = None
        self._workloads = []

    async def cancel(self) -> None:
        """Cancel the current round, if any, without checking it."""
        if self._host is not None:
            await self._host.drain(0.0)


async def _delete_data(host: ClientHost) -> None:
    """Delete the keys and users of all rounds."""
    client = host.resp(host.nodes[0])

    async def execute(*commands: Command) -> list[Any]:
        return [*map(client.check_reply, await client.send(commands, CLEANUP_TIMEOUT_S))]

    try:
        (users,) = await execute(("ACL", "USERS"))
        if users := [*filter(_NAMESPACE.search, users)]:
            await execute(("ACL", "DELUSER", *users))
        cursor = ""
        while cursor != "0":
            scan = ("SCAN", cursor or "0", "MATCH", "*~*~*", "COUNT", SCAN_COUNT)
            ((cursor, keys),) = await execute(scan)
            if keys:
                await execute(*(("UNLINK", key) for key in keys))
    finally:
        await client.close()
