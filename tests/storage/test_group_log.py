"""Tests that data reported as durable survives process crashes, power failures and disk errors.

Raft (figure 2) requires that currentTerm, votedFor and log[] are "updated on stable storage before
responding to RPCs". ``GroupLog`` reports what is stable through ``durable_index`` and
``vote_durable``. PySyncObj's own journal violates this requirement in several ways (see
``jepsen_like/guards/catalog.py``).
"""

import asyncio
import contextlib
import gc
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from structlog.testing import capture_logs

from jepsen_like.simulation.env.runtime import SimRuntime
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import CorruptDataError, SnapshotHeader
from raftcache.raft.member_list import BootstrapConfig
from raftcache.runtime import disk
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.storage import group_log, segments, snapshot_files, state_file
from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity, StorageError
from raftcache.storage.format import decode_payload, encode_block, read_block
from raftcache.storage.group_log import GroupLog
from raftcache.storage.wal import WriteAheadLog
from tests.support.repetitions import EXAMPLES
from tests.support.storage import (
    DIRECTORY,
    LOG,
    VOTERS,
    PowerCutError,
    StorageHost,
    commands,
    fill,
    install,
    log_end,
    snapshot_at,
)


@pytest.fixture
def machine() -> StorageHost:
    return StorageHost()


# -- property: durable data survives any crash


@dataclass(frozen=True)
class LogImage:
    """A point-in-time copy of a log. ``entries`` maps each index to (command, term)."""

    term: int
    vote: str | None
    entries: dict[int, tuple[bytes, int]] = field(hash=False)
    last: int = 0


class Model:
    """Reference model that records the history of a log."""

    def __init__(self, machine: StorageHost) -> None:
        self.machine = machine
        self.log = machine.open()
        self.clock = 0
        self.storing: GroupLog | None = None
        self.installing: GroupLog | None = None
        self.durable_entries: dict[int, tuple[bytes, int]] = {}
        self.durable_vote: tuple[int, str | None] | None = None
        self.committed = 1
        """Highest index covered by a snapshot. Entries up to it are never truncated."""
        self._begin()
        self.history = [self.state()]

    def _begin(self) -> None:
        """Append the initial entry to an empty log, as PySyncObj's constructor does."""
        if len(self.log.entries) == 0:
            fill(self.log, b"\x01", term=0)

    def state(self) -> LogImage:
        log = self.log
        entries = {index: (command, term) for command, index, term in log.entries}
        vote = log.voted_for
        return LogImage(log.term, vote, entries, log.last_index)

    def do(self, step: tuple[Any, ...]) -> None:
        kind = step[0]
        log = self.log
        if kind == "add":
            self.clock += 1
            fill(log, b"%d" % self.clock * step[1], term=log.term)
        elif kind == "truncate":
            first_free = max(self.committed, log.first_index + 1) + 1
            index = max(first_free, log.last_index + 1 - step[1])
            log.truncate(index)
        elif kind == "term":
            log.vote(log.term + 1, step[1])
        elif kind == "run":
            self.machine.run(step[1])
        elif kind == "snapshot":
            self._snapshot()
        elif kind == "trim":
            log.trim(log.last_index, 10, None)
        elif kind == "install":
            self._install(step[1])
        elif kind == "fail":
            self.machine.disk.errors.update(pwrite=step[1], fdatasync=step[2])
        elif kind == "full":
            self.machine.disk.free_bytes = step[1]
        elif kind == "crash":
            self.crash(power=step[1])
        if step == LONG_RUN and self._healthy():
            self.machine.run(step[1])  # the last failure may have been very recent
            assert log.durable_index == log.last_index and log.vote_durable
            self.history.clear()  # no earlier state can reappear
        self.history.append(self.state())

    def _healthy(self) -> bool:
        disk = self.machine.disk
        return disk.free_bytes is None and not (disk.errors["pwrite"] or disk.errors["fdatasync"])

    def _snapshot(self) -> None:
        log = self.log
        entry = log.entry_at(log.last_index - 1)
        before = log.entry_at(log.last_index - 2)
        if entry is not None and before is not None and self.storing is not log:
            self.storing = log
            header = SnapshotHeader(entry[1], entry[2], before[2], entry[0], VOTERS)
            self.committed = max(self.committed, entry[1])
            self.machine.store(log, header, b"state at %d" % entry[1], self._stored)

    def _stored(self) -> None:
        self.storing = None

    def _install(self, distance: int) -> None:
        """Install a leader's snapshot at ``distance`` entries from the end of the log.

        A negative distance simulates a divergent local tail.
        """
        log = self.log
        if self.installing is log:
            return
        self.installing = log
        index = max(log.last_index + distance, self.committed + 2, log.first_index + 3)
        term = log.term + 1
        log.vote(term, None)
        self.history.append(self.state())
        header = SnapshotHeader(index, term, term, b"installed", VOTERS)

        async def receive() -> None:
            stored = await log.store_snapshot(header, [b"state at %d" % index])
            self.installing = None
            if not stored or self.log is not log or self.committed >= index - 1:
                return
            self.committed = index
            install(log, header)
            self.history.append(self.state())

        self.machine.runtime.spawn(receive(), "receive")

    def crash(self, *, power: bool) -> None:
        before = self.state()
        self.machine.disk.errors["pwrite"] = self.machine.disk.errors["fdatasync"] = 0
        self.machine.disk.free_bytes = None
        assert self.log.durable_index <= before.last, "durable_index exceeds the last index"
        self._record_durable(before)
        self.log = self.machine.restart(power=power)
        self._begin()
        after = self.state()
        # Everything reported as durable must be present and unchanged.
        for index, entry in self.durable_entries.items():
            if index > self.log.first_index:
                assert after.entries.get(index) == entry, f"entry {index} changed"
        if self.durable_vote is not None:
            assert (after.term, after.vote) == self.durable_vote
        # The recovered log must equal some earlier state, never a mixture of states. The term and
        # vote may be newer, because they are written ahead of entries that do not fit on the disk.
        matches = [i for i, image in enumerate(self.history) if self._matches(image, after)]
        assert matches, "the recovered log matches no earlier state"
        later = [(image.term, image.vote) for image in self.history[matches[0] :]]
        assert (after.term, after.vote) in later, "the term or vote is older than the log"
        stored = self.machine.snapshot
        if stored is not None:
            assert b"".join(stored.chunks) == b"state at %d" % stored.header.index
            assert self.log.entry_at(stored.header.index) == stored.header.last
        self.history.append(after)

    def _record_durable(self, before: LogImage) -> None:
        """Update the set of entries and votes that have been reported as durable and still
        apply.
        """
        log = self.log
        meta = (before.term, before.vote)
        old = {
            i: entry for i, entry in self.durable_entries.items() if before.entries.get(i) == entry
        }
        durable = {i: e for i, e in before.entries.items() if i <= log.durable_index}
        self.durable_entries = old | durable
        if log.vote_durable or self.durable_vote != meta:
            self.durable_vote = meta if log.vote_durable else None

    def _matches(self, image: LogImage, after: LogImage) -> bool:
        if image.last != after.last:
            return False
        # The first retained entry is a placeholder, so its command is not compared.
        known = [i for i in after.entries if i in image.entries and i > self.log.first_index]
        return all(after.entries[i] == image.entries[i] for i in known)


