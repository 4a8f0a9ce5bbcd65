"""Evaluation of commands at the leader: scheduling, suspension, locks and failures."""

import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from raftcache.cache.engine.fiber import FiberCanceledError, wait
from raftcache.cache.engine.records import StringRecord
from raftcache.cache.ops import (
    Atomic,
    Decide,
    Eval,
    Get,
    Idempotent,
    Incr,
    Prepare,
    Restore,
    Result,
    Set,
    Status,
)
from raftcache.cluster.replica import proposer
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.evaluation import evaluator as evaluation
from raftcache.compat.redis.evaluation.overlay import Overlay
from raftcache.runtime.counters import GroupMetrics
from tests.support.cache.overlay import call
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import TIMEOUT_S, Stage
from tests.support.resp.simulated_client import Client

OK = Result(Status.OK, value=b"+OK\r\n")


def submit(stage: Stage, via: str, *ops: Any, timeout_s: float = TIMEOUT_S) -> list[Result]:
    """Submit a request and return a list that receives its results."""
    node = stage.node(via)
    results = list[Result]()
    node.submit(RequestContext(node.now() + timeout_s), ops, results.extend)
    return results


def run(stage: Stage, via: str, *ops: Any) -> list[Result]:
    results = submit(stage, via, *ops)
    stage.until(lambda: bool(results))
    return results


def values(results: Sequence[Result]) -> list[bytes | None]:
    return [each.value for each in results]


def leader_of(stage: Stage) -> Replica:
    return stage.node(stage.leader(0)).replicas[0]


def entries(metrics: GroupMetrics) -> int:
    return sum(metrics.evaluation_seconds.counts)


class SuspendedScript:
    """A stand-in for Lua. Each run increments its key, and the first run then waits."""

    def __init__(self, stage: Stage, *, idle: bool = False) -> None:
        self.runs = 0
        self._idle = idle
        self.unwound = False
        self._finish: Callable[[None], None] | None = None
        self._stage = stage
        self.leader = stage.leader(0)
        self.key = stage.key_of(0)
        for node in stage.cluster.nodes.values():
            node.redis.run_script = self._run

    def _run(self, op: Eval, overlay: Overlay) -> Result:
        self.runs += 1
        overlay.evaluate(Incr(op.key))
        if self.runs == 1:
            try:
                wait(lambda finish: setattr(self, "_finish", finish), idle=self._idle)
            finally:
                self.unwound = True
        return OK

    def start(self, timeout_s: float = TIMEOUT_S) -> list[Result]:
        results = submit(self._stage, self.leader, Eval(self.key, b""), timeout_s=timeout_s)
        self._stage.until(lambda: self.runs > 0)
        return results

    def resume(self) -> None:
        assert self._finish is not None
        self._stage.node(self.leader).runtime.call_soon(self._finish, None)


@pytest.mark.parametrize("at_leader", [True, False])
def test_evaluation_logs_one_entry_for_concurrent_pipelines(stage: Stage, at_leader: bool) -> None:
    via = stage.leader(0) if at_leader else stage.followers(0)[0]
    key = stage.key_of(0)
    log = leader_of(stage).raft.log
    before = log.last_index
    first = submit(stage, via, *[call("hincrby", key, b"n", b"1")] * 100)
    second = run(stage, via, Atomic((call("hincrby", key, b"n", b"1"), Get(stage.key_of(0, 1)))))
    assert values(first) == [b":%d\r\n" % n for n in range(1, 101)]
    assert second[0].parts[0].value == b":101\r\n"
    assert log.last_index == before + 1
    assert leader_of(stage).metrics.evaluated == 101


def test_evaluation_shares_its_entry_with_plain_writes(stage: Stage) -> None:
    leader = stage.leader(0)
    log = leader_of(stage).raft.log
    before = log.last_index
    plain = submit(stage, leader, Set(stage.key_of(0, 1), b"v"))
    assert values(run(stage, leader, call("sadd", stage.key_of(0), b"a"))) == [b":1\r\n"]
    assert plain and log.last_index == before + 1


