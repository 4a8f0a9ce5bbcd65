"""WAL replay at startup, which rebuilds the log of each group.

The newest segment in use is the last one that starts with an intact block. Each segment records
where the preceding WAL ends. This chain is followed backward from the newest segment and then
replayed forward. It must yield one log per group, with no gap after the group's newest snapshot.

Only the last block can be torn by a crash, because a block is written only after the previous one
is durable. A torn block is discarded. Any other corruption affects acknowledged data and prevents
the node from starting.

The last intact block may be *unsynced*: if the process was killed before fdatasync completed, the
block may exist only in the page cache. It does not count as durable until it has been rewritten at
the same offset (``UnsyncedTail``).
"""

from dataclasses import dataclass, field

import structlog

from raftcache.raft.log.log_entries import (
    COMMAND,
    CORRUPTION_REMEDY,
    CorruptDataError,
    Entry,
    placeholder,
)
from raftcache.runtime.buggify import mark
from raftcache.runtime.disk import Disk
from raftcache.storage import paging
from raftcache.storage.format import (
    HEADER_BYTES,
    BlockPayload,
    LogRecord,
    SegmentStart,
    block_bytes,
    decode_payload,
    encoded_records,
    has_intact_block_after,
    looks_like_block,
    read_block,
    read_blocks,
)
from raftcache.storage.segments import SEGMENT_BYTES, Segment, segment_path, truncate

_log = structlog.get_logger()


@dataclass(slots=True)
class UnsyncedTail:
    """The last intact WAL block, at ``offset`` in ``segment``, which may not be durable."""

    segment: Segment
    offset: int
    block: bytes
    records: list[LogRecord]


@dataclass(slots=True)
class RecoveredLog:
    """The log of one group, as recovered from the WAL."""

    end: LogRecord
    entries: list[Entry] = field(default_factory=list)
    """Entries after the snapshot."""
    records: paging.RecordIndex = field(default_factory=paging.RecordIndex)
    complete_from: int = 0
    """Index just before the first recovered entry. The snapshot must cover it."""
    unsynced: LogRecord | None = None
    """The group's record in the last block, if any."""
    synced_end: LogRecord | None = None
    """``end`` without the ``unsynced`` record, or None if there is no such record."""

    @property
    def first_index(self) -> int:
        return self.end.last - len(self.entries) + 1

    @property
    def durable(self) -> LogRecord:
        return self.end if self.synced_end is None else self.synced_end

    @property
    def durable_index(self) -> int:
        """Highest index that the unsynced record neither adds nor replaces."""
        synced_end = self.synced_end
        unsynced = self.unsynced
        if synced_end is None or unsynced is None:
            return self.end.last
        if unsynced.snapshot == unsynced.prev_index != synced_end.snapshot:
            return 0  # possibly a snapshot from the leader, which replaced the log
        return min(synced_end.last, unsynced.prev_index)

    def apply(self, record: LogRecord, *, resident: bool) -> bool:
        """Apply a record, paged out unless ``resident``. Return False if it leaves a gap."""
        entries = self.entries
        prev_index = record.prev_index
        new_entries = record.entries
        if prev_index > self.end.last:
            if prev_index > record.snapshot:
                return False
            entries.clear()
            self.complete_from = prev_index
        elif prev_index < self.end.last:
            del entries[max(0, prev_index + 1 - self.first_index) :]
            self.complete_from = min(self.complete_from, prev_index)
        if new_entries and (new_entries[0][1], new_entries[-1][1]) != (prev_index + 1, record.last):
            return False
        for entry in new_entries:
            entries.append(entry if resident or entry[0][:1] != COMMAND else placeholder(entry[2]))
        is_new_snapshot = record.snapshot != self.end.snapshot
        self.end = record.end
        if is_new_snapshot:
            del entries[: max(0, record.snapshot + 1 - self.first_index)]
            self.records.trim(record.snapshot)
        return True


