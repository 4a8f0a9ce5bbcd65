"""Batching of the requests that arrive in one event-loop tick."""

import asyncio
import gc
from collections.abc import Callable, Sequence

import pytest

from raftcache.cache.ops import Append, Atomic, Get, Incr, Result, Scan, Set, Status, Write
from raftcache.cluster.batches import (
    MAX_BATCH_OPERATIONS,
    MAX_SHARED_BATCH_BYTES,
    Batch,
    ClientRequest,
)
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.proposer import MAX_ENTRY_BYTES, MIXED_ENTRY_FACTOR
from raftcache.cluster.request_context import DEADLINE_TOLERANCE_S, RequestContext
from tests.support.cluster.stage import Stage
from tests.support.cluster.writes import entries, fill


def batch(kind: BatchKind = BatchKind.WRITE, deadline: float = 1.0) -> Batch:
    return Batch(0, kind, lambda *_: None, deadline)


def add(target: Batch, size: int = 1, finish: Callable[[Sequence[Result]], None] = list) -> None:
    target.add(ClientRequest(RequestContext(1.0), 1, finish), (0,), (Get(b"k"),), size)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_batch_writes_of_one_tick_share_a_log_entry(stage: Stage, where: str) -> None:
    via = stage.leader(0) if where == "leader" else stage.followers(0)[0]
    node = stage.node(via)
    keys = [stage.key_of(0, i) for i in range(20)]
    before = entries(stage, 0)
    writes = [node.write(RequestContext(node.now() + 5.0), Set(key, b"v" + key)) for key in keys]
    writes.append(node.write(RequestContext(node.now() + 5.0), Incr(stage.key_of(0, 30), 7)))
    results = [stage.result(future) for future in writes]
    assert [r.status for r in results] == [Status.CREATED] * 21
    assert results[-1].number == 7
    assert entries(stage, 0) - before == 1
    reads = [
        node.read(RequestContext(node.now() + 5.0), key) for key in [*keys, stage.key_of(0, 40)]
    ]
    several = node.batch(RequestContext(node.now() + 5.0), [Get(keys[3]), Get(keys[4])])
    assert [stage.result(f).value for f in reads] == [*(b"v" + key for key in keys), None]
    assert [r.value for r in stage.result(several)] == [b"v" + keys[3], b"v" + keys[4]]
    assert (node.router.operations, node.router.bytes) == (0, 0)


MAX_LENGTH = 2**23


@pytest.mark.slow
@pytest.mark.parametrize("where", ["leader", "follower"])
def test_log_entry_work_is_bounded(stage: Stage, where: str) -> None:
    """Each one-byte edit may copy a 2 MB value. Edits that do not fit go into later entries, in
    order.
    """
    via = stage.leader(0) if where == "leader" else stage.followers(0)[0]
    node = stage.node(via)
    keys = [stage.key_of(0, i) for i in range(20)]
    for key in keys:
        stage.set(key, bytes(2**21))
    before = entries(stage, 0)
    edits = [Append(key, b"%d" % n, MAX_LENGTH) for n in (1, 2) for key in keys]
    written = [node.write(RequestContext(node.now() + 5.0), edit) for edit in edits]
    assert {stage.result(each).number for each in written} == {2**21 + 1, 2**21 + 2}
    assert entries(stage, 0) - before == 6
    assert all(stage.read(key).value == bytes(2**21) + b"12" for key in keys)
    transaction = Atomic((Incr(stage.key_of(0, 30)),) * 1000)
    before = entries(stage, 0)
    counted = [node.write(RequestContext(node.now() + 5.0), transaction) for _ in range(10)]
    assert [stage.result(each).parts[-1].number for each in counted] == [*range(1000, 10_001, 1000)]
    assert entries(stage, 0) - before == 3


def test_batch_accepts_only_compatible_requests() -> None:
    waiting = batch()
    assert not waiting.can_accept(RequestContext(1.0, extensible=True), 1)
    assert waiting.can_accept(RequestContext(1.0 + DEADLINE_TOLERANCE_S / 2), 1)
    assert not waiting.can_accept(RequestContext(1.0 + 2 * DEADLINE_TOLERANCE_S), 1)
    assert not waiting.can_accept(RequestContext(1.0 - 2 * DEADLINE_TOLERANCE_S), 1)
    add(waiting, MAX_SHARED_BATCH_BYTES - 1)
    assert waiting.can_accept(RequestContext(1.0), 1) and not waiting.can_accept(
        RequestContext(1.0), 2
    )
    many = batch()
    for _ in range(MAX_BATCH_OPERATIONS):
        assert many.can_accept(RequestContext(1.0), 1)
        add(many)
    assert not many.can_accept(RequestContext(1.0), 1)
    assert not batch(BatchKind.SCAN).can_accept(RequestContext(1.0), 1)


