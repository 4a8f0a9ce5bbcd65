"""Requests of one turn go together, and each has its own results."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Sequence

import pytest

from raftcache.cache.ops import Atomic, Get, Incr, Result, Scan, Set, SetRange, Status, Write
from raftcache.cluster.batches import (
    BATCH_OPERATIONS,
    LARGE_BYTES,
    SAME_DEADLINE_S,
    Batch,
    Request,
)
from raftcache.cluster.messages import Kind
from raftcache.cluster.replica.replica import ENTRY_BYTES
from tests.support.cluster.stage import Stage
from tests.support.cluster.writes import entries, fill


def batch(kind: Kind = Kind.WRITE, deadline: float = 1.0) -> Batch:
    return Batch(0, kind, lambda *_: None, deadline)


def add(to: Batch, size: int = 1, finish: Callable[[Sequence[Result]], None] = list) -> None:
    to.add(Request(1, 1.0, finish), (0,), (Get(b"k"),), size)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_writes_of_one_turn_are_one_log_entry_and_each_hears_of_its_own(
    stage: Stage, where: str
) -> None:
    via = stage.leader(0) if where == "leader" else stage.followers(0)[0]
    node, keys = stage.node(via), [stage.key_of(0, i) for i in range(20)]
    before = entries(stage, 0)
    writes = [node.write(Set(key, b"v" + key), node.now() + 5.0) for key in keys]
    writes.append(node.write(Incr(stage.key_of(0, 30), 7), node.now() + 5.0))
    results = [stage.result(future) for future in writes]
    assert [r.status for r in results] == [Status.CREATED] * 21
    assert results[-1].number == 7
    assert entries(stage, 0) - before == 1
    reads = [node.read(key, node.now() + 5.0) for key in [*keys, stage.key_of(0, 40)]]
    several = node.batch([Get(keys[3]), Get(keys[4])], node.now() + 5.0)
    assert [stage.result(f).value for f in reads] == [*(b"v" + key for key in keys), None]
    assert [r.value for r in stage.result(several)] == [b"v" + keys[3], b"v" + keys[4]]
    assert (node.router.operations, node.router.bytes) == (0, 0)


MOST = 2**23


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_a_log_entry_makes_only_so_much_work_whoever_asks_for_it(stage: Stage, where: str) -> None:
    """The values may have to be copied (2 MB each), though a byte is changed. What finds no room
    goes into the next entries, in its order."""
    via = stage.leader(0) if where == "leader" else stage.followers(0)[0]
    node, keys = stage.node(via), [stage.key_of(0, i) for i in range(20)]
    for key in keys:
        stage.set(key, bytes(2**21))
    before = entries(stage, 0)
    edits = [SetRange(key, 5, b"%d" % n, MOST) for n in (1, 2) for key in keys]
    written = [node.write(edit, node.now() + 5.0) for edit in edits]
    assert {stage.result(each).number for each in written} == {2**21}
    assert entries(stage, 0) - before == 6
    assert all(stage.read(key).value == b"2".rjust(6, b"\0").ljust(2**21, b"\0") for key in keys)
    transaction = Atomic((Incr(stage.key_of(0, 30)),) * 1000)
    before = entries(stage, 0)
    counted = [node.write(transaction, node.now() + 5.0) for _ in range(10)]
    assert [stage.result(each).parts[-1].number for each in counted] == [*range(1000, 10_001, 1000)]
    assert entries(stage, 0) - before == 3


def test_a_batch_takes_what_may_share_its_fate() -> None:
    waiting = batch()
    assert waiting.takes(1, 1.0 + SAME_DEADLINE_S / 2)
    assert not waiting.takes(1, 1.0 + 2 * SAME_DEADLINE_S)
    add(waiting, LARGE_BYTES - 1)
    assert waiting.takes(1, 1.0) and not waiting.takes(2, 1.0)
    many = batch()
    for _ in range(BATCH_OPERATIONS):
        assert many.takes(1, 1.0)
        add(many)
    assert not many.takes(1, 1.0)
    assert not batch(Kind.SCAN).takes(1, 1.0)


def test_a_batch_whose_time_is_up_takes_nobody_in(stage: Stage) -> None:
    """It was answered, and nobody who came after that would be."""
    node, key = stage.node(), stage.key_of(0)
    late = node.read(key, node.now())
    node.router.on_timer()
    assert late.result().status is Status.UNAVAILABLE
    assert stage.result(node.read(key, node.now() + SAME_DEADLINE_S / 2)).status is not None
    assert node.router.operations == 0


@pytest.mark.parametrize("op", [lambda key, n: Set(key, b"%d" % n), lambda key, n: Get(key)])
def test_requests_for_several_groups_share_batches_with_the_others(
    stage: Stage, op: Callable[[bytes, int], Set | Get]
) -> None:
    """Each has its results in its order, and its writes of a key take effect in theirs."""
    node, here, there = stage.node(), stage.key_of(0), stage.key_of(1)
    before = entries(stage, 0), entries(stage, 1)
    batches = [
        node.batch([op(key, 10 * n + i) for i, key in enumerate(keys)], node.now() + 5.0)
        for n, keys in enumerate([[here, there, here], [there, here], [here], [there, there, here]])
    ]
    assert [len(stage.result(each)) for each in batches] == [3, 2, 1, 3]
    assert (node.router.operations, node.router.bytes) == (0, 0)
    if isinstance(op(here, 0), Set):
        assert (entries(stage, 0) - before[0], entries(stage, 1) - before[1]) == (1, 1)
        assert stage.read(there).value == b"31"
        assert stage.result(batches[0])[2].version == stage.result(batches[0])[0].version + 1


@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("what", ["writes", "reads", "both"])
def test_requests_for_several_groups_leave_no_garbage(
    stage: Stage, atomic: bool, what: str
) -> None:
    """Objects in cycles stay until the collector comes, which costs as much as all the rest."""
    keys = [stage.key_of(group, i) for i in range(2) for group in range(2)]
    ops: list[Get | Write] = [Set(key, b"v") for key in keys if what != "reads"]
    ops += [Get(key) for key in keys if what != "writes"]
    stage.batch(ops, atomic=atomic)

    def objects() -> list[object]:
        return [each for each in gc.get_objects() if isinstance(each, (Request, Batch))]

    gc.collect()
    gc.disable()
    try:
        others = {id(each) for each in objects()}  # of stages that other tests have kept
        stage.batch(ops, atomic=atomic)
        stage.wait(1.0)  # the groups hear of the outcome
        assert [each for each in objects() if id(each) not in others] == []
    finally:
        gc.enable()


def test_a_router_that_is_closed_in_the_same_turn_leaves_nothing_open(stage: Stage) -> None:
    node = stage.node()
    futures = [node.write(Set(b"k%d" % i, b"v"), node.now() + 5.0) for i in range(5)]
    node.router.close()
    assert {future.result().status for future in futures} == {Status.UNAVAILABLE}
    stage.wait(0.1)
    assert (node.router.operations, node.router.bytes) == (0, 0)


def test_the_deadline_of_a_cut_off_leader_ends_all_writes_as_unknown(stage: Stage) -> None:
    leader, keys = stage.leader(0), [stage.key_of(0, i) for i in range(3)]
    node = stage.node(leader)
    stage.isolate(leader)
    writes = [node.write(Set(key, b"v"), node.now() + 0.1) for key in keys]
    reads = [node.read(key, node.now() + 0.1) for key in keys]
    assert {stage.result(f).status for f in writes} == {Status.UNKNOWN}
    assert {stage.result(f).status for f in reads} == {Status.UNAVAILABLE}


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_a_full_disk_refuses_a_read_of_what_is_due_and_not_its_neighbours(
    stage: Stage, where: str
) -> None:
    due, others = stage.key_of(0, 100), [stage.key_of(0, 200 + i) for i in range(3)]
    stage.set(due, b"x", ttl_ms=60_000)
    for key in others:
        stage.set(key, b"stays")
    fill(stage, *stage.cluster.names)
    stage.wait(61.0)
    node = stage.node(stage.leader(0) if where == "leader" else stage.followers(0)[0])
    reads = [node.read(key, node.now() + 5.0) for key in [others[0], due, *others[1:]]]
    results = [stage.result(future) for future in reads]
    assert results[1].status is Status.STORAGE_FULL
    assert [r.value for r in results if r is not results[1]] == [b"stays"] * 3
    assert (node.router.operations, node.router.bytes) == (0, 0)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_who_reads_what_is_due_waits_until_the_log_says_so(stage: Stage, where: str) -> None:
    """Between the moment and the leader's next look at what has expired."""
    leader = stage.leader(0)
    node = stage.node(leader if where == "leader" else stage.followers(0)[0])
    due, other = stage.key_of(0, 1), stage.key_of(0, 2)
    stage.set(other, b"stays")
    for each in stage.cluster.nodes.values():
        each.replicas[0].on_timer = lambda: None  # type: ignore[method-assign]
    stage.set(due, b"x", leader, ttl_ms=50)
    stage.wait(0.1)
    before = entries(stage, 0)
    reads = [node.read(key, node.now() + 5.0) for key in (other, due, other)]
    assert [stage.result(future).value for future in reads] == [b"stays", None, b"stays"]
    assert entries(stage, 0) - before == 1


