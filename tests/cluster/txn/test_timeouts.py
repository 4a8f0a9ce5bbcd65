"""Timeouts of requests that depend on a large value or a large transaction, in virtual time."""

from functools import partial
from typing import Any

import pytest

from raftcache.cache.engine import export
from raftcache.cache.ops import Atomic, Get, Incr, Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.txn import coordinator
from raftcache.compat.redis.evaluation.cross_group_overlay import KeyReader
from raftcache.compat.redis.evaluation.large_replies import ReplyBuilder
from raftcache.compat.redis.server.plans import CHUNK_KEYS
from raftcache.runtime.coroutines import Reply, sleep
from tests.support.cache.overlay import call
from tests.support.cluster.busy import also_busy_nightly
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import start_transaction
from tests.support.resp.simulated_client import Client, front_end

TIMEOUT_S = 2.0
SLOW_S = 12.0
"""Duration of the slow step, which exceeds the default timeout."""
FAILED = (Status.UNAVAILABLE, Status.UNKNOWN)


def copy_slowly(stage: Stage, monkeypatch: pytest.MonkeyPatch, extensible: bool) -> list[Result]:
    """Start a cross-group command whose source key takes ``SLOW_S`` to serialize."""
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    stage.write(call("sadd", stage.key_of(1), b"a", b"b"))
    build = ReplyBuilder.write
    node = stage.node("n3")
    results = list[Result]()
    monkeypatch.setattr(export, "_IMMEDIATE_EXPORT_BYTES", 0)
    monkeypatch.setattr(KeyReader, "has_replica", lambda reader, key: False)
    monkeypatch.setattr(stage.node("n1").router, "_replicas", {0: stage.node("n1").replicas[0]})
    monkeypatch.setattr(
        ReplyBuilder,
        "write",
        lambda *args, **options: stage.node("n2").runtime.call_later(
            SLOW_S, partial(build, *args, **options)
        ),
    )
    op = call("sunionstore", stage.key_of(0), stage.key_of(1))
    node.sequence(RequestContext(node.now() + TIMEOUT_S, extensible), (op,), results.extend)
    return results


