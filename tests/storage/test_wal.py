"""Tests for the shared WAL: all groups share one write and fdatasync, and durable data survives."""

import contextlib
import itertools
import random

import pytest
from structlog.testing import capture_logs

from jepsen_like.simulation.env.disk import SECTOR
from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import CorruptDataError, SnapshotHeader
from raftcache.storage import group_log, segments
from raftcache.storage.format import (
    HEADER_BYTES,
    SEGMENTS,
    BlockPayload,
    LogRecord,
    encode_block,
    encode_payload,
)
from raftcache.storage.group_log import GroupLog
from raftcache.storage.replay import recover
from raftcache.storage.segments import segment_path
from raftcache.storage.state_file import LogState, write_state
from raftcache.storage.wal import WriteAheadLog
from tests.support.raft.harness import GROUP, RaftCluster
from tests.support.repetitions import seeds
from tests.support.storage import (
    LOG,
    VOTERS,
    NodeStorageHost,
    PowerCutError,
    commands,
    fail_writes,
    fill,
    fill_segments,
    install,
    open_settled_logs,
    snapshot_at,
)


@pytest.fixture
def machine() -> NodeStorageHost:
    return NodeStorageHost()


# -- group commit


def test_writes_of_all_groups_in_one_tick_share_one_sync(
    machine: NodeStorageHost,
) -> None:
    group_logs = open_settled_logs(machine)
    done = machine.record_io()
    for log in group_logs:
        fill(log, b"x", b"y")
        log.vote(2, "n2")
    machine.run()
    assert [log.durable_index for log in group_logs] == [3, 3, 3]
    assert all(log.vote_durable for log in group_logs)
    assert done == [("write", segment_path(LOG, 1)), ("sync", segment_path(LOG, 1))]


@pytest.mark.parametrize("size", [100, 1500])
def test_busy_group_does_not_starve_others(machine: NodeStorageHost, size: int) -> None:
    """This holds even if each entry fills a whole block."""
    group_logs = open_settled_logs(machine)
    machine.disk.sync_seconds = (0.001, 0.001)
    fill(group_logs[0], *[b"x" * size] * 200)
    fill(group_logs[1], b"y")
    group_logs[2].vote(2, "n2")
    machine.run(0.005)
    assert group_logs[1].durable_index == 2 and group_logs[2].vote_durable
    assert group_logs[0].durable_index < group_logs[0].last_index
    machine.run(0.5)
    assert group_logs[0].durable_index == group_logs[0].last_index


@pytest.mark.parametrize("power", [False, True])
def test_each_group_recovers_its_own_log(machine: NodeStorageHost, power: bool) -> None:
    group_logs = open_settled_logs(machine)
    added = [[b"first"], [b"first"], [b"first"]]
    for i in range(60):
        added[i % 3].append(b"%d " % i * 50)
        fill(group_logs[i % 3], added[i % 3][-1])
        machine.run(0.005)
    for group, log in enumerate(group_logs):
        log.vote(group + 5, f"n{group}")
    machine.run()
    assert len(machine.retained_segments()) > 2
    group_logs = machine.restart_all(power=power)
    assert [commands(log) for log in group_logs] == added
    assert [log.term for log in group_logs] == [5, 6, 7]
    assert [log.voted_for for log in group_logs] == ["n0", "n1", "n2"]


def test_votes_of_all_groups_are_written_while_entry_waits_for_space(
    machine: NodeStorageHost,
) -> None:
    """Every group can still elect a leader when the disk is full."""
    group_logs = open_settled_logs(machine)
    machine.disk.free_bytes = 0
    fill(group_logs[0], b"L" * 20_000)
    machine.run(1.0)
    assert group_logs[0].durable_index == 1 and not group_logs[1].disk_writable
    for log in group_logs:
        log.vote(7, "n3")
        if log is not group_logs[0]:
            fill(log, b"\x01", term=7)
    machine.run()
    assert all(log.vote_durable for log in group_logs)
    assert [log.durable_index for log in group_logs] == [1, 2, 2]
    group_logs = machine.restart_all()
    assert [log.voted_for for log in group_logs] == ["n3"] * 3
    assert [log.last_index for log in group_logs] == [1, 2, 2]


