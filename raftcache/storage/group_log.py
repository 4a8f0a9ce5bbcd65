"""The log of one Raft group, kept in memory and in the node's WAL.

The log exists in three successive versions, each with a term, vote, snapshot index and last index:

- *in memory*: the current log, which may be truncated at any time.
- *in flight*: the log as of the last record handed to the WAL (``_writing``).
- *durable*: the log as of the last record that was written successfully (``durable``).

Each record handed to the WAL holds the in-memory changes that are not durable yet.

Each group has its own snapshot directory. A snapshot replaces the log up to its index once it is
durable and a WAL record references it. The WAL itself is never rewritten.

A durable entry can be paged out (see ``paging``). While the log has applied entries that are paged
out, the WAL keeps their segments, even if a snapshot covers them.
"""

import sys
from collections.abc import AsyncIterable, Iterable
from typing import Final

import structlog

from raftcache.raft.log.log import ENTRY_OVERHEAD_BYTES, MAX_TRIM_ENTRIES, Log
from raftcache.raft.log.log_entries import (
    COMMAND,
    CONFIGURATION,
    CORRUPTION_REMEDY,
    PAGED_OUT,
    SKIP,
    CorruptDataError,
    Entry,
    SnapshotHeader,
    decode_skip,
    placeholder,
)
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import SNAPSHOTS, LogRecord, log_bytes
from raftcache.storage.paging import RecordIndex
from raftcache.storage.replay import RecoveredLog
from raftcache.storage.snapshot_files import SnapshotFiles
from raftcache.storage.state_file import LogState, read_state, write_state
from raftcache.storage.wal import WriteAheadLog

STORE_RETRY_S: Final = 5.0
"""Delay before retrying after a snapshot could not be stored."""
SNAPSHOT_AFTER_BYTES: Final = 16 * 1024 * 1024
"""Log growth that triggers a snapshot, if it also exceeds twice the last snapshot's size.

This bounds startup time: 2.5 s after 900,000 overwrites, compared with 5.4 s for 64 MB.
"""
ENTRY_REPLAY_BYTES: Final = 4096
"""Added to each entry's size, because its fixed replay time of 11 µs equals that of 4 KB."""
SNAPSHOT_AFTER_ENTRIES: Final = 16_384
"""Number of entries since the last snapshot up to which ``ENTRY_REPLAY_BYTES`` is ignored."""
SNAPSHOT_AFTER_S: Final = 1.0
"""CPU time of applying that triggers a snapshot, if it also exceeds the snapshot's load time.

Log size does not bound it, because operations of equal size can differ 1,000-fold in cost.
"""
SNAPSHOT_LOAD_BYTES_PER_S: Final = 50 * 1024 * 1024
"""Measured load rate for a snapshot of small entries, in bytes per second."""
SNAPSHOT_INTERVAL_S: Final = 10.0
"""Time since the last snapshot after which 25% of ``SNAPSHOT_AFTER_BYTES`` suffices."""
WAL_SLACK: Final = 1.25
"""Factor by which a WAL may exceed its usual maximum size while snapshots are being stored."""

_log = structlog.get_logger()