def test_batch_past_its_deadline_accepts_no_requests(stage: Stage) -> None:
    """The batch has already completed, so a request that joined it would never get a result."""
    node = stage.node()
    key = stage.key_of(0)
    late = node.read(RequestContext(node.now()), key)
    node.router.on_timer()
    assert late.result().status is Status.UNAVAILABLE
    assert (
        stage.result(node.read(RequestContext(node.now() + DEADLINE_TOLERANCE_S / 2), key)).status
        is not None
    )
    assert node.router.operations == 0


@pytest.mark.parametrize("op", [lambda key, n: Set(key, b"%d" % n), lambda key, n: Get(key)])
def test_batch_is_shared_by_multi_group_requests(
    stage: Stage, op: Callable[[bytes, int], Set | Get]
) -> None:
    """Each request gets its results in order, and writes to the same key take effect in order."""
    node = stage.node()
    first_key = stage.key_of(0)
    second_key = stage.key_of(1)
    before = entries(stage, 0), entries(stage, 1)
    batches = [
        node.batch(
            RequestContext(node.now() + 5.0), [op(key, 10 * n + i) for i, key in enumerate(keys)]
        )
        for n, keys in enumerate(
            [
                [first_key, second_key, first_key],
                [second_key, first_key],
                [first_key],
                [second_key, second_key, first_key],
            ]
        )
    ]
    assert [len(stage.result(each)) for each in batches] == [3, 2, 1, 3]
    assert (node.router.operations, node.router.bytes) == (0, 0)
    if isinstance(op(first_key, 0), Set):
        assert (entries(stage, 0) - before[0], entries(stage, 1) - before[1]) == (1, 1)
        assert stage.read(second_key).value == b"31"
        assert stage.result(batches[0])[2].version == stage.result(batches[0])[0].version + 1


@pytest.mark.slow
@pytest.mark.parametrize("atomic", [False, True])
@pytest.mark.parametrize("mix", ["writes", "reads", "both"])
def test_multi_group_request_creates_no_reference_cycles(
    stage: Stage, atomic: bool, mix: str
) -> None:
    """Cycles survive until the garbage collector runs, which costs as much as all other work."""
    keys = [stage.key_of(group, i) for i in range(2) for group in range(2)]
    ops: list[Get | Write] = [Set(key, b"v") for key in keys if mix != "reads"]
    ops += [Get(key) for key in keys if mix != "writes"]
    stage.batch(ops, atomic=atomic)

    def objects() -> list[object]:
        return [each for each in gc.get_objects() if issubclass(type(each), (ClientRequest, Batch))]

    gc.collect()
    gc.disable()
    try:
        others = {id(each) for each in objects()}  # left over from other tests
        stage.batch(ops, atomic=atomic)
        stage.wait(1.0)  # let the groups learn the outcome
        assert [each for each in objects() if id(each) not in others] == []
    finally:
        gc.enable()


def test_router_close_fails_open_batches(stage: Stage) -> None:
    node = stage.node()
    futures = [
        node.write(RequestContext(node.now() + 5.0), Set(b"k%d" % i, b"v")) for i in range(5)
    ]
    node.router.close()
    assert {future.result().status for future in futures} == {Status.UNAVAILABLE}
    stage.wait(0.1)
    assert (node.router.operations, node.router.bytes) == (0, 0)


def test_isolated_leader_ends_writes_as_unknown_at_deadline(stage: Stage) -> None:
    leader = stage.leader(0)
    keys = [stage.key_of(0, i) for i in range(3)]
    node = stage.node(leader)
    stage.isolate(leader)
    writes = [node.write(RequestContext(node.now() + 0.1), Set(key, b"v")) for key in keys]
    reads = [node.read(RequestContext(node.now() + 0.1), key) for key in keys]
    assert {stage.result(f).status for f in writes} == {Status.UNKNOWN}
    assert {stage.result(f).status for f in reads} == {Status.UNAVAILABLE}


@pytest.mark.slow
@pytest.mark.parametrize("where", ["leader", "follower"])
def test_full_disk_fails_only_reads_of_expired_keys(stage: Stage, where: str) -> None:
    expiring = stage.key_of(0, 100)
    others = [stage.key_of(0, 200 + i) for i in range(3)]
    stage.set(expiring, b"x", ttl_ms=10_000)
    for key in others:
        stage.set(key, b"stays")
    fill(stage, *stage.cluster.names)
    stage.wait(11.0)
    node = stage.node(stage.leader(0) if where == "leader" else stage.followers(0)[0])
    reads = [
        node.read(RequestContext(node.now() + 5.0), key)
        for key in [others[0], expiring, *others[1:]]
    ]
    results = [stage.result(future) for future in reads]
    assert results[1].status is Status.STORAGE_FULL
    assert [r.value for r in results if r is not results[1]] == [b"stays"] * 3
    assert (node.router.operations, node.router.bytes) == (0, 0)