LONG_RUN = ("run", 0.6)
"""A step that is long enough to write everything to a healthy disk."""
STEPS = st.one_of(
    st.tuples(st.just("add"), st.integers(1, 40)),
    st.tuples(st.just("add"), st.integers(1, 3)),
    st.tuples(st.just("add"), st.sampled_from([300, 2500])),
    st.tuples(st.just("truncate"), st.integers(1, 4)),
    st.tuples(st.just("term"), st.sampled_from([None, "n1", "n2"])),
    st.tuples(st.just("run"), st.sampled_from([0.0, 0.0004, 0.001, 0.003, 0.02])),
    st.just(LONG_RUN),
    st.tuples(st.just("snapshot")),
    st.tuples(st.just("trim")),
    st.tuples(st.just("install"), st.sampled_from([-2, -1, 3, 10])),
    st.tuples(st.just("fail"), st.integers(0, 2), st.integers(0, 2)),
    st.tuples(st.just("full"), st.sampled_from([None, 0, 100, 5000])),
    st.tuples(st.just("crash"), st.booleans()),
)


VOTE_AHEAD_OF_ENTRIES = [("add", 2500)] * 2 + [
    ("run", 0.003),
    ("install", -2),
    ("fail", 0, 1),
    ("run", 0.0004),
]
"""Steps after which the new term fits on the disk, but the unwritten second entry does not."""


@settings(max_examples=4 * EXAMPLES, deadline=None)
@example(VOTE_AHEAD_OF_ENTRIES, 1)
@given(st.lists(STEPS, max_size=25), st.integers(0, 1_000_000))
def test_crash_at_any_point_preserves_durable_data(steps: list[tuple[Any, ...]], seed: int) -> None:
    """See Raft section 5.2 and figure 2, "persistent state on all servers"."""
    model = Model(StorageHost(seed))
    for step in steps:
        model.do(step)
    model.crash(power=True)
    # The recovered log must remain writable and survive another crash.
    fill(model.log, b"after all")
    model.machine.run(0.2)
    model.history.append(model.state())
    assert model.log.durable_index == model.log.last_index
    model.crash(power=True)
    assert commands(model.log)[-1] == b"after all"


# -- torn tails and flipped bits


def write_blocks(machine: StorageHost, count: int = 6) -> tuple[str, list[int]]:
    """Write and close a WAL of ``count`` blocks. Return its path and the end offset of each
    block.
    """
    log = machine.open()
    ends = []
    for i in range(count):
        if i == 0:
            log.vote(3, "n2")
        fill(log, b"command-%d" % i, term=3)
        machine.run()
        ends.append(machine.log_end()[1])
    machine.close(log)
    return f"{LOG}/journal-0000000001", ends


def test_torn_tail_is_discarded_and_earlier_blocks_are_kept() -> None:
    """A power failure during the last write must not affect acknowledged data."""
    intact = StorageHost()
    path, ends = write_blocks(intact)
    data = intact.runtime.disk.read(path)
    for size in range(ends[-2] + 1, ends[-1]):
        machine = StorageHost()
        machine.close(machine.open())
        machine.runtime.disk.replace(path, data[:size] + bytes(len(data) - size))
        log = machine.open()
        assert commands(log) == [b"command-%d" % i for i in range(5)], f"torn at offset {size}"
        assert (log.term, log.voted_for) == (3, "n2")
        machine.run()
        assert machine.log_end()[1] == ends[-2]
        fill(log, b"next", term=3)
        machine.run()
        assert commands(machine.restart())[-1] == b"next"


@pytest.mark.parametrize("filler", [b"\x00", b"\xff", b"\xc5RC1"])
def test_garbage_tail_is_discarded(filler: bytes) -> None:
    """The file size may reach the disk before the data."""
    machine = StorageHost()
    path, ends = write_blocks(machine)
    data = machine.runtime.disk.read(path)
    machine.runtime.disk.replace(path, data[: ends[-2]] + filler * 200 + data[2000:])
    assert commands(machine.open()) == [b"command-%d" % i for i in range(5)]


def test_bit_flip_before_last_block_prevents_start() -> None:
    """Silently dropping corrupt data would lose acknowledged writes.

    The error names the file and the remedy, whether the length, checksum or payload is affected.
    """
    machine = StorageHost()
    path, ends = write_blocks(machine)
    data = machine.runtime.disk.read(path)
    for offset in range(ends[-2]):
        for bit in (0, 7):
            flipped = bytearray(data)
            flipped[offset] ^= 1 << bit
            machine.runtime.disk.replace(path, bytes(flipped))
            with pytest.raises(CorruptDataError, match=r"journal-0000000001.*empty"):
                machine.recover()


def test_consecutive_corrupt_blocks_prevent_start() -> None:
    """A bad sector can span several small blocks."""
    machine = StorageHost()
    path, ends = write_blocks(machine)
    data = machine.runtime.disk.read(path)
    corrupt = data[: ends[1]] + bytes(ends[4] - ends[1]) + data[ends[4] :]
    machine.runtime.disk.replace(path, corrupt)
    with pytest.raises(CorruptDataError):
        machine.recover()


def test_corrupt_last_block_is_treated_as_torn() -> None:
    """A known limitation: the two cases are indistinguishable, so the block is discarded."""
    machine = StorageHost()
    path, ends = write_blocks(machine)
    flipped = bytearray(machine.runtime.disk.read(path))
    flipped[ends[-2] + 20] ^= 1
    machine.runtime.disk.replace(path, bytes(flipped))
    assert commands(machine.open()) == [b"command-%d" % i for i in range(5)]


def write_segments(machine: StorageHost) -> list[str]:
    """Write and close a WAL of 5 segments, and return their paths."""
    log = machine.open()
    log.vote(3, "n2")
    while len(machine.segments()) < 5:
        fill(log, b"x" * 700, term=3)
        machine.run()
    machine.close(log)
    return machine.segments()


