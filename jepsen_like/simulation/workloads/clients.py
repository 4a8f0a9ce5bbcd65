"""The workers (``jepsen_like.clients``) of a simulated run, and their history."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from jepsen_like.checkers.history import Operation, validate
from jepsen_like.clients.keys import Key, KeyPool
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.clients.worker import Pacing, Worker, WorkerContext
from jepsen_like.clients.workloads import TYPES, Workload, WorkloadRequest, full_read, kinds_of
from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.workloads.load import ATTEMPT_TIMEOUT_S, ClientLoad
from jepsen_like.simulation.workloads.target import SimTarget

STRIDE: Final = 1000
"""Step between a worker's process IDs. It exceeds the number of workers, so IDs never collide."""
HOUSEKEEPING_S: Final = 0.1
BURST_WORKERS: Final = 6
BURST_INTERVAL_S: Final = 3.0
"""Mean interval between load bursts."""
PIPELINE_SHARE: Final = 0.7
"""Fraction of the faults that meet long pipelines. Some bugs need an idle cluster."""
PIPELINE_PROTOCOLS: Final = ("resp", "resp", "http", "memcached")
PIPELINES_PER_FAULT: Final = 4
LEAD_LATENCIES: Final = 12
"""Maximum time by which the first pipeline precedes its fault, in network latencies."""
FINAL_READS: Final = 20
"""Keys per pipeline of the final reads. With reduced limits, every 2 keys take a round trip."""


