"""The recent key changes of one Raft group, in log order.

A place in the history is a ``LogPosition``: the index and term of a log entry. Two logs that
contain the same position are identical up to it (Raft paper, Figure 3). An index alone would be
ambiguous, because a group reuses indexes after a forced recovery or a restart without data. It
never reuses a term (see ``raft.recovery``).
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import Final

import msgspec

from raftcache.cluster.messages import ChangeRecord, LogPosition

RECORD_BYTES: Final = 144
"""Memory overhead of a ``ChangeRecord``, in addition to its encoded keys and versions."""

Versions = dict[bytes, int]
"""The keys that one log entry changed, each with its new version, or 0 if it was removed."""

encode_versions: Final = msgspec.msgpack.Encoder().encode
decode_versions: Final = msgspec.msgpack.Decoder(Versions).decode
_INDEX: Final = attrgetter("index")


class ChangeHistory:
    """The changes of all log entries after ``start``, up to and including ``end``.

    An entry has a record only if it changed keys or is the first of its term.
    """

    def __init__(self, start: LogPosition) -> None:
        self.start = self.end = start
        self.bytes = 0
        """Memory used by the records."""
        self._records: list[ChangeRecord] = []

    def term_at(self, index: int) -> int | None:
        """Return the term of the log entry at ``index``, or None if it is outside the history."""
        if not self.start.index <= index <= self.end.index:
            return None
        count = bisect_right(self._records, index, key=_INDEX)
        return self._records[count - 1].term if count else self.start.term

    def __contains__(self, position: LogPosition) -> bool:
        return self.term_at(position.index) == position.term

    def append(self, record: ChangeRecord) -> None:
        """Extend the history to ``record``.

        Any entries between ``end`` and ``record`` must be of the term of ``end``, and must not have
        changed any key.
        """
        if record.versions or record.cleared or record.term != self.end.term:
            self._records.append(record)
            self.bytes += RECORD_BYTES + len(record.versions)
        self.end = LogPosition(record.index, record.term)

    def page(self, after: int, max_bytes: int) -> list[ChangeRecord]:
        """Return the records that follow the log index ``after``, which must be in the history.

        The page ends with the record that reaches ``max_bytes``, or else with a record at ``end``.
        It is empty only if ``after`` is the index of ``end``.
        """
        records, end = self._records, self.end
        first = stop = bisect_right(records, after, key=_INDEX)
        while stop < len(records) and max_bytes > 0:
            max_bytes -= RECORD_BYTES + len(records[stop].versions)
            stop += 1
        page = records[first:stop]
        if stop == len(records) and (page[-1].index if page else after) < end.index:
            page.append(ChangeRecord(end.index, end.term))
        return page

    def trim(self, max_bytes: int) -> None:
        """Discard the oldest records if the history uses more than ``max_bytes``."""
        if self.bytes <= max_bytes:
            return
        count = 0
        # Deleting from the front of a list moves all other items, so delete many at a time.
        while self.bytes > max_bytes - max_bytes // 64:
            self.bytes -= RECORD_BYTES + len(self._records[count].versions)
            count += 1
        last = self._records[count - 1]
        self.start = LogPosition(last.index, last.term)
        del self._records[:count]
