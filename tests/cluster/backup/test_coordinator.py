"""Point-in-time backups, and cleanup after node failures."""

import asyncio
from collections.abc import Coroutine
from itertools import count
from typing import Any

import pytest

from jepsen_like.simulation.cluster import SMALL_MEMORY
from raftcache.cache.engine.records import StringRecord, decode_page
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import (
    Atomic,
    Clear,
    Condition,
    Decide,
    Delete,
    Match,
    Prepare,
    Set,
    Share,
    Status,
)
from raftcache.cluster.backup import coordinator
from raftcache.cluster.backup.coordinator import (
    BackupPoint,
    BackupRejectedError,
    BackupUnavailableError,
)
from raftcache.cluster.messages import BackupReply, BackupRequest, BackupStep
from raftcache.cluster.txn import coordinator as transactions
from tests.support.cluster.stage import Stage


def start[T](stage: Stage, via: str, work: Coroutine[Any, Any, T]) -> list[asyncio.Task[T]]:
    process = stage.node(via).process
    tasks = list[asyncio.Task[T]]()
    process.call_soon(lambda: tasks.append(process.loop.create_task(work)))
    return tasks


def run[T](stage: Stage, via: str, work: Coroutine[Any, Any, T]) -> T:
    tasks = start(stage, via, work)
    stage.until(lambda: bool(tasks) and tasks[0].done(), 10.0)
    return tasks[0].result()


def begin(stage: Stage, via: str = "n1") -> BackupPoint:
    node = stage.node(via)
    return run(stage, via, node.backups.begin(node.now() + 5.0))


def page(
    stage: Stage, point: BackupPoint, group: int, number: int, via: str = "n1"
) -> bytes | None:
    node = stage.node(via)
    request = node.backups.page(point.backup, point.nodes[group], group, number, node.now() + 5.0)
    return run(stage, via, request)


def read(stage: Stage, point: BackupPoint, via: str = "n1") -> dict[bytes, bytes]:
    found = {}
    for group in range(stage.slots.groups):
        for number in count():
            if (data := page(stage, point, group, number, via)) is None:
                break
            found |= {x.key: x.value for x in decode_page(data) if isinstance(x, StringRecord)}
    return found


def held_backups(stage: Stage) -> int:
    return sum(len(node.backups.frozen.held) for node in stage.cluster.nodes.values())


@pytest.mark.parametrize("native", [False, True])
def test_backup_is_unaffected_by_later_writes_and_leader_changes(native: bool) -> None:
    stage = Stage(native=native)
    keys = {stage.key_of(group, number): b"old" for group in (0, 1) for number in (0, 1)}
    stage.batch([Set(key, value) for key, value in keys.items()])
    stage.set(b"gone", b"", ttl_ms=1)
    stage.wait(0.2)
    point = begin(stage)
    stage.batch([Set(stage.key_of(0), b"new"), Delete(stage.key_of(0, 1)), Set(b"later", b"")])
    stage.submit(Clear(), 1)
    stage.lead(0, stage.followers(0)[0])
    assert read(stage, point, "n2") == keys


def test_backup_covers_groups_without_local_replica() -> None:
    stage = Stage(size=4, groups=4, replication=2)
    keys = {stage.key_of(group): b"%d" % group for group in range(4)}
    stage.batch([Set(key, value) for key, value in keys.items()])
    assert len(stage.node().replicas) < 4
    assert read(stage, begin(stage), "n4") == keys


@pytest.mark.parametrize(
    ("voted", "decided", "included"), [((0,), (), False), ((0, 1), (), True), ((0, 1), (1,), True)]
)
def test_backup_includes_transaction_once_all_groups_voted_yes(
    stage: Stage,
    monkeypatch: pytest.MonkeyPatch,
    voted: tuple[int, ...],
    decided: tuple[int, ...],
    included: bool,
) -> None:
    monkeypatch.setattr(transactions, "RECOVER_MS", 60_000)
    source = stage.key_of(0)
    destination = stage.key_of(1)
    stage.set(source, b"coin")
    txn = bytes(16)
    voters = stage.node().transactions.voters([0, 1])
    parts = [Atomic((Delete(source),)), Atomic((Set(destination, b"coin"),))]
    for group in voted:
        vote = stage.submit(Prepare(txn, voters, voters[group][1], parts[group]), group)
        assert vote.status is Status.OK
    for group in decided:
        stage.submit(Decide(txn, voters[group][1], commit=True), group)
    assert read(stage, begin(stage)) == {destination if included else source: b"coin"}


