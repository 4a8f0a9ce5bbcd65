"""``Backups`` and ``FrozenGroups``: all groups at one moment, and what stays when somebody dies."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from itertools import count
from typing import Any, TypeVar

import pytest

from raftcache.cache.engine.records import StringRecord, decode_page
from raftcache.cache.ops import Atomic, Clear, Decide, Delete, Prepare, Set, Status
from raftcache.cluster.backup import coordinator
from raftcache.cluster.backup.coordinator import Moment, NotNowError, RefusedError
from raftcache.cluster.messages import BackupStep
from raftcache.cluster.txn import coordinator as transactions
from tests.support.cluster.stage import Stage

T = TypeVar("T")


def start(stage: Stage, via: str, work: Coroutine[Any, Any, T]) -> list[asyncio.Task[T]]:
    process, tasks = stage.node(via).process, list[asyncio.Task[T]]()
    process.call_soon(lambda: tasks.append(process.loop.create_task(work)))
    return tasks


def run(stage: Stage, via: str, work: Coroutine[Any, Any, T]) -> T:
    tasks = start(stage, via, work)
    stage.until(lambda: bool(tasks) and tasks[0].done(), 10.0)
    return tasks[0].result()


def begin(stage: Stage, via: str = "n1") -> Moment:
    node = stage.node(via)
    return run(stage, via, node.backups.begin(node.now() + 5.0))


def page(stage: Stage, moment: Moment, group: int, number: int, via: str = "n1") -> bytes | None:
    node = stage.node(via)
    asked = node.backups.page(moment.backup, moment.nodes[group], group, number, node.now() + 5.0)
    return run(stage, via, asked)


def read(stage: Stage, moment: Moment, via: str = "n1") -> dict[bytes, bytes]:
    found = {}
    for group in range(stage.slots.groups):
        for number in count():
            if (data := page(stage, moment, group, number, via)) is None:
                break
            found |= {x.key: x.value for x in decode_page(data) if isinstance(x, StringRecord)}
    return found


def held(stage: Stage) -> int:
    return sum(len(node.backups.frozen.held) for node in stage.cluster.nodes.values())


@pytest.mark.parametrize("native", [False, True])
def test_a_backup_stays_as_it_was_whatever_is_written_and_whoever_leads(native: bool) -> None:
    stage = Stage(native=native)
    keys = {stage.key_of(group, number): b"old" for group in (0, 1) for number in (0, 1)}
    stage.batch([Set(key, value) for key, value in keys.items()])
    stage.set(b"gone", b"", ttl_ms=1)
    stage.wait(0.2)
    moment = begin(stage)
    stage.batch([Set(stage.key_of(0), b"new"), Delete(stage.key_of(0, 1)), Set(b"later", b"")])
    stage.ask(Clear(), 1)
    stage.lead(0, stage.followers(0)[0])
    assert read(stage, moment, "n2") == keys


def test_a_node_that_has_only_some_groups_backs_up_all() -> None:
    stage = Stage(size=4, groups=4, replication=2)
    keys = {stage.key_of(group): b"%d" % group for group in range(4)}
    stage.batch([Set(key, value) for key, value in keys.items()])
    assert len(stage.node().replicas) < 4
    assert read(stage, begin(stage), "n4") == keys


@pytest.mark.parametrize(
    ("voted", "decided", "inside"), [((0,), (), False), ((0, 1), (), True), ((0, 1), (1,), True)]
)
def test_a_transaction_is_in_a_backup_once_all_groups_have_voted_yes(
    stage: Stage,
    monkeypatch: pytest.MonkeyPatch,
    voted: tuple[int, ...],
    decided: tuple[int, ...],
    inside: bool,
) -> None:
    monkeypatch.setattr(transactions, "RECOVER_MS", 60_000)
    source, destination = stage.key_of(0), stage.key_of(1)
    stage.set(source, b"coin")
    txn, voters = bytes(16), stage.node().transactions.voters([0, 1])
    parts = [Atomic((Delete(source),)), Atomic((Set(destination, b"coin"),))]
    for group in voted:
        vote = stage.ask(Prepare(txn, voters, voters[group][1], parts[group]), group)
        assert vote.status is Status.OK
    for group in decided:
        stage.ask(Decide(txn, voters[group][1], commit=True), group)
    assert read(stage, begin(stage)) == {destination if inside else source: b"coin"}


def test_writes_go_on_and_nothing_stays_when_the_asked_node_dies_in_the_pause() -> None:
    stage = Stage(size=3, groups=1)
    leader, (asked, other) = stage.leader(0), stage.followers(0)
    start(stage, asked, stage.node(asked).backups.begin(stage.node(asked).now() + 5.0))
    stage.until(lambda: held(stage) > 0)
    stage.cluster.crash(asked, power=False)
    began = stage.scheduler.now
    assert stage.set(b"k", b"v", other).status is Status.CREATED
    assert 0.05 < stage.scheduler.now - began < 0.05 + coordinator.PAUSES_MS[0] / 1000
    stage.until(lambda: not held(stage), 0.1 + stage.node(leader).settings.backup_timeout)


def test_a_leader_that_was_replaced_unawares_gives_no_backup() -> None:
    stage = Stage(groups=1)
    old, other = stage.leader(0), stage.followers(0)[0]
    stage.set(b"k", b"old")
    stage.isolate(old)
    with pytest.raises(NotNowError):
        begin(stage, old)
    stage.set(b"k", b"new", other)
    assert read(stage, begin(stage, other), other) == {b"k": b"new"}


def test_no_group_is_frozen_while_another_has_no_leader() -> None:
    stage = Stage(size=4, groups=4, replication=2)
    lost = stage.node().topology.placement[0][0]
    stage.isolate(lost)
    via = next(name for name in stage.cluster.names if name != lost)
    tasks = start(stage, via, stage.node(via).backups.begin(stage.node(via).now() + 5.0))
    stage.until(lambda: held(stage) > 0 or (bool(tasks) and tasks[0].done()), 10.0)
    assert isinstance(tasks[0].exception(), NotNowError)


def test_a_backup_lasts_while_it_is_renewed_and_pages_may_be_asked_for_again() -> None:
    stage = Stage(backup_timeout=1.0)
    stage.set(stage.key_of(1), b"v")
    moment = begin(stage)
    for _ in range(3):
        stage.wait(0.6)
        stage.node("n2").backups.tell(moment.backup, BackupStep.RENEW)
    assert page(stage, moment, 1, 0) == page(stage, moment, 1, 0, "n3") != None  # noqa: E711
    with pytest.raises(RefusedError, match="page 1 is the next"):
        page(stage, moment, 1, 2)
    stage.wait(1.2)
    with pytest.raises(RefusedError, match="does not have this backup of group 1 any more"):
        page(stage, moment, 1, 1)


def test_a_node_takes_part_in_so_many_backups() -> None:
    stage = Stage(max_backups=1)
    first = begin(stage)
    with pytest.raises(NotNowError, match=r"part of 1 backups \(max_backups\)"):
        begin(stage)
    stage.node().backups.tell(first.backup, BackupStep.DROP)
    begin(stage)