@pytest.mark.parametrize("where", ["leader", "follower"])
def test_read_of_expired_key_waits_for_log_entry(stage: Stage, where: str) -> None:
    """The read arrives after the key expires but before the leader's next expiration check."""
    leader = stage.leader(0)
    node = stage.node(leader if where == "leader" else stage.followers(0)[0])
    expiring = stage.key_of(0, 1)
    other = stage.key_of(0, 2)
    stage.set(other, b"stays")
    for each in stage.cluster.nodes.values():
        each.replicas[0].on_timer = lambda: None  # type: ignore[method-assign]
    stage.set(expiring, b"x", leader, ttl_ms=50)
    stage.wait(0.1)
    before = entries(stage, 0)
    reads = [node.read(RequestContext(node.now() + 5.0), key) for key in (other, expiring, other)]
    assert [stage.result(future).value for future in reads] == [b"stays", None, b"stays"]
    assert entries(stage, 0) - before == 1


def test_batch_callback_error_does_not_block_other_requests() -> None:
    def failing_callback(_results: object) -> None:
        raise RuntimeError("a bug in a front end")

    results: list[Result] = []
    waiting = batch(BatchKind.READ)
    for finish in (failing_callback, failing_callback, results.extend):
        add(waiting, finish=finish)
    with pytest.raises(RuntimeError, match="a bug in a front end"):
        waiting.deliver([Result(Status.OK), Result(Status.OK), Result(Status.NOT_FOUND)])
    assert results == [Result(Status.NOT_FOUND)]


def test_small_writes_interleave_with_large_ones(stage: Stage) -> None:
    """A log entry replicates as slowly as its largest value."""
    leader = stage.leader(0)
    stage.set(stage.key_of(0), b"small", leader)
    node = stage.node(leader)
    before = entries(stage, 0)
    ended: list[str] = []

    def write(name: str, number: int, size: int) -> asyncio.Future[Result]:
        future = node.write(
            RequestContext(node.now() + 5.0), Set(stage.key_of(0, number), bytes(size))
        )
        future.add_done_callback(lambda _: ended.append(name))
        return future

    writes = [write("large", i, MIXED_ENTRY_FACTOR * MAX_SHARED_BATCH_BYTES) for i in (1, 2, 3)]
    writes.append(write("small", 4, 10))
    assert {stage.result(future).status for future in writes} == {Status.CREATED}
    stage.until(lambda: len(ended) == 4)
    assert ended == ["large", "small", "large", "large"]
    assert entries(stage, 0) - before == 3, (
        "large writes share an entry when no small ones are waiting"
    )


def test_moderately_large_writes_share_entry_with_small_ones(stage: Stage) -> None:
    leader = stage.leader(0)
    stage.set(stage.key_of(0), b"small", leader)
    node = stage.node(leader)
    before = entries(stage, 0)
    writes = [
        node.write(RequestContext(node.now() + 5.0), Set(stage.key_of(0, number), bytes(size)))
        for number, size in enumerate([100_000, 10, 100_000, 50_000, 100_000], 1)
    ]
    assert {stage.result(future).status for future in writes} == {Status.CREATED}
    assert entries(stage, 0) - before == 1


def test_log_entry_size_is_bounded(stage: Stage) -> None:
    node = stage.node(stage.leader(0))
    before = entries(stage, 0)
    size = MAX_SHARED_BATCH_BYTES // 2
    count = 2 * MAX_ENTRY_BYTES // size
    writes = [
        node.write(RequestContext(node.now() + 5.0), Set(stage.key_of(0, i % 10), bytes(size)))
        for i in range(count)
    ]
    for future in writes:
        assert stage.result(future).status in (Status.OK, Status.CREATED)
    assert 2 < entries(stage, 0) - before <= 5


def test_scan_gets_its_own_batch(stage: Stage) -> None:
    stage.set(stage.key_of(0), b"v")
    node = stage.node()
    results = list[Result]()
    for _ in range(3):
        node.submit(RequestContext(node.now() + 5.0), (Scan(0, 10),), results.extend, group=0)
    stage.until(lambda: len(results) == 3)
    assert {result.status for result in results} == {Status.OK}