def test_long_pipeline_stays_at_the_leader_and_starves_no_write(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evaluation, "MAX_EVALUATION_OPERATIONS", 2)
    monkeypatch.setattr(evaluation, "MAX_HOLD_S", TIMEOUT_S)
    key = stage.key_of(0)
    via = stage.followers(0)[0]
    long = submit(stage, via, *[call("rpush", key, b"x")] * 40)
    stage.until(lambda: leader_of(stage).metrics.evaluated > 0)
    run(stage, stage.leader(0), Set(stage.key_of(0, 1), b"v"))
    run(stage, stage.leader(0), call("sadd", stage.key_of(0, 2), b"v"))
    assert not long
    stage.until(lambda: bool(long))
    assert values(long) == [b":%d\r\n" % n for n in range(1, 41)]
    assert stage.node(via).group_metrics[0].forwarded == 40


def test_suspended_evaluation_delays_only_the_writes_of_its_group(stage: Stage) -> None:
    script = SuspendedScript(stage)
    results = script.start()
    term = leader_of(stage).raft.log.term
    write = submit(stage, script.leader, Incr(script.key))
    stage.wait(2.0)
    assert stage.read(script.key, script.leader).status is Status.NOT_FOUND
    assert stage.set(stage.key_of(1), b"v", script.leader).status is Status.CREATED
    assert not results and not write and leader_of(stage).raft.log.term == term
    script.resume()
    stage.until(lambda: bool(write))
    assert results == [OK] and write[0].number == 2 and script.runs == 1


@pytest.mark.parametrize("evaluated", [False, True])
def test_suspended_evaluation_retains_no_timed_out_write(stage: Stage, evaluated: bool) -> None:
    """Such a write no longer counts toward the limits of the router's queue."""
    script = SuspendedScript(stage)
    key = stage.key_of(0, 1)
    results = script.start()
    node = stage.node(script.leader)
    op = call("sadd", key, b"a") if evaluated else Incr(key)
    waiting = submit(stage, script.leader, op)

    def finish(results: Sequence[Result]) -> None:
        assert results[0].status is Status.UNAVAILABLE

    node.submit(RequestContext(node.now() + 0.1), (op,), finish)
    request = weakref.ref(finish)
    del finish
    stage.wait(0.5)
    assert request() is None
    script.resume()
    stage.until(lambda: bool(waiting))
    assert results == [OK] and waiting[0].status <= Status.CREATED


def test_suspended_evaluation_retains_no_timed_out_prepare(stage: Stage) -> None:
    script = SuspendedScript(stage)
    script.start()
    node = stage.node(script.leader)
    leader = leader_of(stage)
    votes = list[Result]()
    until_ms = leader.clock.now_ms() + 5000
    part = Atomic((call("sadd", stage.key_of(0, 1), b"a"),))
    for txn, timeout_s in (b"short", 0.1), (b"long", TIMEOUT_S):
        prepare = Prepare(txn, ((0, until_ms),) * 2, until_ms, part, waits=True)
        node.router.submit(
            RequestContext(node.now() + timeout_s), (prepare,), votes.extend, group=0
        )
    stage.wait(0.5)
    assert len(leader.evaluator.prepares) == 1
    script.resume()
    stage.until(lambda: len(votes) == 2)
    assert [vote.status for vote in votes] == [Status.UNAVAILABLE, Status.OK]


