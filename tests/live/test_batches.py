"""Tests of batch generation, retries, and the recording of each part in the history."""

import random
import time
from typing import Any

import pytest

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.keys import Key, KeyKind, KeyPool
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected, StorageFull
from jepsen_like.clients.worker import Pacing, Worker, WorkerContext
from jepsen_like.clients.workloads import (
    BUSY_THRESHOLD,
    MAX_BATCH_SIZE,
    MAX_PENDING_EXPENSIVE,
    NAMES,
    Workload,
    WorkloadBatch,
    WorkloadRequest,
    kinds_of,
)
from tests.support.jepsen.fake_system import FakeSystem

STRIDE = 10


class ScriptedSystem(FakeSystem):
    """A system that returns scripted batch results and records the operations it receives."""

    def __init__(self, script: list[list[Any]], ordered: bool) -> None:
        super().__init__()
        self.script = iter(script)
        self.ordered = ordered
        self.received: list[list[str]] = []

    def supports(self, protocol: str, op: str) -> bool:
        return op != "order" or self.ordered

    def connect(self, node: str, protocol: str) -> Client:
        return self

    async def close(self) -> None:
        pass

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        self.received.append([name for name, _, _ in args])
        return next(self.script)


class SingleBatchWorkload(Workload):
    """A workload that consists of a single batch."""

    def __init__(self, batch: WorkloadBatch) -> None:
        self.batch: WorkloadBatch | None = batch
        self.worker: Worker | None = None

    def next(self, now: float) -> WorkloadRequest | WorkloadBatch | None:
        batch, self.batch = self.batch, None
        if batch is None and self.worker is not None:
            self.worker.stopped = True
        return batch


async def run_batch(
    system: ScriptedSystem, *parts: tuple[str, tuple[Any, ...]]
) -> tuple[list[Operation], Measurements, list[str]]:
    """Run one batch on a single key and return its history, measurements and invalid responses."""
    key = Key("b1", KeyKind.BATCH_REGISTER, 0.0)
    invalid = list[str]()
    measurements = Measurements()
    workload = SingleBatchWorkload(
        WorkloadBatch(tuple(WorkloadRequest(key, op, args) for op, args in parts))
    )
    shared = WorkerContext(
        target=system,
        keys=KeyPool(frozenset(), lambda key: False, lambda closed: None),
        measurements=measurements,
        pace=Pacing(0.0),
        now=time.monotonic_ns,
        on_protocol_error=invalid.append,
    )
    workload.worker = Worker(3, STRIDE, "one", random.Random(1), shared, workload)
    await workload.worker.run()
    return key.operations, measurements, invalid


PARTS = (("set", ("1",)), ("set", ("2",)), ("set", ("3",)), ("get", ()), ("get", ()))
SCRIPT = [
    [True, Rejected("no"), OutcomeUnknown("?"), OutcomeUnknown("?"), "1"],
    [StorageFull("no"), "2"],
    [False],
]


@pytest.mark.parametrize("ordered", [True, False])
async def test_batch_retries_only_unapplied_parts(ordered: bool) -> None:
    system = ScriptedSystem(SCRIPT, ordered)
    operations, measurements, invalid = await run_batch(system, *PARTS)
    assert invalid == []
    assert system.received == [["set", "set", "set", "get", "get"], ["set", "get"], ["set"]]
    assert [x.ok for x in operations] == [True, True, None, True, True]
    assert [x.result for x in operations] == [True, False, None, "2", "1"]
    assert len({x.start for x in operations}) == 1
    ends = [x.end for x in operations]
    assert ends[2] is None and ends[0] == ends[4]
    assert (ends[0] or 0) < (ends[3] or 0) < (ends[1] or 0)
    assert measurements.by_op == {"batched set": 2, "batched get": 2}
    assert measurements.full_attempts == 1 and not measurements.full_by_op


async def test_batch_order_applies_only_within_one_attempt() -> None:
    operations, _, _ = await run_batch(ScriptedSystem(SCRIPT, ordered=True), *PARTS)
    first, second, _, fourth, fifth = (x.pipeline for x in operations)
    assert first == fifth and len({first, second, fourth}) == 3 and None not in (first, second)