@dataclass(slots=True)
class ReplayResult:
    """Result of ``recover``: each group's log, and the WAL segments from oldest to newest."""

    groups: dict[int, RecoveredLog] = field(default_factory=dict)
    segments: list[Segment] = field(default_factory=list)
    unsynced_tail: UnsyncedTail | None = None


def recover(disk: Disk, directory: str, numbers: list[int], seed: int) -> ReplayResult:
    """Replay the segments. Raises ``CorruptDataError`` if one is corrupt or missing."""
    replay = _Replay(disk, directory, seed)
    chain = replay.chain(sorted(numbers, reverse=True))
    for position, (number, _) in enumerate(chain):
        next_start = chain[position + 1][1] if position + 1 < len(chain) else None
        replay.replay_segment(number, next_start)
    return replay.result()


def _follows_snapshots(start: SegmentStart, newest: SegmentStart) -> bool:
    """Return whether the snapshots that ``newest`` lists cover all entries before ``start``."""
    snapshots = {group.group: group.snapshot for group in newest.groups}
    return all(group.last <= snapshots[group.group] for group in start.groups)


class _Replay:
    def __init__(self, disk: Disk, directory: str, seed: int) -> None:
        self._disk = disk
        self._directory = directory
        self._seed = seed
        self._result = ReplayResult()
        self._replayed_bytes = 0

    def _read(self, number: int, size: int = -1) -> bytes:
        return self._disk.read(segment_path(self._directory, number), 0, size)

    def _read_start(self, number: int, data: bytes) -> SegmentStart | None:
        """Return the header of a segment, or None if its first block is not intact."""
        block = read_block(data, 0, number, self._seed)
        if block is None or block[0] != 0:
            return None
        path = segment_path(self._directory, number)
        start = decode_payload(path, block[1]).start
        if start is None:
            raise CorruptDataError(f"{path}: segment header is missing")
        return start

    def chain(self, numbers: list[int]) -> list[tuple[int, SegmentStart]]:
        """Return the segments in use, oldest first, given all segment ``numbers``, newest first."""
        chain: list[tuple[int, SegmentStart]] = []
        unused: int | None = None
        expected: int | None = None
        for number in numbers:
            if expected is not None and number != expected:
                if number < expected:
                    break  # ``expected`` is missing; ``result`` checks whether it is needed
                continue  # a write to this segment failed, and the WAL skipped it
            # A long WAL exceeds the page cache, so avoid reading all of it twice.
            size = block_bytes(self._read(number, HEADER_BYTES))
            head = self._read(number, size if size < SEGMENT_BYTES else -1)  # ``size`` may be wrong
            start = self._read_start(number, head)
            if start is None:
                data = self._read(number)
                if expected is not None or has_intact_block_after(data, 0, number, 0, self._seed):
                    raise self._corrupt(number, 0)
                unused = number  # a spare segment, or its first write was torn
                continue
            if expected is None and unused is not None and unused != number + 1:
                path = segment_path(self._directory, number + 1)
                raise CorruptDataError(f"{path}: missing; {CORRUPTION_REMEDY}")
            chain.append((number, start))
            expected = start.previous
            if expected == 0 or _follows_snapshots(start, chain[0][1]):
                break  # older segments only awaited reuse, or served a lagging replica
        chain.reverse()
        return chain

    def _corrupt(self, number: int, offset: int) -> CorruptDataError:
        mark("corruption detected before end of WAL")
        path = segment_path(self._directory, number)
        return CorruptDataError(
            f"{path}: corrupt block at offset {offset}, before the end of the WAL;"
            f" {CORRUPTION_REMEDY}"
        )

    def replay_segment(self, number: int, next_start: SegmentStart | None) -> None:
        """Replay a segment up to the end that the next header, if there is one, records."""
        data = self._read(number)
        path = segment_path(self._directory, number)
        segment = Segment(path, number, len(data))
        last_payload: memoryview | None = None
        last_offset = 0
        for payload, end in read_blocks(data, number, self._seed):
            if next_start is not None and segment.blocks == next_start.blocks:
                break
            if last_payload is not None:
                self._apply(segment, last_payload, last_offset)
            last_payload = payload
            last_offset = segment.end
            segment.blocks += 1
            segment.end = end
        assert last_payload is not None
        if next_start is None:
            self._replay_tail(segment, data, decode_payload(path, last_payload), last_offset)
        elif (segment.blocks, segment.end) != (next_start.blocks, next_start.end):
            raise self._corrupt(number, segment.end)
        else:
            self._apply(segment, last_payload, last_offset)
        self._result.segments.append(segment)

    def _replay_tail(
        self, segment: Segment, data: bytes, content: BlockPayload, offset: int
    ) -> None:
        """Replay the last intact block as unsynced, and discard a torn block after it."""
        if has_intact_block_after(data, segment.end, segment.number, segment.blocks, self._seed):
            raise self._corrupt(segment.number, segment.end)
        if looks_like_block(data, segment.end, segment.blocks, self._seed):
            _log.warning("discarding torn write at end of WAL", file=segment.path)
        if content.start is not None:
            self._check_start(segment.path, content.start)
        for record in content.records:
            log = self._group(record.group)
            log.synced_end = log.end
            log.unsynced = record
            self._apply_record(segment.path, log, record, resident=True)
        self._result.unsynced_tail = UnsyncedTail(
            segment, offset, data[offset : segment.end], content.records
        )

    def _apply(self, segment: Segment, payload: memoryview, offset: int) -> None:
        """Replay the block at ``offset``, which is not the last one of the WAL."""
        content = decode_payload(segment.path, payload)
        if content.start is not None:
            self._check_start(segment.path, content.start)
        self._replayed_bytes += len(payload)
        resident = self._replayed_bytes <= paging.RESIDENT_BYTES
        start, encodings = encoded_records(payload)
        offset += HEADER_BYTES + start
        for record, encoded in zip(content.records, encodings, strict=True):
            log = self._group(record.group)
            if record.prev_index < log.end.last:
                truncate([*self._result.segments, segment], record.group, record.prev_index)
            self._apply_record(segment.path, log, record, resident=resident)
            if record.entries:
                log.records.add(record, encoded, segment.number, offset)
                segment.last_index[record.group] = record.last
            offset += len(encoded)

    def _group(self, number: int) -> RecoveredLog:
        log = self._result.groups.get(number)
        if log is None:
            log = self._result.groups[number] = RecoveredLog(LogRecord(number, 0, None, 0, 0, []))
        return log

    def _apply_record(
        self, path: str, log: RecoveredLog, record: LogRecord, *, resident: bool
    ) -> None:
        last = log.end.last
        if not log.apply(record, resident=resident):
            raise CorruptDataError(
                f"{path}: entries after index {record.prev_index} of group {record.group} are not"
                f" contiguous with its log, which ends at index {last}; {CORRUPTION_REMEDY}"
            )

    def _check_start(self, path: str, start: SegmentStart) -> None:
        """Check a segment's header against the logs so far, or initialize them from it."""
        groups = self._result.groups
        for end in start.groups:
            log = groups.get(end.group)
            if log is None:
                groups[end.group] = RecoveredLog(end, complete_from=end.last)
            elif log.end != end:
                raise CorruptDataError(
                    f"{path}: not contiguous with the previous segment; {CORRUPTION_REMEDY}"
                )

    def result(self) -> ReplayResult:
        """Return the logs of all groups after the last segment has been replayed."""
        for group, log in self._result.groups.items():
            if log.complete_from > log.end.snapshot:
                raise CorruptDataError(
                    f"{self._result.segments[0].path}: the log of group {group} starts after"
                    f" index {log.complete_from}, and earlier entries are missing;"
                    f" {CORRUPTION_REMEDY}"
                )
        return self._result