def test_log_entry_has_the_unix_time_of_its_evaluation(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = SuspendedScript(stage)
    results = script.start()
    cache = leader_of(stage).machine.cache
    clock_origin_ms = cache.clock_origin_ms
    monkeypatch.setattr(
        stage.node(script.leader).clock, "clock_origin_ms", lambda *_: clock_origin_ms - 500
    )
    stage.wait(0.5)
    script.resume()
    stage.until(lambda: bool(results))
    assert cache.clock_origin_ms == clock_origin_ms
    run(stage, script.leader, call("sadd", stage.key_of(0, 1), b"a"))
    assert cache.clock_origin_ms == clock_origin_ms - 500


@pytest.mark.parametrize("idle", [False, True])
def test_evaluation_that_waits_for_another_node_is_not_busy(stage: Stage, idle: bool) -> None:
    SuspendedScript(stage, idle=idle).start()
    stage.wait(2 * evaluation.BUSY_S)
    assert leader_of(stage).busy is not idle


@also_busy
def test_write_that_waited_for_an_evaluation_gets_its_full_ttl(stage: Stage) -> None:
    script = SuspendedScript(stage)
    key = stage.key_of(0, 1)
    script.start()
    stage.wait(1.0)
    submit(stage, script.leader, Set(key, b"v", ttl_ms=1000), call("sadd", key + b"s", b"a"))
    script.resume()
    stage.wait(0.1)
    assert stage.read(key).ttl_ms > 800


def test_evaluation_is_canceled_at_its_deadline(stage: Stage) -> None:
    script = SuspendedScript(stage)
    results = script.start(timeout_s=0.2)
    assert stage.write(Incr(script.key), script.leader).number == 1
    assert script.unwound and results == [Result(Status.UNAVAILABLE)]


def test_canceled_evaluation_that_runs_on_acknowledges_nothing(stage: Stage) -> None:
    script = SuspendedScript(stage)

    def run_on(op: Eval, overlay: Overlay) -> Result:
        with suppress(FiberCanceledError):  # as ``checkpointed`` does
            script._run(op, overlay)
        return OK

    stage.node(script.leader).redis.run_script = run_on
    results = script.start()
    leader_of(stage).evaluator.cancel()
    stage.until(lambda: bool(results))
    assert results == [OK] and script.runs == 2 and stage.read(script.key).value == b"1"


def test_evaluation_is_repeated_by_the_next_leader(stage: Stage) -> None:
    script = SuspendedScript(stage)
    results = script.start()
    stage.lead(0, stage.followers(0)[0])
    stage.until(lambda: bool(results))
    assert script.unwound and results == [OK] and stage.read(script.key).value == b"1"


def test_evaluation_is_not_proposed_during_a_backup_pause(stage: Stage) -> None:
    script = SuspendedScript(stage)
    leader = leader_of(stage)
    results = script.start()
    index = leader.raft.log.last_index
    leader.proposer.pause()
    script.resume()
    stage.wait(0.3)
    assert not results and leader.raft.log.last_index == index
    stage.node(script.leader).runtime.call_soon(leader.proposer.resume)
    stage.until(lambda: bool(results))
    assert script.runs == 1


def test_outdated_effects_are_evaluated_again(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = stage.key_of(0)
    leader = stage.leader(0)
    monkeypatch.setattr(proposer, "buggify", lambda name: name.startswith("leader runs commands"))
    first = submit(stage, leader, call("rpush", key, b"a"))
    stage.until(lambda: leader_of(stage).metrics.evaluated > 0)
    second = run(stage, leader, call("rpush", key, b"b"))
    assert values([*first, *second]) == [b":1\r\n", b":2\r\n"]
    assert leader_of(stage).metrics.failed_validations == 1


def test_exception_fails_only_its_command(stage: Stage) -> None:
    def broken(op: Eval, overlay: Overlay) -> Result:
        overlay.evaluate(Incr(op.key))
        raise RuntimeError("a bug")

    key = stage.key_of(0)
    leader = stage.leader(0)
    stage.node(leader).redis.run_script = broken
    results = submit(stage, leader, Incr(key), Eval(key, b""), Incr(key))
    stage.scheduler.run(stage.scheduler.now + 0.2)
    assert [(x.status, x.number) for x in results[1:]] == [(Status.INVALID, 0), (Status.OK, 2)]
    (violation,) = stage.scheduler.violations
    assert "a bug" in str(violation)


def test_effects_that_are_too_large_fail_only_their_command(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = stage.key_of(0)
    leader = leader_of(stage)
    monkeypatch.setattr(leader.proposer, "_options", leader.options._replace(max_frame=1000))
    ops = [call("rpush", key, value) for value in (b"a", bytes(2000), b"c")]
    small, large, last = run(stage, stage.leader(0), *ops)
    assert (small.value, large.status, last.value) == (b":1\r\n", Status.LIMIT_EXCEEDED, b":2\r\n")


@pytest.mark.parametrize("at_leader", [True, False])
def test_locked_key_stops_only_its_pipeline(stage: Stage, at_leader: bool) -> None:
    via = stage.leader(0) if at_leader else stage.followers(0)[0]
    locked = stage.key_of(0)
    other = stage.key_of(0, 1)
    leader = leader_of(stage)
    until_ms = leader.clock.now_ms() + 10_000
    part = Atomic((call("rpush", locked, b"a"),))
    vote = stage.submit(Prepare(b"txn", ((0, until_ms),), until_ms, part), 0, via)
    assert values(vote.parts) == [b":1\r\n"]
    blocked = submit(stage, via, call("rpush", locked, b"b"), call("rpush", other, b"b"))
    assert values(run(stage, via, call("rpush", other, b"c"))) == [b":1\r\n"]
    stage.wait(0.05)
    evaluations = entries(leader.metrics)
    stage.wait(0.2)
    assert not blocked and entries(leader.metrics) == evaluations
    stage.submit(Decide(b"txn", until_ms, commit=True), 0, via)
    stage.until(lambda: bool(blocked))
    assert values(blocked) == [b":2\r\n", b":2\r\n"]


def test_repeated_vote_returns_the_first_results(stage: Stage) -> None:
    until_ms = leader_of(stage).clock.now_ms() + 10_000
    part = Atomic((call("rpush", stage.key_of(0), b"a"),))
    prepare = Prepare(b"txn", ((0, until_ms),), until_ms, part)
    assert stage.submit(prepare, 0) == stage.submit(prepare, 0)
    conflict = Prepare(b"other", ((0, until_ms),), until_ms, part)
    assert stage.submit(conflict, 0).status is Status.ABORTED


def test_idempotent_command_is_applied_once(stage: Stage) -> None:
    key = stage.key_of(0)
    run(stage, "n1", call("rpush", key, b"a", b"b"))
    pop = Idempotent(b"session", 1, call("lpop", key))
    assert values([*run(stage, "n1", pop), *run(stage, "n2", pop)]) == [b"$1\r\na\r\n"] * 2


def test_timeout_is_extended_for_slow_command_after_cross_group_script(stage: Stage) -> None:
    key = stage.key_of(0)
    remote = stage.key_of(1)
    node = stage.node(stage.leader(0))
    results = list[Result]()

    def run_script(op: Eval, overlay: Overlay) -> Result:
        if op.args:
            wait(lambda finish: node.runtime.call_later(TIMEOUT_S + 1, finish, None))
        return overlay.evaluate(Incr(key if op.args else remote))

    for each in stage.cluster.nodes.values():
        each.redis.run_script = run_script
    ops = Eval(key, b""), Eval(key, b"", args=(b"slow",))
    node.submit(RequestContext(node.now() + TIMEOUT_S, extensible=True), ops, results.extend)
    stage.until(lambda: bool(results), 2 * TIMEOUT_S)
    assert [each.status for each in results] == [Status.CREATED] * 2


@pytest.mark.parametrize("at_leader", [True, False])
def test_write_to_awaited_key_delays_no_other_client(stage: Stage, at_leader: bool) -> None:
    via = stage.leader(0) if at_leader else stage.followers(0)[0]
    locked = stage.key_of(0)
    other = stage.key_of(0, 1)
    Client(stage, via).send(("BLPOP", locked, "0"))
    stage.until(lambda: bool(leader_of(stage).evaluator.waiters))
    until_ms = leader_of(stage).clock.now_ms() + 10_000
    part = Atomic((call("rpush", locked, b"a"),))
    stage.submit(Prepare(b"txn", ((0, until_ms),), until_ms, part), 0, via)
    blocked = submit(stage, via, Atomic((Set(locked, b"v"),)))
    unrelated = submit(stage, via, Set(other, b"v"))
    stage.wait(0.2)
    assert not blocked and [each.status for each in unrelated] == [Status.CREATED]


@pytest.mark.parametrize("awaited", [False, True])
def test_restore_waits_for_larger_memory_budget(awaited: bool) -> None:
    stage = Stage(durable=False, size=1, groups=4, max_memory=4 * 1024 * 1024)
    stage.wait(1.0)
    keys = [stage.key_of(0, number) for number in range(3)]
    value = bytes(leader_of(stage).machine.cache.table.budget * 2 // 3)
    for seq, key in enumerate(keys, 1):
        if awaited:
            Client(stage, "n1").send(("BLPOP", key, "0"))
        stage.wait(0.05)
        page = msgspec.msgpack.encode([StringRecord(key=key, value=value, expires_ms=0, flags=0)])
        restore = Idempotent(b"session", seq, Restore(key, page, evict=False))
        assert stage.submit(restore, 0).status is Status.OK