def test_who_fails_at_the_answer_keeps_nobody_else_waiting() -> None:
    def fails(_results: object) -> None:
        raise RuntimeError("a bug in a front end")

    answers: list[Result] = []
    waiting = batch(Kind.READ)
    for finish in (fails, fails, answers.extend):
        add(waiting, finish=finish)
    with pytest.raises(RuntimeError, match="a bug in a front end"):
        waiting.answer([Result(Status.OK), Result(Status.OK), Result(Status.NOT_FOUND)])
    assert answers == [Result(Status.NOT_FOUND)]


def test_small_writes_go_between_large_ones(stage: Stage) -> None:
    """An entry is as slow as the largest value in it."""
    leader = stage.leader(0)
    stage.set(stage.key_of(0), b"small", leader)
    node, before = stage.node(leader), entries(stage, 0)
    ended: list[str] = []

    def write(name: str, number: int, size: int) -> asyncio.Future[Result]:
        future = node.write(Set(stage.key_of(0, number), bytes(size)), node.now() + 5.0)
        future.add_done_callback(lambda _: ended.append(name))
        return future

    writes = [write("large", i, LARGE_BYTES) for i in (1, 2, 3)]
    writes.append(write("small", 4, 10))
    assert {stage.result(future).status for future in writes} == {Status.CREATED}
    stage.until(lambda: len(ended) == 4)
    assert ended == ["large", "small", "large", "large"]
    assert entries(stage, 0) - before == 3, "large ones go together when nobody else waits"


def test_a_log_entry_is_of_bounded_size(stage: Stage) -> None:
    node, before = stage.node(stage.leader(0)), entries(stage, 0)
    size = LARGE_BYTES // 2
    count = 2 * ENTRY_BYTES // size
    writes = [
        node.write(Set(stage.key_of(0, i % 10), bytes(size)), node.now() + 5.0)
        for i in range(count)
    ]
    for future in writes:
        assert stage.result(future).status in (Status.OK, Status.CREATED)
    assert 2 < entries(stage, 0) - before <= 5


def test_a_scan_has_a_batch_for_itself(stage: Stage) -> None:
    stage.set(stage.key_of(0), b"v")
    node, answers = stage.node(), list[Result]()
    for _ in range(3):
        node.submit((Scan(0, 10),), node.now() + 5.0, answers.extend, group=0)
    stage.until(lambda: len(answers) == 3)
    assert {answer.status for answer in answers} == {Status.OK}