async def test_unordered_batch_parts_get_distinct_processes() -> None:
    operations, _, _ = await run_batch(ScriptedSystem(SCRIPT, ordered=False), *PARTS)
    assert {x.pipeline for x in operations} == {None}
    processes = [x.process for x in operations]
    assert len(set(processes)) == len(PARTS) and {x % STRIDE for x in processes} == {3}


async def test_batch_outcomes_are_unknown_after_invalid_response() -> None:
    class Broken(ScriptedSystem):
        async def invoke(self, *arguments: Any, **keywords: Any) -> Any:
            for results in self.script:
                return results
            raise ValueError("gibberish")

    rejections = [[Rejected("no")] * len(PARTS)]
    operations, _, invalid = await run_batch(Broken(rejections, ordered=True), *PARTS)
    assert [x.ok for x in operations] == [None] * len(PARTS)
    assert len(invalid) == 1 and "gibberish" in invalid[0]


def generator(*names: str, protocol: str = "one") -> tuple[KeyPool, Workload]:
    """Return the key set and a request generator for the given workloads."""
    fake = FakeSystem()
    keys = KeyPool(kinds_of(names), fake.evicts, lambda closed: None)
    keys.fill(0.0)
    return keys, Workload(0, random.Random(1), keys, fake, protocol, names)


def test_batches_use_dedicated_keys_and_may_repeat_one() -> None:
    _, workload = generator(*NAMES)
    generated = [workload.next(0.0) for _ in range(4000)]
    batches = [x for x in generated if isinstance(x, WorkloadBatch)]
    assert {x.op for batch in batches for x in batch.parts} == {"get", "set", "incr", "del"}
    assert {len(batch.parts) for batch in batches} == set(range(1, MAX_BATCH_SIZE + 1))
    assert {x.key.kind for batch in batches for x in batch.parts} == {
        KeyKind.BATCH_REGISTER,
        KeyKind.BATCH_COUNTER,
    }
    names = [[x.key.name for x in batch.parts] for batch in batches]
    assert any(len(set(each)) < len(each) for each in names)
    assert any(len(set(each)) > 1 for each in names)


def test_batches_avoid_busy_keys() -> None:
    keys, workload = generator("batch")
    idle = {keys.in_use[kind][-1].name for kind in kinds_of(["batch"])}
    for kind in kinds_of(["batch"]):
        for key in keys.in_use[kind][:-1]:
            for _ in range(BUSY_THRESHOLD):
                keys.start(key)
    batches = [x for x in (workload.next(0.0) for _ in range(100)) if isinstance(x, WorkloadBatch)]
    assert {x.key.name for batch in batches for x in batch.parts} == idle


@pytest.mark.parametrize("name", ["txn", "eviction"])
def test_busy_keys_that_are_expensive_to_check_get_no_requests(name: str) -> None:
    keys, workload = generator(name)
    (kind,) = kinds_of([name])
    in_use = keys.in_use[kind]
    for key in in_use[:-1]:
        for _ in range(MAX_PENDING_EXPENSIVE):
            keys.start(key)
    generated = [
        x for x in (workload.next(0.0) for _ in range(100)) if isinstance(x, WorkloadRequest)
    ]
    assert {x.key.name for x in generated} == {in_use[-1].name}
    for _ in range(MAX_PENDING_EXPENSIVE):
        keys.start(in_use[-1])
    assert {workload.next(0.0) for _ in range(100)} == {None}


@pytest.mark.parametrize(("protocol", "bounds"), [("one", {10, 100}), ("two", {50})])
def test_stale_reads_use_protocol_staleness_bounds(protocol: str, bounds: set[int]) -> None:
    _, workload = generator(*NAMES, protocol=protocol)
    generated = [workload.next(0.0) for _ in range(2000)]
    assert {
        x.args[0] for x in generated if isinstance(x, WorkloadRequest) and x.op == "stale"
    } == bounds