@pytest.mark.parametrize("decided", [(), (0,), (1,)])
def test_backup_omits_rejected_members_of_an_epoch(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, decided: tuple[int, ...]
) -> None:
    monkeypatch.setattr(transactions, "RECOVER_MS", 60_000)
    txn = bytes(16)
    voters = stage.node().transactions.voters([0, 1])
    shares = tuple(Share(member, member, member + 1) for member in range(3))
    for group, until_ms in voters:
        ops = [Set(stage.key_of(group, member), b"v") for member in range(3)]
        ops[group] = Set(ops[group].key, b"v", condition=Condition(Match.EXISTS))
        part = Atomic(tuple(ops), independent=True)
        stage.submit(Prepare(txn, voters, until_ms, part, shares=shares), group)
    for group in decided:
        stage.submit(Decide(txn, voters[group][1], commit=True, rejected=(0, 1)), group)
    assert read(stage, begin(stage)) == {stage.key_of(group, 2): b"v" for group in (0, 1)}


def test_backup_coordinator_crash_resumes_writes_and_frees_state() -> None:
    stage = Stage(size=3, groups=1)
    leader = stage.leader(0)
    coordinator_node, other = stage.followers(0)
    start(
        stage,
        coordinator_node,
        stage.node(coordinator_node).backups.begin(stage.node(coordinator_node).now() + 5.0),
    )
    stage.until(lambda: held_backups(stage) > 0)
    stage.cluster.crash(coordinator_node, power=False)
    started_at = stage.scheduler.now
    assert stage.set(b"k", b"v", other).status is Status.CREATED
    assert 0.05 < stage.scheduler.now - started_at < 0.05 + coordinator.PAUSES_MS[0] / 1000
    stage.until(lambda: not held_backups(stage), 0.6 + stage.node(leader).settings.backup_timeout)


@pytest.mark.parametrize("written", [False, True])
def test_backup_is_confirmed_only_if_the_group_is_unchanged(written: bool) -> None:
    stage = Stage(groups=1)
    replies = list[BackupReply]()
    on_request = stage.node(stage.leader(0)).backups.frozen.on_request
    on_request(BackupRequest(1, "b", BackupStep.FREEZE, pause_ms=50), replies.append)
    stage.until(lambda: len(replies) == 1)
    if written:
        stage.set(b"k", b"v")  # waits until the pause expires
    on_request(BackupRequest(2, "b", BackupStep.CONFIRM), replies.append)
    stage.until(lambda: len(replies) == 2)
    assert [bool(reply.rejection) for reply in replies] == [False, written]


def test_backup_fails_on_deposed_leader() -> None:
    stage = Stage(groups=1)
    old = stage.leader(0)
    other = stage.followers(0)[0]
    stage.set(b"k", b"old")
    stage.isolate(old)
    with pytest.raises(BackupUnavailableError):
        begin(stage, old)
    stage.set(b"k", b"new", other)
    assert read(stage, begin(stage, other), other) == {b"k": b"new"}


def test_backup_freezes_nothing_while_a_group_is_leaderless() -> None:
    stage = Stage(size=4, groups=4, replication=2)
    lost = stage.node().topology.placement[0][0]
    stage.isolate(lost)
    via = next(name for name in stage.cluster.names if name != lost)
    tasks = start(stage, via, stage.node(via).backups.begin(stage.node(via).now() + 5.0))
    stage.until(lambda: held_backups(stage) > 0 or (bool(tasks) and tasks[0].done()), 10.0)
    assert isinstance(tasks[0].exception(), BackupUnavailableError)


def test_backup_renewal_and_page_retries() -> None:
    stage = Stage(backup_timeout=1.0)
    stage.set(stage.key_of(1), b"v")
    point = begin(stage)
    for _ in range(3):
        stage.wait(0.6)
        stage.node("n2").backups.broadcast_step(point.backup, BackupStep.RENEW)
    assert page(stage, point, 1, 0) == page(stage, point, 1, 0, "n3") != None  # noqa: E711
    with pytest.raises(BackupRejectedError, match="the next page is 1"):
        page(stage, point, 1, 2)
    stage.wait(1.2)
    with pytest.raises(BackupRejectedError, match="no longer has this backup of group 1"):
        page(stage, point, 1, 1)


def test_backup_count_is_limited_by_max_backups() -> None:
    stage = Stage(max_backups=1)
    first = begin(stage)
    with pytest.raises(BackupUnavailableError, match=r"has 1 backups in progress \(max_backups\)"):
        begin(stage)
    stage.node().backups.broadcast_step(first.backup, BackupStep.DROP)
    begin(stage)


def test_backup_omits_exactly_the_condemned_keys() -> None:
    stage = Stage(groups=1, durable=False, max_memory=SMALL_MEMORY, reads="lease")
    table = stage.node().replicas[0].machine.cache.table
    value = bytes(table.budget // 200)
    for number in count():
        stage.set(b"%d" % number, value)
        if table.condemned_bytes:
            break
    stage.wait(1)
    point = begin(stage)
    condemned = {key for key, _ in table.condemned(len(table))}
    saved = {record.key for record in decode_page(page(stage, point, 0, 0) or b"")}
    assert condemned and page(stage, point, 0, 1) is None
    assert saved == {key for key, _ in rows(table)} - condemned
