"""Batches: their requests, what is sent again, and how each part is recorded."""

from __future__ import annotations

import random
import time
from typing import Any

import pytest

from jepsen_like.checkers.history import Operation
from jepsen_like.clients.keys import Key, Keys, Kind
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.target import Client, Refused, StorageFull, Unknown
from jepsen_like.clients.worker import Pace, Shared, Worker
from jepsen_like.clients.workloads import (
    BUSY,
    MOST_PARTS,
    MOST_PENDING_HARD,
    NAMES,
    Batch,
    Request,
    Workload,
    kinds_of,
)
from tests.support.jepsen.fake_system import Fake

STRIDE = 10


class Told(Fake):
    """A system that answers batches as a script says, and records their operations."""

    def __init__(self, script: list[list[Any]], ordered: bool) -> None:
        super().__init__()
        self.script = iter(script)
        self.ordered = ordered
        self.asked: list[list[str]] = []

    def supports(self, protocol: str, op: str) -> bool:
        return op != "order" or self.ordered

    def connect(self, node: str, protocol: str) -> Client:
        return self

    async def close(self) -> None:
        pass

    async def invoke(
        self, op: str, key: str, args: tuple[Any, ...], timeout_s: float, once: str | None = None
    ) -> Any:
        self.asked.append([name for name, _, _ in args])
        return next(self.script)


class Single(Workload):
    """A workload of one batch."""

    def __init__(self, batch: Batch) -> None:
        self.batch: Batch | None = batch
        self.worker: Worker | None = None

    def next(self, now: float) -> Request | Batch | None:
        batch, self.batch = self.batch, None
        if batch is None and self.worker is not None:
            self.worker.stopped = True
        return batch


async def recorded(
    system: Told, *parts: tuple[str, tuple[Any, ...]]
) -> tuple[list[Operation], Measurements, list[str]]:
    """Have a worker do a batch on one key. Returns its history, the measurements, and wrong
    answers."""
    key, wrong, measurements = Key("b1", Kind.BATCH_REGISTER, 0.0), list[str](), Measurements()
    workload = Single(Batch(tuple(Request(key, op, args) for op, args in parts)))
    shared = Shared(
        target=system,
        keys=Keys(frozenset(), lambda key: False, lambda closed: None),
        measurements=measurements,
        pace=Pace(0.0),
        now=time.monotonic_ns,
        wrong=wrong.append,
        token="",
    )
    workload.worker = Worker(3, STRIDE, "one", random.Random(1), shared, workload)
    await workload.worker.run()
    return key.operations, measurements, wrong


PARTS = (("set", ("1",)), ("set", ("2",)), ("set", ("3",)), ("get", ()), ("get", ()))
SCRIPT = [[True, Refused("no"), Unknown("?"), Unknown("?"), "1"], [StorageFull("no"), "2"], [False]]


@pytest.mark.parametrize("ordered", [True, False])
async def test_parts_are_sent_again_only_if_they_were_not_done(ordered: bool) -> None:
    system = Told(SCRIPT, ordered)
    operations, measurements, wrong = await recorded(system, *PARTS)
    assert wrong == []
    assert system.asked == [["set", "set", "set", "get", "get"], ["set", "get"], ["set"]]
    assert [x.ok for x in operations] == [True, True, None, True, True]
    assert [x.result for x in operations] == [True, False, None, "2", "1"]
    assert len({x.start for x in operations}) == 1
    ends = [x.end for x in operations]
    assert ends[2] is None and ends[0] == ends[4]
    assert (ends[0] or 0) < (ends[3] or 0) < (ends[1] or 0)
    assert measurements.by_op == {"batched set": 3, "batched get": 2}
    assert measurements.full_attempts == 1 and not measurements.full_by_op


