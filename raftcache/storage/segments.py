"""Fixed-size, preallocated WAL segment files.

The next segment is zero-filled in a background thread while the current one is written. fdatasync
then does not have to change the file size or allocate space. Median latency in microseconds of a
write with fdatasync on ext4, for 1, 4 and 16 KiB (480 interleaved samples each):

    appending to a file                      112   126   139
    fallocate (unwritten extents)             76   125   133
    zero-filled in advance                    85    84    86
    recycled segment                          83    83    85

Segments are therefore zero-filled in advance (6 ms for 8 MiB) and recycled. While the blocks are
large, a new segment is only reserved with fallocate, because the zeros would double the bytes
written to save about 40 microseconds per block.

Preallocation also detects a full disk before a write fails. ``error`` is set when another segment
cannot be allocated. Accepted entries that do not fit into the last segment then stay in memory,
until space is freed or an election drops them (see ``raft.leadership.election``). The end of that
segment is reserved for the records that groups need to elect a leader.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from itertools import takewhile
from typing import Final

import structlog

from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.disk import DataFile
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import SEGMENTS

SEGMENT_BYTES: Final = 4 * 1024 * 1024
"""Default segment size. A larger block gets a larger segment."""
RESERVE_DIVISOR: Final = 16
"""This fraction (1/N) of the newest segment is reserved for elections on a full disk."""
LARGE_BLOCK_BYTES: Final = 128 * 1024
"""After a block of this size, a new segment is reserved but not zero-filled."""
MAX_REUSABLE: Final = 8
"""Number of old segments that are kept for recycling indefinitely."""
REUSE_WITHIN_S: Final = 30.0
"""Time for which old segments beyond ``MAX_REUSABLE`` are kept for recycling.

Snapshots release many at once. If they were deleted, a busy WAL would zero-fill as much as it logs.
"""
RETRY_S: Final = 0.25
"""Delay before retrying a failed allocation."""

_log = structlog.get_logger()


def segment_path(directory: str, number: int) -> str:
    return f"{directory}/{SEGMENTS.name(number)}"


class Segment:
    """A WAL segment file of ``size`` bytes, whose ``blocks`` end at offset ``end``."""

    __slots__ = ("blocks", "end", "file", "last_index", "number", "path", "size")

    def __init__(self, path: str, number: int, size: int, file: DataFile | None = None) -> None:
        self.path = path
        self.number = number
        self.size = size
        self.file = file
        """The open file, or None if the segment is not writable."""
        self.blocks = 0
        self.end = 0
        self.last_index: dict[int, int] = {}
        """Each group's highest index in this segment, excluding truncated entries."""

    def close(self) -> None:
        if self.file is not None:
            self.file.close()
            self.file = None


def truncate(segments: Iterable[Segment], group: int, index: int) -> None:
    """Keep the truncated entries of ``group`` after ``index`` from retaining ``segments``."""
    for segment in segments:
        if segment.last_index.get(group, 0) > index:
            segment.last_index[group] = index


