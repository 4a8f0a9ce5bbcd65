"""Tests of failed disk writes that coincide with restarts, recovery or the removal of a replica."""

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from raftcache.raft.log.log_entries import SnapshotHeader
from raftcache.storage.data_directory import DataDirectory
from raftcache.storage.group_log import STORE_RETRY_S, GroupLog
from tests.support.storage import (
    IDENTITY,
    VOTERS,
    NodeStorageHost,
    StorageHost,
    commands,
    fail_writes,
    fill,
    open_settled_logs,
    snapshot_at,
)


def receive_snapshot(host: StorageHost, log: GroupLog, index: int) -> None:
    """Store and install a snapshot, and retry like a leader if it is not stored."""
    header = SnapshotHeader(index, 1, 1, b"x", VOTERS)

    async def receive() -> None:
        if await log.store_snapshot(header, [b"state"]):
            log.install(header)

    for _ in range(20):
        if log.last_index != index:
            host.runtime.spawn(receive(), "receive")
        host.run(0.1)


@pytest.mark.parametrize("index", [8, 10, 12])
@pytest.mark.parametrize("later_entries", [(), (b"entry",)])
def test_snapshot_is_independent_of_a_discarded_log(
    index: int, later_entries: tuple[bytes, ...]
) -> None:
    host = StorageHost()
    log = host.recover()
    receive_snapshot(host, log, 10)
    fill(log, *later_entries)
    host.run()
    host.runtime.process.crash(power=True)  # before the end of recovery
    host.runtime = host.boot()
    fail_writes(host, 2)
    log = host.recover()
    receive_snapshot(host, log, index)
    assert log.end_recovery()
    assert host.restart().last_index == index


@pytest.mark.parametrize("segments_per_entry", [0, 2])
def test_repeated_write_failures_do_not_fill_the_disk(segments_per_entry: int) -> None:
    host = StorageHost()
    log = host.open()
    host.run()
    size = host.wal.segments.segment_bytes
    host.disk.free_bytes = 10 * size
    errors = fail_writes(host, 40)
    entry = b"entry" + bytes(segments_per_entry * size)
    fill(log, entry)
    host.run(60)
    assert not errors and log.disk_writable
    fill(log, b"next")
    host.run()
    assert len(host.segments()) == len(host.wal.segments.retained) + 1
    assert commands(host.restart()) == [entry, b"next"]


def test_spare_segment_is_deleted_if_a_block_is_too_large_for_it() -> None:
    host = StorageHost()
    log = host.open()
    entries = [letter * 2 * host.wal.segments.segment_bytes for letter in (b"a", b"b", b"c")]
    entries.append(b"small")
    for entry in entries:
        fill(log, entry)
        host.run(1)
    assert len(host.segments()) <= len(host.wal.segments.retained) + 2  # a spare and a reusable one
    assert commands(host.restart()) == entries


@pytest.mark.parametrize("seed", range(6))
def test_removal_is_durable_before_a_restart_empties_the_log(seed: int) -> None:
    host = NodeStorageHost(seed)
    log = open_settled_logs(host)[1]
    log.vote(5, "a")
    host.run()
    log.close()
    with patch.object(host.runtime.disk, "_sync_entry", side_effect=OSError("injected")):
        host.directory.remove(1)
        host.run()
    for power in False, True:
        host.runtime.process.crash(power)
        host.runtime = host.boot()
        directory = DataDirectory(host.runtime, "/data", IDENTITY)
        logs = {group: directory.group_log(group) for group in directory.groups}
        assert 1 not in logs or logs[1].term == 5
        host.run(0.3)


def test_snapshot_that_runs_out_of_memory_is_deleted_and_retried_later() -> None:
    def chunks() -> Iterator[bytes]:
        yield b"state"
        raise MemoryError

    async def store() -> None:
        assert not await log.store_snapshot(snapshot_at(log, 2), chunks())

    host = StorageHost()
    log = host.open()
    fill(log, b"a", b"b")
    log.request_snapshot()
    host.runtime.spawn(store(), "store")
    host.run()
    assert (host.files(), log.snapshot_due) == (["state"], False)
    host.run(STORE_RETRY_S)
    assert log.snapshot_due
