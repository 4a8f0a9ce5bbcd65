"""Transactions that are split into slices remain atomic, regardless of their outcome."""

import pytest

from raftcache.cache.ops import (
    Atomic,
    Delete,
    Get,
    Incr,
    ReadUnchanged,
    Result,
    Set,
    SetMany,
    Status,
    watch_token,
)
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import slices
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import (
    run_transaction,
    start_transaction,
    transactions_settled,
)

KEYS = [b"key:%d" % number for number in range(60)]


@pytest.fixture(autouse=True)
def short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "MAX_ATOMIC_OPERATIONS", 10)
    monkeypatch.setattr(slices, "SLICE_KEYS", 5)
    monkeypatch.setattr(slices, "KEYS_PER_STEP", 7)


def values(stage: Stage, via: str = "n1") -> set[bytes | None]:
    return {stage.read(key, via).value for key in KEYS}


def test_sliced_transaction_returns_every_result(stage: Stage) -> None:
    assert run_transaction(stage, Atomic(tuple(Incr(key) for key in KEYS))).status is Status.OK
    ops = [op for number, key in enumerate(KEYS) for op in (Incr(key, number), Get(key))]
    result = run_transaction(stage, Atomic(tuple(ops)), "n2")
    assert [part.number for part in result.parts[::2]] == [number + 1 for number in range(60)]
    assert [part.value for part in result.parts[1::2]] == [b"%d" % (n + 1) for n in range(60)]
    stage.until(lambda: transactions_settled(stage))


def test_sliced_transaction_is_never_partially_visible(stage: Stage) -> None:
    reads: list[list[Result]] = []
    for number in range(4):
        write = start_transaction(stage, Atomic(tuple(Set(key, b"%d" % number) for key in KEYS)))
        while not write:
            reads.append(start_transaction(stage, Atomic(tuple(map(Get, KEYS[::7]))), "n2"))
            stage.wait(0.001)
        assert write[0].status is Status.OK
    stage.until(lambda: all(reads))
    for (result,) in reads:
        assert len({part.value for part in result.parts}) == 1
    assert values(stage) == {b"3"}


def test_sliced_transaction_aborts_if_one_slice_fails(stage: Stage) -> None:
    pairs = tuple((key, b"new") for key in KEYS)
    stage.write(Set(KEYS[40], b"old"))
    rejected = run_transaction(stage, Atomic((SetMany(pairs, only_new=True),)))
    assert rejected.status is Status.PRECONDITION_FAILED
    assert values(stage) == {None, b"old"}

    mark = watch_token(stage.submit(ReadUnchanged((KEYS[0],), 0), stage.slots.group_of(KEYS[0])))
    stage.batch([Set(KEYS[0], b"came"), Delete(KEYS[0])])
    op = Atomic(tuple(Delete(key) for key in KEYS), independent=True, watched=((KEYS[0], mark),))
    assert run_transaction(stage, op).status is Status.PRECONDITION_FAILED
    assert stage.read(KEYS[40]).value == b"old"
    assert run_transaction(stage, Atomic((SetMany(pairs),))).status is Status.OK
    assert values(stage) == {b"new"}


def test_sliced_transactions_do_not_deadlock(stage: Stage) -> None:
    ascending = [
        start_transaction(stage, Atomic(tuple(map(Incr, KEYS))), via) for via in stage.cluster.names
    ]
    descending = [
        start_transaction(stage, Atomic(tuple(map(Incr, KEYS[::-1]))), via)
        for via in stage.cluster.names
    ]
    stage.until(lambda: all(ascending) and all(descending), 2.0)
    assert {result.status for (result,) in ascending + descending} == {Status.OK}
    assert values(stage) == {b"6"}


@pytest.mark.parametrize("after_s", [0.005, 0.01, 0.02, 0.04])
def test_sliced_transaction_is_atomic_after_coordinator_crash(stage: Stage, after_s: float) -> None:
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    start_transaction(stage, Atomic(tuple(map(Incr, KEYS))), "n1")
    stage.wait(after_s)
    stage.cluster.crash("n1", power=False)
    assert values(stage, "n2") in ({None}, {b"1"})
    stage.until(lambda: transactions_settled(stage), 10.0)


def test_sliced_transaction_past_its_deadline_is_not_started(stage: Stage) -> None:
    """The extra time for slices must not extend a deadline that has already passed."""
    node = stage.node()
    results = list[Result]()
    op = Atomic(tuple(Set(key, b"late") for key in KEYS))
    node.atomically(RequestContext(node.now() - 0.1), op, results.extend)
    stage.until(lambda: bool(results))
    assert results[0].status is Status.UNAVAILABLE
    stage.wait(1.0)
    assert values(stage) == {None}
