"""A node determines the outcome of forwarded writes whose reply was lost."""

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import (
    BLOCKED,
    Append,
    Atomic,
    Attempt,
    Delete,
    Execute,
    Get,
    Idempotent,
    Incr,
    Prepare,
    Query,
    Result,
    Set,
    Status,
    WriteReceipt,
)
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica import proposer, receipts
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import coordinator
from raftcache.compat.redis.evaluation import evaluator
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.cluster.busy import also_busy_nightly
from tests.support.cluster.stage import Stage

KEY = b"key"
WRITES: dict[str, Callable[[int], Any]] = {
    "plain": lambda _: Incr(KEY),
    "heavy": lambda _: Append(KEY, b"x", max_bytes=100),
    "transaction": lambda _: Atomic((Incr(KEY),)),
    "idempotency key": lambda number: Idempotent(b"key-%d" % number, 0, Incr(KEY)),
    "evaluated": lambda _: Execute("rpush", KEY, (b"x",)),
}
"""Writes whose result shows how many of them have been applied."""


def count_in(result: Result) -> int:
    assert result.status in (Status.OK, Status.CREATED)
    if result.parts:
        return count_in(result.parts[0])
    return int(result.value[1:]) if result.value else result.number


def send(stage: Stage, via: str, ops: Sequence[Any]) -> list[Result]:
    """Submit ``ops`` and return the list that will receive their results."""
    results: list[Result] = []
    stage.node(via).submit(RequestContext(stage.node(via).now() + 5.0), ops, results.extend)
    return results


def lose_reply(stage: Stage, via: str, ops: Sequence[Any]) -> list[Result]:
    """Like ``send``, but return when the leader's reply has been dropped."""
    forwarder = stage.node(via).router.forwarder
    dropped = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forwarder, "on_reply", lambda _, reply: dropped.append(reply))
        results = send(stage, via, ops)
        stage.until(lambda: bool(dropped))
    assert dropped[0].outcome == ProposalOutcome.APPLIED.value
    return results


def fail_over(stage: Stage, results: list[Result]) -> list[Status]:
    stage.cluster.crash(stage.leader(0), power=False)
    stage.until(lambda: bool(results))
    return [each.status for each in results]


@pytest.fixture
def stage() -> Stage:
    return Stage(groups=1, real_retention=True)


@pytest.mark.slow
@pytest.mark.parametrize("has_replica", [True, False])
@pytest.mark.parametrize("kind", WRITES)
def test_partly_applied_pipeline_completes_in_order(
    kind: str, has_replica: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 8192)
    monkeypatch.setattr(evaluator, "MAX_EVALUATION_OPERATIONS", 3)
    monkeypatch.setattr(evaluator, "MAX_HELD_BYTES", 20)
    stage = Stage(size=4, groups=1, replication=3, real_retention=True)
    via = next(x for x in stage.followers(0) if bool(stage.node(x).replicas) is has_replica)
    stage.set(b"other", b"", via)
    results = lose_reply(stage, via, [WRITES[kind](number) for number in range(20)])
    fail_over(stage, results)
    assert [*map(count_in, results)] == [*range(1, 21)]
    assert count_in(stage.write(WRITES[kind](20), via)) == 21


@pytest.mark.parametrize("kind", ["plain", "evaluated"])
def test_write_in_flight_at_reconnection_is_applied_once(stage: Stage, kind: str) -> None:
    leader = stage.leader(0)
    via = stage.followers(0)[0]
    raft = stage.node(leader).replicas[0].raft
    term = raft.log.term
    for disk in stage.cluster.disks.values():
        disk.sync_seconds = (0.3, 0.3)
    results = send(stage, via, [WRITES[kind](0)])
    stage.until(lambda: bool(raft.proposals))
    stage.node(via).peers.abort_links()
    stage.until(lambda: bool(results))
    assert raft.log.term == term
    assert (count_in(results[0]), count_in(stage.write(WRITES[kind](1)))) == (1, 2)


def test_attempt_of_earlier_term_is_not_logged(stage: Stage) -> None:
    replica = stage.node(stage.leader(0)).replicas[0]
    outcomes = []
    batch = Batch(0, BatchKind.WRITE, lambda _, outcome, __: outcomes.append(outcome))
    batch.ops = CommandBatch([Incr(KEY)])
    batch.receipts = (WriteReceipt(Attempt(1, 1, 1, replica.raft.log.term - 1, 0)),)
    replica.submit(batch)
    stage.until(lambda: bool(outcomes))
    assert (outcomes, stage.read(KEY).status) == ([ProposalOutcome.NOT_APPLIED], Status.NOT_FOUND)


@pytest.mark.parametrize("last", [Get(KEY), Execute("rpush", b"list", (b"x",))])
def test_only_oversized_reply_is_unknown(
    stage: Stage, last: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, "MAX_REPLY_BYTES", 100)
    stage.set(b"large", bytes(101))
    ops = [Set(KEY, b"1"), Delete(b"large", get=True), last]
    results = lose_reply(stage, stage.followers(0)[0], ops)
    assert [x is Status.UNKNOWN for x in fail_over(stage, results)] == [False, True, False]


def test_oversized_read_at_end_of_pipeline_is_repeated(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, "MAX_REPLY_BYTES", 100)
    ops = [Execute("rpush", KEY, (bytes(101),)), Query("lrange", KEY, (b"0", b"-1"))]
    results = lose_reply(stage, stage.followers(0)[0], ops)
    fail_over(stage, results)
    assert [x.value for x in results] == [b":1\r\n", b"*1\r\n$101\r\n%b\r\n" % bytes(101)]


