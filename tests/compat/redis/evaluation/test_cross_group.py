"""Evaluation over several groups at the sequencer, in virtual time."""

from collections.abc import Sequence
from itertools import pairwise
from typing import Any

import pytest

from raftcache.cache.engine import staging
from raftcache.cache.ops import (
    Atomic,
    Delete,
    Eval,
    Expire,
    Get,
    Incr,
    Move,
    ReadUnchanged,
    Result,
    Set,
    SetMany,
    Status,
    watch_token,
)
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.evaluation import cross_group_overlay as cluster_overlay
from raftcache.compat.redis.evaluation.cross_group_overlay import KeyReader, sleep
from raftcache.compat.redis.evaluation.overlay import Overlay
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import (
    run_transaction,
    start_transaction,
    transactions_settled,
)
from tests.support.cluster.writes import entries
from tests.support.resp.simulated_client import Client, front_end


def command(name: str, *args: bytes) -> Any:
    return operation_for(COMMANDS_BY_NAME[name], args, 0, False)


def with_script(script: Any) -> Stage:
    """Return a cluster that runs ``script`` for every ``Eval``, and whose sequencer is n1."""
    stage = Stage()
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    for name in stage.cluster.names:
        stage.node(name).redis.run_script = script
    return stage


def copy_value(op: Eval, overlay: Overlay) -> Result:
    """Copy the value of the key ``args[0]`` to the key ``args[1]``. Neither is declared."""
    value = overlay.evaluate(Get(op.args[0])).value or b""
    overlay.evaluate(Set(op.args[1], value))
    return Result(Status.OK, value=value)


def test_script_with_many_undeclared_keys_restarts_its_timeout() -> None:
    def read_slowly(op: Eval, overlay: Overlay) -> Result:
        for number in range(12):
            overlay.evaluate(Get(stage.key_of(number % 2, number)))
            sleep(node.runtime, 0.25)
        return Result(Status.OK)

    stage = with_script(read_slowly)
    results = list[Result]()
    node = stage.node("n1")
    node.sequence(
        RequestContext(node.now() + 2, extensible=True), (Eval(b"k", b""),), results.extend
    )
    stage.until(lambda: bool(results))
    assert results[0].status is Status.OK