class GroupLog(Log):
    """A group's persistent log. Use ``open`` to recover or create one."""

    def __init__(self, runtime: Runtime, wal: WriteAheadLog, group: int, directory: str) -> None:
        super().__init__()
        self.on_disk = True
        self.group = group
        self._runtime = runtime
        self._disk = runtime.disk
        self._wal = wal
        self._directory = directory
        self._closed = False
        self.durable = LogRecord(group, 0, None, 0, 0, [])
        """The end of the log on disk, which matches memory only up to ``durable_index``."""
        self._writing: LogRecord | None = None
        """The record that the WAL is writing for this log, or None if no write is pending."""
        self._writing_index = 0
        """Index that ``_writing`` makes durable. A truncation in the meantime lowers it."""
        self._in_wal = False
        """Whether the WAL has a durable record of this log, rather than of a discarded one."""
        self._replaces_old_log = False
        """Whether this log replaces one that was discarded at startup."""
        self.records = RecordIndex()
        self._next_applied_to_page = 0
        self._next_unapplied_to_page = 0
        self._snapshots = SnapshotFiles(runtime, directory)
        self._snapshot_index = 0
        """Index of the newest durable snapshot, even if the WAL does not reference it yet."""
        self._snapshot_bytes = 0
        self._stored_at = runtime.now()
        self._retry_store_at = 0.0
        self._bytes_through_snapshot = 0
        """``bytes_through`` the last stored snapshot."""
        self._snapshot_requested = False
        """Whether a snapshot was requested, usually so that old WAL segments can be deleted."""
        self._rewrite_entries = False
        """Whether to rewrite all entries after the snapshot, in order to free old segments."""

    # -- recovery

    @classmethod
    def open(cls, runtime: Runtime, wal: WriteAheadLog, group: int, directory: str) -> GroupLog:
        """Recover the group's log from ``wal`` and ``directory``.

        Raises:
            CorruptDataError: The log, state file or snapshot is corrupt.
            OSError: The files cannot be read.
        """
        log = cls(runtime, wal, group, directory)
        runtime.disk.make_directory(directory)
        names = log._file_names()
        state, configuration = read_state(runtime.disk, directory)
        if state is None and group in wal.unregistered_groups:
            raise CorruptDataError(f"{directory}/state: missing; {CORRUPTION_REMEDY}")
        is_new = (
            state in (LogState.RECOVERING, LogState.REMOVED) or group not in wal.unregistered_groups
        )
        if is_new:
            # Delete the snapshots while the ``state`` file still marks them as invalid.
            log._snapshots.delete_unreferenced(names, newest=0)
            log._write_state(LogState.RECOVERING)
        if state in (LogState.RECOVERING, LogState.OUTDATED):
            mark("log reopened with recovery unfinished")
        log.may_have_lost_state = is_new or state is LogState.OUTDATED
        recovered = wal.register(log)
        if recovered is not None:
            log.durable = recovered.durable
            log._replaces_old_log = is_new
        if recovered is None or is_new:
            wal.request_write(log)  # ``end_recovery`` needs a durable record
        else:
            log.configurations.on_committed(configuration)
            log._adopt(recovered)
            log._load_snapshot(names)
        return log

    def _file_names(self) -> list[str]:
        """List the group's directory, deleting any temporary file left by a crash."""
        names = self._disk.list(self._directory)
        if "state.tmp" in names:
            self._disk.delete(f"{self._directory}/state.tmp")
            names.remove("state.tmp")
        SNAPSHOTS.log_unrecognized(self._directory, names, known=("state",))
        return names

    def _write_state(self, state: LogState) -> None:
        write_state(self._disk, self._directory, state, self.configurations.committed)

    def _set_state(self, state: LogState) -> bool:
        try:
            self._write_state(state)
        except OSError as error:
            _log.error("failed to write replica state file", error=str(error), file=self._directory)
            return False
        return True

    def begin_recovery(self) -> bool:
        """Mark the log as outdated, but keep it, because a forced recovery may need it."""
        return self._set_state(LogState.OUTDATED)

    def end_recovery(self) -> bool:
        """Mark the log as complete, and return whether that succeeded.

        The WAL must have a record of the log, which would otherwise appear lost after a restart.
        """
        return self._in_wal and self._set_state(LogState.COMPLETE)

    def store_configuration(self) -> None:
        self._set_state(LogState.COMPLETE)

    def _adopt(self, recovered: RecoveredLog) -> None:
        """Initialize this log from replay. An unsynced record counts as a write in progress."""
        end = recovered.end
        self.entries = recovered.entries
        self.records = recovered.records
        self.paged_entries = sum([entry[0] is PAGED_OUT for entry in self.entries])
        self.first_index = recovered.first_index if recovered.entries else 0
        self.bytes = sum([len(entry[0]) for entry in recovered.entries])
        for command, index, _ in recovered.entries:
            if command[:1] == CONFIGURATION:
                self.configurations.on_appended(index, command)
            elif command[:1] == SKIP:
                self.skips[index] = decode_skip(command)
        self.term = end.term
        self.voted_for = end.vote
        self._snapshot_index = end.snapshot
        self.last_index = self._writing_index = end.last
        self.durable_index = recovered.durable_index
        self.inherited_index = end.last
        self.vote_durable = self._has_current_vote(self.durable)
        self._writing = recovered.unsynced
        self._in_wal = recovered.unsynced is None
        self._bytes_through_snapshot = self.bytes_through(end.snapshot)
        self._count_backlog()

    def _load_snapshot(self, names: list[str]) -> None:
        self._snapshots.delete_unreferenced(names, self._snapshot_index)
        if not self._snapshot_index:
            return
        self.stored_snapshot, self._snapshot_bytes = self._snapshots.load(self._snapshot_index)
        header = self.stored_snapshot.header
        self._load_configuration(header)
        self.entries[:0] = [header.previous, header.last]
        self.first_index = header.index - 1
        self.bytes += len(header.command) + 1
        self.last_index = self.first_index + len(self.entries) - 1

    # -- the log in memory

    @property
    def memory(self) -> int:
        resident_entries = len(self.entries) - self.paged_entries
        return self.bytes + ENTRY_OVERHEAD_BYTES * resident_entries + self.records.memory

    @property
    def paged_memory(self) -> int:
        return len(PAGED_OUT) * self.paged_entries + self.records.memory

    def memory_after(self, index: int) -> int:
        if not self.paged_entries:
            return super().memory_after(index)
        # Nearly all entries before ``index`` are paged out.
        share_before = max(0, index - 1 - self.first_index) / len(self.entries)
        return self.memory - int(share_before * self.paged_memory)

    def vote(self, term: int, candidate: str | None) -> None:
        super().vote(term, candidate)
        self.vote_durable = False
        self._wal.request_write(self)

    def append(self, command: bytes, term: int) -> int:
        index = super().append(command, term)
        self.backlog += len(command)
        self._wal.request_write(self)
        return index

    def truncate(self, index: int) -> None:
        super().truncate(index)
        self._writing_index = min(self._writing_index, self.last_index)
        self._next_unapplied_to_page = min(self._next_unapplied_to_page, index)
        self._count_backlog()
        self._wal.request_write(self)

    def trim(self, applied: int, keep_bytes: int, pinned: int | None) -> bool:
        """Trim the log like ``Log.trim``, but keep entries that are not yet durable."""
        return super().trim(min(applied, self.durable_index), keep_bytes, pinned)

    def _drop_before(self, index: int) -> None:
        super()._drop_before(index)
        self.records.trim(index)

    def install(self, header: SnapshotHeader) -> None:
        super().install(header)
        self.records.trim(header.index)
        self._bytes_through_snapshot = self.records.total_bytes
        self._next_unapplied_to_page = 0
        self.durable_index = self._writing_index = self.backlog = 0
        self._snapshot_index = header.index
        self._wal.request_write(self)

    # -- paging

    def bytes_through(self, index: int) -> int:
        return self.records.bytes_through(index)

    def page_out(self, applied: int, end: int) -> None:
        end = min(end, self.durable_index + 1)
        start = max(self._next_applied_to_page, self.first_index + 1)
        if self.paged_index <= self.first_index:
            start = max(start, self._snapshot_index + 1)  # earlier segments may have been released
        # ``drop_paged`` must keep the same entries as ``trim``.
        applied_end = min(end, applied - 1, self.durable_index - 1)
        applied_indexes = range(start, applied_end)[:MAX_TRIM_ENTRIES]
        if applied_indexes:
            self._replace_commands(applied_indexes)
            self.paged_index = applied_indexes[-1]
            self._next_applied_to_page = applied_indexes.stop
        start = max(self._next_unapplied_to_page, self.records.page_end(applied + 1) or end)
        unapplied_indexes = range(start, end)[:MAX_TRIM_ENTRIES]
        if unapplied_indexes:
            mark("unapplied log entries paged out")
            self._replace_commands(unapplied_indexes)
            self._next_unapplied_to_page = unapplied_indexes.stop

    def _replace_commands(self, indexes: range) -> None:
        entries = self.entries
        for position in range(indexes.start - self.first_index, indexes.stop - self.first_index):
            command, _, term = entries[position]
            if command[:1] == COMMAND and command is not PAGED_OUT:
                entries[position] = placeholder(term)
                self.bytes += len(PAGED_OUT) - len(command)
                self.paged_entries += 1

    async def read(self, index: int) -> list[Entry]:
        term = self.term_at(index)

        def is_needed() -> bool:
            # Otherwise, the segment may have been recycled.
            is_current = index > self.first_index and self.term_at(index) == term
            return is_current and self.is_paged_out(index) and not self._closed

        async with self._wal.read_lock:
            if not is_needed():
                return []
            page = self.records.page_at(index)
            try:
                found = await self._wal.read_page(page)
            except OSError, CorruptDataError:
                if is_needed():
                    self._wal.retire(page.segment)
                    raise
        if not is_needed():
            return []
        mark("log entries read back from the WAL")
        entries: list[Entry] = []
        for entry in found:
            # Index and term identify an entry (Raft section 5.3), so this skips replaced ones.
            if entry[1] == index + len(entries) and entry[2] == self.term_at(entry[1]):
                entries.append(entry)
        assert entries, "the page must contain the requested entry"
        return entries

    # -- WAL interface (``LoggedGroup``)

    @property
    def released_index(self) -> int:
        if self.paged_index > self.first_index:
            return min(self.durable.snapshot, self.first_index)
        return self.durable.snapshot

    @property
    def disk_writable(self) -> bool:
        return self._wal.disk_writable

    @property
    def wal_too_large(self) -> bool:
        return self._wal.replay_bytes > WAL_SLACK * self._wal.max_history_bytes

    @property
    def _safe_index(self) -> int:
        """Highest index that needs no WAL write, because it is durable or covered by a snapshot."""
        return max(self.durable_index, self._snapshot_index)

    def _has_current_vote(self, record: LogRecord) -> bool:
        return record.term == self.term and record.vote == self.voted_for

    def _count_backlog(self) -> None:
        self.backlog = 0
        if self.durable_index < self.last_index:
            for entry in self.entries_after(self._safe_index):
                self.backlog += len(entry[0])

    def next_record(self, max_bytes: int) -> LogRecord:
        prev_index = self._safe_index
        if self._rewrite_entries:
            self._rewrite_entries = False
            if self._is_resident_after(self._snapshot_index):
                # Put all entries in one record, so that the log on disk is complete at all times.
                prev_index = self._snapshot_index
                max_bytes = sys.maxsize
        entries = self.entries_after(prev_index)
        while len(entries) > 1 and log_bytes(entries) > max_bytes:
            del entries[(len(entries) + 1) // 2 :]
        return self._make_record(prev_index, entries)

    def _is_resident_after(self, index: int) -> bool:
        if self.first_index > index + 1:
            return False
        return not any(entry[0] is PAGED_OUT for entry in self.entries_after(index))

    def next_urgent_record(self) -> LogRecord | None:
        """Return a minimal record that lets the group elect a leader on a full disk, or None.

        It has only the term, the vote and leading no-ops. A term may thus reach the disk before
        earlier entries, which is safe because they have not been acknowledged.
        """
        prev_index = self._safe_index
        entries: list[Entry] = []
        for entry in self.entries_after(prev_index):
            if len(entry[0]) > 1:
                break
            entries.append(entry)
        if not entries and self.vote_durable and self._snapshot_index == self.durable.snapshot:
            return None
        return self._make_record(prev_index, entries)

    def _make_record(self, prev_index: int, entries: list[Entry]) -> LogRecord:
        record = LogRecord(
            self.group, self.term, self.voted_for, self._snapshot_index, prev_index, entries
        )
        self._writing = record
        self._writing_index = record.last
        if self._writing_index < self.last_index:
            self._wal.request_write(self)
        return record

    def on_written(self, record: LogRecord) -> None:
        is_new_snapshot = record.snapshot != self.durable.snapshot
        self.durable = record.end
        self.vote_durable = self._has_current_vote(record)
        if record is self._writing:
            self._writing = None
            self._in_wal = True
            self.durable_index = max(self.durable_index, self._writing_index)
        self._count_backlog()
        if self._snapshots.storing and self._bytes_since_snapshot > 1.5 * self.snapshot_after_bytes:
            self._runtime.background.hurry()
        if is_new_snapshot:
            self._snapshot_requested = False
            self.applying_s = 0.0
            self._snapshots.delete_before(self.durable.snapshot)

    # -- snapshots

    @property
    def _bytes_since_snapshot(self) -> int:
        return self.records.total_bytes - self._bytes_through_snapshot

    @property
    def snapshot_after_bytes(self) -> int:
        return max(SNAPSHOT_AFTER_BYTES, 2 * self._snapshot_bytes)

    @property
    def snapshot_space(self) -> int:
        return max(0, self.snapshot_after_bytes // 2 - self._snapshots.extra_bytes)

    @property
    def snapshot_due(self) -> bool:
        growth = self._bytes_since_snapshot
        if (entries := self.last_index - self._snapshot_index) > SNAPSHOT_AFTER_ENTRIES:
            growth += entries * ENTRY_REPLAY_BYTES
        requested = self._snapshot_requested or self.applying_s > SNAPSHOT_AFTER_S
        if growth <= SNAPSHOT_AFTER_BYTES // 4 and not requested:
            return False
        if self._snapshots.storing or self._snapshot_index > self.durable.snapshot:
            return False
        now = self._runtime.now()
        threshold = self.snapshot_after_bytes
        if now - self._stored_at >= SNAPSHOT_INTERVAL_S:
            threshold = max(SNAPSHOT_AFTER_BYTES // 4, 2 * self._snapshot_bytes)
        loading_s = self._snapshot_bytes / SNAPSHOT_LOAD_BYTES_PER_S
        slow_replay = self.applying_s > max(SNAPSHOT_AFTER_S, loading_s)
        due = growth > threshold or slow_replay or self._snapshot_requested
        return due and now >= self._retry_store_at

    def defers_snapshot(self, applied: int, committed: int) -> bool:
        """Defer a snapshot during a replay, and until it would cover half of the committed log.

        A replay would have to wait for the memory that the snapshot retains. A snapshot that covers
        less would be followed by another at once.
        """
        if applied < min(committed, self.inherited_index):
            return True
        covered = self.bytes_through(applied) - self._bytes_through_snapshot
        return self.bytes_between(applied, committed) > max(0, covered)

    @property
    def storing_snapshot(self) -> bool:
        return bool(self._snapshots.storing)

    def has_snapshot_of(self, index: int) -> bool:
        # ``durable`` may still describe a discarded log.
        return index <= min(self.durable.snapshot, self._snapshot_index)

    def request_snapshot(self) -> None:
        self._snapshot_requested = True

    async def store_snapshot(
        self, header: SnapshotHeader, chunks: Iterable[bytes] | AsyncIterable[bytes]
    ) -> bool:
        """Write a snapshot durably. Return False on failure or if the log was closed meanwhile."""
        if self._closed or header.index in self._snapshots.storing:
            return False
        if self._replaces_old_log and not self._in_wal:
            # ``durable`` still names a deleted snapshot of the old log. The leader retries.
            return False
        if header.index in (self._snapshot_index, self.durable.snapshot):
            # An identical snapshot with this index exists. Leave its file untouched, because
            # recovery needs it.
            return True
        covered_bytes = self.bytes_through(header.index)  # the log may be trimmed meanwhile
        try:
            if buggify("snapshot not stored"):
                raise OSError("fault injected by the simulator")
            self._snapshot_bytes = await self._snapshots.store(header, chunks)
        except EOFError:
            return False
        except (OSError, MemoryError) as error:
            reason = str(error) or repr(error)
            _log.error("failed to store snapshot", error=reason, index=header.index)
            self._retry_store_at = self._runtime.now() + STORE_RETRY_S
            return False
        self._stored_at = self._runtime.now()
        self._bytes_through_snapshot = covered_bytes
        return not self._closed

    def delete_unused_snapshot(self, index: int) -> None:
        # The WAL may still reference an older snapshot. ``on_written`` deletes those.
        if index > self._snapshot_index and not self._closed:
            self._snapshots.delete(index)

    def drop_unread(self, header: SnapshotHeader) -> None:
        if self.paged_entries and header.index > self.first_index:
            self._drop_before(header.index - 1)
            self.page_in([header.last])

    def compact(self, snapshot_index: int) -> None:
        mark("log compaction started")
        if snapshot_index > self.durable_index:
            # The entries in between will never be written.
            self._next_applied_to_page = max(self._next_applied_to_page, snapshot_index + 1)
        if snapshot_index > self._snapshot_index:
            self._snapshot_index = snapshot_index
            self._wal.request_write(self)
        elif self._snapshot_requested and snapshot_index == self._snapshot_index:
            # No newer snapshot is possible, because the later entries are not committed yet.
            # Rewrite them at the end of the WAL so that the old segments can be deleted.
            self._snapshot_requested = False
            self._rewrite_entries = True
            self._wal.request_write(self)
        else:
            # A newer snapshot from the leader was installed in the meantime.
            self._snapshots.delete_before(self.durable.snapshot)

    def close(self) -> None:
        """Stop submitting records to the WAL. A write in progress is not interrupted."""
        self._closed = True
        self.on_durable = lambda: None
        self._wal.cancel_write(self)
