"""The recent key changes of one Raft group, in log order.

A place in the history is a ``LogPosition``. Two logs that contain an entry with the same index and
term are identical up to it (Raft paper, Figure 3). An index alone would be ambiguous, because a
group reuses indexes after a forced recovery or a restart without data.

A group also reuses terms if all its disks are restored from older copies. A position therefore
includes the key version counter, which each leader raises to the current time.
"""

from bisect import bisect_right
from operator import attrgetter
from typing import Final

import msgspec

from raftcache.cache.keyspace.notifications import Event
from raftcache.cluster.messages import ChangeRecord, LogPosition

RECORD_BYTES: Final = 200
"""Memory of a record, in addition to its encoded keys and versions."""

Versions = dict[bytes, int]
"""The keys that one log entry changed, each with its new version, or 0 if it was removed."""
MULTIPLE_VERSIONS: Final = -1
"""Special version value for a key that one log entry changed more than once."""
Events = tuple[str, list[Event]]
"""The group's ``notify_keyspace_events`` flags, and the events of one entry that they enable."""

encode: Final = msgspec.msgpack.Encoder().encode
decode_versions: Final = msgspec.msgpack.Decoder(Versions).decode
decode_events: Final = msgspec.msgpack.Decoder(Events).decode
_INDEX: Final = attrgetter("index")


def _size_of(record: ChangeRecord) -> int:
    return RECORD_BYTES + len(record.versions) + len(record.repeated) + len(record.events or b"")


class ChangeHistory:
    """The key changes in one group's log entries after ``start``, up to and including ``end``.

    An entry has a record only if it changed keys or the version counter, or is the first of its
    term.
    """

    def __init__(self, start: LogPosition) -> None:
        self.start = self.end = start
        self.bytes = 0
        """Memory that the history's records use, in bytes."""
        self._records: list[ChangeRecord] = []

    def position_at(self, index: int) -> LogPosition | None:
        """Return the position at ``index``, or None if it is outside the history."""
        if not self.start.index <= index <= self.end.index:
            return None
        count = bisect_right(self._records, index, key=_INDEX)
        last = self._records[count - 1] if count else self.start
        return LogPosition(index, last.term, last.last_version)

    def __contains__(self, position: LogPosition) -> bool:
        return self.position_at(position.index) == position

    def append(self, record: ChangeRecord) -> None:
        """Extend the history to ``record``.

        Skipped entries must have the term of ``end``, and change no key or version counter.
        """
        is_new = record.term != self.end.term or record.last_version != self.end.last_version
        if record.has_changes or is_new:
            self._records.append(record)
            self.bytes += _size_of(record)
        self.end = record.position

    def page(self, after: int, max_bytes: int) -> list[ChangeRecord]:
        """Return the records that follow the log index ``after``, which must be in the history.

        The list stops once its size reaches ``max_bytes``. Otherwise, its last record is at the end
        of the history. It is empty only if ``after`` is already the last index.
        """
        records = self._records
        end = self.end
        first = stop = bisect_right(records, after, key=_INDEX)
        while stop < len(records) and max_bytes > 0:
            max_bytes -= _size_of(records[stop])
            stop += 1
        page = records[first:stop]
        if stop == len(records) and (page[-1].index if page else after) < end.index:
            page.append(ChangeRecord(end.index, end.term, end.last_version))
        return page

    def trim(self, max_bytes: int) -> None:
        """Discard the oldest records if the history uses more than ``max_bytes``."""
        if self.bytes <= max_bytes:
            return
        count = 0
        # Deleting from the front of a list moves all other items, so delete many at a time.
        while self.bytes > max_bytes - max_bytes // 64:
            self.bytes -= _size_of(self._records[count])
            count += 1
        self.start = self._records[count - 1].position
        del self._records[:count]
