"""Transactions that are cut into slices: nobody sees half of one, however it ends."""

from __future__ import annotations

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
    mark_of,
)
from raftcache.cluster.txn import slices
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import do, done, settled

KEYS = [b"key:%d" % number for number in range(60)]


@pytest.fixture(autouse=True)
def short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slices, "MAX_ATOMIC_OPERATIONS", 10)
    monkeypatch.setattr(slices, "SLICE_KEYS", 5)
    monkeypatch.setattr(slices, "CUT_KEYS", 7)


def values(stage: Stage, via: str = "n1") -> set[bytes | None]:
    return {stage.read(key, via).value for key in KEYS}


def test_every_operation_has_its_result(stage: Stage) -> None:
    assert done(stage, Atomic(tuple(Incr(key) for key in KEYS))).status is Status.OK
    ops = [op for number, key in enumerate(KEYS) for op in (Incr(key, number), Get(key))]
    result = done(stage, Atomic(tuple(ops)), "n2")
    assert [part.number for part in result.parts[::2]] == [number + 1 for number in range(60)]
    assert [part.value for part in result.parts[1::2]] == [b"%d" % (n + 1) for n in range(60)]
    stage.until(lambda: settled(stage))


def test_nobody_sees_half_of_it(stage: Stage) -> None:
    reading: list[list[Result]] = []
    for number in range(4):
        writing = do(stage, Atomic(tuple(Set(key, b"%d" % number) for key in KEYS)))
        while not writing:
            reading.append(do(stage, Atomic(tuple(map(Get, KEYS[::7]))), "n2"))
            stage.wait(0.001)
        assert writing[0].status is Status.OK
    stage.until(lambda: all(reading))
    for (result,) in reading:
        assert len({part.value for part in result.parts}) == 1
    assert values(stage) == {b"3"}


def test_a_condition_that_fails_in_one_slice_prevents_all(stage: Stage) -> None:
    pairs = tuple((key, b"new") for key in KEYS)
    stage.write(Set(KEYS[40], b"old"))
    refused = done(stage, Atomic((SetMany(pairs, only_new=True),)))
    assert refused.status is Status.PRECONDITION_FAILED
    assert values(stage) == {None, b"old"}

    mark = mark_of(stage.ask(ReadUnchanged((KEYS[0],), 0), stage.slots.group_of(KEYS[0])))
    stage.batch([Set(KEYS[0], b"came"), Delete(KEYS[0])])
    op = Atomic(tuple(Delete(key) for key in KEYS), independent=True, watched=((KEYS[0], mark),))
    assert done(stage, op).status is Status.PRECONDITION_FAILED
    assert stage.read(KEYS[40]).value == b"old"
    assert done(stage, Atomic((SetMany(pairs),))).status is Status.OK
    assert values(stage) == {b"new"}


def test_those_that_want_the_same_keys_wait_in_no_circle(stage: Stage) -> None:
    forth = [do(stage, Atomic(tuple(map(Incr, KEYS))), via) for via in stage.cluster.names]
    back = [do(stage, Atomic(tuple(map(Incr, KEYS[::-1]))), via) for via in stage.cluster.names]
    stage.until(lambda: all(forth) and all(back), 2.0)
    assert {result.status for (result,) in forth + back} == {Status.OK}
    assert values(stage) == {b"6"}


@pytest.mark.parametrize("after_s", [0.005, 0.01, 0.02, 0.04])
def test_what_a_dead_node_leaves_is_done_or_not(stage: Stage, after_s: float) -> None:
    stage.lead(0, "n2")
    stage.lead(1, "n3")
    stage.until(lambda: stage.leader(0) == "n2" and stage.leader(1) == "n3")
    do(stage, Atomic(tuple(map(Incr, KEYS))), "n1")
    stage.wait(after_s)
    stage.cluster.crash("n1", power=False)
    assert values(stage, "n2") in ({None}, {b"1"})
    stage.until(lambda: settled(stage), 10.0)


def test_one_whose_time_is_over_is_not_begun(stage: Stage) -> None:
    """As after a pause: more slices must not win it more time."""
    node, answers = stage.node(), list[Result]()
    op = Atomic(tuple(Set(key, b"late") for key in KEYS))
    node.atomically(op, node.now() - 0.1, answers.extend)
    stage.until(lambda: bool(answers))
    assert answers[0].status is Status.UNAVAILABLE
    stage.wait(1.0)
    assert values(stage) == {None}
