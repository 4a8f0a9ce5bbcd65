"""Log entries whose commands stay on disk after a restart, until they are needed.

The WAL can be twice as large as the cached data, and a replica cannot apply it before a leader has
reported the commit index. Replay therefore keeps only the first few megabytes of commands in
memory. The other entries hold ``PAGED_OUT`` instead, and ``PagedRecords`` locates their records.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right

from raftcache.raft.log.log_entries import (
    COMMAND,
    CORRUPTION_REMEDY,
    PAGED_OUT,
    CorruptDataError,
    Entry,
)
from raftcache.runtime.checksums import crc32
from raftcache.runtime.disk import Disk
from raftcache.storage.format import LogRecord, decode_record
from raftcache.storage.segments import segment_path

RESIDENT_BYTES = 8 * 1024 * 1024
"""Size of the replayed WAL beyond which the commands of log entries stay on disk until needed."""
MIN_RECORD_BYTES = 128
"""Leaving a smaller record on disk would not save memory."""
_FIELDS = 4


class PagedRecords:
    """The WAL locations of one group's paged-out records, in log order."""

    def __init__(self) -> None:
        self._first_indexes = array("Q")
        self._locations = array("I")
        """Segment number, offset, size and checksum of each record."""
        self.last_index = 0
        """Index of the last log entry whose command was left on disk."""

    def page_out(self, record: LogRecord, encoded: memoryview, segment: int, offset: int) -> None:
        """Replace the commands in ``record``, stored as ``encoded``, with ``PAGED_OUT``."""
        if not record.entries or len(encoded) < MIN_RECORD_BYTES:
            return
        superseded = bisect_left(self._first_indexes, record.prev_index + 1)
        del self._first_indexes[superseded:], self._locations[_FIELDS * superseded :]
        self.last_index = record.last
        self._first_indexes.append(record.prev_index + 1)
        self._locations.extend((segment, offset, len(encoded), crc32(encoded)))
        record.entries = [
            (PAGED_OUT if command[:1] == COMMAND else command, index, term)
            for command, index, term in record.entries
        ]

    def read(self, disk: Disk, directory: str, index: int) -> list[Entry]:
        """Return the entries of the paged-out record that contains ``index``.

        Raises:
            CorruptDataError: The record has changed since it was replayed.
            OSError: The segment in ``directory`` cannot be read.
        """
        start = _FIELDS * (bisect_right(self._first_indexes, index) - 1)
        segment, offset, size, checksum = self._locations[start : start + _FIELDS]
        path = segment_path(directory, segment)
        encoded = disk.read(path, offset, size)
        if crc32(encoded) != checksum:
            raise CorruptDataError(
                f"{path}: corrupt record at offset {offset}; {CORRUPTION_REMEDY}"
            )
        return decode_record(encoded).entries