def test_failed_sync_loses_no_data(machine: NodeStorageHost) -> None:
    """The failed block's records are rewritten together with newer ones."""
    group_logs = open_settled_logs(machine)
    machine.disk.errors["fdatasync"] = 1
    for log in group_logs[:2]:
        fill(log, b"x")
    machine.run_until(lambda: not machine.disk.errors["fdatasync"])
    fill(group_logs[2], b"x")
    machine.run()
    assert [log.durable_index for log in group_logs] == [2, 2, 2]
    assert all(log.disk_writable for log in group_logs)
    fill(group_logs[0], b"y")
    machine.run()
    group_logs = machine.restart_all()
    assert [commands(log)[1:] for log in group_logs] == [[b"x", b"y"], [b"x"], [b"x"]]


def test_restarted_recovery_of_one_group_does_not_affect_others(machine: NodeStorageHost) -> None:
    """WAL records from a group's unfinished recovery are discarded permanently."""
    group_logs = open_settled_logs(machine)
    group_logs[1].vote(9, "n2")
    fill_segments(machine, group_logs[1], 2)
    machine.snapshot_all(group_logs[1])
    fill(group_logs[1], b"old")
    machine.run()
    write_state(machine.runtime.disk, "/data/group-0001", LogState.RECOVERING, Configuration())
    group_logs = machine.restart_all()
    assert [commands(log) for log in group_logs] == [[b"first"], [], [b"first"]]
    assert group_logs[1].term == 0
    fill(group_logs[1], b"new")
    machine.run()
    for power in (False, True):
        group_logs = machine.restart_all(power=power)
        assert [commands(log) for log in group_logs] == [[b"first"], [b"new"], [b"first"]]


# -- releasing segments


def test_segment_is_released_only_when_covered_for_all_groups(
    machine: NodeStorageHost,
) -> None:
    group_logs = open_settled_logs(machine)
    added = fill_segments(machine, group_logs[0], 2)
    machine.snapshot_all(group_logs[0])
    assert machine.retained_segments() == [1, 2, 3], (
        "two other groups have entries in the first segment"
    )
    fill(group_logs[1], b"x")
    fill(group_logs[2], b"x")
    machine.run()
    machine.snapshot_all(group_logs[1])
    assert machine.retained_segments() == [1, 2, 3], "one group still pins the first segment"
    machine.snapshot_all(group_logs[2])
    assert machine.retained_segments() == [3]
    group_logs = machine.restart_all()
    assert commands(group_logs[0])[-1:] == added[-1:]
    assert [commands(log)[-1] for log in group_logs[1:]] == [b"x", b"x"]


def write_to_all(machine: NodeStorageHost, group_logs: list[GroupLog], rounds: int) -> None:
    """Append entries to all groups, with periodic snapshots."""
    for i in range(rounds):
        for log in group_logs:
            fill(log, b"%d " % log.last_index * 30)
        machine.run(0.005)
        if i % 20 == 19:
            for log in group_logs:
                machine.snapshot_all(log)


def test_old_segments_are_recycled(machine: NodeStorageHost) -> None:
    """No new segment is allocated, and stale blocks in a recycled one are ignored."""
    group_logs = open_settled_logs(machine)
    write_to_all(machine, group_logs, 60)
    done = machine.record_io()
    last_segment = machine.retained_segments()[-1]
    write_to_all(machine, group_logs, 100)
    assert machine.retained_segments()[-1] > last_segment + 5
    assert not [path for operation, path in done if operation == "allocate"]
    before = [(log.last_index, commands(log)[-1]) for log in group_logs]
    group_logs = machine.restart_all()
    assert [(log.last_index, commands(log)[-1]) for log in group_logs] == before


def test_surplus_segments_are_reused_or_deleted_later(machine: NodeStorageHost) -> None:
    group_logs = open_settled_logs(machine)
    count = 3 * segments.MAX_REUSABLE
    fill_segments(machine, group_logs[0], count)
    for log in group_logs:
        fill(log, b"x")
        machine.run()
        machine.snapshot_all(log)
    done = machine.record_io()
    fill_segments(machine, group_logs[0], segments.MAX_REUSABLE + 2)
    assert not [path for operation, path in done if operation == "allocate"]
    assert len(machine.segments()) > count
    machine.run(segments.REUSE_WITHIN_S + 2.0)
    assert len(machine.segments()) == len(machine.retained_segments()) + 1 + segments.MAX_REUSABLE
    last = commands(group_logs[0])[-1]
    assert commands(machine.restart_all()[0])[-1] == last


