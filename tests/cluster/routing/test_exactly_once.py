"""Writes that the node retries until their result is known, in virtual time."""

from __future__ import annotations

import pytest

from raftcache.cache.ops import Atomic, Delete, Idempotent, Incr, Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.routing.exactly_once import ExactlyOnce
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from tests.support.cluster.stage import TIMEOUT_S, Stage
from tests.support.cluster.transactions import run_transaction


@pytest.mark.parametrize("failing", [0, 1])
@pytest.mark.parametrize("is_recorded", [False, True])
def test_rejected_retry_is_not_applied_by_delayed_attempt(
    stage: Stage, failing: int, is_recorded: bool
) -> None:
    node, keys = stage.node(), (stage.key_of(0), stage.key_of(1))
    delayed, results = list[Idempotent](), list[Result]()

    def attempt(op: Idempotent, finish: FinishCallback) -> None:
        if delayed:
            node.atomically(op, node.now() + TIMEOUT_S, finish)
        else:
            delayed.append(op)
            finish((Result(Status.UNKNOWN),))

    stage.set(keys[failing], b"text")
    push = COMMANDS_BY_NAME["rpush"]
    op = Atomic(tuple(Incr(x) if is_recorded else operation_for(push, (x, b"a")) for x in keys))
    ExactlyOnce(node.runtime, node.clock.now_us, attempt).write(op, lambda: True, results.extend)
    stage.until(lambda: bool(results))
    assert results[0].status is run_transaction(stage, op).status is not Status.OK
    stage.write(Delete(keys[failing]))
    run_transaction(stage, delayed[0], "n2")
    assert {stage.read(key).status for key in keys} == {Status.NOT_FOUND}
