"""Resubmission of operations that exceed the work budget of a log entry or read batch."""

from collections.abc import Sequence
from typing import Any

import pytest

from raftcache.cache.engine import reader, state_machine
from raftcache.cache.ops import PIPELINE_FULL, Append, Get, Incr, Result, Status
from raftcache.cluster.replica import proposer
from raftcache.cluster.request_context import TIMEOUTS, RequestContext
from raftcache.compat.redis.evaluation import evaluator as evaluation
from raftcache.compat.redis.evaluation import large_replies
from tests.support.cache.overlay import call
from tests.support.cluster.stage import TIMEOUT_S, Stage


@pytest.fixture(autouse=True)
def one_command_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 1)
    monkeypatch.setattr(reader, "MAX_READ_WORK", 1)
    monkeypatch.setattr(evaluation, "MAX_EVALUATION_OPERATIONS", 1)
    monkeypatch.setattr(evaluation, "MAX_HOLD_S", 0.0)


def submit(
    stage: Stage, via: str, ops: list[Any], context: RequestContext | None = None
) -> list[Any]:
    """Submit a request and return a list to which its results are appended as one item."""
    node = stage.node(via)
    completed = list[Sequence[Result]]()
    node.submit(
        context or RequestContext(node.now() + TIMEOUT_S, extensible=True), ops, completed.append
    )
    return completed


def run(
    stage: Stage, via: str, ops: list[Any], context: RequestContext | None = None
) -> Sequence[Result]:
    completed = submit(stage, via, ops, context)
    stage.until(lambda: bool(completed), 60.0)
    results: Sequence[Result] = completed[0]
    return results


@pytest.mark.parametrize("at_leader", [True, False])
def test_pipeline_is_applied_once_and_in_order(stage: Stage, at_leader: bool) -> None:
    via = stage.leader(0) if at_leader else stage.followers(0)[0]
    key = stage.key_of(0)
    counter = stage.key_of(0, 1)
    reads = [call("lindex", key, b"-1"), call("llen", key), call("hlen", key)]
    steps = [[call("rpush", key, b"%d" % n), Incr(counter), *reads] for n in range(1, 9)]
    results = run(stage, via, [op for ops in steps for op in ops])
    assert [x.value for x in results[0::5]] == [b":%d\r\n" % n for n in range(1, 9)]
    assert [x.number for x in results[1::5]] == [*range(1, 9)]
    assert [x.value for x in results[2::5]] == [b"$1\r\n%d\r\n" % n for n in range(1, 9)]
    assert [x.value for x in results[3::5]] == [x.value for x in results[0::5]]
    assert {x.status for x in results[4::5]} == {Status.PRECONDITION_FAILED}


def test_batch_that_the_state_machine_cuts_off_is_applied_once(stage: Stage) -> None:
    keys = [stage.key_of(0, number) for number in range(3)]
    size = state_machine.MIN_EDIT_BYTES
    for key in keys:
        stage.set(key, bytes(size))
    context = RequestContext(stage.node(stage.leader(0)).now() + 0.1, extensible=True)
    run(stage, stage.leader(0), [Append(key, b"x", size + 2) for key in keys], context)
    assert [len(stage.read(key).value or b"") for key in keys] == [size + 1] * 3


def test_deferred_read_returns_the_state_at_its_position(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 2**30)
    key = stage.key_of(0)
    ops = [call("rpush", key, b"x"), call("llen", key), call("hlen", key)] * 8
    results = run(stage, stage.leader(0), ops)
    assert [x.value for x in results[1::3]] == [b":%d\r\n" % n for n in range(1, 9)]
    assert {(x.value or b"")[:9] for x in results[2::3]} == {b"WRONGTYPE"}


@pytest.mark.parametrize("name", ["rpush", "lindex"])
@pytest.mark.parametrize("extensible", [True, False])
def test_timeout_restarts_while_a_pipeline_makes_progress(
    stage: Stage, name: str, extensible: bool
) -> None:
    key = stage.key_of(0)
    via = stage.followers(0)[0]
    started = stage.node(via).now()
    run(stage, via, [call(name, key, b"0")])
    timeout_s = 5 * (stage.node(via).now() - started)
    deadline = stage.node(via).now() + timeout_s
    context = RequestContext(deadline, extensible)
    results = run(stage, via, [call(name, key, b"0")] * 60, context)
    if extensible:
        assert {result.status for result in results} == {Status.OK}
        assert deadline < stage.node(via).now() < context.deadline
    else:
        assert results[-1].status in TIMEOUTS and context.deadline == deadline


def test_other_requests_do_not_wait_for_an_expensive_pipeline(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    long = submit(stage, leader, [call("rpush", key, b"x")] * 40)
    (result,) = run(
        stage, leader, [call("rpush", key, b"y")], RequestContext(stage.node(leader).now() + 1)
    )
    assert not long and int((result.value or b"")[1:]) < 5


def test_buffered_pipeline_replies_are_bounded(stage: Stage) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.node(leader).client_memory.resize(540)
    run(stage, leader, [call("rpush", key, *[bytes(100)] * 9)])
    *pops, other = run(stage, leader, [*[call("lpop", key)] * 9, Get(stage.key_of(0, 1))])
    assert [result.status for result in pops] == [Status.OK] * 4 + [Status.LIMIT_EXCEEDED] * 5
    assert other == PIPELINE_FULL
    assert run(stage, leader, [call("llen", key)])[0].value == b":5\r\n"


def test_long_reads_between_writes_are_spread_over_log_entries(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reads of one entry share a size limit, and cannot be repeated after later writes."""
    key = stage.key_of(0)
    leader = stage.leader(0)
    value = bytes(2**16)
    limit = stage.node(leader).router.limits.max_response_bytes
    run(stage, leader, [call("hset", key, b"f", value)])
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 2**30)
    monkeypatch.setattr(large_replies, "MAX_BATCH_REPLY_FACTOR", 2**21 / limit)
    monkeypatch.setattr(proposer, "MAX_ENTRY_WORK", 2**19)
    results = run(stage, leader, [Incr(stage.key_of(0, 1)), *[call("hget", key, b"f")] * 50])
    assert {result.status for result in results[1:]} == {Status.OK}