@pytest.mark.parametrize("large", [False, True])
def test_new_segments_are_zero_filled_only_for_small_blocks(
    machine: NodeStorageHost, monkeypatch: pytest.MonkeyPatch, large: bool
) -> None:
    if large:
        monkeypatch.setattr(segments, "LARGE_BLOCK_BYTES", 100)
    group_logs = open_settled_logs(machine)
    done = machine.record_io()
    added = fill_segments(machine, group_logs[0], 2)
    spare = segment_path(LOG, machine.retained_segments()[-1] + 1)
    assert ("allocate", spare) in done and (("write", spare) in done) != large
    assert commands(machine.restart_all(power=True)[0])[-len(added) :] == added


@pytest.mark.parametrize("power", [False, True])
def test_restart_does_not_report_spurious_full_disk(machine: NodeStorageHost, power: bool) -> None:
    """Segments queued for recycling must still exist when they are needed."""
    group_logs = open_settled_logs(machine)
    write_to_all(machine, group_logs, 60)
    with capture_logs() as logs:
        for _ in range(3):
            group_logs = machine.restart_all(power=power)
            for _ in range(60):
                write_to_all(machine, group_logs, 1)
                assert group_logs[0].disk_writable
    assert not logs


def test_segment_count_is_bounded_with_snapshots(
    machine: NodeStorageHost,
) -> None:
    group_logs = open_settled_logs(machine)
    max_segments = segments.MAX_REUSABLE + 6
    for _ in range(5):
        write_to_all(machine, group_logs, 60)
        assert len(machine.segments()) <= max_segments
        group_logs = machine.restart_all()


# -- idle groups


