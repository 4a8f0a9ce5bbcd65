"""Tests that paged-out entries stay readable for as long as the log has them, and no longer."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.raft.log import log as log_module
from raftcache.raft.log.log_entries import (
    COMMAND,
    NO_OP,
    PAGED_OUT,
    CorruptDataError,
    Entry,
    Skip,
    SnapshotHeader,
)
from raftcache.runtime.disk import Disk
from raftcache.storage import group_log, paging, segments, wal
from raftcache.storage.group_log import GroupLog
from tests.support.raft.harness import RaftCluster
from tests.support.storage import VOTERS, NodeStorageHost, StorageHost, commands, fill, snapshot_at

VALUES = [COMMAND + b"%03d" % number * 100 for number in range(40)]
SEGMENT_BYTES = 4096


@pytest.fixture(autouse=True, scope="module")
def small_limits() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(paging, "RESIDENT_BYTES", 1000)
        patch.setattr(paging, "PAGE_BYTES", 1000)
        yield


@pytest.fixture
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", SEGMENT_BYTES)
    monkeypatch.setattr(segments, "MAX_REUSABLE", 1)
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 20 * SEGMENT_BYTES)


def start(host: StorageHost, read: Coroutine[Any, Any, list[Entry]]) -> asyncio.Task[list[Entry]]:
    return host.runtime.process.loop.create_task(read)


def read(host: StorageHost, log: GroupLog, index: int) -> list[Entry]:
    task = start(host, log.read(index))
    host.run_until(task.done)
    return task.result()


def read_back(host: StorageHost, log: GroupLog) -> list[bytes]:
    """Return the commands after the oldest entry, without changing the log."""
    found: list[bytes] = []
    while (entry := log.entry_at(index := log.first_index + 1 + len(found))) is not None:
        entries = read(host, log, index) if entry[0] is PAGED_OUT else [entry]
        assert entries[0][1] == index
        found += [command for command, _, _ in entries]
    return found


def write(host: StorageHost, log: GroupLog, values: list[bytes], term: int = 1) -> None:
    """Write each value as a record of its own."""
    for value in values:
        fill(log, value, term=term)
        host.run(0.01)


def log_with_history() -> tuple[StorageHost, GroupLog]:
    """Return a log whose snapshot covers ``VALUES``, which it keeps for a lagging replica."""
    host = StorageHost()
    log = host.open()
    write(host, log, VALUES)
    log.page_out(log.last_index, log.last_index)
    host.store(log, snapshot_at(log, log.last_index), b"state")
    host.run()
    return host, log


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
    expected = [commands(log)[1:] for log in logs]
    logs = host.restart_all()
    assert sum(log.bytes for log in logs) < 5000
    assert [read_back(host, log) for log in logs] == expected


@pytest.mark.parametrize("groups", [15, 16])
def test_paged_entries_are_found_in_a_block_with_many_records(groups: int) -> None:
    host = NodeStorageHost(groups=groups)
    logs = host.open_all()
    for log in logs:
        fill(log, *VALUES[log.group :][:5])
    host.run()
    for log in logs:
        log.page_out(5, 5)
        assert log.paged_entries and read_back(host, log) == VALUES[log.group :][1:5]


def test_restart_reads_the_wal_once(monkeypatch: pytest.MonkeyPatch) -> None:
    host = StorageHost()
    fill(host.open(), *VALUES)
    host.run()
    path = host.wal.segments.retained[0].path
    read = Disk.read
    sizes = []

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
    header = snapshot_at(log, 30)
    log = host.restart()
    assert commands(log)[28] is PAGED_OUT
    log.drop_unread(header)
    host.store(log, header, b"the state")
    host.run()
    assert log.first_index == 29 and commands(log)[1] == VALUES[29]
    assert read_back(host, log) == VALUES[29:]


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


def test_page_out_keeps_what_applying_and_snapshots_need() -> None:
    host = StorageHost()
    log = host.open()
    write(host, log, [*VALUES[:3], NO_OP, *VALUES[4:]])
    fill(log, b"@unwritten")
    log.page_out(10, log.last_index + 1)
    resident = [entry[1] for entry in log.entries if entry[0] is not PAGED_OUT]
    assert resident == [1, 4, 9, 10, 11, 12, 13, 14, 15, 41]


def test_paged_entries_use_little_memory() -> None:
    _, log = log_with_history()
    assert len({id(entry) for entry in log.entries if entry[0] is PAGED_OUT}) == 1
    before = log.memory
    log.drop_paged(21)
    assert before - log.memory < 20 * 45 + len(VALUES[0]) + 200


def test_read_returns_one_page_and_leaves_it_paged_out() -> None:
    host, log = log_with_history()
    memory = log.memory
    assert read(host, log, 5) == [(VALUES[index - 1], index, 1) for index in (5, 6, 7)]
    assert log.memory == memory


@pytest.mark.usefixtures("small_segments")
def test_history_outlasts_snapshots_until_it_is_dropped() -> None:
    host, log = log_with_history()
    write(host, log, VALUES)
    host.run(2 * wal.CLEANUP_INTERVAL_S)
    assert read_back(host, log) == VALUES[1:] + VALUES
    retained = len(host.wal.segments.retained)
    log.drop_paged(log.last_index)
    host.run(2 * wal.CLEANUP_INTERVAL_S)
    assert len(host.wal.segments.retained) <= retained - 3


@pytest.mark.usefixtures("small_segments")
def test_entries_of_released_segments_stay_in_memory() -> None:
    host = StorageHost()
    log = host.open()
    write(host, log, VALUES)
    host.store(log, snapshot_at(log, 40), b"state")
    write(host, log, VALUES)
    log.page_out(log.last_index, log.last_index)
    assert log.paged_entries and read_back(host, log) == VALUES[1:] + VALUES


def test_entries_that_a_snapshot_kept_from_being_written_stay_in_memory() -> None:
    host, log = log_with_history()
    host.wal.request_write = lambda group: None  # type: ignore[method-assign]
    fill(log, *VALUES[:5])
    host.store(log, snapshot_at(log, 45), b"state")
    host.run()
    del host.wal.request_write
    write(host, log, VALUES[5:10])
    log.page_out(log.last_index, log.last_index)
    assert read_back(host, log) == VALUES[1:] + VALUES[:10]


@pytest.mark.usefixtures("small_segments")
def test_history_is_limited_to_the_newest_segments() -> None:
    host, log = log_with_history()
    host.wal.max_history_bytes = 8 * SEGMENT_BYTES
    for _ in range(10):
        write(host, log, VALUES[:20])
        log.page_out(log.last_index, log.last_index)
        host.store(log, snapshot_at(log, log.last_index), b"state")
        host.run()
        assert len(host.wal.segments.retained) <= 8
    assert 60 < len(found := read_back(host, log)) < 100 and found[-20:] == VALUES[:20]


@pytest.mark.usefixtures("small_segments")
def test_history_does_not_cause_snapshots() -> None:
    host, log = log_with_history()
    for _ in range(10):
        write(host, log, VALUES)
        assert not log.snapshot_due
        log.page_out(log.last_index, log.last_index)
        host.store(log, snapshot_at(log, log.last_index), b"state")
    assert len(host.wal.segments.retained) * SEGMENT_BYTES > log.snapshot_after_bytes


@pytest.mark.usefixtures("small_segments")
def test_history_does_not_hide_an_idle_group_from_snapshot_requests() -> None:
    host = NodeStorageHost(groups=2)
    busy, idle = host.open_all()
    for number in range(16):
        write(host, busy, VALUES)
        busy.page_out(busy.last_index, busy.last_index)
        host.snapshot_all(busy)
        if number == 1:
            write(host, idle, VALUES[:2])
    assert idle.snapshot_due and not busy.snapshot_due


@pytest.mark.usefixtures("small_segments")
@pytest.mark.parametrize(("free_segments", "kept"), [(27, True), (25, False)])
def test_history_is_deleted_before_the_disk_is_full(free_segments: int, kept: bool) -> None:
    """The disk must have space for 16 segments and for a snapshot, here of 10 segments."""
    host, log = log_with_history()
    files = len(host.segments())
    host.disk.free_bytes = free_segments * SEGMENT_BYTES
    host.run(2 * wal.CLEANUP_INTERVAL_S)
    assert (log.first_index == 1, len(host.segments()) == files) == (kept, kept)


@pytest.mark.usefixtures("small_segments")
def test_history_does_not_leave_space_for_a_snapshot_twice() -> None:
    state = bytes(20 * SEGMENT_BYTES)
    host, log = log_with_history()
    for free_segments in (None, 40, 40):
        write(host, log, VALUES[:2])
        host.disk.free_bytes = free_segments and free_segments * SEGMENT_BYTES
        host.store(log, snapshot_at(log, log.last_index), state)
        host.run(2 * wal.CLEANUP_INTERVAL_S)
    assert log.first_index == 1
    host.disk.free_bytes = 35 * SEGMENT_BYTES
    host.run(2 * wal.CLEANUP_INTERVAL_S)
    assert log.first_index > 1


@pytest.mark.usefixtures("small_segments")
def test_restart_ignores_damaged_history() -> None:
    host, log = log_with_history()
    write(host, log, VALUES)
    host.disk.flip(host.wal.segments.retained[1].path, 100, 0)
    assert read_back(host, host.restart()) == VALUES[-1:] + VALUES


@pytest.mark.parametrize("change", ["drop", "install", "close"])
def test_read_ignores_a_failure_for_entries_that_are_gone(change: str) -> None:
    host, log = log_with_history()
    host.disk.sync_seconds = (0.01, 0.01)
    reads = [start(host, log.read(index)) for index in (5, 10)]
    host.run(0.001)
    host.disk.errors["read"] = 2
    if change == "drop":
        log.drop_paged(10)
    elif change == "install":
        log.install(SnapshotHeader(50, 2, 2, VALUES[0], VOTERS))
    else:
        log.close()
    host.run()
    assert [each.result() for each in reads] == [[], []]
    assert host.disk.errors["read"] == 1, "the second read must wait, and then be skipped"


def test_last_durable_entries_are_not_dropped() -> None:
    host = StorageHost()
    log = host.open()
    write(host, log, VALUES[:10])
    fill(log, *VALUES[10:])
    log.page_out(log.last_index, log.last_index)
    log.drop_paged(log.last_index)
    assert (log.first_index, log.durable_index) == (9, 10)


def test_paged_entries_are_dropped_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "MAX_DROP_ENTRIES", 10)
    _, log = log_with_history()
    log.drop_paged(30)
    assert log.first_index == 11


def test_restart_pages_out_only_commands() -> None:
    host = StorageHost()
    skip = Skip(20, partial=False)
    write(host, host.open(), [*VALUES[:20], skip.encode(), VOTERS, NO_OP, *VALUES[:5]])
    log = host.restart()
    assert commands(log)[19:24] == [PAGED_OUT, skip.encode(), VOTERS, NO_OP, PAGED_OUT]
    assert log.skips == {21: skip}


def test_paged_entries_are_not_rewritten() -> None:
    host, log = log_with_history()
    write(host, log, VALUES)
    log.page_out(40, log.last_index)
    log.request_snapshot()
    log.compact(40)
    host.run()
    assert read_back(host, host.restart())[1:] == VALUES


def groups_with_history() -> tuple[NodeStorageHost, list[GroupLog]]:
    """Return two logs. All entries of the first precede those of the second in the WAL."""
    host = NodeStorageHost(groups=2)
    logs = host.open_all()
    for log in logs:
        write(host, log, VALUES)
        log.page_out(log.last_index, log.last_index)
    return host, logs


@pytest.mark.usefixtures("small_segments")
def test_history_limit_spares_a_group_with_only_newer_entries() -> None:
    host, (older, newer) = groups_with_history()
    host.wal.max_history_bytes = (len(host.wal.segments.retained) - 1) * SEGMENT_BYTES
    host.snapshot_all(newer)
    host.snapshot_all(older)
    assert older.first_index > 1 and read_back(host, newer) == VALUES[1:]


@pytest.mark.usefixtures("small_segments")
def test_damaged_segment_is_deleted_after_snapshots_of_all_groups() -> None:
    host, logs = groups_with_history()
    path = host.wal.segments.retained[-2].path
    host.disk.flip(path, 2000, 0)
    with pytest.raises(CorruptDataError):
        read_back(host, logs[1])
    for log in logs:
        assert log.snapshot_due
        host.snapshot_all(log)
    assert path not in host.segments()
    assert [log.last_index for log in host.restart_all()] == [40, 40]


_STEPS = st.sampled_from(
    ["append"] * 4 + ["run", "apply", "page"] * 2 + ["truncate", "snapshot", "drop", "restart"]
)


@given(st.lists(st.tuples(_STEPS, st.integers(1, 12)), min_size=20, max_size=60))
def test_paging_matches_a_list(steps: list[tuple[str, int]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segments, "SEGMENT_BYTES", SEGMENT_BYTES)
        host = StorageHost()
        log = host.open()
        model = [b"no entry at index 0", *VALUES[:2]]
        write(host, log, model[1:])
        applied = 2
        term = 1
        for step, count in steps:
            if step == "append":
                for _ in range(count):
                    model.append(COMMAND + b"%d/%d" % (len(model), term) * 40)
                    log.append(model[-1], term)
            elif step == "run":
                host.run(count * 0.0005)
            elif step == "apply":
                for index in range(applied + 1, min(applied + 2 * count, log.last_index) + 1):
                    log.page_in(read(host, log, index))
                    assert log.entries[index - log.first_index][:2] == (model[index], index)
                    applied = index
            elif step == "page":
                log.page_out(applied, log.last_index + 2 - count)
            elif step == "truncate" and len(model) - count > applied:
                del model[-count:]
                log.truncate(len(model))
                term += 1
            elif step == "snapshot":
                host.store(log, snapshot_at(log, applied), b"state")
            elif step == "drop":
                log.drop_paged(log.first_index + count)
            elif step == "restart":
                host.run()
                log = host.restart()
                applied = max(2, log.durable.snapshot, log.first_index + 1)
            assert log.bytes == sum(map(len, commands(log)))
            assert log.paged_entries == commands(log).count(PAGED_OUT)
        host.run(2 * wal.CLEANUP_INTERVAL_S)
        assert read_back(host, log) == model[log.first_index + 1 :]