@pytest.mark.parametrize("limit", ["MAX_RETAINED_BYTES", "RETENTION_S"])
def test_discarded_receipt_is_unknown_and_not_repeated(
    stage: Stage, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, limit, 0)
    via = stage.followers(0)[0]
    results = lose_reply(stage, via, [Incr(KEY)])
    stage.wait(0.3)
    assert fail_over(stage, results) == [Status.UNKNOWN]
    assert stage.read(KEY, via).value == b"1"


def test_receipt_covered_by_snapshot_is_unknown_and_not_repeated() -> None:
    stage = Stage(groups=1, durable=False)
    via, successor = stage.followers(0)
    stage.cluster.crash(successor, power=False)
    results = lose_reply(stage, via, [Incr(KEY)])
    raft = stage.node(stage.leader(0)).replicas[0].raft
    index = raft.applied_index
    while raft.log.first_index <= index:
        stage.set(b"filler", bytes(1000), via)
    stage.cluster.start(successor)
    stage.until(stage.ready)
    stage.lead(0, successor)
    stage.until(lambda: bool(results))
    assert (results[0].status, stage.read(KEY).value) == (Status.UNKNOWN, b"1")


def test_receipts_are_retained_only_while_needed(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receipts, "MAX_RETAINED_BYTES", 5 * receipts.RECORD_BYTES)
    via, other = stage.followers(0)
    results = lose_reply(stage, via, [Incr(KEY)])
    for name in (via, *[other] * 20):
        stage.write(Incr(KEY), name)
    fail_over(stage, results)
    assert count_in(results[0]) == 1


def test_write_of_disconnected_client_is_not_resubmitted(stage: Stage) -> None:
    via = stage.followers(0)[0]
    stage.isolate(stage.leader(0))
    context = RequestContext(stage.node(via).now() + 5.0)
    results = list[Result]()
    stage.node(via).submit(context, [Incr(KEY)], results.extend)
    stage.wait(0.01)
    context.abandoned = True
    stage.until(lambda: bool(results))
    assert results[0].status is Status.UNAVAILABLE
    assert stage.read(KEY, via).status is Status.NOT_FOUND


def test_node_without_replica_resolves_all_batches_after_one_election() -> None:
    stage = Stage(durable=False, size=5, groups=1, replication=3)
    via = next(name for name, node in stage.cluster.nodes.items() if not node.replicas)
    stage.write(Incr(KEY), via)
    stage.isolate(stage.leader(0))
    pending = []
    for _ in range(10):
        pending.append(send(stage, via, [Incr(KEY)]))
        stage.wait(0.005)
    assert stage.until(lambda: all(pending)) < 1.0
    assert sorted(count_in(result) for (result,) in pending) == [*range(2, 12)]


def test_long_read_before_a_write_is_repeated_in_order(stage: Stage) -> None:
    stage.write(Execute("rpush", KEY, (b"x",) * 3000))
    ops = [Execute("rpush", KEY, (b"x",)), Query("lrange", KEY, (b"0", b"-1")), Delete(KEY)]
    results = lose_reply(stage, stage.followers(0)[0], ops)
    assert fail_over(stage, results) == [Status.OK] * 3
    assert results[1].value == b"*3001\r\n" + b"$1\r\nx\r\n" * 3001


@pytest.mark.slow
@also_busy_nightly
@pytest.mark.parametrize("kind", WRITES)
def test_write_that_times_out_behind_a_lock_is_not_applied(
    stage: Stage, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader = stage.node(stage.leader(0))
    until_ms = leader.replicas[0].clock.now_ms() + 10_000
    part = Atomic((Delete(KEY),))
    prepare = Prepare(txn=bytes(16), groups=((0, until_ms),), until_ms=until_ms, part=part)
    monkeypatch.setattr(coordinator, "RECOVER_MS", 6000)
    leader.router.submit(RequestContext(leader.now() + 1.0), (prepare,), lambda _: None, group=0)
    stage.until(lambda: leader.replicas[0].locked)
    results = send(stage, stage.followers(0)[0], [WRITES[kind](0)])
    stage.until(lambda: bool(results), 5.5)
    assert results == [BLOCKED]
    assert count_in(stage.write(WRITES[kind](1))) == 1


def split_after_forced_recovery(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    # Skip to a term that is ahead of the wall clock.
    monkeypatch.setattr("raftcache.raft.repair.recovery.SKIPPED_TERMS", 10**9)
    stage.isolate("n3")
    stage.wait(3)
    assert stage.node("n3").forced_recovery.force(["n1", "n2"]) == [0]
    stage.wait(1)
    stage.cluster.network.heal()
    stage.cluster.raise_groups(2)
    stage.until(lambda: stage.node("n3").topology.member_list.owners == 2, 30)
    stage.wait(1)


def test_inherited_recovery_term_does_not_make_outcome_unknown(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    split_after_forced_recovery(stage, monkeypatch)
    via = stage.followers(1)[0]
    slots = stage.node("n3").topology.slots
    key = next(x for x in (b"%d" % n for n in range(100)) if slots.group_of(x) == 1)
    stage.isolate(stage.leader(1))
    assert count_in(stage.write(Incr(key), via)) == 1


def test_recreated_group_does_not_reuse_a_term_of_its_inherited_recovery_term(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    split_after_forced_recovery(stage, monkeypatch)
    term = stage.node("n3").replicas[1].raft.log.term
    for node in stage.cluster.nodes.values():
        node.replica_manager._delete(node.replicas[1])
    stage.scheduler.run(stage.scheduler.now + 8)
    assert stage.node("n3").replicas[1].raft.log.term not in (0, term)