@pytest.fixture
def small_logs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the snapshot threshold, so that a few segments exceed the size of separate logs."""
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 5000)


def quiet_and_busy(machine: NodeStorageHost) -> tuple[GroupLog, GroupLog]:
    """Return an idle and a busy log. The idle one has 3 entries, 2 of them in a snapshot."""
    quiet, busy = machine.open_all()
    fill(quiet, b"1", b"2", b"3")
    machine.store(quiet, snapshot_at(quiet, 2), b"state")
    machine.run()
    return quiet, busy


def keep_busy(
    machine: NodeStorageHost, log: GroupLog, count: int, quiet: GroupLog | None = None
) -> None:
    """Fill ``count`` more segments with one group's entries, taking snapshots when they are due.

    Stops early if a snapshot of the ``quiet`` group becomes due.
    """
    last = machine.retained_segments()[-1] + count
    while machine.retained_segments()[-1] < last and not (quiet is not None and quiet.snapshot_due):
        fill(log, b"busy" * 100)
        machine.run(0.01)
        if log.snapshot_due:
            machine.snapshot_all(log)


@pytest.mark.usefixtures("small_logs")
def test_idle_group_pinning_segments_gets_snapshot_request() -> None:
    machine = NodeStorageHost(groups=2)
    quiet, busy = quiet_and_busy(machine)
    keep_busy(machine, busy, 1)
    assert not quiet.snapshot_due, "the WAL is not yet larger than two separate logs"
    keep_busy(machine, busy, 20, quiet)
    assert (
        quiet.snapshot_due
        and machine.retained_segments()[0] == 1
        and len(machine.retained_segments()) < 6
    )
    machine.snapshot_all(quiet)
    assert machine.retained_segments()[0] > 1 and not quiet.snapshot_due
    keep_busy(machine, busy, 20)
    assert not quiet.snapshot_due, "the idle group no longer pins any segment"
    assert commands(machine.restart_all()[0])[-1] == b"3"


@pytest.mark.usefixtures("small_logs")
def test_uncommitted_entries_are_rewritten_to_release_segments() -> None:
    """The third entry may stay uncommitted for days, and the WAL must not grow in the meantime."""
    machine = NodeStorageHost(groups=2)
    quiet, busy = quiet_and_busy(machine)
    for _ in range(10):
        keep_busy(machine, busy, 20, quiet)
        assert quiet.snapshot_due and len(machine.retained_segments()) < 6
        oldest = machine.retained_segments()[0]
        machine.store(quiet, snapshot_at(quiet, 2), b"state")
        machine.run()
        assert not quiet.snapshot_due
        keep_busy(machine, busy, 3)
        assert machine.retained_segments()[0] > oldest
        quiet, busy = machine.restart_all()
        assert commands(quiet)[1:] == [b"2", b"3"] and quiet.durable_index <= 3


@pytest.mark.usefixtures("small_logs")
def test_crash_at_any_step_of_rewrite_loses_nothing() -> None:
    steps = 0
    while True:
        machine = NodeStorageHost(steps, groups=2)
        quiet, busy = quiet_and_busy(machine)
        keep_busy(machine, busy, 20, quiet)
        machine.disk.limit = machine.disk.changes + steps
        cut = False
        try:
            machine.store(quiet, snapshot_at(quiet, 2), b"state")
            machine.run()
            fill(busy, b"more")
            machine.snapshot_all(busy)
        except PowerCutError:
            cut = True
        machine.disk.limit = None
        for power in (steps % 2 == 0, True):
            assert commands(machine.restart_all(power=power)[0])[1:] == [b"2", b"3"]
        if not cut:
            break
        steps += 1
    assert steps >= 5


@pytest.mark.slow
@pytest.mark.usefixtures("small_logs")
def test_old_segments_are_kept_while_rewrite_is_unsynced() -> None:
    """A killed process leaves the rewrite in the page cache, and syncing it then fails.

    Until it is written elsewhere, only an old segment has the entries.
    """
    unsynced_runs = 0
    for seed in range(40):
        machine = NodeStorageHost(seed, groups=2)
        quiet, busy = quiet_and_busy(machine)
        keep_busy(machine, busy, segments.MAX_REUSABLE + 4)
        machine.snapshot_all(busy)
        stored = machine.store(quiet, snapshot_at(quiet, 2), b"state")
        machine.run_until(stored.done)
        machine.run(0.0)  # the WAL record is in flight
        quiet, busy = machine.restart_all(power=False)
        disk = machine.runtime.disk
        tail = recover(disk, LOG, SEGMENTS.numbers(disk.list(LOG)), machine.wal.seed).unsynced_tail
        unsynced_runs += tail is not None and [record.group for record in tail.records] == [0]
        machine.disk.errors["fdatasync"] = 1
        last = busy.last_index
        fill(busy, *[b"more" * 300] * 3)
        while busy.durable_index == last:
            machine.run(0.0001)
        machine.run(0.0006)
        machine.disk.errors.clear()
        assert commands(machine.restart_all()[0])[1:] == [b"2", b"3"], f"seed {seed}"
    assert unsynced_runs > 10


@pytest.mark.usefixtures("small_logs")
def test_leaderless_group_does_not_cause_unbounded_wal_growth() -> None:
    """The group has no snapshot, and after a restart it knows of no committed entries."""
    c = SharedWalCluster("abc", durable=True)
    c.elect("a")
    c.write("a", b"1", b"2")
    c.converge()
    for name in "abc":
        c.crash(name)
    member = c.start("a")
    busy = c.busy
    for _ in range(300):
        fill(busy, b"busy" * 100)
        c.run_for(0.02)
        if busy.snapshot_due:
            member.runtime.spawn(store(busy, snapshot_at(busy, busy.last_index)), "store")
    assert len(member.runtime.disk.list(LOG)) < 10 + segments.MAX_REUSABLE
    c.crash("a", power=True)
    assert [payload for _, payload in c.start("a").log][-2:] == [b"1", b"2"]


class SharedWalCluster(RaftCluster):
    """A cluster in which each node's WAL is shared with a second group.

    ``busy`` is that group's log on the most recently started node.
    """

    def make_log(self, runtime: SimRuntime) -> Log:
        wal = WriteAheadLog.open(runtime, LOG)
        self.busy = GroupLog.open(runtime, wal, GROUP + 1, "/data/busy")
        return GroupLog.open(runtime, wal, GROUP, "/data/group")


async def store(log: GroupLog, header: SnapshotHeader) -> None:
    if await log.store_snapshot(header, [b"state"]):
        log.compact(header.index)


# -- corruption


@pytest.mark.parametrize("offset", [5, 25, 130, 145])
def test_corruption_before_end_of_wal_is_rejected(machine: NodeStorageHost, offset: int) -> None:
    group_logs = open_settled_logs(machine)
    for i in range(4):
        fill(group_logs[0], b"%d" % i)
        machine.run()
    machine.runtime.process.crash(False)
    machine.disk.flip(segment_path(LOG, 1), offset, 3)
    machine.runtime = machine.boot()
    with pytest.raises(
        CorruptDataError, match="before the end of the WAL; empty the data directory"
    ):
        machine.open_all()
    SimRuntime(machine.scheduler, machine.network, machine.disk, "n1").disk.lock("/data/lock")()


def test_stale_blocks_in_recycled_segment_are_not_corruption(machine: NodeStorageHost) -> None:
    """The spare segment has intact blocks at valid offsets, but for another segment number."""
    open_settled_logs(machine)
    machine.runtime.process.crash(False)
    file = machine.disk.file(segment_path(LOG, 2))
    offset = 0
    for number in range(5):
        payload = encode_payload(BlockPayload([LogRecord(0, 7, "n3", 0, 0, [])]))
        block = encode_block(1, offset, number, payload, machine.wal.seed)
        machine.disk.write(file, block, offset)
        offset += len(block)
    machine.runtime = machine.boot()
    assert [commands(log) for log in machine.open_all()] == [[b"first"]] * 3


def forged_blocks() -> bytes:
    """Return a value made of forged blocks, 3 for each offset at which it might be written."""
    value = bytearray()
    for segment, before in [*itertools.product((1, 2, 3), range(400))] * 3:
        offset = before + len(value)
        value += encode_block(segment, offset, offset // HEADER_BYTES, b"x")
    return bytes(value)


@pytest.mark.parametrize("segment_bytes", [4096, 2**20])
def test_torn_write_of_forged_blocks_is_not_corruption(
    segment_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The write is discarded like any torn write, in its own segment or after other blocks."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", segment_bytes)
    machine = NodeStorageHost()
    group_logs = open_settled_logs(machine)
    fill(group_logs[0], b"acknowledged")
    machine.run()
    value = forged_blocks()
    fill(group_logs[0], value)
    machine.run()
    machine.runtime.process.crash()
    path = next(path for path, data in machine.disk.contents().items() if value in data)
    assert (path == segment_path(LOG, 1)) is (segment_bytes > len(value))
    file = machine.disk.file(path)
    middle = (file.data.index(value) + len(value) // 2) // SECTOR * SECTOR
    machine.disk.write(file, memoryview(bytes(SECTOR)), middle)
    machine.runtime = machine.boot()
    assert commands(machine.open_all()[0]) == [b"first", b"acknowledged"]


# -- property: durable data survives any crash


class GroupWorkload:
    """Random workload for one group, with a record of what was written and reported as durable."""

    def __init__(self, log: GroupLog) -> None:
        self.number = 0
        self.appended: set[tuple[int, bytes]] = set()
        self.votes: dict[int, str | None] = {0: None}
        self.committed = 0
        self.resume(log)

    def resume(self, log: GroupLog) -> None:
        """Continue the workload with a recovered log."""
        self.log = log
        self.committed = min(self.committed, log.last_index)

    def add(self, rng: random.Random) -> None:
        self.number += 1
        command = b"%d " % self.number * rng.choice((1, 20, 200))
        fill(self.log, command, term=self.log.term)
        self.appended.add((self.log.last_index, command))

    def step(self, machine: NodeStorageHost, rng: random.Random) -> None:
        log = self.log
        for _ in range(rng.choice((0, 1, 1, 4))):
            self.add(rng)
        if rng.random() < 0.05 and log.last_index > max(self.committed, log.first_index):
            first = max(self.committed + 1, log.last_index - rng.randint(0, 3))
            log.truncate(max(first, log.first_index + 1))
        if rng.random() < 0.05:
            term = log.term + 1
            self.votes[term] = rng.choice((None, "n1", "n2"))
            log.vote(term, self.votes[term])
        if rng.random() < 0.1 or log.snapshot_due:
            self.store(machine, rng)
        if rng.random() < 0.05:
            log.trim(min(self.committed, log.durable_index), 10, None)
        if rng.random() < 0.03:
            index = max(self.committed + 3, log.last_index + rng.randint(-3, 5))
            machine.runtime.spawn(self.install(index), "install")

    def store(self, machine: NodeStorageHost, rng: random.Random) -> None:
        """Store a snapshot at the commit index, which may not have advanced."""
        log = self.log
        if rng.random() < 0.5:
            self.committed = max(self.committed, log.durable_index)
        if (
            log.entry_at(self.committed) is not None
            and log.entry_at(self.committed - 1) is not None
        ):
            machine.store(log, snapshot_at(log, self.committed), b"state")

    async def install(self, index: int) -> None:
        """Install a leader's snapshot that conflicts with the local log."""
        log = self.log
        command = b"installed"
        header = SnapshotHeader(index, log.term, 0, command, VOTERS)
        self.appended.add((index, command))
        if await log.store_snapshot(header, [b"state"]) and self.committed < index - 1:
            self.committed = index
            install(log, header)

    def durable_state(self) -> tuple[dict[int, bytes], int]:
        """Return the entries and the term that must survive a crash."""
        log = self.log
        entries = {i: command for command, i, _ in log.entries[1:] if i <= log.durable_index}
        return entries, log.term if log.vote_durable else 0

    def check(self, expected: tuple[dict[int, bytes], int]) -> None:
        """Assert that the recovered log contains the ``expected`` durable state."""
        log = self.log
        entries, term = expected
        found = {index: command for command, index, _ in log.entries[1:]}
        for index, command in entries.items():
            assert index < log.first_index + 1 or found.get(index) == command, "acknowledged"
        assert found.items() <= self.appended, "recovered an entry that was never appended"
        assert log.term >= term
        assert log.voted_for == self.votes[log.term]