def test_corrupt_earlier_segment_prevents_start(machine: StorageHost) -> None:
    """This includes its last block, which was complete when the next segment was started."""
    path = write_segments(machine)[1]
    data = machine.runtime.disk.read(path)
    end = len(data.rstrip(b"\0"))
    for corrupt in (data[: end - 1] + bytes(len(data) - end + 1), data[: end - 1], b""):
        machine.runtime.disk.replace(path, corrupt)
        with pytest.raises(CorruptDataError, match=r"journal-0000000002: corrupt.*empty"):
            machine.recover()


def test_missing_segment_prevents_start(machine: StorageHost) -> None:
    paths = write_segments(machine)
    for missing in range(len(paths) - 1):
        data = machine.runtime.disk.read(paths[missing])
        machine.runtime.disk.delete(paths[missing])
        with pytest.raises(CorruptDataError, match=r"missing; empty"):
            machine.recover()
        machine.runtime.disk.replace(paths[missing], data)
    machine.recover()


def test_segment_from_other_wal_prevents_start(machine: StorageHost) -> None:
    """Each block of the copied segment is intact, but the segments are not contiguous."""
    other = StorageHost()
    paths = write_segments(machine)
    log = other.open()
    log.vote(8, "n1")
    while len(other.segments()) < 3:
        fill(log, b"other" * 100, term=8)
        other.run()
    machine.runtime.disk.replace(paths[0], other.runtime.disk.read(paths[0]))
    with pytest.raises(CorruptDataError):
        machine.recover()


def test_misplaced_block_is_not_replayed() -> None:
    """The checksum covers the block number, so a duplicated block is invalid."""
    machine = StorageHost()
    path, ends = write_blocks(machine, count=3)
    data = machine.runtime.disk.read(path)
    again = data[: ends[2]] + data[ends[0] : ends[1]]
    machine.runtime.disk.replace(path, again + bytes(len(data) - len(again)))
    assert commands(machine.open()) == [b"command-0", b"command-1", b"command-2"]


@pytest.mark.parametrize(
    ("segment", "offset", "number", "seed"),
    [(2, 100, 3, 7), (1, 101, 3, 7), (1, 100, 4, 7), (1, 100, 3, 0)],
)
def test_checksum_covers_segment_offset_number_and_seed(
    segment: int, offset: int, number: int, seed: int
) -> None:
    """Neither remnants of a recycled file nor a forged value can pass as a block."""
    block = encode_block(1, 100, 3, b"payload", seed=7)
    other = bytearray(bytes(offset) + block)
    other[offset + 4 : offset + 8] = (number ^ seed).to_bytes(4, "little")
    assert read_block(bytes(100) + block, 100, 1, seed=7) == (3, b"payload")
    assert read_block(bytes(other), offset, segment, seed) is None


# -- snapshots and compaction


def test_snapshot_releases_earlier_segments(machine: StorageHost) -> None:
    """Entries after the snapshot are not rewritten."""
    log = machine.open()
    log.vote(4, "n1")
    values = [b"%d" % i * 300 for i in range(20)]
    fill(log, *values, term=4)
    machine.run()
    disk = machine.runtime.disk
    before = {path: disk.read(path).rstrip(b"\0") for path in machine.segments()}
    machine.store(log, snapshot_at(log, 15), b"the state")
    machine.run()
    assert machine.files() == ["snapshot-00000000000000000015", "state"]
    after = [b"after %d" % i * 60 for i in range(100)]
    for value in after:
        fill(log, value, term=4)
        machine.run()
    assert min(before) not in machine.segments(), "the segment file must be recycled"
    for path in before.keys() & set(machine.segments()):
        assert disk.read(path).startswith(before[path])
    log = machine.restart()
    assert machine.snapshot is not None
    assert b"".join(machine.snapshot.chunks) == b"the state"
    assert machine.snapshot.header.index == 15
    assert log.first_index == 14
    assert commands(log)[1:] == [*values[14:], *after]
    assert (log.term, log.voted_for) == (4, "n1")


def test_crash_at_any_step_of_compaction_loses_nothing() -> None:
    """Fail the power before each disk change. Recovery must find the old or the new snapshot."""
    steps = found_new = 0
    while True:
        machine = StorageHost(steps)
        log = machine.open()
        log.vote(2, "n3")
        fill(log, *[b"%d" % i for i in range(10)], term=2)
        machine.run()
        machine.store(log, snapshot_at(log, 5), b"state at 5")
        machine.run()
        fill(log, *[b"%d" % i for i in range(10, 20)], term=2)
        machine.run()
        before = machine.disk.changes
        machine.disk.limit = before + steps
        machine.store(log, snapshot_at(log, 12), b"state at 12")
        fill(log, b"meanwhile", term=2)
        cut = False
        try:
            machine.run()
        except PowerCutError:
            cut = True
        machine.disk.limit = None
        durable_index = log.durable_index
        log = machine.restart()
        stored = machine.snapshot
        assert stored is not None and stored.header.index in (5, 12), f"step {steps}"
        assert b"".join(stored.chunks) == b"state at %d" % stored.header.index
        assert log.last_index >= durable_index >= 20
        assert commands(log)[1:21] == [b"%d" % i for i in range(stored.header.index - 1, 20)] + (
            [b"meanwhile"] if log.last_index > 20 else []
        )
        assert (log.term, log.voted_for) == (2, "n3")
        found_new += stored.header.index == 12
        if not cut:
            break
        steps += 1
    assert steps >= 8 and found_new >= 1


def test_entries_are_hidden_from_the_garbage_collector() -> None:
    log = StorageHost().open()
    fill(log, b"a")
    assert not gc.is_tracked(log.entries[-1])


def test_unused_snapshot_is_deleted_in_a_thread_and_not_rewritten_meanwhile() -> None:
    machine = StorageHost()
    log = machine.open()
    fill(log, *[b"%d" % i for i in range(20)])
    machine.run()
    names = machine.runtime.disk.list(DIRECTORY)

    async def store_twice() -> None:
        assert await log.store_snapshot(snapshot_at(log, 5), [b"state"])
        log.delete_unused_snapshot(5)
        assert not await log.store_snapshot(snapshot_at(log, 5), [b"state"])

    task = machine.runtime.spawn(store_twice(), "store")
    machine.run(1.0)
    task.result()
    assert machine.runtime.disk.list(DIRECTORY) == names and not log.storing_snapshot


