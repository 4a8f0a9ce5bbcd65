"""Tests that a restart keeps most of a long WAL on disk until its entries are needed."""

from __future__ import annotations

import pytest

from raftcache.raft.log.log_entries import COMMAND, PAGED_OUT
from raftcache.runtime.disk import Disk
from raftcache.storage import paging
from raftcache.storage.group_log import GroupLog
from tests.support.raft.harness import RaftCluster
from tests.support.storage import NodeStorageHost, StorageHost, commands, fill, snapshot_at

VALUES = [COMMAND + b"%03d" % number * 100 for number in range(40)]


@pytest.fixture(autouse=True)
def page_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paging, "RESIDENT_BYTES", 1000)


def read_back(log: GroupLog) -> list[bytes]:
    entries = map(log.entry_at, range(log.first_index, log.last_index + 1))
    return [entry[0] for entry in entries if entry is not None]


def test_paged_entries_of_several_groups_are_read_back_after_truncation() -> None:
    host = NodeStorageHost()
    logs = host.open_all()
    for start in range(0, 40, 4):
        for log in logs:
            fill(log, *VALUES[start + log.group : start + 4])
        host.run()
    logs[0].truncate(19)
    for value in VALUES[:5]:
        fill(logs[0], value, term=2)
        host.run()
    expected = [commands(log) for log in logs]
    logs = host.restart_all()
    assert sum(log.bytes for log in logs) < 5000
    assert [read_back(log) for log in logs] == expected
    assert [log.bytes for log in logs] == [sum(map(len, each)) for each in expected]
    assert not any(log._paged for log in logs), "each snapshot would search the whole log"


def test_restart_reads_the_wal_once(monkeypatch: pytest.MonkeyPatch) -> None:
    host = StorageHost()
    fill(host.open(), *VALUES)
    host.run()
    path, read, sizes = host.wal.segments.retained[0].path, Disk.read, []

    def counted(disk: Disk, name: str, *span: int) -> bytes:
        data = read(disk, name, *span)
        sizes.append(len(data) if name == path else 0)
        return data

    monkeypatch.setattr(Disk, "read", counted)
    host.restart()
    assert sum(sizes) < 1.5 * max(sizes)


def test_repair_drops_the_paged_entries_that_it_covers() -> None:
    host = StorageHost()
    log = host.open()
    for value in VALUES:
        fill(log, value)
        host.run()
    header, log = snapshot_at(log, 30), host.restart()
    assert commands(log)[28] is PAGED_OUT
    log.drop_unread(30)
    host.store(log, header, b"the state")
    host.run()
    assert log.first_index == 29 and commands(log)[1] == VALUES[29]


def test_restarted_leader_applies_and_replicates_paged_entries() -> None:
    c = RaftCluster(durable=True)
    c.elect("a")
    c.isolate("c")
    for value in VALUES:
        c.write("a", value)
    c.crash("b")
    c.crash("a")
    c.start("a")
    assert PAGED_OUT in [entry[0] for entry in c["a"].raft_log.entries]
    c.reconnect("c")
    c.until(lambda: c["a"].state == c["c"].state == VALUES, limit_s=20.0)  # includes restart_wait