class Segments:
    """The segment files of a WAL. ``on_change`` is called after every allocation attempt."""

    def __init__(self, runtime: Runtime, directory: str, on_change: Callable[[], None]) -> None:
        self._runtime = runtime
        self._directory = directory
        self._on_change = on_change
        self.retained: list[Segment] = []
        """Segments that hold WAL data and may not be deleted or recycled yet, oldest first."""
        self.current: Segment | None = None
        """The segment to which blocks are being appended, or None if a new one must be started."""
        self.spares: list[Segment] = []
        """Empty segments: usually one, and a larger one if a block does not fit in that."""
        self.next_number = 1
        self._failed_number = 0
        """Number of the latest segment that is allocated again because its first write failed."""
        self.error: BaseException | None = None
        """Why the last allocation has failed, unless one has succeeded since."""
        self.damaged_number = 0
        """Number of the newest segment that could not be read. Those up to it are not recycled."""
        self.segment_bytes = SEGMENT_BYTES
        self.start_bytes = 0
        """Bytes reserved in each new segment for its header (see ``SegmentStart``)."""
        self._last_block_bytes = 0
        self._allocating = False
        self._closed = False
        self._reusable: list[tuple[float, str]] = []
        """Monotonic time of release and path of each segment that awaits reuse, oldest first."""
        self._skipped: list[Segment] = []
        """Spare segments that will not be used and have yet to be deleted, oldest first."""

    # -- allocation

    def ensure_spare(self) -> None:
        """Start allocating a spare, unless one has at least the default size."""
        if not self.spares or self.spares[-1].size < self.segment_bytes:
            self.prepare()

    def prepare(self, block_bytes: int = 0) -> None:
        """Start allocating a spare that fits ``block_bytes``, if necessary."""
        if self._allocating or self._closed:
            return
        min_size = (block_bytes + self.start_bytes) * RESERVE_DIVISOR // (RESERVE_DIVISOR - 1) + 1
        size = max(self.segment_bytes, _round_up_to_page(min_size))
        if any(spare.size >= size for spare in self.spares):
            return
        self._allocating = True
        number = self.next_number
        disk = self._runtime.disk
        path = segment_path(self._directory, number)

        def on_allocated(future: asyncio.Future[DataFile]) -> None:
            error = future.exception()
            if error is None:
                self._allocating = False
                self._add_spare(Segment(path, number, size, future.result()))
            elif not self._closed:
                if self.error is None:
                    _log.error("failed to allocate WAL segment", error=str(error), file=path)
                self.error = error.with_traceback(None)
                self._runtime.call_later(RETRY_S, self._retry_prepare, block_bytes)
            if not self._closed:
                self._on_change()

        if self._reusable and size == self.segment_bytes:
            _, old = self._reusable.pop()
            allocating = self._runtime.in_thread(lambda: disk.rename(old, path))
        else:
            zeros = max(block_bytes, self._last_block_bytes) < LARGE_BLOCK_BYTES
            has_failed_block = number == self._failed_number

            def allocate() -> DataFile:
                if has_failed_block:
                    # Unsynced zeros would hide that block from a restart, although a power failure
                    # could still bring it back.
                    disk.replace(path, b"")
                return disk.allocate(path, size, write_zeros=zeros)

            allocating = self._runtime.in_thread(allocate)
        allocating.add_done_callback(on_allocated)

    def _retry_prepare(self, block_bytes: int) -> None:
        self._allocating = False
        self.prepare(block_bytes)

    def _add_spare(self, segment: Segment) -> None:
        if self._closed:
            segment.close()
            return
        if self.error is not None:
            _log.info(
                "WAL segment allocation succeeded, disk is writable again",
                directory=self._directory,
            )
        self.error = None
        self.spares.append(segment)
        self.next_number = segment.number + 1

    # -- writing

    def find_space(self, block_bytes: int, *, urgent: bool) -> Segment | None:
        """Return a segment with enough space, if any. ``urgent`` blocks may use the reserve."""
        current = self.current
        if current is not None:
            free = current.size - current.end
            if not self.spares and not urgent:
                free -= current.size // RESERVE_DIVISOR
            if block_bytes <= free and not (self.spares and buggify("segment ended early")):
                return current
        for spare in self.spares:
            free = spare.size - self.start_bytes
            if not urgent:
                free -= spare.size // RESERVE_DIVISOR
            if block_bytes <= free:
                return spare
        return None

    def on_written(self, segment: Segment, size: int) -> bool:
        """Record a durable block, and return whether it is the segment's first."""
        segment.blocks += 1
        segment.end += size
        self._last_block_bytes = size
        if segment is self.current:
            return False
        if self.current is not None:
            self.current.close()
        while self.spares[0] is not segment:
            self._skip_spare()  # too small for that block
        self.current = self.spares.pop(0)
        self.retained.append(segment)
        self.prepare()
        return True

    def abandon(self, segment: Segment, block_bytes: int, *, erasable: bool) -> None:
        """Stop using ``segment`` after a failed write, which leaves its on-disk content unknown.

        Earlier segments are closed too. If the failed write was the first block of ``segment`` and
        did reach the disk, its header records where the preceding WAL ends, and replay would ignore
        anything appended to an earlier segment.

        Args:
            block_bytes: Size of the block that failed.
            erasable: False if a previous process may have acknowledged that block at its location.
        """
        segment.close()
        if erasable and self.spares[-1:] == [segment] and not self._allocating:
            # Replace the file, so that repeated failures do not fill the disk.
            self.next_number = self._failed_number = self.spares.pop().number
        while self.spares and self.spares[0].number <= segment.number:
            self._skip_spare()
        if self.current is not None:
            self.current.close()
            self.current = None
        self.prepare(block_bytes)

    def _skip_spare(self) -> None:
        spare = self.spares.pop(0)
        spare.close()
        self._skipped.append(spare)

    def take_skipped(self) -> list[str]:
        """Return the paths of the unused segments that precede the newest retained one.

        They can be deleted. Replay rejects a gap in the numbering after that segment.
        """
        paths = []
        while (
            self._skipped and self.retained and self._skipped[0].number < self.retained[-1].number
        ):
            paths.append(self._skipped.pop(0).path)
        return paths

    # -- old segments

    def covered(self, indexes: Mapping[int, int]) -> list[Segment]:
        """Return the oldest segments that have no entry after its group's index in ``indexes``."""
        return [*takewhile(lambda segment: _is_covered(segment, indexes), self.retained[:-1])]

    def release(self, indexes: Mapping[int, int], *, low_on_space: bool) -> list[str]:
        """Release the ``covered`` segments, and return the paths to delete."""
        released = self.covered(indexes)
        del self.retained[: len(released)]
        paths = []
        for segment in released:
            reusable = segment.size == self.segment_bytes and segment.number > self.damaged_number
            if reusable and not buggify("segment not recycled"):
                # Stale blocks are harmless, because their checksums are invalid under a different
                # segment number.
                self._reusable.append((self._runtime.now(), segment.path))
            else:
                paths.append(segment.path)
        return paths + self._take_surplus(urgent=low_on_space or self.error is not None)

    @property
    def has_surplus(self) -> bool:
        return len(self._reusable) > MAX_REUSABLE

    def _take_surplus(self, *, urgent: bool) -> list[str]:
        """Return the paths of old segments that should be deleted instead of recycled."""
        cutoff = self._runtime.now() - REUSE_WITHIN_S
        paths = []
        while self.has_surplus and (urgent or self._reusable[0][0] <= cutoff):
            paths.append(self._reusable.pop(0)[1])
        return paths

    def obsolete_paths(self, numbers: Iterable[int]) -> list[str]:
        """Return the paths left over from before the restart, given all ``numbers`` on disk."""
        known = {segment.path for segment in self.retained} | {path for _, path in self._reusable}
        newest = self.retained[-1].number
        older = [segment_path(self._directory, n) for n in numbers if n < newest]
        return [path for path in older if path not in known]

    def close(self) -> None:
        self._closed = True
        if self.current is not None:
            self.current.close()
        for spare in self.spares:
            spare.close()


def _is_covered(segment: Segment, indexes: Mapping[int, int]) -> bool:
    covered = [last <= indexes.get(group, 0) for group, last in segment.last_index.items()]
    if any(covered) and not all(covered):
        mark("WAL segment retained for another group")
    return all(covered)


def _round_up_to_page(size: int) -> int:
    return (size + 4095) // 4096 * 4096
