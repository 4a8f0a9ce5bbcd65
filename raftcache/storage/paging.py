"""The locations of a group's records in the WAL, from which paged-out entries are read back.

A *paged-out* entry keeps only its term in memory (see ``log_entries.placeholder``). A restart pages
out most of the WAL, which can be twice as large as the cached data, because a replica cannot apply
it before a leader has reported the commit index. A running replica pages out the entries that it
keeps for a lagging replica, or cannot apply soon (see ``raft.compaction.log_trimming``).
"""

from array import array
from bisect import bisect_left, bisect_right
from typing import Final, NamedTuple

import msgspec

from raftcache.raft.log.log_entries import CorruptDataError, Entry
from raftcache.runtime.checksums import crc32
from raftcache.storage.format import LogRecord, decode_record

RESIDENT_BYTES = 8 * 1024 * 1024
"""Size of the replayed WAL beyond which the commands of log entries stay on disk until needed."""
PAGE_BYTES = 512 * 1024
PAGE_RECORDS: Final = 512
"""Limits on a page, which is decoded in about 1 ms. A single record may be larger."""
_FIELDS: Final = 4
_RECORD_MEMORY: Final = 32


class Location(NamedTuple):
    """The position of a record in the WAL."""

    segment: int
    offset: int
    size: int
    checksum: int

    @property
    def end(self) -> int:
        return self.offset + self.size


class Page(NamedTuple):
    """Consecutive records of one group, which one read of one segment returns."""

    segment: int
    offset: int
    size: int
    records: list[Location]

    def decode(self, path: str, data: bytes) -> list[Entry]:
        """Return the entries in ``data``, including any that a later record has replaced.

        Raises:
            CorruptDataError: A record has changed since it was written.
        """
        entries: list[Entry] = []
        view = memoryview(data)
        for _, offset, size, checksum in self.records:
            start = offset - self.offset
            encoded = view[start : start + size]
            if crc32(encoded) != checksum:
                raise CorruptDataError(f"{path}: corrupt record at offset {offset}")
            entries += decode_record(encoded).entries
        return entries


class RecordIndex:
    """The WAL locations of one group's records, in log order."""

    def __init__(self) -> None:
        self._first_indexes = array("Q")
        self._bytes_before = array("Q")
        """For each record, the value of ``total_bytes`` before it was added."""
        self._locations = array("I")
        """The fields of each record's ``Location``."""
        self.total_bytes = 0
        """Size of all records that were ever added."""

    @property
    def memory(self) -> int:
        return _RECORD_MEMORY * len(self._first_indexes)

    def add(self, record: LogRecord, encoded: msgspec.Raw, segment: int, offset: int) -> None:
        """Add ``record``, which has entries, and forget the records that it replaces."""
        first_index = record.prev_index + 1
        if self._first_indexes and first_index <= self._first_indexes[-1]:
            self._delete(bisect_left(self._first_indexes, first_index), len(self._first_indexes))
        self._first_indexes.append(first_index)
        self._bytes_before.append(self.total_bytes)
        size = len(encoded)
        self._locations.extend((segment, offset, size, crc32(encoded)))
        self.total_bytes += size

    def trim(self, first_index: int) -> None:
        """Forget the records before ``first_index``, once there are enough to move the rest."""
        count = self._position(first_index)
        if count >= len(self._first_indexes) // 8:
            self._delete(0, count)

    def _delete(self, start: int, end: int) -> None:
        del self._first_indexes[start:end]
        del self._bytes_before[start:end]
        del self._locations[_FIELDS * start : _FIELDS * end]

    def _position(self, index: int) -> int:
        return max(0, bisect_right(self._first_indexes, index) - 1)

    def _location(self, position: int) -> Location:
        start = _FIELDS * position
        return Location._make(self._locations[start : start + _FIELDS])

    def bytes_through(self, index: int) -> int:
        """Return ``total_bytes`` without the records that begin after ``index``."""
        position = bisect_right(self._first_indexes, index)
        if position == len(self._first_indexes):
            return self.total_bytes
        return self._bytes_before[position]

    def page_at(self, index: int, max_records: int = PAGE_RECORDS) -> Page:
        """Return the page whose first record contains the entry at ``index``."""
        position = self._position(index)
        first = last = self._location(position)
        records = [first]
        for later in range(position + 1, min(position + max_records, len(self._first_indexes))):
            location = self._location(later)
            if location.segment != first.segment or location.end - first.offset > PAGE_BYTES:
                break
            records.append(location)
            last = location
        return Page(first.segment, first.offset, last.end - first.offset, records)

    def page_end(self, index: int) -> int | None:
        """Return the first index that is at least ``PAGE_BYTES`` after ``index``, if any."""
        position = bisect_left(self._bytes_before, self.bytes_through(index) + PAGE_BYTES)
        return self._first_indexes[position] if position < len(self._first_indexes) else None
