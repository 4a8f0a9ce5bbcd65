"""The write-ahead log (WAL), shared by all Raft groups on a node.

With one log per group, each group would wait for the disk separately. Instead, the pending writes
of all groups go into one block with one fdatasync, as in TiKV's raft-engine. The next block is
written only after the current one is durable, and contains everything that arrived in the meantime
(group commit). Only the last block can therefore be torn by a crash.

For each block, the WAL requests from the groups the entries that are not durable yet. After a
failed write, the next block therefore contains the same entries. That block goes to a new segment,
whose header records where the preceding WAL ends. Rewriting at the same offset would not help,
because after a failed fdatasync the page cache may treat unwritten data as clean. ``disk_writable``
is False until a write succeeds again, and while there is no space for the next segment.

A segment is deleted once snapshots cover all its entries. A group with few writes rarely takes a
snapshot and could keep an old segment from being deleted. The WAL therefore requests a snapshot
from such a group when the segments use more space than one log per group would.

Covered segments stay longer if they hold paged-out entries for a lagging replica. This *history* is
given up, oldest first, when the WAL exceeds ``max_history_bytes``, and entirely when the disk is
low on space.
"""

import asyncio
import contextlib
import errno
import math
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

import msgspec
import structlog

from raftcache.raft.log.log_entries import Entry
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.counters import SECONDS, Histogram
from raftcache.runtime.disk import is_out_of_space
from raftcache.runtime.effects import Runtime
from raftcache.runtime.fatal import aborts_on_error
from raftcache.runtime.fifo_lock import FifoLock
from raftcache.runtime.tick import WRITE
from raftcache.storage.format import (
    HEADER_BYTES,
    SEGMENTS,
    BlockPayload,
    LogRecord,
    SegmentStart,
    encode_block,
    encode_payload,
    encoded_records,
    log_bytes,
)
from raftcache.storage.paging import Page, RecordIndex
from raftcache.storage.replay import RecoveredLog, UnsyncedTail, recover
from raftcache.storage.segments import Segment, Segments, segment_path, truncate

RETRY_S: Final = 0.25
"""Delay before a failed read is retried, or a write after 2 or more consecutive failures."""
CLEANUP_INTERVAL_S: Final = 1.0
"""Interval at which the WAL checks its history, and old segments that await reuse."""
MIN_FREE_SEGMENTS: Final = 16
"""The history must leave disk space for this many segments, and for a snapshot of each group."""
BLOCK_DIVISOR: Final = 4
"""Ratio of the segment size to the maximum block size. A single entry may exceed the maximum."""
_TRANSIENT_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)
_START_BYTES: Final = 320
"""Maximum size of one group's record in a segment header (see ``SegmentStart``)."""

_log = structlog.get_logger()


class LoggedGroup(Protocol):
    """Interface through which the WAL accesses a group. Implemented by ``group_log.GroupLog``."""

    group: int
    records: RecordIndex
    on_durable: Callable[[], None]

    @property
    def durable(self) -> LogRecord:
        """The end of the group's log on disk."""
        ...

    @property
    def snapshot_after_bytes(self) -> int:
        """Log growth that makes this group take a snapshot."""
        ...

    @property
    def snapshot_space(self) -> int:
        """Free disk space that this group needs for its next snapshot, or the rest of it."""
        ...

    @property
    def released_index(self) -> int:
        """The last index that neither a restart nor a lagging replica needs from the WAL."""
        ...

    def drop_paged(self, index: int) -> None:
        """Raise ``released_index`` toward ``index``, which the durable snapshot covers."""
        ...

    def next_record(self, max_bytes: int) -> LogRecord:
        """Return the next unwritten entries: about ``max_bytes`` at most, or a single entry."""
        ...

    def next_urgent_record(self) -> LogRecord | None:
        """Return only what an election needs on a full disk, or None if that is written."""
        ...

    def on_written(self, record: LogRecord) -> None:
        """Handle ``record`` becoming durable."""
        ...

    def request_snapshot(self) -> None:
        """Request a snapshot, so that old segments can be deleted."""
        ...


