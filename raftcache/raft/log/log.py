"""Raft's persistent state (figure 2): the log, current term and vote of one replica.

``Log`` keeps everything in memory and reports it as durable immediately, which is correct for a
diskless cluster. ``storage.group_log`` extends it with a write-ahead log.
"""

from collections.abc import AsyncIterable, Callable, Iterable
from operator import itemgetter
from typing import Final

from raftcache.native import core
from raftcache.raft.log.apply_record import ApplyRecord
from raftcache.raft.log.configuration import ConfigurationTracker, decode_configuration
from raftcache.raft.log.log_entries import (
    CONFIGURATION,
    PAGED_OUT,
    SKIP,
    Entry,
    Skip,
    SnapshotHeader,
    StoredSnapshot,
    decode_skip,
)

ENTRY_OVERHEAD_BYTES: Final = 176
"""Memory of an entry beyond its command: a tuple, two integers, a ``bytes`` header, a list slot."""
MAX_TRIM_ENTRIES: Final = 16384
MAX_TRIM_BYTES: Final = 16 * 1024 * 1024
"""Limits on what one step frees, because a log can be gigabytes long."""
MAX_DROP_ENTRIES: Final = 131_072
"""The same for paged-out entries. Dropping this many takes about 3 ms."""
_CONFIGURATION: Final = CONFIGURATION[0]
_SKIP: Final = SKIP[0]
_command_of: Final = itemgetter(0)


def free_step(entries: list[Entry]) -> bool:
    """Free some entries that no longer belong to a log, and return whether any remain."""
    size = 0
    remaining = max(0, len(entries) - MAX_TRIM_ENTRIES)
    while size < MAX_TRIM_BYTES and len(entries) > remaining:
        size += len(entries.pop()[0])
    return bool(entries)