class WorkerPool:
    """A ``FeatureWorkload`` that manages the workers of a run and their keys."""

    def __init__(
        self,
        scheduler: Scheduler,
        target: SimTarget,
        concurrency: int,
        load: ClientLoad,
        workloads: Sequence[str],
    ) -> None:
        self._scheduler = scheduler
        self._target = target
        self._concurrency = concurrency
        self._load = load
        self._workloads = workloads
        self._workers: list[Worker] = []
        self._history: list[Operation] = []
        self._keys = KeyPool(kinds_of(workloads), target.evicts, self._on_key_closed, load.keys)
        self._pipelined: list[Key] = []
        """The keys of ``pipeline_during``, whose operations are counted separately."""
        kinds = kinds_of(["batch"])
        closed = self._pipelined.append
        self._pipeline_keys = KeyPool(kinds, target.evicts, closed, share=2.0, first=100_000)
        self._measurements = Measurements()
        self._shared = WorkerContext(
            target=target,
            keys=self._keys,
            measurements=self._measurements,
            pace=Pacing(
                load.rate / max(1, concurrency),
                attempt_timeout_s=load.attempt_s,
                avoid_node_s=load.avoided_s,
            ),
            now=target.now,
            on_protocol_error=lambda text: scheduler.violation("invalid response", text),
        )
        self._stopped = False
        self.must_succeed_from: int | None = None
        """Time in nanoseconds from which every request must succeed, or None."""

    def start(self) -> None:
        self._keys.fill(self._scheduler.now)
        self._target.spawn(self._housekeeping(), sends_requests=False)
        if self._load.burst_s:
            self._target.spawn(self._run_bursts(), sends_requests=False)
        self._start_workers(self._shared)

    def stop_workers(self) -> None:
        """Make the current workers exit after their in-flight operations."""
        for worker in self._workers:
            worker.stopped = True

    def add_burst(self, seconds: float) -> None:
        """Add workers that send without delays for ``seconds``, and wake the testers."""
        self._target.wake(seconds / 2)
        first = len(self._workers)
        pace = replace(self._shared.pace, rate=0.0)
        self._start_workers(replace(self._shared, pace=pace), BURST_WORKERS)
        for worker in self._workers[first:]:
            self._scheduler.call_later(seconds, setattr, worker, "stopped", True)

    def pipeline_during(self, faults: Sequence[Fault]) -> None:
        """Start workers that keep long pipelines in flight while faults begin and end.

        Operations that share requests and log entries cost a fraction of the usual CPU time.
        """
        rng = self._scheduler.make_rng("long pipelines")
        latency_s = self._target.latency_s
        faults = [x for x in faults if self._concurrency and rng.random() < PIPELINE_SHARE]
        times = [x.start + x.seconds * (rng.random() < 0.3) for x in faults]
        shared = replace(self._shared, keys=self._pipeline_keys, measurements=Measurements())
        lead_s = LEAD_LATENCIES * latency_s
        for at in times:
            self._scheduler.call_at(
                max(at - lead_s, self._scheduler.now), self._target.wake, lead_s
            )
        for protocol in rng.sample(PIPELINE_PROTOCOLS, 3):
            starts = sorted(at - rng.uniform(0.0, lead_s) for at in times)
            self._target.spawn(self._pipeline(*self._add_worker(shared, protocol), starts))

    async def _pipeline(self, worker: Worker, workload: Workload, starts: list[float]) -> None:
        worker.stopped = True  # so it does not retry
        for start in starts:
            if start >= self._scheduler.now:
                await asyncio.sleep(start - self._scheduler.now)
                for _ in range(PIPELINES_PER_FAULT):
                    self._pipeline_keys.fill(self._scheduler.now)
                    if (batch := workload.pipeline()).parts and self.must_succeed_from is None:
                        await worker.execute(batch)
        await worker.run()  # closes its connections

    def expect_success(self) -> None:
        """Require success, and replace the workers, whose connections may be silently broken."""
        self.stop_workers()
        self._target.python_clients.clear()
        self.must_succeed_from = self._target.now()
        relaxed_pace = replace(self._shared.pace, attempt_timeout_s=ATTEMPT_TIMEOUT_S)
        strict = _ExpectSuccess(self._scheduler)
        self._shared = replace(self._shared, measurements=strict, pace=relaxed_pace)
        self._start_workers(self._shared)

    def stop(self) -> None:
        """Stop issuing requests. In-flight operations still complete."""
        self._stopped = True
        self.stop_workers()

    def _start_workers(self, shared: WorkerContext, count: int = 0) -> None:
        protocols = ("resp",) if TYPES.keys() >= {*self._workloads} else self._target.protocols
        for _ in range(count or self._concurrency):
            protocol = protocols[len(self._workers) % len(protocols)]
            self._target.spawn(self._add_worker(shared, protocol)[0].run())

    def _add_worker(self, shared: WorkerContext, protocol: str) -> tuple[Worker, Workload]:
        """Create a worker, whose unique number prefixes its values."""
        number = len(self._workers)
        rng = self._scheduler.make_rng(f"client/{number}")
        workload = Workload(number, rng, shared.keys, self._target, protocol, self._workloads)
        self._workers.append(Worker(number, STRIDE, protocol, rng, shared, workload))
        return self._workers[-1], workload

    async def _housekeeping(self) -> None:
        while not self._stopped:
            self._keys.fill(self._scheduler.now)
            self._keys.schedule_final_operations(self._scheduler.now)
            await asyncio.sleep(HOUSEKEEPING_S)

    async def _run_bursts(self) -> None:
        rng = self._scheduler.make_rng("rushes")
        shared = self._shared
        pace = self._shared.pace
        while not self._stopped:
            await asyncio.sleep(rng.expovariate(1.0 / BURST_INTERVAL_S))
            shared.pace = replace(pace, rate=0.0)
            await asyncio.sleep(self._load.burst_s)
            shared.pace = pace

    # -- final reads

    def read_all_keys(self) -> None:
        """Start reading all keys through every node, so that the history shows any lost writes."""
        self._target.spawn(self._read_at_every_node())

    async def _read_at_every_node(self) -> None:
        """Read through one node at a time, because read transactions would block each other."""
        for index, node in enumerate(self._target.nodes):
            await self._read_at(node, -1 - index)

    async def _read_at(self, node: str, process: int) -> None:
        client = self._target.connect(node, "resp")
        timeout_s = max(ATTEMPT_TIMEOUT_S, self._load.attempt_s)
        reads = [full_read(key) for key in self._keys.open + self._pipeline_keys.open]
        plain_keys = [read.key for read in reads if read.op == "get"]
        for request in (read for read in reads if read.op != "get"):
            tag = request.key
            start = self._begin([tag])
            try:
                result: Any = await client.invoke(request.op, tag.name, request.args, timeout_s)
            except (Rejected, OutcomeUnknown) as failure:
                result = failure.with_traceback(None)
            self._end(node, process, request, start, result)
        for first in range(0, len(plain_keys), FINAL_READS):
            keys = plain_keys[first : first + FINAL_READS]
            parts = tuple(("get", key.name, ()) for key in keys)
            start = self._begin(keys)
            try:
                results = await client.invoke("batch", "", parts, timeout_s)
            except (Rejected, OutcomeUnknown) as failure:
                results = [failure.with_traceback(None)] * len(keys)
            for key, result in zip(keys, results, strict=True):
                self._end(node, process, WorkloadRequest(key, "get", ()), start, result)
        await client.close()

    def _begin(self, keys: Sequence[Key]) -> int:
        for key in keys:
            self._keys.start(key)
        return self._target.now()

    def _end(
        self, node: str, process: int, request: WorkloadRequest, start: int, result: Any
    ) -> None:
        """Record a final read, and report a violation if it failed."""
        key = request.key
        end = self._target.now()
        ok = not isinstance(result, Rejected | OutcomeUnknown)
        if not ok:
            self._scheduler.violation(
                "no recovery after faults ended", f"read of {key.name} on {node} failed: {result}"
            )
        result = result if ok else None
        read = Operation(process, request.op, key.name, request.args, result, start, end, ok)
        self._keys.finish(key, read)

    def _on_key_closed(self, key: Key) -> None:
        self._history += key.operations

    def record(self, operation: Operation) -> None:
        """Add an operation of another client, on a key that no worker uses, to the history."""
        self._history.append(operation)

    def history(self) -> list[Operation]:
        """Return all operations in invocation order. Call this after the run has finished."""
        self._keys.close_all()
        self._pipeline_keys.close_all()
        history = self._history + [x for key in self._pipelined for x in key.operations]
        numbered = enumerate(sorted(history, key=lambda operation: operation.start))
        return [validate(replace(operation, index=index)) for index, operation in numbered]

    def count(self) -> Counter[str]:
        """Return the test clients' event counts for the run's summary (see ``coverage.py``)."""
        history = self._history
        pipelined = (x for key in self._pipelined for x in key.operations)
        return Counter(
            {
                "operations": len(history),
                "succeeded": sum(operation.ok is True for operation in history),
                "successes in long pipelines": sum(x.ok is True for x in pipelined),
                "failed attempts": sum(self._measurements.reasons.values()),
                "unknown outcomes": sum(operation.ok is None for operation in history),
            }
        )


class _ExpectSuccess(Measurements):
    """Measurements that also report every failed attempt as a violation."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__()
        self._scheduler = scheduler

    def attempt_failed(self, error: Rejected | OutcomeUnknown) -> None:
        super().attempt_failed(error)
        self._scheduler.violation("no recovery after faults ended", f"request failed: {error}")
