"""The clients of a simulated run, and their history.

They are the workers of real clusters (``jepsen_like.clients``), spread over HTTP, Redis's
protocol and memcached's.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen_like.checkers.history import Operation, validated
from jepsen_like.clients.keys import Key, Keys
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.clients.worker import Pace, Shared, Worker
from jepsen_like.clients.workloads import TYPES, Request, Workload, kinds_of, whole_read
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.workloads.load import ATTEMPT_S, Load
from jepsen_like.simulation.workloads.target import SimTarget

STRIDE: Final = 1000
"""More than there are workers in a run."""
HOUSEKEEPING_S: Final = 0.1
RUSH_EVERY_S: Final = 3.0
"""Mean time between two rushes."""
FINAL_READS: Final = 50
"""Keys that are read in one pipeline at the end."""


class Clients:
    """Implements ``run.Participant``: all workers of a run, and the keys that they use."""

    def __init__(
        self,
        scheduler: Scheduler,
        target: SimTarget,
        number: int,
        load: Load,
        workloads: Sequence[str],
    ) -> None:
        """``number`` is how many workers there are at a time."""
        self._scheduler = scheduler
        self._target = target
        self._number = number
        self._load = load
        self._workloads = workloads
        self._workers: list[Worker] = []
        self._history: list[Operation] = []
        self._keys = Keys(kinds_of(workloads), target.evicts, self._closed, load.keys)
        self._measurements = Measurements()
        self._shared = Shared(
            target=target,
            keys=self._keys,
            measurements=self._measurements,
            pace=Pace(
                load.rate / max(1, number), attempt_s=load.attempt_s, avoided_s=load.avoided_s
            ),
            now=target.now,
            wrong=lambda text: scheduler.violation("a wrong answer", text),
            token="token",
        )
        self._stopped = False
        self.succeeds_from: int | None = None
        """Time in nanoseconds from which every request has to succeed; ``None``: not yet."""

    def start(self) -> None:
        """Begin to work."""
        self._keys.fill(self._scheduler.now)
        self._target.spawn(self._housekeeping(), asks=False)
        if self._load.rush_s:
            self._target.spawn(self._rushes(), asks=False)
        self._hire()

    def rest(self) -> None:
        """Let the workers end with the operations under way."""
        for worker in self._workers:
            worker.stopped = True

    def expect_success(self) -> None:
        """Let no request fail from now on. New workers take over, since connections of the old ones
        may have died in the time of faults, which they notice only with their next request."""
        self.rest()
        self.succeeds_from = self._target.now()
        patient = replace(self._shared.pace, attempt_s=ATTEMPT_S)
        insisting = _ExpectSuccess(self._scheduler)
        self._shared = replace(self._shared, measurements=insisting, pace=patient)
        self._hire()

    def stop(self) -> None:
        """End when the operations under way have ended."""
        self._stopped = True
        self.rest()

    def _hire(self) -> None:
        """Start workers. None has the number of an earlier one: values and tokens begin with it."""
        first = len(self._workers)
        target = self._target
        protocols = ("resp",) if TYPES.keys() >= {*self._workloads} else target.protocols
        for number in range(first, first + self._number):
            draw = self._scheduler.generator(f"client/{number}")
            protocol = protocols[number % len(protocols)]
            workload = Workload(number, draw, self._keys, target, protocol, self._workloads)
            stride = STRIDE
            worker = Worker(number, stride, protocol, draw, self._shared, workload)
            self._workers.append(worker)
            target.spawn(worker.run())

    async def _housekeeping(self) -> None:
        """Renew keys."""
        while not self._stopped:
            self._keys.fill(self._scheduler.now)
            self._keys.age(self._scheduler.now)
            await asyncio.sleep(HOUSEKEEPING_S)

    async def _rushes(self) -> None:
        draw, shared, pace = self._scheduler.generator("rushes"), self._shared, self._shared.pace
        while not self._stopped:
            await asyncio.sleep(draw.expovariate(1.0 / RUSH_EVERY_S))
            shared.pace = replace(pace, rate=0.0)
            await asyncio.sleep(self._load.rush_s)
            shared.pace = pace

    # -- the end

    def read_everything(self) -> None:
        """Read all keys through every node, so that the history shows whether acknowledged writes
        are there."""
        self._target.spawn(self._read_at_every_node())

    async def _read_at_every_node(self) -> None:
        """One node after the other, since transactions on the same keys wait for each other."""
        for place, node in enumerate(self._target.nodes):
            await self._read_at(node, -1 - place)

    async def _read_at(self, node: str, process: int) -> None:
        client = self._target.connect(node, "resp")
        reads = [whole_read(key) for key in self._keys.open]
        others = [read.key for read in reads if read.op == "get"]
        for request in (read for read in reads if read.op != "get"):
            tag = request.key
            start = self._begin([tag])
            try:
                result: Any = await client.invoke(request.op, tag.name, request.args, ATTEMPT_S)
            except (Refused, Unknown) as failure:
                result = failure.with_traceback(None)
            self._end(node, process, request, start, result)
        for first in range(0, len(others), FINAL_READS):
            keys = others[first : first + FINAL_READS]
            parts = tuple(("get", key.name, ()) for key in keys)
            start = self._begin(keys)
            try:
                results = await client.invoke("batch", "", parts, ATTEMPT_S)
            except (Refused, Unknown) as failure:
                results = [failure.with_traceback(None)] * len(keys)
            for key, result in zip(keys, results, strict=True):
                self._end(node, process, Request(key, "get", ()), start, result)
        await client.close()

    def _begin(self, keys: Sequence[Key]) -> int:
        for key in keys:
            self._keys.start(key)
        return self._target.now()

    def _end(self, node: str, process: int, request: Request, start: int, result: Any) -> None:
        """Record a last read. It has to succeed."""
        key, end = request.key, self._target.now()
        ok = not isinstance(result, Refused | Unknown)
        if not ok:
            self._scheduler.violation("no recovery", f"read of {key.name} at {node}: {result}")
        result = result if ok else None
        read = Operation(process, request.op, key.name, request.args, result, start, end, ok)
        self._keys.finish(key, read)

    def _closed(self, key: Key) -> None:
        self._history += key.operations

    def history(self) -> list[Operation]:
        """All operations in the order of their starts, when the run is over."""
        self._keys.close_all()
        operations = [*self._history, *self._target.done_again()]
        numbered = enumerate(sorted(operations, key=lambda operation: operation.start))
        return [validated(replace(operation, index=place)) for place, operation in numbered]

    def count(self) -> Counter[str]:
        """Coverage counters."""
        history = self._history
        return Counter(
            {
                "operations": len(history),
                "succeeded": sum(operation.ok is True for operation in history),
                "failed attempts": sum(self._measurements.reasons.values()),
                "unknown outcomes": sum(operation.ok is None for operation in history),
            }
        )


class _ExpectSuccess(Measurements):
    """Takes every attempt that fails for a violation."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    def attempt_failed(self, why: Refused | Unknown) -> None:
        """Count an attempt that failed, which none may."""
        super().attempt_failed(why)
        self._scheduler.violation("no recovery", f"a request failed: {why}")