def test_old_snapshot_is_kept_until_new_record_is_synced() -> None:
    """A killed process leaves the record in the page cache, where a power failure can lose it."""
    found = set()
    for seed in range(100):
        machine = StorageHost(seed)
        log = machine.open()
        fill(log, *[b"%d" % i for i in range(20)])
        machine.run()
        machine.store(log, snapshot_at(log, 5), b"state at 5")
        machine.run()
        stored = machine.store(log, snapshot_at(log, 12), b"state at 12")
        machine.run_until(stored.done)
        machine.run(0.0)  # the WAL record is in flight
        machine.restart(power=False)
        machine.run(0.0)
        # This also makes the deletions durable.
        state_file.write_state(
            machine.runtime.disk, DIRECTORY, state_file.LogState.COMPLETE, Configuration()
        )
        machine.restart(power=True)
        assert machine.snapshot is not None
        index = machine.snapshot.header.index
        assert b"".join(machine.snapshot.chunks) == b"state at %d" % index
        found.add(index)
    assert found == {5, 12}


def test_missing_snapshot_prevents_start(machine: StorageHost) -> None:
    log = machine.open()
    fill(log, *[b"%d" % i for i in range(10)])
    machine.store(log, snapshot_at(log, 5), b"state")
    machine.run()
    machine.runtime.disk.delete(f"{DIRECTORY}/snapshot-{5:020d}")
    with pytest.raises(CorruptDataError, match="missing"):
        machine.recover()


def test_corrupt_snapshot_header_prevents_start(machine: StorageHost) -> None:
    log = machine.open()
    fill(log, *[b"%d" % i for i in range(10)])
    machine.store(log, snapshot_at(log, 5), b"state")
    machine.run()
    path = f"{DIRECTORY}/snapshot-{5:020d}"
    data = bytearray(machine.runtime.disk.read(path))
    data[17] ^= 1
    machine.runtime.disk.replace(path, bytes(data))
    with pytest.raises(CorruptDataError, match="corrupt header"):
        machine.recover()


def test_incomplete_snapshot_is_deleted(machine: StorageHost) -> None:
    log = machine.open()
    fill(log, b"x")
    machine.run()
    machine.close(log)
    machine.runtime.disk.replace(f"{DIRECTORY}/snapshot-{1:020d}", b"half of it")
    assert commands(machine.open()) == [b"x"]
    assert not [name for name in machine.files() if name.startswith("snapshot")]


def test_snapshot_is_due_after_log_growth(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 1000)
    log = machine.open()
    fill(log, b"x" * 600)
    machine.run()
    assert not log.snapshot_due
    fill(log, b"x" * 600)
    machine.run()
    assert log.snapshot_due
    machine.store(log, snapshot_at(log, 2), b"s" * 800)
    assert log.snapshot_due
    machine.scheduler.run(machine.scheduler.now)
    assert not log.snapshot_due, "a snapshot is being stored"
    machine.run()
    assert not log.snapshot_due
    fill(log, b"x" * 1200)
    machine.run()
    assert not log.snapshot_due, "a larger snapshot raises the threshold"


@pytest.mark.slow
def test_snapshot_is_due_if_replay_would_be_slow(machine: StorageHost) -> None:
    """This applies regardless of the size of the log."""
    log = machine.open()
    fill(log, b"x", b"x")
    machine.run()
    log.applying_s = group_log.SNAPSHOT_AFTER_S
    assert not log.snapshot_due
    log.applying_s += 0.1
    assert log.snapshot_due
    machine.store(log, snapshot_at(log, 2), b"s" * (2 * group_log.SNAPSHOT_LOAD_BYTES_PER_S))
    machine.run()
    assert log.applying_s == 0.0 and not log.snapshot_due
    log.applying_s = 1.9
    assert not log.snapshot_due, "loading the snapshot would take longer than the replay"
    log.applying_s = 2.1
    assert log.snapshot_due


def test_snapshot_is_due_after_many_small_entries(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 100_000)
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_ENTRIES", 100)
    log = machine.open()
    fill(log, *[b"x"] * 100)
    assert not log.snapshot_due
    fill(log, b"x")
    assert log.snapshot_due
    machine.store(log, snapshot_at(log, 101), b"s" * (100 * group_log.ENTRY_REPLAY_BYTES))
    machine.run()
    fill(log, *[b"x"] * 190)
    assert not log.snapshot_due, "a larger snapshot raises the threshold"
    fill(log, *[b"x"] * 20)
    assert log.snapshot_due


def test_snapshot_waits_for_a_replay_or_a_long_backlog(machine: StorageHost) -> None:
    log = machine.open()
    for number in range(30):
        fill(log, b"x" * 100)
        machine.run()
        if number == 9:
            log = machine.restart()
    assert log.defers_snapshot(applied=9, committed=10)
    assert not log.defers_snapshot(applied=9, committed=9), "the rest may never be committed"
    assert log.defers_snapshot(applied=14, committed=30)
    assert not log.defers_snapshot(applied=16, committed=30)


def test_snapshot_threshold_drops_after_interval(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 4000)
    log = machine.open()
    fill(log, b"x" * 600, b"x" * 600)
    machine.run(group_log.SNAPSHOT_INTERVAL_S - 1)
    assert not log.snapshot_due
    machine.run(2.0)
    assert log.snapshot_due, "25% of the threshold is sufficient"
    machine.store(log, snapshot_at(log, log.last_index), b"s")
    machine.run()
    fill(log, b"x" * 1800)
    machine.run(1.0)
    assert not log.snapshot_due, "the last snapshot is too recent"
    machine.run(group_log.SNAPSHOT_INTERVAL_S)
    assert log.snapshot_due