def test_slow_read_extends_the_timeout_of_a_cross_group_command(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = copy_slowly(stage, monkeypatch, extensible=True)
    assert stage.until(lambda: bool(results), 2 * SLOW_S) >= SLOW_S
    assert results[0].value == b":2\r\n"


def test_slow_read_does_not_extend_an_explicit_timeout(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = copy_slowly(stage, monkeypatch, extensible=False)
    stage.until(lambda: bool(results), TIMEOUT_S + 0.2)
    stage.wait(SLOW_S)
    assert results[0].status in FAILED
    assert stage.read(stage.key_of(0)).status is Status.NOT_FOUND


def test_slow_read_times_out_when_its_progress_stops(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = copy_slowly(stage, monkeypatch, extensible=True)
    stage.wait(2 * TIMEOUT_S)
    assert not results
    router = stage.node("n2").router
    monkeypatch.setattr(router.forwarder, "is_in_progress", lambda batch: False)
    stage.until(lambda: bool(results), router.limits.default_timeout + 1)
    assert results[0].status is Status.UNAVAILABLE


def test_slow_read_is_not_committed_after_its_client_has_timed_out(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = copy_slowly(stage, monkeypatch, extensible=True)
    with monkeypatch.context() as patch:
        patch.setattr(KeyReader, "stalled_s", lambda reader: SLOW_S)
        stage.until(lambda: bool(results))
        stage.wait(0.5)
    stage.wait(SLOW_S)
    assert results[0].status in FAILED
    assert stage.read(stage.key_of(0)).status is Status.NOT_FOUND


def lock_keys(stage: Stage, is_large: bool = True) -> tuple[bytes, bytes, bytes]:
    """Commit a transaction whose keys stay locked for ``SLOW_S``.

    Returns:
        The keys of a string in group 0, a string in group 1 and a set in group 0.
    """
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    one = stage.key_of(0)
    two = stage.key_of(1)
    members = stage.key_of(0, 1)
    node = stage.node("n3")
    committed = list[Result]()
    decide = node.transactions.decide

    async def decide_slowly(*args: Any, **options: Any) -> None:
        await sleep(node.runtime, SLOW_S)
        await decide(*args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(node.transactions, "decide", decide_slowly)
        patch.setattr(coordinator, "extra_time_s", lambda *_, **__: 2 * SLOW_S * is_large)
        writes = Atomic((Set(one, b"1"), Set(two, b"2"), call("sadd", members, b"a")))
        node.transactions.begin(RequestContext(node.now() + TIMEOUT_S), writes, committed.extend)
        stage.until(lambda: bool(committed))
    return one, two, members


@pytest.mark.slow
@pytest.mark.parametrize("native", [True, False])
def test_multi_step_commands_keep_an_extended_timeout(stage: Stage, native: bool) -> None:
    one, two, members = lock_keys(stage)
    reader = Client(stage, "n3", front_end(stage, "n3", native))
    mover = reader.another()
    reader.send(("MGET", one, two))
    mover.send(("SMOVE", members, stage.key_of(1, 1), "a"))
    assert stage.until(lambda: bool(reader.unread and mover.unread), SLOW_S + 1) > SLOW_S - 1
    assert (reader.unread, mover.unread) == (b"*2\r\n$1\r\n1\r\n$1\r\n2\r\n", b":1\r\n")


@also_busy_nightly
@pytest.mark.slow
@pytest.mark.parametrize("via", ["n1", "n3"])
@pytest.mark.parametrize("is_large", [True, False])
def test_only_locks_of_a_large_transaction_extend_timeouts(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, via: str, is_large: bool
) -> None:
    monkeypatch.setattr(coordinator.Transactions, "_recover_overdue", lambda *_: None)
    one, two, members = lock_keys(stage, is_large)
    node = stage.node(via)
    waiting = list[Result]()
    explicit = list[Result]()
    deadline = node.now() + TIMEOUT_S
    for op in (Get(one), Set(two, b"2"), call("sunionstore", members, members)):
        node.submit(RequestContext(deadline, extensible=True), (op,), waiting.extend)
    node.atomically(
        RequestContext(deadline, extensible=True), Atomic((Get(one), Get(two))), waiting.extend
    )
    node.submit(RequestContext(deadline), (Get(one),), explicit.extend)
    stage.until(lambda: len(waiting) == 4, SLOW_S + 1)
    assert all(each.status in ((Status.OK,) if is_large else FAILED) for each in waiting)
    stage.until(lambda: bool(explicit))
    assert explicit[0].status is Status.UNAVAILABLE


def test_validation_of_many_keys_does_not_use_up_the_timeout(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = stage.node().runtime
    client = Client(stage, "n1")
    defer = type(runtime.tick).defer

    def defer_slowly(self: Any, callback: Any, **options: Any) -> None:
        if isinstance(callback, Reply) and not options:
            runtime.call_later(1.0, callback)
        else:
            defer(self, callback, **options)

    monkeypatch.setattr(type(runtime.tick), "defer", defer_slowly)
    client.send(("EXISTS", *[b"k"] * 8 * CHUNK_KEYS))
    assert stage.until(lambda: bool(client.unread), 2 * SLOW_S) >= 8
    assert client.unread == b":0\r\n"


@pytest.mark.slow
def test_wide_transaction_of_a_failed_coordinator_is_recovered_within_the_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stage = Stage(groups=64)
    stage.wait(0.5)
    failed = stage.leader(0)
    survivor = stage.followers(0)[0]
    decided = list[object]()

    async def withhold_decision(*args: Any, **_: Any) -> None:
        decided.append(args)

    monkeypatch.setattr(stage.node(failed).transactions, "decide", withhold_decision)
    start_transaction(stage, Atomic(tuple(Incr(stage.key_of(x)) for x in range(64))), failed)
    stage.until(lambda: bool(decided))
    stage.cluster.crash(failed, power=False)
    result = stage.write(Incr(stage.key_of(1)), survivor, 5.0)
    assert (result.status, result.number) == (Status.OK, 2)