async def test_only_parts_of_the_same_attempt_have_an_order() -> None:
    operations, _, _ = await recorded(Told(SCRIPT, ordered=True), *PARTS)
    first, second, _, fourth, fifth = (x.pipeline for x in operations)
    assert first == fifth and len({first, second, fourth}) == 3 and None not in (first, second)


async def test_without_an_order_each_part_has_another_process() -> None:
    operations, _, _ = await recorded(Told(SCRIPT, ordered=False), *PARTS)
    assert {x.pipeline for x in operations} == {None}
    processes = [x.process for x in operations]
    assert len(set(processes)) == len(PARTS) and {x % STRIDE for x in processes} == {3}


async def test_after_an_invalid_answer_all_outcomes_are_unknown() -> None:
    class Broken(Told):
        async def invoke(self, *arguments: Any, **more: Any) -> Any:
            for results in self.script:
                return results
            raise ValueError("gibberish")

    refusals = [[Refused("no")] * len(PARTS)]
    operations, _, wrong = await recorded(Broken(refusals, ordered=True), *PARTS)
    assert [x.ok for x in operations] == [None] * len(PARTS)
    assert len(wrong) == 1 and "gibberish" in wrong[0]


def generator(*names: str, protocol: str = "one") -> tuple[Keys, Workload]:
    """The generator of a worker for these workloads, and the keys that it uses."""
    fake = Fake()
    keys = Keys(kinds_of(names), fake.evicts, lambda closed: None)
    keys.fill(0.0)
    return keys, Workload(0, random.Random(1), keys, fake, protocol, names)


def test_batches_use_their_own_keys_and_often_one_key_twice() -> None:
    _, workload = generator(*NAMES)
    drawn = [workload.next(0.0) for _ in range(4000)]
    batches = [x for x in drawn if isinstance(x, Batch)]
    assert {x.op for batch in batches for x in batch.parts} == {"get", "set", "incr", "del"}
    assert {len(batch.parts) for batch in batches} == set(range(1, MOST_PARTS + 1))
    assert {x.key.kind for batch in batches for x in batch.parts} == {
        Kind.BATCH_REGISTER,
        Kind.BATCH_COUNTER,
    }
    names = [[x.key.name for x in batch.parts] for batch in batches]
    assert any(len(set(each)) < len(each) for each in names)
    assert any(len(set(each)) > 1 for each in names)


def test_batches_avoid_busy_keys() -> None:
    keys, workload = generator("batch")
    calm = {keys.in_use[kind][-1].name for kind in kinds_of(["batch"])}
    for kind in kinds_of(["batch"]):
        for key in keys.in_use[kind][:-1]:
            for _ in range(BUSY):
                keys.start(key)
    batches = [x for x in (workload.next(0.0) for _ in range(100)) if isinstance(x, Batch)]
    assert {x.key.name for batch in batches for x in batch.parts} == calm


@pytest.mark.parametrize("name", ["txn", "eviction"])
def test_keys_that_are_hard_to_judge_get_no_more_requests_when_busy(name: str) -> None:
    keys, workload = generator(name)
    (kind,) = kinds_of([name])
    in_use = keys.in_use[kind]
    for key in in_use[:-1]:
        for _ in range(MOST_PENDING_HARD):
            keys.start(key)
    drawn = [x for x in (workload.next(0.0) for _ in range(100)) if isinstance(x, Request)]
    assert {x.key.name for x in drawn} == {in_use[-1].name}
    for _ in range(MOST_PENDING_HARD):
        keys.start(in_use[-1])
    assert {workload.next(0.0) for _ in range(100)} == {None}


@pytest.mark.parametrize(("protocol", "bounds"), [("one", {10, 100}), ("two", {50})])
def test_stale_reads_have_the_bounds_of_their_protocol(protocol: str, bounds: set[int]) -> None:
    _, workload = generator(*NAMES, protocol=protocol)
    drawn = [workload.next(0.0) for _ in range(2000)]
    assert {x.args[0] for x in drawn if isinstance(x, Request) and x.op == "stale"} == bounds