@pytest.mark.parametrize("has_replicas", [True, False])
def test_cross_group_commands_keep_values_and_expirations(
    has_replicas: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = with_script(copy_value)
    if not has_replicas:
        monkeypatch.setattr(KeyReader, "has_replica", lambda reader, key: False)
    one = stage.key_of(0)
    two = stage.key_of(1)
    three = stage.key_of(1, 1)
    stage.write(command("sadd", two, b"a", b"b"))
    stage.set(three, b"text", ttl_ms=60_000, flags=7)
    expires_ms = stage.read(three).number
    ops = command("sunionstore", one, two), command("smove", two, one, b"a")
    result = run_transaction(stage, Atomic(ops), "n3")
    assert [part.value for part in result.parts] == [b":2\r\n", b":1\r\n"]
    assert stage.write(command("smembers", two)).value == b"*1\r\n$1\r\nb\r\n"
    assert run_transaction(stage, Atomic((Move(three, one),))).status is Status.OK
    moved = stage.read(one)
    assert (moved.value, moved.flags, moved.number) == (b"text", 7, expires_ms)
    assert 59_000 < moved.ttl_ms <= 60_000 and stage.read(three).status is Status.NOT_FOUND
    stage.until(lambda: transactions_settled(stage))


@also_busy
def test_cross_group_evaluation_keeps_or_changes_each_ttl(stage: Stage) -> None:
    kept = stage.key_of(0)
    changed = stage.key_of(1)
    for key in (kept, changed):
        stage.write(Atomic((command("sadd", key, b"a", b"b"), Expire(key, 60_000))))
    run_transaction(stage, Atomic((command("smove", kept, changed, b"a"), Expire(changed, 9000))))
    assert 0 < stage.read(changed).ttl_ms <= 9000 < stage.read(kept).ttl_ms


def test_cross_group_msetnx_fails_alone_in_a_transaction(stage: Stage) -> None:
    one = stage.key_of(0)
    two = stage.key_of(1)
    stage.set(two, b"old")
    ops = SetMany(((one, b"1"), (two, b"2")), only_new=True), Incr(one)
    parts = run_transaction(stage, Atomic(ops, independent=True)).parts
    assert (parts[0].status, parts[1].number) == (Status.PRECONDITION_FAILED, 1)


@pytest.mark.parametrize("script_s", [0.05, 1.3])
def test_cross_group_script_is_not_starved_by_writes(script_s: float) -> None:
    def slow_copy(op: Eval, overlay: Overlay) -> Result:
        result = copy_value(op, overlay)
        sleep(stage.node().runtime, script_s)
        return result

    def increment(previous: Sequence[Result]) -> None:
        increments.extend(previous)
        node.runtime.call_later(
            script_s / 50, node.submit, RequestContext(node.now() + 5), (Incr(hot),), increment
        )

    stage = with_script(slow_copy)
    increments = list[Result]()
    node = stage.node("n2")
    hot = stage.key_of(1)
    other = stage.key_of(0)
    increment(())
    result = run_transaction(stage, Atomic((Eval(other, b"", args=(hot, other)),)), "n3")
    assert result.status is Status.OK and stage.read(other).value == result.parts[0].value
    done = len(increments)
    assert stage.until(lambda: len(increments) > done + 5) < 0.5, "the keys must be unlocked"
    assert [each.number for each in increments] == [*range(1, len(increments) + 1)]


@pytest.mark.parametrize("writes", [False, True])
def test_cross_group_result_from_outdated_state_is_not_delivered(writes: bool) -> None:
    def compare(op: Eval, overlay: Overlay) -> Result:
        first = overlay.evaluate(Get(one)).value
        if not runs:
            start_transaction(stage, Atomic((Set(one, b"new"), Set(two, b"new"))))
            sleep(stage.node().runtime, 0.2)
        runs.append(first == overlay.evaluate(Get(two)).value)
        if writes:
            overlay.evaluate(Incr(stage.key_of(0, 1)))
        return Result(Status.OK, number=int(runs[-1]))

    stage = with_script(compare)
    runs = list[bool]()
    one = stage.key_of(0)
    two = stage.key_of(1)
    assert run_transaction(stage, Atomic((Eval(one, b""),))).parts[0].number == 1
    assert runs == [False, True]


def test_cross_group_scripts_of_a_pipeline_share_one_commit() -> None:
    stage = with_script(copy_value)
    results = list[Result]()
    keys = [stage.key_of(number % 2, number) for number in range(21)]
    stage.set(keys[0], b"value")
    before = entries(stage, 1)
    node = stage.node("n3")
    ops = [Eval(keys[0], b"", args=pair) for pair in pairwise(keys)]
    node.sequence(RequestContext(node.now() + 5.0), ops, results.extend)
    stage.until(lambda: bool(results))
    assert [each.value for each in results] == [b"value"] * 20
    assert entries(stage, 1) - before < 10


def test_cross_group_effects_are_split_into_several_votes(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_overlay, "SLICE_KEYS", 1)
    keys = [stage.key_of(0, number) for number in range(4)]
    other = stage.key_of(1)
    stage.set(keys[0], b"x" * 1000)
    ops = Set(keys[3], b"3"), Move(keys[0], keys[1]), Move(keys[1], other, True), Delete(keys[2])
    assert run_transaction(stage, Atomic(ops)).status is Status.OK
    values = [stage.read(key).value for key in (*keys, other)]
    assert values == [None, b"x" * 1000, None, b"3", b"x" * 1000]


@pytest.mark.parametrize("writes", [False, True])
def test_locked_retry_detects_watched_key_that_was_created_and_deleted(writes: bool) -> None:
    def script(op: Eval, overlay: Overlay) -> Result:
        overlay.evaluate(Incr(other) if writes else Get(other))
        node = stage.node()
        node.submit(
            RequestContext(node.now() + 5.0),
            (Set(watched, b""), Delete(watched)),
            lambda results: None,
        )
        sleep(node.runtime, 0.2)
        return Result(Status.OK)

    stage = with_script(script)
    watched = stage.key_of(1)
    other = stage.key_of(0)
    token = watch_token(stage.submit(ReadUnchanged((watched,), 0), 1))
    op = Atomic((Eval(other, b""),), watched=((watched, token),))
    assert run_transaction(stage, op).status is Status.PRECONDITION_FAILED
    assert stage.read(other).status is Status.NOT_FOUND


def test_cross_group_script_with_staged_effects_is_not_starved_by_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def slow_copy(op: Eval, overlay: Overlay) -> Result:
        result = copy_value(op, overlay)
        overlay.evaluate(Get(stage.key_of(0)))
        sleep(node.runtime, 0.02)
        return result

    def increment(_: object = None) -> None:
        node.runtime.call_later(
            0.001, node.submit, RequestContext(node.now() + 5), (Incr(hot),), increment
        )

    monkeypatch.setattr(staging, "STAGE_ITEMS", 1)
    monkeypatch.setattr(staging, "STAGE_BYTES", 1)
    stage = with_script(slow_copy)
    node = stage.node("n2")
    hot = stage.key_of(1)
    copy = stage.key_of(1, 1)
    increment()
    result = run_transaction(stage, Atomic((Eval(hot, b"", args=(hot, copy)),)))
    assert result.status is Status.OK and stage.read(copy).value == result.parts[0].value


def test_long_cross_group_script_extends_the_timeouts_of_its_commit() -> None:
    def script(op: Eval, overlay: Overlay) -> Result:
        sleep(stage.node().runtime, 7.0 if op.args[0] == one else 0.0)
        return copy_value(op, overlay)

    stage = with_script(script)
    results = list[Result]()
    node = stage.node("n3")
    one = stage.key_of(0)
    two = stage.key_of(1)
    for args in ((two, one), (one, two)):
        context = RequestContext(node.now() + 5.0, extensible=True)
        node.sequence(context, [Eval(one, b"", args=args)], results.extend)
    stage.until(lambda: len(results) == 2, 10.0)
    assert [each.status for each in results] == [Status.OK] * 2


@pytest.mark.parametrize("native", [False, True])
def test_rejected_cross_group_del_deletes_nothing(native: bool) -> None:
    stage = Stage(durable=False, replication=1, native=native)
    keys = (stage.key_of(0), stage.key_of(1))
    node = stage.leader(0)
    client = Client(stage, node, front_end(stage, node, native))
    client.pipeline(*(("SET", key, "v") for key in keys))
    stage.isolate(stage.leader(1))
    stage.wait(5.0)
    client.send(("DEL", *keys))
    assert client.replies(1, 20.0)[0].startswith(b"-CLUSTERDOWN")
    stage.cluster.network.heal()
    stage.wait(5.0)
    assert client.pipeline(("EXISTS", *keys)) == [b":2\r\n"]