@pytest.mark.parametrize("seed", seeds(20, 60))
def test_durable_data_survives_random_crashes(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cover kills, power failures, failed syncs, segment release and interrupted startups."""
    rng = random.Random(seed)
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", rng.choice((2000, 5000, 1_000_000)))
    machine = NodeStorageHost(seed)
    workloads = [GroupWorkload(log) for log in machine.open_all()]
    for _ in range(6):
        active = rng.sample(workloads, rng.randint(1, 3))
        machine.disk.errors["fdatasync"] = rng.choice((0, 0, 0, 1))
        for _ in range(rng.randint(1, 30)):
            for workload in active:
                workload.step(machine, rng)
            if rng.random() < 0.05:
                machine.disk.errors["fdatasync"] = 1
            machine.run(rng.choice((0.0, 0.001, 0.01)))
        durable_states = [workload.durable_state() for workload in workloads]
        machine.disk.errors["fdatasync"] = 0
        power = rng.random() < 0.7
        machine.runtime.process.crash(power)
        if rng.random() < 0.5:
            machine.disk.limit = machine.disk.changes + rng.randint(0, 12)
            machine.runtime = machine.boot()
            with contextlib.suppress(PowerCutError):
                machine.open_all()
            machine.disk.limit = None
            machine.runtime.process.crash(True)
        machine.runtime = machine.boot()
        for workload, log, expected in zip(
            workloads, machine.open_all(), durable_states, strict=True
        ):
            workload.resume(log)
            workload.check(expected)


@pytest.mark.parametrize("failures", [1, 2])
def test_last_block_survives_a_failed_rewrite_and_a_second_crash(
    machine: NodeStorageHost, failures: int
) -> None:
    log = open_settled_logs(machine)[0]
    fill(log, b"a" * 100, b"b" * 100)
    machine.run()
    acknowledged = commands(log)
    log = machine.restart_all()[0]
    machine.wal.segments.segment_bytes = 400  # a new block holds only one of the entries
    errors = fail_writes(machine, failures)
    machine.run_until(lambda: log.durable_index > 1)
    assert not errors
    assert commands(machine.restart_all()[0]) == acknowledged
