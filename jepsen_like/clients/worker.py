"""Workers: Jepsen-style processes that execute and record one operation at a time.

A worker behaves like a well-written client. It retries rejected operations on another node until
their deadline. After an unknown outcome, it retries only reads; the Python client retries writes.
A node that failed is avoided for a while. All attempts form one operation in the history, from the
start of the first attempt to the end of the last.
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.keys import Key, KeyPool
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected, StorageFull, Target
from jepsen_like.clients.workloads import Workload, WorkloadBatch, WorkloadRequest

BACKOFF_S: Final = (0.005, 0.05)
"""Minimum and maximum delay before the second attempt. Both double with each further attempt."""
MAX_BACKOFF_S: Final = 0.4
"""With a shorter delay, the retries of 100 clients saturate a CPU while all nodes are down."""
IDLE_S: Final = 0.01
MIN_TIMEOUT_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Pacing:
    """Request rate and timeouts of a worker."""

    rate: float
    """Requests per second per worker, or 0 for no rate limit."""
    operation_timeout_s: float = 3.0
    """Timeout of an operation, including all retries."""
    attempt_timeout_s: float = 1.0
    avoid_node_s: float = 1.0
    """How long a worker prefers other nodes after a request to one has failed."""
    max_backlog_s: float = 0.5
    """How long a request that is due may wait for its worker. It is then never sent."""


@dataclass(slots=True)
class WorkerContext:
    """State shared by all workers of a run."""

    target: Target
    keys: KeyPool
    measurements: Measurements
    pace: Pacing
    now: Callable[[], int]
    """Clock in nanoseconds since the start of the run. It must not be the event loop's cached time,
    because an operation that appears to end too early can cause a false violation.
    """
    on_protocol_error: Callable[[str], None]
    """Called with a description of each reply that violates the protocol."""
    on_failure: Callable[[str, Rejected | OutcomeUnknown], None] | None = None
    """Called with the node and the exception of each failed attempt."""

    def clock(self) -> float:
        """Return the seconds since the start of the run."""
        return self.now() / 1e9


class Worker:
    """A client that executes and records one operation at a time.

    After an unknown outcome, the worker continues under a new process ID, since the old operation
    may still take effect. Its process IDs are ``number``, ``number + stride`` and so on.
    """

    def __init__(
        self,
        number: int,
        stride: int,
        protocol: str,
        rng: random.Random,
        shared: WorkerContext,
        workload: Workload,
    ) -> None:
        self._number = number
        self._process = number
        self._stride = stride
        self._protocol = protocol
        self._rng = rng
        self._shared = shared
        self._workload = workload
        self._clients: dict[str, Client] = {}
        self._avoided_until: dict[str, float] = {}  # node -> time until which it is avoided
        self._pipelines = 0
        self._dropped = 0.0  # the fraction of a dropped request that has not been counted yet
        self.stopped = False

    async def run(self) -> None:
        """Execute requests until ``stopped`` is set."""
        shared = self._shared
        clock = self._shared.clock
        due_s = clock()
        try:
            while not self.stopped:
                rate = shared.pace.rate
                if rate and not shared.keys.ending:
                    due_s = self._drop_overdue(due_s + self._rng.expovariate(rate), rate)
                    await asyncio.sleep(max(0.0, due_s - clock()))
                    await self._execute_next(due_s)
                    if shared.keys.ending:
                        self._drop_overdue(due_s, rate)
                else:
                    await self._execute_next(None)
        finally:
            for client in self._clients.values():
                await client.close()

    def _drop_overdue(self, due_s: float, rate: float) -> float:
        """Count the requests from ``due_s`` on that waited too long. Return the next due time."""
        now_s = self._shared.clock()
        next_s = max(due_s, now_s - self._shared.pace.max_backlog_s)
        count, self._dropped = divmod(self._dropped + (next_s - due_s) * rate, 1)
        for number in range(int(count)):
            self._shared.measurements.add_unsent(due_s + number / rate, now_s)
        return next_s

    async def _execute_next(self, due_s: float | None) -> None:
        """Execute the workload's next request, and measure it if it has a due time."""
        clock = self._shared.clock
        measurements = self._shared.measurements
        sent_s = clock()
        request = self._workload.next(sent_s)
        if request is None:
            if due_s is not None and not (self._shared.keys.ending or self._workload.is_empty):
                measurements.add_unsent(due_s, sent_s)
            await asyncio.sleep(IDLE_S)
            return
        ok = await self.execute(request)
        if due_s is not None:
            due_s = min(due_s, sent_s)  # a timer can fire early
            measurements.add(due_s, clock(), ok, wait_s=sent_s - due_s)

    async def execute(self, request: WorkloadRequest | WorkloadBatch) -> bool:
        """Execute a request, record its operations, and return whether they all succeeded.

        The operations of an unordered batch are concurrent, so each gets its own process ID.
        """
        requests = request.parts if isinstance(request, WorkloadBatch) else (request,)
        parts = [_Part(each) for each in requests]
        batched = isinstance(request, WorkloadBatch)
        start = self._shared.now()
        for part in parts:
            self._shared.keys.start(part.request.key)
        try:
            await self._send_with_retries(parts, batched)
        finally:
            for part in parts:
                if batched and part.pipeline is None:
                    self._process += self._stride
                self._record(part, start, batched)
            if batched or parts[0].ok is None:
                self._process += self._stride
        return all(part.ok for part in parts)

    async def _send_with_retries(self, parts: list[_Part], batched: bool) -> None:
        """Send a request, and retry the parts that are safe to retry until the timeout."""
        shared = self._shared
        deadline = shared.clock() + shared.pace.operation_timeout_s
        ordered = batched and shared.target.supports(self._protocol, "order")
        remaining = parts
        attempts = 0
        while True:
            node, client = self._select_client()
            calls = tuple((x.request.op, x.request.key.name, x.request.args) for x in remaining)
            self._pipelines += 1
            for part in remaining:
                part.ok = None
            left_s = deadline - shared.clock()
            timeout_s = max(MIN_TIMEOUT_S, min(shared.pace.attempt_timeout_s, left_s))
            try:
                if batched:
                    results = await client.invoke("batch", "", calls, timeout_s)
                else:
                    results = [await client.invoke(*calls[0], timeout_s)]
            except (Rejected, OutcomeUnknown) as failure:
                # Drop the traceback, which would form a reference cycle with this frame.
                results = [failure.with_traceback(None)] * len(remaining)
            except ValueError as error:
                shared.on_protocol_error(f"{node}: {error} (request: {calls})")
                return
            end = shared.now()
            pipeline = self._pipelines * self._stride + self._number if ordered else None
            for part, result in zip(remaining, results, strict=True):
                part.record_attempt(result, end, pipeline)
                if part.ok is not True:
                    shared.measurements.attempt_failed(result)
                    if shared.on_failure is not None:
                        shared.on_failure(node, result)
            if any(part.ok is not True for part in remaining):
                self._avoided_until[node] = shared.clock() + shared.pace.avoid_node_s
            remaining = [x for x in remaining if x.ok is False]
            if not remaining or shared.clock() >= deadline or self.stopped:
                return
            attempts += 1
            await asyncio.sleep(self._backoff_s(attempts))

    def _record(self, part: _Part, start: int, batched: bool) -> None:
        request = part.request
        measurements = self._shared.measurements
        end = self._shared.now() if part.end is None else part.end
        operation = Operation(
            process=self._process,
            op=request.recorded_op,
            key=request.key.name,
            args=request.args,
            result=part.result,
            start=start,
            end=None if part.ok is None else end,
            ok=part.ok,
            pipeline=part.pipeline,
        )
        self._shared.keys.finish(request.key, operation)
        if part.ok:
            measurements.by_op[f"batched {request.op}" if batched else request.op] += 1
            remember_value(request.key, operation)
            # These operations also succeed on a cluster that cannot store anything.
            trivial = request.is_read_only or request.op in ("cas", "del")
            measurements.acknowledged_writes += not trivial and request.key.final_ops_left < 0
        if part.storage_full and part.ok is False:
            measurements.full_by_op[request.op] += 1

    def _backoff_s(self, attempts: int) -> float:
        low, high = BACKOFF_S
        limit = min(high * 2 ** (attempts - 1), MAX_BACKOFF_S)
        return self._rng.uniform(limit * low / high, limit)

    def _select_client(self) -> tuple[str, Client]:
        now = self._shared.clock()
        nodes = self._shared.target.nodes
        healthy = [node for node in nodes if self._avoided_until.get(node, 0.0) <= now]
        node = self._rng.choice(healthy or list(nodes))
        if node not in self._clients:
            self._clients[node] = self._shared.target.connect(node, self._protocol)
        return node, self._clients[node]


@dataclass(slots=True)
class _Part:
    """An operation in progress, and its outcome so far."""

    request: WorkloadRequest
    ok: bool | None = None
    """Whether the operation was applied, or None if the outcome is unknown."""
    result: Any = None
    end: int | None = None
    storage_full: bool = False
    """Whether the last attempt was rejected because of full disks."""
    pipeline: int | None = None

    def record_attempt(self, result: Any, end: int, pipeline: int | None) -> None:
        self.end = end
        self.pipeline = pipeline
        self.storage_full = isinstance(result, StorageFull)
        if isinstance(result, Rejected | OutcomeUnknown):
            maybe_applied = isinstance(result, OutcomeUnknown) and not self.request.is_read_only
            self.ok = None if maybe_applied else False
        else:
            self.ok = True
            self.result = result


def remember_value(key: Key, operation: Operation) -> None:
    """Update ``key.value`` with the value that the successful ``operation`` read or wrote."""
    match operation.op:
        case "get":
            key.value = operation.result
        case "set":
            key.value = operation.args[0]
        case "cas" if operation.result:
            key.value = operation.args[1]
        case "del":
            key.value = None