class Log:
    """In-memory Raft log."""

    def __init__(self) -> None:
        self.term = 0
        self.voted_for: str | None = None
        self.entries: list[Entry] = []
        self.first_index = 0
        """Index of the oldest entry in memory, which has always been applied."""
        self.last_index = 0
        self.bytes = 0
        """Total size of the commands in ``entries``, in bytes."""
        self.paged_entries = 0
        """Number of ``entries`` that are a ``placeholder``."""
        self.paged_index = 0
        """Index of the last entry that was paged out after it had been applied."""
        self.configurations = ConfigurationTracker()
        self.skips: dict[int, Skip] = {}
        """The ``Skip`` entries in the log, by their own index."""
        self.apply_record = ApplyRecord()
        self.durable_index = 0
        """Highest index that would survive a crash."""
        self.inherited_index = 0
        """Entries up to here may have been acknowledged before a restart or by a lost replica."""
        self.vote_durable = True
        """Whether the current term and vote would survive a crash."""
        self.backlog = 0
        """Bytes of appended commands that are not yet durable."""
        self.on_durable: Callable[[], None] = lambda: None
        """Callback invoked when ``durable_index`` or ``vote_durable`` advances."""
        self.may_have_lost_state = True
        """Whether this replica started without data or from an old copy of its data."""
        self.on_disk = False
        self.stored_snapshot: StoredSnapshot | None = None
        """The snapshot found at startup, until the state machine has been restored from it."""
        self.applying_s = 0.0
        """CPU time spent applying since the last stored snapshot, which estimates replay time."""

    def vote(self, term: int, candidate: str | None) -> None:
        self.term = term
        self.voted_for = candidate

    # -- entries

    def entry_at(self, index: int) -> Entry | None:
        """Return the entry at ``index``, which may be a ``placeholder``."""
        position = index - self.first_index
        return self.entries[position] if 0 <= position < len(self.entries) else None

    @property
    def memory(self) -> int:
        """Memory that the entries use, in bytes."""
        return self.bytes + ENTRY_OVERHEAD_BYTES * len(self.entries)

    @property
    def paged_memory(self) -> int:
        """The part of ``memory`` that remains if all entries are paged out."""
        return 0

    def memory_after(self, index: int) -> int:
        """Estimate the part of ``memory`` for the entries from ``index - 1`` onward."""
        return self.memory // len(self.entries) * (self.last_index - index + 2)

    def entries_after(self, index: int) -> list[Entry]:
        """Return the entries after ``index``, some of which may be ``PAGED_OUT``.

        The entry at ``index`` must still be in the log.
        """
        return self.entries[index + 1 - self.first_index :]

    def term_at(self, index: int) -> int | None:
        position = index - self.first_index
        return self.entries[position][2] if 0 <= position < len(self.entries) else None

    @property
    def last_term(self) -> int:
        return self.entries[-1][2]

    def append(self, command: bytes, term: int) -> int:
        """Append an entry and return its index."""
        self.last_index = index = self.last_index + 1
        if not self.on_disk:
            self.durable_index = index
        if not self.entries:
            self.first_index = index
        # While trimming balances appending, no collection runs, and the next would visit them all.
        self.entries.append(core.untracked((command, index, term)))
        self.bytes += len(command)
        if command[0] == _CONFIGURATION:
            self.configurations.on_appended(index, command)
        elif command[0] == _SKIP:
            self.skips[index] = decode_skip(command)
        return index

    def truncate(self, index: int) -> None:
        """Remove the entry at ``index`` and all later entries."""
        self._remove(slice(index - self.first_index, None))
        self.last_index = min(self.last_index, index - 1)
        self.durable_index = min(self.durable_index, self.last_index)
        self.inherited_index = min(self.inherited_index, self.last_index)
        self.configurations.on_truncated(index)
        self.skips = {
            skip_index: skip for skip_index, skip in self.skips.items() if skip_index < index
        }

    def _remove(self, positions: slice) -> None:
        commands = [*map(_command_of, self.entries[positions])]
        self.bytes -= sum(map(len, commands))
        if self.paged_entries:
            self.paged_entries -= commands.count(PAGED_OUT)
        del self.entries[positions]

    def _drop_before(self, index: int) -> None:
        self._remove(slice(index - self.first_index))
        self.first_index = index

    def trim(self, applied: int, keep_bytes: int, pinned: int | None) -> bool:
        """Drop the oldest entries, by one step toward ``keep_bytes`` of commands.

        Entries from ``applied - 1`` onward are kept, as are those from ``pinned - 1`` onward, which
        a follower needs next. Return whether the step was full, so that another may follow.
        """
        limit = applied - 1 if pinned is None else min(applied, pinned) - 1
        entries = self.entries
        max_count = min(limit - self.first_index, MAX_TRIM_ENTRIES)
        excess = min(self.bytes - keep_bytes, MAX_TRIM_BYTES)
        count = size = 0
        while size < excess and count < max_count:
            size += len(entries[count][0])
            count += 1
        if count:
            self._drop_before(self.first_index + count)
        return count == MAX_TRIM_ENTRIES or size >= MAX_TRIM_BYTES

    # -- paging (an in-memory log keeps all commands in memory)

    def is_paged_out(self, index: int) -> bool:
        entry = self.entry_at(index)
        return entry is not None and entry[0] is PAGED_OUT

    def bytes_through(self, index: int) -> int:
        """Return a running total of the bytes on disk up to ``index``. Use only differences."""
        return 0

    def bytes_between(self, start: int, end: int) -> int:
        """Return the size on disk of the entries after ``start``, up to ``end``."""
        return self.bytes_through(end) - self.bytes_through(start)

    def page_out(self, applied: int, end: int) -> None:
        """Page out the entries before ``end``, by one step, except those around ``applied``."""

    async def read(self, index: int) -> list[Entry]:
        """Read some consecutive entries from ``index`` onward, without changing the log.

        The result is empty if the entry at ``index`` is no longer paged out.

        Raises:
            CorruptDataError: The data on disk is damaged.
            OSError: The disk cannot be read.
        """
        return []

    def page_in(self, entries: list[Entry]) -> None:
        """Put the ``entries`` that ``read`` has just returned back into the log."""
        for entry in entries:
            position = entry[1] - self.first_index
            if self.entries[position][0] is PAGED_OUT:
                self.entries[position] = entry
                self.bytes += len(entry[0]) - len(PAGED_OUT)
                self.paged_entries -= 1

    def drop_paged(self, index: int) -> None:
        """Drop the entries before ``index``, by one step, but none after ``paged_index``."""
        index = min(index, self.paged_index + 1, self.first_index + MAX_DROP_ENTRIES)
        if index > self.first_index:
            self._drop_before(index)

    # -- snapshots (an in-memory log stores none)

    def install(self, header: SnapshotHeader) -> None:
        """Replace all entries with a snapshot from the leader. Call ``store_snapshot`` first."""
        self.entries = [header.previous, header.last]
        self.first_index = header.index - 1
        self.last_index = header.index
        self.durable_index = header.index
        self.inherited_index = 0
        self.bytes = len(header.previous[0]) + len(header.command)
        self.paged_entries = self.paged_index = 0
        self.skips = {}
        self.configurations.on_truncated(0)
        self._load_configuration(header)

    def _load_configuration(self, header: SnapshotHeader) -> None:
        self.configurations.on_committed(decode_configuration(header.configuration))

    @property
    def snapshot_due(self) -> bool:
        """Whether the log has grown enough to be compacted into a snapshot."""
        return False

    def defers_snapshot(self, applied: int, committed: int) -> bool:
        """Return whether a snapshot should wait until more committed entries are applied."""
        return False

    def has_snapshot_of(self, index: int) -> bool:
        """Return whether a restart would not replay the entry at ``index``."""
        return True

    def request_snapshot(self) -> None:
        """Request a snapshot regardless of the log size. Does nothing without a disk."""

    async def store_snapshot(
        self, header: SnapshotHeader, chunks: Iterable[bytes] | AsyncIterable[bytes]
    ) -> bool:
        """Write a snapshot to disk. Return False on failure.

        ``chunks`` can cancel the write by raising ``EOFError``. It is not read if the snapshot is
        already on disk.
        """
        return True

    def delete_unused_snapshot(self, index: int) -> None:
        """Delete the stored snapshot at ``index``, unless it is the log's current snapshot."""

    def drop_unread(self, header: SnapshotHeader) -> None:
        """Drop the ``PAGED_OUT`` entries that a repair has skipped, before ``compact``."""

    def compact(self, snapshot_index: int) -> None:
        """Compact the log up to a stored snapshot. 0 means that none could be taken yet."""

    # -- disk state (no-ops for an in-memory log)

    @property
    def disk_writable(self) -> bool:
        """Whether new entries can be persisted, that is, the disk is neither full nor failing."""
        return True

    @property
    def wal_too_large(self) -> bool:
        """Whether the node's snapshots have fallen behind its WAL."""
        return False

    def begin_recovery(self) -> bool:
        """Persist that this replica has lost votes or entries. Return False if the write fails."""
        return True

    def end_recovery(self) -> bool:
        """Persist the end of recovery and the configuration. If False, retry later."""
        return True

    def store_configuration(self) -> None:
        """Persist the committed configuration outside recovery. Failures are only logged."""

    def close(self) -> None:
        """Stop writing the log to disk."""