class _Block(msgspec.Struct):
    """A block that is being written to ``segment``."""

    segment: Segment
    data: bytes
    records: list[LogRecord]


class WriteAheadLog:
    """The WAL in ``directory``. After ``open``, ``register`` every group that it contains."""

    def __init__(self, runtime: Runtime, directory: str, seed: int) -> None:
        self._runtime = runtime
        self._directory = directory
        self.seed = seed
        """Random initial value of the block checksums, so that clients cannot forge blocks."""
        self.segments = Segments(runtime, directory, self._schedule)
        self.max_history_bytes = math.inf
        self.replay_bytes = 0
        """Size of the segments that a restart would read."""
        self.sync_seconds = Histogram(SECONDS)
        """Time to write and sync a block."""
        self.read_lock = FifoLock()
        """Held during ``read_page``, so that reads neither pile up nor occupy all threads."""
        self._recovered: dict[int, RecoveredLog] = {}
        """Recovered logs of groups that have not registered yet."""
        self._unsynced_tail: UnsyncedTail | None = None
        """The last recovered block, until its records are known to be durable."""
        self._groups: dict[int, LoggedGroup] = {}
        self._dirty: dict[LoggedGroup, None] = {}
        """Groups with pending writes, in request order."""
        self._in_flight: _Block | None = None
        self._submitted_at = 0.0
        self._blocked_at: float | None = None
        self._scheduled = self._backing_off = self._closed = self._cleanup_scheduled = False
        self._has_history = False
        self._failures = 0
        """Number of consecutive failed writes."""
        self._write_error: BaseException | None = None
        self._may_have_obsolete = True
        """Whether the previous process may have left obsolete segment files."""

    @classmethod
    def open(cls, runtime: Runtime, directory: str, seed: int = 0) -> WriteAheadLog:
        """Open and replay the WAL.

        Raises:
            CorruptDataError: The WAL is corrupt.
            OSError: The WAL cannot be read.
        """
        log = cls(runtime, directory, seed)
        disk = runtime.disk
        disk.make_directory(directory)
        names = disk.list(directory)
        # A crash can interrupt the replacement of a segment whose first write failed.
        stems = [name.removesuffix(".tmp") for name in names if name.endswith(".tmp")]
        temporary = [f"{SEGMENTS.name(number)}.tmp" for number in SEGMENTS.numbers(stems)]
        for name in temporary:
            with contextlib.suppress(OSError):
                disk.delete(f"{directory}/{name}")
        SEGMENTS.log_unrecognized(directory, names, known=temporary)
        recovered = recover(disk, directory, SEGMENTS.numbers(names), seed)
        log._recovered = recovered.groups
        log.segments.retained = recovered.segments
        if recovered.unsynced_tail is not None:
            log._resume_at(recovered.unsynced_tail)
        log._schedule()
        return log

    def _resume_at(self, tail: UnsyncedTail) -> None:
        """Resume writing in the last segment, starting with a rewrite of its last block."""
        segments = self.segments
        last = tail.segment
        last.file = self._runtime.disk.open(last.path)
        segments.next_number = last.number + 1
        last.blocks -= 1
        last.end = tail.offset
        if last.blocks:
            segments.current = last
        else:
            segments.spares.append(segments.retained.pop())
        self._unsynced_tail = tail

    def register(self, group: LoggedGroup) -> RecoveredLog | None:
        """Register or replace a group, and return its recovered log, if any."""
        if group.group in self._groups:
            self.cancel_write(self._groups[group.group])
        else:
            self.segments.start_bytes += _START_BYTES
        self._groups[group.group] = group
        return self._recovered.pop(group.group, None)

    @property
    def unregistered_groups(self) -> list[int]:
        """Groups recovered from the WAL but not yet registered."""
        return [*self._recovered]

    async def read_page(self, page: Page) -> list[Entry]:
        """Read and decode ``page``. Raises ``OSError`` or ``CorruptDataError``."""
        path = segment_path(self._directory, page.segment)
        while True:
            read = partial(self._runtime.disk.read, path, page.offset, page.size)
            try:
                return page.decode(path, await self._runtime.in_thread(read))
            except OSError as error:
                if error.errno not in _TRANSIENT_ERRORS:
                    raise
            await asyncio.sleep(RETRY_S)

    def retire(self, number: int) -> None:
        """Have an unreadable segment deleted soon, because it would make a restart fail."""
        self.segments.damaged_number = max(self.segments.damaged_number, number)
        for segment in self.segments.retained:
            if segment.number <= number:
                self._request_snapshots(segment)

    # -- writing

    @property
    def disk_writable(self) -> bool:
        """Whether new entries can be persisted, that is, the disk is neither full nor failing."""
        return self.segments.error is None and self._failures == 0

    @property
    def disk_error(self) -> str:
        """Why the disk is not writable, or an empty string if it is, or only lacks space."""
        error = self._write_error if self._failures else self.segments.error
        if error is None or is_out_of_space(error):
            return ""
        return getattr(error, "strerror", None) or type(error).__name__

    def write_age_s(self) -> float:
        """Return the age of the write in progress, including any wait for a segment, or 0."""
        if self._blocked_at is not None and self.disk_writable:
            return self._runtime.now() - self._blocked_at
        return 0.0 if self._in_flight is None else self._runtime.now() - self._submitted_at

    def request_write(self, group: LoggedGroup) -> None:
        self._dirty[group] = None
        self._schedule()

    def cancel_write(self, group: LoggedGroup) -> None:
        self._dirty.pop(group, None)

    def _schedule(self) -> None:
        if self._in_flight is None and not self._scheduled:
            self._scheduled = True
            if buggify("block written late"):
                self._runtime.call_later(0.05, self._write)
            else:
                self._runtime.tick.schedule(WRITE, self._write)

    @aborts_on_error
    def _write(self) -> None:
        try:
            if not (self._closed or self._backing_off):
                self.segments.ensure_spare()
                if self._unsynced_tail is not None:
                    self._rewrite_tail(self._unsynced_tail)
                elif self._dirty:
                    self._write_next()
                else:
                    self._blocked_at = None
        finally:
            # Reset this last, so that a block that does not fit waits for space instead of being
            # retried immediately.
            self._scheduled = False

    def _rewrite_tail(self, tail: UnsyncedTail) -> None:
        """Rewrite the last recovered block, which may exist only in the page cache.

        Writing identical bytes at the same offset is safe. If that fails, the header of the next
        segment excludes the block. The previous process may have acknowledged its records, so the
        first block of that segment must contain all of them.
        """
        if tail.segment.file is not None:
            self._submit(tail.segment, tail.block, tail.records)
            return
        payload = encode_payload(BlockPayload(tail.records, self._segment_start()))
        segment = self.segments.find_space(len(payload) + HEADER_BYTES, urgent=True)
        if segment is None:
            self.segments.prepare(len(payload) + HEADER_BYTES)
        else:
            block = encode_block(segment.number, 0, 0, payload, self.seed)
            self._submit(segment, block, tail.records)

    def _write_next(self) -> None:
        records = self._next_records()
        payload = encode_payload(BlockPayload(records))
        segment = self.segments.find_space(len(payload) + HEADER_BYTES, urgent=False)
        self._blocked_at = (self._blocked_at or self._runtime.now()) if segment is None else None
        if segment is None:
            # The block does not fit until a new segment is allocated. Until then, write only what
            # groups need to elect leaders.
            self.segments.prepare(len(payload) + HEADER_BYTES)
            self._dirty.update(dict.fromkeys([self._groups[record.group] for record in records]))
            urgent = [group.next_urgent_record() for group in list(self._dirty)]
            records = [record for record in urgent if record is not None]
            payload = encode_payload(BlockPayload(records))
            if records:
                segment = self.segments.find_space(len(payload) + HEADER_BYTES, urgent=True)
            if segment is None:
                return
        if segment.blocks == 0:
            payload = encode_payload(BlockPayload(records, self._segment_start()))
        block = encode_block(segment.number, segment.end, segment.blocks, payload, self.seed)
        self._submit(segment, block, records)

    def _next_records(self) -> list[LogRecord]:
        """Fill a block. A group whose entries do not all fit moves to the end of the queue."""
        records: list[LogRecord] = []
        max_bytes = (
            1 if buggify("block of one entry") else self.segments.segment_bytes // BLOCK_DIVISOR
        )
        for group in list(self._dirty):
            if records:
                max_bytes -= log_bytes(records[-1].entries)
                if max_bytes <= 0:
                    break
            del self._dirty[group]
            records.append(group.next_record(max_bytes))
        return records

    def _segment_start(self) -> SegmentStart:
        """Build the header for the next segment."""
        retained = self.segments.retained
        number, blocks, end = (
            (retained[-1].number, retained[-1].blocks, retained[-1].end) if retained else (0, 0, 0)
        )
        return SegmentStart(number, blocks, end, [g.durable for g in self._groups.values()])

    def _submit(self, segment: Segment, block: bytes, records: list[LogRecord]) -> None:
        assert segment.file is not None
        self._in_flight = _Block(segment, block, records)
        self._submitted_at = self._runtime.now()
        write_future = self._runtime.write_durably(segment.file, block, segment.end)
        write_future.add_done_callback(self._on_written)

    @aborts_on_error
    def _on_written(self, future: asyncio.Future[None]) -> None:
        block, self._in_flight = self._in_flight, None
        assert block is not None
        error = future.exception()
        self.sync_seconds.observe(self._runtime.now() - self._submitted_at)
        if self._closed:
            self.segments.close()
        elif error is not None:
            self._on_failure(block, error)
        else:
            self._on_success(block)

    def _on_success(self, block: _Block) -> None:
        self._failures = 0
        self._unsynced_tail = None
        segments = self.segments
        segment = block.segment
        # Do not count this block yet, because replay must succeed without the last block.
        if skipped := segments.take_skipped():
            self._delete(skipped)
        offset, encodings = encoded_records(memoryview(block.data)[HEADER_BYTES:])
        offset += segment.end + HEADER_BYTES
        is_first = segments.on_written(segment, len(block.data))
        release = self._may_have_obsolete or (is_first and self._has_history)
        for record, encoded in zip(block.records, encodings, strict=True):
            group = self._groups[record.group]
            before = group.durable
            if record.prev_index < before.last:
                truncate(segments.retained, record.group, record.prev_index)
                release = True
            if record.entries:
                segment.last_index[record.group] = record.last
                group.records.add(record, encoded, segment.number, offset)
            offset += len(encoded)
            if record.snapshot != before.snapshot:
                release = True
            group.on_written(record)
            if buggify("snapshot requested"):
                group.request_snapshot()
        if release:
            self._release()
        if is_first or release:
            uncovered = segments.retained[len(self._covered_by_snapshots()) :]
            self.replay_bytes = sum([segment.size for segment in uncovered])
            if is_first:
                self._unpin_oldest(uncovered)
        # Run callbacks last, because one group's callback may inspect another group.
        for record in block.records:
            self._groups[record.group].on_durable()
        if self._dirty:
            self._schedule()

    def _on_failure(self, block: _Block, error: BaseException) -> None:
        """Handle a failed write by scheduling the same entries for an empty segment."""
        _log.error("WAL write failed, retrying", error=str(error))
        is_tail = self._unsynced_tail is not None and self._unsynced_tail.segment is block.segment
        self.segments.abandon(block.segment, len(block.data), erasable=not is_tail)
        for record in block.records:
            self.request_write(self._groups[record.group])
        self._failures += 1
        self._write_error = error.with_traceback(None)
        if self._failures > 1:
            self._backing_off = True
            self._runtime.call_later(RETRY_S, self._end_backoff)
        else:
            self._schedule()

    def _end_backoff(self) -> None:
        self._backing_off = False
        self._schedule()

    # -- old segments

    def _covered_by_snapshots(self) -> list[Segment]:
        return self.segments.covered({n: g.durable.snapshot for n, g in self._groups.items()})

    def _release(self) -> None:
        """Recycle or delete the segments that no group needs."""
        segments = self.segments
        disk = self._runtime.disk
        groups = self._groups
        low_on_space = False
        if any(group.released_index < group.durable.snapshot for group in groups.values()):
            low_on_space = self._is_low_on_space()
            if low_on_space and self._covered_by_snapshots():
                _log.warning("low disk space: dropping log entries kept for lagging replicas")
            self._limit_history(0 if low_on_space else self.max_history_bytes)
        indexes = {number: group.released_index for number, group in groups.items()}
        paths = segments.release(indexes, low_on_space=low_on_space)
        self._has_history = bool(self._covered_by_snapshots())
        if self._may_have_obsolete:
            self._may_have_obsolete = False
            with contextlib.suppress(OSError):
                paths += segments.obsolete_paths(SEGMENTS.numbers(disk.list(self._directory)))
        self._delete(paths)

    def _limit_history(self, max_bytes: float) -> None:
        """Have the groups drop the oldest history beyond ``max_bytes``, and any that is damaged."""
        total_bytes = sum([segment.size for segment in self.segments.retained])
        last_indexes: dict[int, int] = {}
        for segment in self._covered_by_snapshots():
            if total_bytes <= max_bytes and segment.number > self.segments.damaged_number:
                break
            mark("WAL history given up")
            last_indexes |= segment.last_index
            total_bytes -= segment.size
        for number, group in self._groups.items():
            group.drop_paged(last_indexes.get(number, 0))

    def _is_low_on_space(self) -> bool:
        snapshot_bytes = sum([group.snapshot_space for group in self._groups.values()])
        needed = snapshot_bytes + MIN_FREE_SEGMENTS * self.segments.segment_bytes
        try:
            return (
                self.segments.error is not None
                or self._runtime.disk.available_bytes(self._directory) < needed
            )
        except OSError:
            return True

    def _delete(self, paths: list[str]) -> None:
        """Delete segment files, and schedule a check of the old segments that remain."""

        def delete_all() -> None:
            for path in paths:
                self._runtime.disk.delete(path)

        if paths:  # failures are ignored, because leftover files are harmless
            self._runtime.in_thread(delete_all).add_done_callback(lambda done: done.exception())
        if (self.segments.has_surplus or self._has_history) and not self._cleanup_scheduled:
            self._cleanup_scheduled = True
            self._runtime.call_later(CLEANUP_INTERVAL_S, self._clean_up)

    @aborts_on_error
    def _clean_up(self) -> None:
        self._cleanup_scheduled = False
        if not self._closed:
            self._release()

    def _unpin_oldest(self, uncovered: list[Segment]) -> None:
        """If a restart would read too much, request the snapshots that cover its first segment."""
        limit = sum([group.snapshot_after_bytes for group in self._groups.values()])
        if len(uncovered) > 2 and self.replay_bytes > limit:
            self._request_snapshots(uncovered[0])

    def _request_snapshots(self, segment: Segment) -> None:
        for number, last in segment.last_index.items():
            if last > self._groups[number].durable.snapshot:
                self._groups[number].request_snapshot()

    def close(self) -> None:
        """Stop writing, and close the files once any write in progress has finished."""
        self._closed = True
        if self._in_flight is None:
            self.segments.close()