def test_snapshot_is_written_and_deleted_incrementally(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A WAL sync also waits for the disk's pending work on other files."""
    monkeypatch.setattr(snapshot_files, "SYNC_BYTES", 10_000)
    monkeypatch.setattr(snapshot_files, "WRITE_BYTES", 5_000)
    monkeypatch.setattr(disk, "TRUNCATE_STEP_BYTES", 10_000)
    written = 0
    synced = list[int]()
    freed = list[int]()
    write = machine.disk.write
    sync = machine.disk.sync
    resize = machine.disk.resize

    def counted_write(file: Any, data: memoryview, offset: int) -> int:
        nonlocal written
        written += len(data)
        return write(file, data, offset)

    def counted_sync(file: Any) -> None:
        nonlocal written
        synced.append(written)
        written = 0
        sync(file)

    def counted_resize(file: Any, size: int) -> None:
        freed.append(max(0, len(file.data) - size))
        resize(file, size)

    log = machine.open()
    monkeypatch.setattr(machine.disk, "write", counted_write)
    monkeypatch.setattr(machine.disk, "sync", counted_sync)
    monkeypatch.setattr(machine.disk, "resize", counted_resize)

    async def store(header: SnapshotHeader) -> None:
        assert await log.store_snapshot(header, iter([b"s" * 4000] * 20))
        log.compact(header.index)

    for index in (2, 4):
        fill(log, b"x", b"x")
        machine.run()
        machine.runtime.spawn(store(snapshot_at(log, index)), "store")
        machine.run()
    assert [name for name in machine.files() if "snapshot" in name] == [f"snapshot-{4:020d}"]
    assert max(synced) < 20_000 and sum(synced) > 160_000
    assert max(freed) <= 10_000 and sum(freed) > 80_000


def test_snapshot_is_urgent_once_the_wal_outgrows_it(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcache.storage.group_log.SNAPSHOT_AFTER_BYTES", 10_000)
    log = machine.open()
    background = machine.runtime.background
    monkeypatch.setattr(background, "run", [].append)
    fill(log, b"x", b"x")
    machine.store(log, snapshot_at(log, 2), b"state")
    for urgent in (False, True):
        fill(log, b"x" * 11_000)
        machine.run()
        assert background.urgent is urgent


def test_local_snapshot_overtaken_by_leader_snapshot_is_discarded(machine: StorageHost) -> None:
    """The log to which the local snapshot belongs has been replaced."""
    log = machine.open()
    fill(log, *[b"%d" % i for i in range(10)])
    machine.run()
    leader_header = SnapshotHeader(50, 9, 9, b"theirs", VOTERS)
    local_header = snapshot_at(log, 8)

    async def receive() -> None:
        assert await log.store_snapshot(leader_header, [b"state at 50"])
        install(log, leader_header)

    machine.disk.sync_seconds = (0.001, 0.001)
    machine.runtime.spawn(receive(), "receive")
    machine.scheduler.run(machine.scheduler.now + 0.0015)
    machine.store(log, local_header, b"state at 8")
    machine.run()
    assert len([name for name in machine.files() if name.startswith("snapshot")]) == 1
    fill(log, b"continued", term=9)
    machine.run()
    log = machine.restart()
    assert machine.snapshot is not None and b"".join(machine.snapshot.chunks) == b"state at 50"
    assert commands(log)[1:] == [b"theirs", b"continued"]


def test_installed_snapshot_is_durable_only_after_wal_record(machine: StorageHost) -> None:
    """A write that was in flight when the log was replaced must not count for the new log."""
    log = machine.open()
    fill(log, *[b"mine-%d" % i for i in range(30)])
    machine.run()
    leader_header = SnapshotHeader(20, 9, 9, b"theirs", VOTERS)
    seen: list[tuple[int, int]] = []
    log.on_durable = lambda: seen.append((log.durable_index, len(machine.files())))

    async def receive() -> None:
        assert await log.store_snapshot(leader_header, [b"state at 20"])
        fill(log, b"in flight")
        await machine.runtime.in_thread(lambda: None)
        machine.disk.sync_seconds = (0.02, 0.02)
        fill(log, b"in flight, too")
        delay = machine.runtime.future()
        machine.runtime.call_later(0.005, delay.set_result, None)
        await delay
        install(log, leader_header)

    machine.runtime.spawn(receive(), "receive")
    machine.run(0.2)
    assert log.durable_index == 20
    last_before = [index for index, _ in seen[:-1]]
    assert all(index == 0 or index > 30 for index in last_before)
    assert last_before[-1] == 0, "the write for the old log must not advance durable_index"
    machine.restart()
    assert machine.snapshot is not None and machine.snapshot.header.index == 20


def test_unsynced_snapshot_record_is_synced_after_restart() -> None:
    """The record is only in the page cache, so a power failure would restore the previous log."""
    leader_header = SnapshotHeader(20, 9, 9, b"theirs", VOTERS)
    found = set()
    for seed in range(60):
        machine = StorageHost(seed)
        log = machine.open()
        fill(log, *[b"mine-%d" % i for i in range(30)])
        machine.run()

        async def receive(log: GroupLog = log) -> None:
            assert await log.store_snapshot(leader_header, [b"state at 20"])
            install(log, leader_header)

        task = machine.runtime.spawn(receive(), "receive")
        machine.run_until(task.done)
        machine.run(0.0)  # the WAL record is in flight
        log = machine.restart(power=False)
        durable_entries = [entry for entry in log.entries[1:] if entry[1] <= log.durable_index]
        log = machine.restart(power=True)
        found.add(log.last_index)
        assert all(log.entry_at(entry[1]) == entry for entry in durable_entries), f"seed {seed}"
    assert found == {20, 30}


def test_snapshot_with_same_index_is_not_rewritten() -> None:
    """Recovery needs the file, so a crash while rewriting it would be unrecoverable."""
    for limit in range(8):
        machine = StorageHost(limit)
        log = machine.open()
        fill(log, *[b"%d" % i for i in range(10)])
        machine.store(log, snapshot_at(log, 5), b"state")
        machine.run()
        machine.disk.limit = machine.disk.changes + limit
        machine.store(log, snapshot_at(log, 5), b"state")
        with contextlib.suppress(PowerCutError):
            machine.run()
        machine.disk.limit = None
        log = machine.restart()
        assert machine.snapshot is not None and b"".join(machine.snapshot.chunks) == b"state"
        assert log.last_index == 10


def test_leader_snapshot_supersedes_unrecorded_local_snapshot(
    machine: StorageHost,
) -> None:
    """The leader's snapshot replaces the log before the local snapshot's record is written."""
    log = machine.open()
    fill(log, *[b"%d" % i for i in range(10)])
    machine.run()
    stored = machine.store(log, snapshot_at(log, 5), b"state at 5")
    machine.run_until(stored.done)
    machine.disk.errors["fdatasync"] = 3
    machine.run(0.1)
    leader_header = SnapshotHeader(50, 9, 9, b"theirs", VOTERS)

    async def receive() -> None:
        while not await log.store_snapshot(leader_header, [b"state at 50"]):
            pass
        install(log, leader_header)

    machine.runtime.spawn(receive(), "receive")
    machine.run(1.0)
    assert log.durable_index == 50
    log = machine.restart()
    assert machine.snapshot is not None and b"".join(machine.snapshot.chunks) == b"state at 50"
    assert log.last_index == 50


def test_trimmed_entries_remain_in_wal(machine: StorageHost) -> None:
    """Trimming does not wait for a snapshot, but keeps entries that are not yet durable."""
    log = machine.open()
    values = [b"%d" % i * 10 for i in range(20)]
    fill(log, *values[:10])
    machine.run()
    machine.store(log, snapshot_at(log, 5), b"state")
    fill(log, *values[10:])
    log.trim(20, 10, None)
    assert log.first_index <= 10
    machine.run_until(lambda: log.durable_index == 20)
    log.trim(20, 10, None)
    assert log.first_index > 15
    machine.run(1.0)
    log = machine.restart()
    assert (log.first_index, log.last_index) == (4, 20)
    assert commands(log)[1:] == values[4:]


# -- failing disks


def fill_disk(machine: StorageHost, log: GroupLog) -> None:
    """Append entries on a full disk until they are no longer written."""
    machine.disk.free_bytes = 0
    while log.durable_index == log.last_index:
        fill(log, b"x" * 200)
        machine.run()


def test_full_disk_is_reported_while_accepted_entries_still_fit(
    machine: StorageHost,
) -> None:
    log = machine.open()
    fill(log, b"before")
    machine.run()
    assert log.disk_writable
    machine.disk.free_bytes = 100
    while log.disk_writable:
        fill(log, b"x" * 100)
        machine.run()
    fill(log, b"y" * 1000, b"z" * 1000)
    machine.run()
    assert log.durable_index == log.last_index and log.backlog == 0
    assert not log.disk_writable


def test_backlog_is_written_promptly_after_space_is_freed(
    machine: StorageHost,
) -> None:
    log = machine.open()
    fill_disk(machine, log)
    fill(log, b"y" * 10_000)
    durable_index = log.durable_index
    machine.run(3.0)
    assert log.durable_index == durable_index and not log.disk_writable
    assert log.backlog >= 10_000
    machine.disk.free_bytes = None
    machine.run(1.0)
    assert log.durable_index == log.last_index
    assert log.disk_writable and log.backlog == 0
    assert commands(machine.restart())[-1] == b"y" * 10_000


def test_full_disk_accepts_terms_votes_and_noops(
    machine: StorageHost,
) -> None:
    """A group whose disks are all full can still elect a leader and serve reads."""
    log = machine.open()
    machine.disk.free_bytes = 0
    while log.disk_writable:
        fill(log, b"x" * 100)
        machine.run()
    for term in range(5, 9):
        log.vote(term, "n2")
        fill(log, b"\x01", term=term)
        machine.run()
        assert log.vote_durable and log.durable_index == log.last_index
    log = machine.restart()
    assert (log.term, log.voted_for) == (8, "n2")
    assert commands(log)[-4:] == [b"\x01"] * 4


def test_vote_does_not_wait_for_entries_that_do_not_fit(machine: StorageHost) -> None:
    log = machine.open()
    fill_disk(machine, log)
    durable_index = log.durable_index
    log.vote(7, "n3")
    machine.run()
    assert log.vote_durable and log.durable_index == durable_index
    log = machine.restart()
    assert (log.term, log.voted_for) == (7, "n3")
    assert log.last_index == durable_index


def test_restart_on_full_disk_resumes_last_segment(machine: StorageHost) -> None:
    """Restarts need no new space, so votes can still be written."""
    log = machine.open()
    machine.disk.free_bytes = 0
    while log.disk_writable:
        fill(log, b"x" * 100)
        machine.run()
    for term in range(5, 15):
        log = machine.restart(power=term % 2 == 0)
        assert log.term == (term - 1 if term > 5 else 0)
        log.vote(term, "n2")
        machine.run(1.0)
        assert log.vote_durable and not log.disk_writable


def test_oversized_entry_gets_larger_segment(machine: StorageHost) -> None:
    log = machine.open()
    fill(log, b"small", b"L" * 20_000, b"small, too", b"M" * 9_000)
    machine.run(0.2)
    assert log.durable_index == 4
    fill(log, b"after")
    machine.run()
    expected = [b"small", b"L" * 20_000, b"small, too", b"M" * 9_000, b"after"]
    assert commands(machine.restart()) == expected


def test_votes_are_written_while_large_entry_waits_for_space(machine: StorageHost) -> None:
    """The spare segment is too small for the entry, but remains usable for votes."""
    log = machine.open()
    fill(log, b"x" * 3500)
    machine.run()
    machine.disk.free_bytes = 6000
    fill(log, b"L" * 20_000)
    machine.run(1.0)
    assert not log.disk_writable and log.durable_index == 1
    for term in range(5, 40):
        log.vote(term, "n1")
        machine.run()
        assert log.vote_durable
    machine.disk.free_bytes = None
    machine.run(1.0)
    assert log.durable_index == 2
    assert commands(machine.restart())[-1] == b"L" * 20_000


def nearly_full_segment(machine: StorageHost) -> GroupLog:
    """Return a log whose next vote needs a new segment."""
    log = machine.open()
    for size in (3000, 980):
        fill(log, b"x" * size)
        machine.run()
    return log


@pytest.mark.parametrize("seed", range(20))
def test_segment_stays_open_during_vote_write(seed: int) -> None:
    """A larger segment for a waiting entry must not close the segment that is being written.

    Its file descriptor could otherwise be reused for another file.
    """
    machine = StorageHost(seed)
    log = nearly_full_segment(machine)
    fill(log, b"L" * 20_000)
    with capture_logs() as logs:
        for term in range(5, 60):
            log.vote(term, "n1")
            machine.run(0.0005)
        machine.run()
    assert not logs
    assert log.durable_index == 3 and log.vote_durable
    log = machine.restart()
    assert commands(log)[-1] == b"L" * 20_000 and log.term == 59


@pytest.mark.parametrize("seed", range(20))
def test_votes_survive_failed_write_of_large_entry(seed: int) -> None:
    """If the failed block did reach the disk, later writes to earlier segments would be ignored."""
    machine = StorageHost(seed)
    log = nearly_full_segment(machine)
    machine.disk.sync_seconds = (0.001, 0.001)
    fill(log, b"L" * 20_000)
    machine.run(0.0015)
    machine.disk.errors["fdatasync"] = 1
    machine.run(0.001)
    assert not machine.disk.errors["fdatasync"]
    log.vote(7, "n3")
    while not log.vote_durable:
        machine.run(0.0001)
    assert machine.restart().voted_for == "n3"


def test_writes_do_not_change_segment_size(machine: StorageHost) -> None:
    """fdatasync is faster if it has no metadata to write."""
    log = machine.open()
    for _ in range(30):
        fill(log, b"x" * 500)
        machine.run()
    sizes = [len(machine.runtime.disk.read(path)) for path in machine.segments()]
    assert len(sizes) > 3 and set(sizes) == {segments.SEGMENT_BYTES}


def test_failed_snapshot_is_retried_after_delay(
    machine: StorageHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_log, "SNAPSHOT_AFTER_BYTES", 100)
    log = machine.open()
    fill(log, b"x" * 200)
    machine.run(1.0)
    assert log.snapshot_due
    machine.disk.free_bytes = 10
    stored: list[bool] = []

    async def store() -> None:
        stored.append(
            await log.store_snapshot(SnapshotHeader(2, 1, 0, b"\x40", VOTERS), [b"s" * 100])
        )

    machine.runtime.spawn(store(), "store")
    machine.run(1.0)
    assert stored == [False]
    machine.disk.free_bytes = None
    assert not log.snapshot_due
    machine.run(group_log.STORE_RETRY_S)
    assert log.snapshot_due


def test_failed_sync_is_retried_in_new_segment(machine: StorageHost) -> None:
    """After a failed fsync, the page cache marks unwritten pages as clean ("fsyncgate").

    A second fsync would falsely succeed, so the block is rewritten in the next segment.
    """
    log = machine.open()
    fill(log, b"before")
    machine.run()
    end = machine.log_end()
    machine.disk.errors["fdatasync"] = 1
    fill(log, b"x")
    machine.run(1.0)
    assert log.durable_index == 2 and log.disk_writable
    block = read_block(machine.runtime.disk.read(f"{LOG}/journal-0000000002"), 0, 2)
    assert block is not None
    start = decode_payload("", block[1]).start
    assert start is not None and (start.previous, start.end) == end
    assert commands(machine.restart(power=True)) == [b"before", b"x"]


def test_unsynced_tail_is_synced_before_it_counts_as_durable() -> None:
    """After a kill, the tail may be only in the page cache, where a power failure could lose it."""
    for seed in range(40):
        machine = StorageHost(seed)
        log = machine.open()
        fill(log, b"x")
        log.vote(3, "n2")
        machine.run(0.0)
        log = machine.restart(power=False)
        found = log.last_index
        term = log.term
        assert log.durable_index == 0, f"seed {seed}"
        assert term == 0 or not log.vote_durable, f"seed {seed}"
        machine.run()
        assert log.durable_index == found and log.vote_durable, f"seed {seed}"
        log = machine.restart(power=True)
        assert log.last_index == found, f"seed {seed}"
        assert log.term == term, f"seed {seed}"


def test_leftover_temporary_file_is_removed(machine: StorageHost) -> None:
    log = machine.open()
    fill(log, b"x")
    machine.run()
    machine.disk.put(f"{DIRECTORY}/state.tmp", b"half of")
    log = machine.restart()
    assert commands(log) == [b"x"]
    assert not any(name.endswith(".tmp") for name in machine.files())


def test_leftover_temporary_segment_is_removed(machine: StorageHost) -> None:
    fill(machine.open(), b"x")
    machine.run()
    leftover = f"{machine.segments()[-1]}.tmp"
    unknown = f"{LOG}/journal-old.tmp"
    for path in leftover, unknown:
        machine.disk.put(path, b"")
    with capture_logs() as events:
        assert commands(machine.restart()) == [b"x"]
    assert [path for path in machine.segments() if path.endswith(".tmp")] == [unknown]
    assert [event["files"] for event in events if "files" in event] == [["journal-old.tmp"]]


def test_restart_does_not_trust_pages_whose_sync_failed() -> None:
    """The sequence is a failed sync, a kill, and then a power failure."""
    for seed in range(10):
        machine = StorageHost(seed)
        log = machine.open()
        fill(log, b"before")
        machine.run()
        machine.disk.errors["fdatasync"] = 1
        fill(log, b"x")
        machine.run(0.1)
        log = machine.restart(power=False)
        machine.run()
        durable_index = log.durable_index
        assert durable_index == log.last_index
        assert log.backlog == 0
        assert machine.restart(power=True).last_index == durable_index


def test_entries_truncated_during_write_are_not_durable(machine: StorageHost) -> None:
    """The write in flight contains different entries at the same indexes."""
    machine.disk.sync_seconds = (0.01, 0.01)
    log = machine.open()
    fill(log, b"1", b"2", b"3")
    machine.run(0.005)
    log.truncate(2)
    fill(log, b"other 2", b"other 3", term=2)
    machine.run(0.007)
    assert log.durable_index == 1
    machine.run(0.05)
    assert log.durable_index == 3
    assert commands(machine.restart()) == [b"1", b"other 2", b"other 3"]


def test_pending_entries_share_one_sync(machine: StorageHost) -> None:
    """This is group commit."""
    log = machine.open()
    machine.disk.sync_seconds = (0.01, 0.01)
    notifications: list[int] = []
    log.on_durable = lambda: notifications.append(log.durable_index)
    for i in range(50):
        fill(log, b"%d" % i)
        machine.run(0.0001)
    machine.run(0.1)
    assert notifications[-1] == 50 and len(notifications) <= 3


def test_closed_log_stops_writing(machine: StorageHost) -> None:
    """Failed writes are not retried either, because another process may own the directory."""
    log = machine.open()
    fill(log, b"before")
    machine.run()
    machine.disk.errors["pwrite"] = 1000
    fill(log, b"x")
    machine.run(0.1)
    assert log.durable_index == 1
    machine.close(log)
    machine.disk.errors["pwrite"] = 0
    changes = machine.disk.changes
    machine.run(2.0)
    assert machine.disk.changes == changes


# -- real file system


async def until(predicate: Callable[[], bool]) -> None:
    for _ in range(2000):
        if predicate():
            return
        await asyncio.sleep(0.001)
    raise AssertionError("condition not met within 2 s")


async def test_group_log_works_on_real_files(tmp_path: Path) -> None:
    runtime = AsyncioRuntime()
    directory = str(tmp_path / "group")
    wal_directory = str(tmp_path / "log")
    wal = WriteAheadLog.open(runtime, wal_directory)
    log = GroupLog.open(runtime, wal, 1, directory)
    await until(log.end_recovery)
    log.vote(2, "n1")
    fill(log, *[b"%d" % i for i in range(20)], term=2)
    await until(lambda: log.durable_index == 20 and log.vote_durable)
    assert await log.store_snapshot(snapshot_at(log, 10), iter([b"st", b"ate"]))
    log.compact(10)
    fill(log, b"after", term=2)
    await until(lambda: log.durable_index == 21 and log.durable.snapshot == 10)
    for _ in range(2):
        # The second iteration recycles old segments.
        number = log_end(runtime.disk, wal_directory)[0] + 3
        while log_end(runtime.disk, wal_directory)[0] < number:
            fill(log, b"x" * 900, term=2)
            await until(lambda: log.durable_index == log.last_index)
        assert await log.store_snapshot(snapshot_at(log, log.last_index), iter([b"new state"]))
        log.compact(log.last_index)
        await until(lambda: len(os.listdir(directory)) == 2)  # one snapshot and the state file
    fill(log, b"the last", term=2)
    await until(lambda: log.durable_index == log.last_index)
    number, end = log_end(runtime.disk, wal_directory)
    segment = segments.segment_path(wal_directory, number)
    log.close()
    wal.close()

    data = bytearray(Path(segment).read_bytes())
    data[end : end + 4] = b"torn"
    Path(segment).write_bytes(data)
    wal = WriteAheadLog.open(runtime, wal_directory)
    log = GroupLog.open(runtime, wal, 1, directory)
    assert log.stored_snapshot is not None and b"".join(log.stored_snapshot.chunks) == b"new state"
    assert commands(log)[-1] == b"the last"
    assert (log.term, log.voted_for) == (2, "n1")
    log.close()
    wal.close()


IDENTITY = DirectoryIdentity(cluster="c", node="n1", layout=BootstrapConfig(("n1",), 1))


@pytest.mark.slow
async def test_second_process_cannot_open_directory(tmp_path: Path) -> None:
    runtime = AsyncioRuntime()
    directory = DataDirectory(runtime, str(tmp_path), IDENTITY)
    code = (
        "import asyncio, sys\n"
        "from raftcache.runtime.effects import AsyncioRuntime\n"
        "from raftcache.storage.data_directory import DataDirectory, DirectoryIdentity\n"
        "from raftcache.raft.member_list import BootstrapConfig\n"
        "async def main():\n"
        "    layout = BootstrapConfig(('n1',), 1)\n"
        "    identity = DirectoryIdentity(cluster='c', node='n1', layout=layout)\n"
        "    DataDirectory(AsyncioRuntime(), sys.argv[1], identity)\n"
        "asyncio.run(main())\n"
    )

    def other_process() -> subprocess.CompletedProcess[str]:
        arguments = [sys.executable, "-c", code, str(tmp_path)]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=30)

    rejected = await asyncio.to_thread(other_process)
    assert rejected.returncode != 0
    assert "another process is using this data directory" in rejected.stderr
    (tmp_path / "lock").unlink()
    assert "another process" in (await asyncio.to_thread(other_process)).stderr
    directory.close()
    allowed = await asyncio.to_thread(other_process)
    assert allowed.returncode == 0, allowed.stderr


@pytest.mark.parametrize("seed", range(6))
def test_failed_first_block_prevents_writes_to_previous_segment(seed: int) -> None:
    """The block may still be readable from the page cache, and it records where the WAL ended."""
    machine = StorageHost(seed)
    log = machine.open()
    while machine.log_end()[1] < 2500:
        fill(log, b"x" * 100)
        machine.run()
    machine.disk.errors.update(fdatasync=1, open=1000)  # the failed segment cannot be replaced
    fill(log, b"y" * 2000)
    machine.run()
    log.vote(7, "b")
    machine.run()
    was_durable = log.vote_durable
    machine.disk.heal()
    log = machine.restart(power=False)
    assert not was_durable or log.term == 7, "a durable vote was lost"


@pytest.mark.parametrize("field", ["cluster", "node"])
def test_directory_of_other_node_is_rejected(machine: StorageHost, field: str) -> None:
    """A node that used another node's log could vote twice in a term."""
    DataDirectory(machine.runtime, "/data", IDENTITY).close()
    DataDirectory(machine.runtime, "/data", IDENTITY).close()
    identity = msgspec.structs.replace(IDENTITY, **{field: "other"})
    with pytest.raises(StorageError, match=f"belongs to {field}"):
        DataDirectory(machine.runtime, "/data", identity)


def test_rejected_directory_is_unlocked(machine: StorageHost) -> None:
    DataDirectory(machine.runtime, "/data", IDENTITY).close()
    identity = msgspec.structs.replace(IDENTITY, node="other")
    with pytest.raises(StorageError):
        DataDirectory(machine.runtime, "/data", identity)
    neighbor = SimRuntime(machine.scheduler, machine.network, machine.disk, "n2")
    DataDirectory(neighbor, "/data", IDENTITY).close()


@pytest.mark.parametrize("content", [b"{", b'{"\xb0'])
def test_unreadable_identity_is_rejected(machine: StorageHost, content: bytes) -> None:
    DataDirectory(machine.runtime, "/data", IDENTITY).close()
    machine.runtime.disk.replace("/data/identity.json", content)
    with pytest.raises(StorageError, match="unreadable"):
        DataDirectory(machine.runtime, "/data", IDENTITY)


def test_log_from_unfinished_recovery_is_discarded(machine: StorageHost) -> None:
    """A node that is killed during recovery restarts the recovery."""
    log = machine.recover()
    assert log.may_have_lost_state
    log.vote(7, "n2")
    fill(log, b"x", term=7)
    machine.run()
    machine.runtime.process.crash()
    machine.runtime = machine.boot()
    log = machine.recover()
    assert log.may_have_lost_state and len(log.entries) == 0 and log.term == 0


def test_unfinished_recovery_stays_marked_across_crashes() -> None:
    """The state file must outlive the data that it marks as invalid."""
    for seed in range(20):
        for limit in range(6):
            machine = StorageHost(seed)
            log = machine.recover()
            log.vote(7, "n2")
            fill(log, b"x", term=7)
            machine.run()
            machine.runtime.process.crash()
            machine.runtime = machine.boot()
            machine.disk.limit = machine.disk.changes + limit
            with contextlib.suppress(PowerCutError):
                machine.recover()
            machine.disk.limit = None
            machine.runtime.process.crash(True)
            machine.runtime = machine.boot()
            log = machine.recover()
            assert log.may_have_lost_state and len(log.entries) == 0, f"seed {seed}, change {limit}"


def test_corrupt_state_file_prevents_start(machine: StorageHost) -> None:
    machine.close(machine.open())
    machine.runtime.disk.replace(f"{DIRECTORY}/state", b"whalf\n")
    with pytest.raises(CorruptDataError, match="state"):
        machine.recover()
