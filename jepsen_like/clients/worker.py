"""A worker: a process in Jepsen's sense, which does one operation at a time and records it.

It behaves as a well-made client does. Operations that were surely not done are sent again, to
another node, until their time is over. So are reads, and writes with an idempotency token, whatever
became of the first attempt. A node that failed is avoided for a while. All attempts are one
operation in the history, from the start of the first to the answer of the last.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.keys import Key, Keys
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Client, Refused, StorageFull, Target, Unknown
from jepsen_like.clients.workloads import Batch, Request, Workload

BACKOFF_S: Final = (0.005, 0.05)
"""Shortest and longest pause before the second attempt; both double with each further attempt."""
MOST_BACKOFF_S: Final = 0.4
"""Longest pause. With shorter ones a hundred clients keep a processor busy while all nodes are
down."""
IDLE_S: Final = 0.01
MOST_BEHIND_S: Final = 0.5
"""A worker that could not keep its rate catches up on no more than this."""
LEAST_TIMEOUT_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class Pace:
    """Rate and time limits of a worker."""

    rate: float
    """Operations per second of one worker; 0: one after the other, without a pause."""
    operation_s: float = 3.0
    """Time for an operation with all of its attempts."""
    attempt_s: float = 1.0
    """Time for one attempt."""
    avoided_s: float = 1.0
    """Time for which a node that failed is avoided, unless all nodes have failed."""


@dataclass(slots=True)
class Shared:
    """The state that all workers of a run share."""

    target: Target
    keys: Keys
    measurements: Measurements
    pace: Pace
    now: Callable[[], int]
    """Nanoseconds since the run began, of a clock that never waits for the event loop: an operation
    that seemed to end too early would be judged wrongly."""
    wrong: Callable[[str], None]
    """Gets a description of each answer that the protocol does not allow."""
    token: str
    """A prefix that distinguishes the idempotency tokens of this run from those of any other."""
    failed: Callable[[str, Refused | Unknown], None] | None = None
    """Gets the node and the failure of each attempt that has failed."""

    def clock(self) -> float:
        """Seconds since the run began."""
        return self.now() / 1e9


class Worker:
    """One worker. After an operation of unknown outcome it goes on as another process, since the
    old one's operation may still take effect: its processes are ``number``, ``number + stride``,
    and so on."""

    def __init__(
        self,
        number: int,
        stride: int,
        protocol: str,
        draw: random.Random,
        shared: Shared,
        workload: Workload,
    ) -> None:
        self._number = number
        self._process = number
        self._stride = stride
        self._protocol = protocol
        self._draw = draw
        self._shared = shared
        self._workload = workload
        self._clients: dict[str, Client] = {}
        self._avoided: dict[str, float] = {}  # node -> until when
        self._tokens = 0
        self._pipelines = 0
        self.stopped = False

    async def run(self) -> None:
        """Work until ``stopped`` is set."""
        clock = self._shared.clock
        due = clock()
        try:
            while not self.stopped:
                rate = self._shared.pace.rate
                if rate and not self._shared.keys.ending:
                    due = max(due + self._draw.expovariate(rate), clock() - MOST_BEHIND_S)
                    await asyncio.sleep(max(0.0, due - clock()))
                request = self._workload.next(clock())
                if request is None:
                    await asyncio.sleep(IDLE_S)
                else:
                    await self._do(request)
        finally:
            for client in self._clients.values():
                await client.close()

    async def _do(self, request: Request | Batch) -> None:
        """Do and record a request. The parts of a batch are operations of their own that last as
        long as the batch. In a pipeline, which has an order, all are of one process; otherwise each
        is of another one."""
        requests = request.parts if isinstance(request, Batch) else (request,)
        parts, batched = [_Part(each) for each in requests], isinstance(request, Batch)
        start = self._shared.now()
        for part in parts:
            self._shared.keys.start(part.request.key)
        try:
            await self._attempts(parts, batched)
        finally:
            for part in parts:
                if batched and part.pipeline is None:
                    self._process += self._stride
                self._record(part, start, batched)
            if batched or parts[0].ok is None:
                self._process += self._stride

    async def _attempts(self, parts: list[_Part], batched: bool) -> None:
        """Send a request until all parts are done, or may be. Parts that were surely not done,
        reads, and writes with an idempotency token are sent again."""
        shared = self._shared
        deadline = shared.clock() + shared.pace.operation_s
        ordered = batched and shared.target.supports(self._protocol, "order")
        token = None
        if parts[0].request.once:
            self._tokens += 1
            token = f"{shared.token}-{self._number}-{self._tokens}"
        left, attempts = parts, 0
        while True:
            node, client = self._client()
            asked = tuple((x.request.op, x.request.key.name, x.request.args) for x in left)
            self._pipelines += 1
            for part in left:
                part.ok = None
            timeout_s = self._timeout_s(deadline)
            try:
                if batched:
                    results = await client.invoke("batch", "", asked, timeout_s)
                else:
                    results = [await client.invoke(*asked[0], timeout_s, token)]
            except (Refused, Unknown) as failure:
                # The traceback would keep this frame alive, which refers to the failure.
                results = [failure.with_traceback(None)] * len(left)
            except ValueError as error:
                shared.wrong(f"{node}: {error} to {asked}")
                return
            end = shared.now()
            pipeline = self._pipelines * self._stride + self._number if ordered else None
            for part, result in zip(left, results, strict=True):
                part.take(result, end, pipeline)
                if part.ok is not True:
                    shared.measurements.attempt_failed(result)
                    if shared.failed is not None:
                        shared.failed(node, result)
            if any(part.ok is not True for part in left):
                self._avoid(node)
            left = [x for x in left if x.ok is False or (x.ok is None and token is not None)]
            if not left or shared.clock() >= deadline or self.stopped:
                return
            attempts += 1
            await asyncio.sleep(self._backoff_s(attempts))

    def _record(self, part: _Part, start: int, batched: bool) -> None:
        """Add an operation to its key's history, and to the measurements."""
        request, measurements = part.request, self._shared.measurements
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
        label = f"batched {request.op}" if batched else request.op
        measurements.add(start / 1e9, end / 1e9, part.ok, label)
        if part.ok:
            learn(request.key, operation)
        if part.full and part.ok is False:
            measurements.full_by_op[request.op] += 1

    def _timeout_s(self, deadline: float) -> float:
        """Time for the next attempt at an operation that has to end by ``deadline``."""
        return max(
            LEAST_TIMEOUT_S, min(self._shared.pace.attempt_s, deadline - self._shared.clock())
        )

    def _backoff_s(self, attempts: int) -> float:
        """Pause after this many attempts that failed."""
        low, high = BACKOFF_S
        most = min(high * 2 ** (attempts - 1), MOST_BACKOFF_S)
        return self._draw.uniform(most * low / high, most)

    def _avoid(self, node: str) -> None:
        self._avoided[node] = self._shared.clock() + self._shared.pace.avoided_s

    def _client(self) -> tuple[str, Client]:
        """A random node that is not avoided, or any when all are, and the client for it."""
        now, nodes = self._shared.clock(), self._shared.target.nodes
        good = [node for node in nodes if self._avoided.get(node, 0.0) <= now]
        node = self._draw.choice(good or list(nodes))
        if node not in self._clients:
            self._clients[node] = self._shared.target.connect(node, self._protocol)
        return node, self._clients[node]


@dataclass(slots=True)
class _Part:
    """One operation of a request, and what is known of it so far."""

    request: Request
    ok: bool | None = None
    """Whether it was done; ``None``: unknown."""
    result: Any = None
    end: int | None = None
    full: bool = False
    """Whether it was refused because disks are full."""
    pipeline: int | None = None
    doubt: bool = False
    """Whether an attempt may have been done."""

    def take(self, result: Any, end: int, pipeline: int | None) -> None:
        """Take the result of an attempt that ended at ``end``."""
        self.end, self.pipeline = end, pipeline
        self.full = isinstance(result, StorageFull)
        if isinstance(result, Refused | Unknown):
            self.doubt |= isinstance(result, Unknown) and not self.request.reads
            self.ok = None if self.doubt else False
        else:
            self.ok, self.result = True, result


def learn(key: Key, operation: Operation) -> None:
    """Remember the value that the operation shows, for a later cas."""
    match operation.op:
        case "get":
            key.value = operation.result
        case "set":
            key.value = operation.args[0]
        case "cas" if operation.result:
            key.value = operation.args[1]
        case "del":
            key.value = None
