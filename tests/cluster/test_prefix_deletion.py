"""Tests of deletion by prefix on a simulated cluster."""

import asyncio
from itertools import count

import pytest

from raftcache.cache.ops import (
    BLOCKED,
    DeleteMany,
    DeletionAttempt,
    Get,
    Idempotent,
    Result,
    Set,
    Status,
    TakeRefreshLease,
)
from raftcache.cluster import prefix_deletion
from raftcache.cluster.prefix_deletion import PrefixDeletion
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import TIMEOUT_S, Stage

KEYS = [b"p*%d" % number for number in range(60)]
OTHERS = [b"p", b"px1", b"xp*", b"\0db1:p*1"]


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_deletion, "FIRST_KEYS", 2)
    monkeypatch.setattr(prefix_deletion, "SCAN_KEYS", 7)
    monkeypatch.setattr(prefix_deletion, "MAX_CHUNK_KEYS", 3)


@pytest.fixture
def stage() -> Stage:
    filled = Stage(durable=False)
    filled.batch([Set(key, b"v") for key in KEYS + OTHERS])
    return filled


def start(stage: Stage, via: str, attempt=None) -> tuple[PrefixDeletion, asyncio.Future[Status]]:
    node = stage.node(via)
    context = RequestContext(node.now() + TIMEOUT_S, extensible=True, timeout_s=TIMEOUT_S)
    deletion = PrefixDeletion(node, context, b"p*", lambda: None, attempt)
    return deletion, node.process.loop.create_task(deletion.run())


def existing(stage: Stage, via: str) -> list[bytes]:
    results = stage.batch([Get(key) for key in KEYS + OTHERS], via)
    return [key for key, x in zip(KEYS + OTHERS, results, strict=True) if x.status is Status.OK]


def test_prefix_deletion_counts_each_key_once_across_failover(stage: Stage) -> None:
    leader = stage.leader(0)
    via = stage.followers(0)[0]
    deletion, done = start(stage, via)
    stage.until(lambda: deletion.deleted > 5)
    # The leader has applied a chunk whose result has not reached the coordinating node.
    cache = stage.node(leader).replicas[0].machine.cache
    size = len(cache)
    stage.until(lambda: len(cache) < size)
    stage.isolate(leader)
    assert (stage.result(done), deletion.deleted) == (Status.OK, len(KEYS))
    assert existing(stage, via) == OTHERS


def test_prefix_deletion_ends_despite_concurrent_writes(stage: Stage) -> None:
    _, done = start(stage, "n1")
    for number in count():
        stage.batch([Set(b"p*new-%d-%d" % (number, x), b"") for x in range(3)], "n2")
        assert number < 1000
        if done.done():
            break
    assert (done.result(), existing(stage, "n1")) == (Status.OK, OTHERS)


@pytest.mark.parametrize("deleted", [0, 1, 20])
def test_earlier_attempt_spares_keys_written_after_the_repeat(stage: Stage, deleted: int) -> None:
    cut_off, other = stage.followers(0)
    deletion, first = start(stage, cut_off, DeletionAttempt(b"name", 0))
    stage.until(lambda: deletion.deleted >= deleted)
    stage.isolate(cut_off)
    assert stage.result(start(stage, other, DeletionAttempt(b"name", 1))[1]) is Status.OK
    assert existing(stage, other) == OTHERS
    stage.batch([Set(key, b"new") for key in KEYS], other)
    stage.cluster.network.heal()
    assert stage.result(first) is not Status.OK
    assert existing(stage, other) == KEYS + OTHERS


def test_repeat_does_not_succeed_without_room_for_its_record() -> None:
    stage = Stage(durable=False, groups=1, max_idempotency_keys=1)
    stage.batch([Idempotent(b"plain", 0, Set(KEYS[0], b"v"))])
    repeat = start(stage, "n1", DeletionAttempt(b"name", 1))[1]
    assert stage.result(repeat) is Status.SESSIONS_FULL
    assert existing(stage, "n1") == KEYS[:1]


def test_repeat_supersedes_only_earlier_attempts_of_its_own_deletion(stage: Stage) -> None:
    def run(attempt):
        stage.batch([Set(key, b"v") for key in KEYS])
        return stage.result(start(stage, "n1", attempt)[1]), existing(stage, "n1") == OTHERS

    assert run(DeletionAttempt(b"name", 2)) == (Status.OK, True)
    assert (
        run(DeletionAttempt(b"name", 1))
        == run(DeletionAttempt(b"name", 0))
        == (Status.UNKNOWN, False)
    )
    assert existing(stage, "n1") == KEYS + OTHERS
    assert run(DeletionAttempt(b"other", 0)) == run(None) == (Status.OK, True)


@also_busy
def test_prefix_deletion_revokes_leases_on_missing_keys(stage: Stage) -> None:
    leases = [TakeRefreshLease(key, 0, 60_000) for key in (b"p*missing", b"p*absent", b"other")]
    stage.batch(leases)
    assert stage.result(start(stage, "n1")[1]) is Status.OK
    statuses = [result.status for result in stage.batch(leases)]
    assert statuses == [Status.CREATED, Status.CREATED, Status.PRECONDITION_FAILED]


def test_prefix_deletion_reports_not_applied_only_without_progress(stage: Stage) -> None:
    via = stage.followers(0)[0]
    deletion, done = start(stage, via)
    stage.until(lambda: deletion.deleted > 0)
    stage.isolate(via)
    assert stage.result(done) is Status.UNKNOWN and deletion.deleted < len(KEYS)
    stage.wait(2.0)
    assert stage.result(start(stage, via)[1]) is Status.UNAVAILABLE


@pytest.mark.parametrize(
    ("failures", "status"),
    [
        ([BLOCKED], Status.OK),
        ([BLOCKED, BLOCKED], Status.UNKNOWN),
        ([Result(Status.UNAVAILABLE)], Status.UNKNOWN),
    ],
)
def test_prefix_deletion_retries_blocked_step_once(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, failures: list[Result], status: Status
) -> None:
    submit = prefix_deletion.results_from_arcs
    remaining = [*failures]

    async def fail_first(
        service: object, context: object, op: object, *args: object, **options: bool
    ) -> object:
        if remaining and type(op) is DeleteMany:
            return [remaining.pop()]
        return await submit(service, context, op, *args, **options)

    monkeypatch.setattr(prefix_deletion, "results_from_arcs", fail_first)
    assert stage.result(start(stage, "n1")[1]) is status
    assert (existing(stage, "n1") == OTHERS) == (status is Status.OK)
