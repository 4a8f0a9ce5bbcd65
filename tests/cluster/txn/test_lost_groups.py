"""Writes whose group stays unreachable for longer than their timeouts."""

from typing import Any

import pytest

from jepsen_like.faults.partitions import CutMode
from raftcache.cache.ops import Atomic, Fence, Idempotent, Incr, Result, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn.coordinator import LIFETIME_MS
from tests.support.cluster.stage import TIMEOUT_S, Stage
from tests.support.cluster.transactions import start_transaction, transactions_settled


@pytest.fixture
def stage() -> Stage:
    """Return a cluster in which only n1 stores group 0, and only n2 stores group 1."""
    stage = Stage(replication=1, secret=None)
    assert (stage.leader(0), stage.leader(1)) == ("n1", "n2")
    return stage


def increment_both(stage: Stage, via: str) -> list[Result]:
    """Start a transaction, and return once group 1 has voted."""
    ops = Incr(stage.key_of(0)), Incr(stage.key_of(1))
    results = start_transaction(stage, Atomic(ops, independent=True), via)
    stage.until(lambda: bool(stage.node("n2").replicas[1].machine.participant.prepared))
    return results


def lose_group_1(stage: Stage) -> None:
    stage.cluster.network.partition([["n2"], ["n1", "n3"]], CutMode.REFUSE)


def values_after_healing(stage: Stage) -> list[bytes | None]:
    stage.cluster.network.heal()
    stage.until(lambda: stage.ready() and transactions_settled(stage), 30.0)
    return [stage.read(stage.key_of(group)).value for group in (0, 1)]


@pytest.mark.parametrize("via", ["n1", "n3"])
def test_transaction_with_a_lost_vote_is_unknown_and_commits_once(stage: Stage, via: str) -> None:
    results = increment_both(stage, via)
    lose_group_1(stage)
    stage.cluster.network.reset("n1", "n3")  # n3 must fence both groups
    stage.until(lambda: bool(results), 2 * TIMEOUT_S)
    assert results[0].status is Status.UNKNOWN
    assert values_after_healing(stage) == [b"1", b"1"]


def test_failed_fence_does_not_repeat_a_transaction(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = stage.node("n3")
    submit = node.router.submit

    def fail_fence(context: RequestContext, ops: Any, finish: Any, **options: Any) -> None:
        if type(ops[0]) is Fence and options["arc"] == stage.slots.arcs[1]:
            node.process.call_soon(finish, [Result(Status.UNAVAILABLE)])
        else:
            submit(context, ops, finish, **options)

    results = increment_both(stage, "n3")
    monkeypatch.setattr(node.router, "submit", fail_fence)
    stage.cluster.network.reset("n1", "n3")
    stage.until(lambda: bool(results))
    assert results[0].status is Status.UNKNOWN
    assert values_after_healing(stage) == [b"1", b"1"]


def test_votes_are_kept_until_every_group_has_the_commit(stage: Stage) -> None:
    results = increment_both(stage, "n1")
    stage.until(lambda: bool(results))
    lose_group_1(stage)
    assert results[0].status is Status.OK
    stage.wait(2 * LIFETIME_MS / 1000)
    assert values_after_healing(stage) == [b"1", b"1"]


def test_idempotent_write_stays_unknown_if_its_retries_fail(stage: Stage) -> None:
    node = stage.node("n3")
    machine = stage.node("n2").replicas[1].machine
    empty = machine.stats.bytes
    written = node.write(
        RequestContext(node.now() + 1.0), Idempotent(b"session", 1, Incr(stage.key_of(1)))
    )
    stage.until(lambda: machine.stats.bytes > empty)
    lose_group_1(stage)
    assert stage.result(written).status is Status.UNKNOWN
