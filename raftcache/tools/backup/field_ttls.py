"""Conversion of the pages of builds that had hash field TTLs, which predate release 0.1."""

import time
from typing import Annotated, Final

import msgspec

from raftcache.cache.engine import records
from raftcache.cache.engine.records import CollectionRecord, HashRecord, Record


class _DatedHashRecord(CollectionRecord, tag="hash"):
    """Fields of a hash, each with its value and its expiration time, or 0."""

    rows: list[tuple[bytes, bytes, int]]
    volatile: bool = False


type _Record = (
    records.StringRecord
    | records.ListRecord
    | records.SetRecord
    | records.SortedSetRecord
    | records.StreamRecord
    | _DatedHashRecord
)
_decode_page: Final = msgspec.msgpack.Decoder(
    Annotated[list[_Record], msgspec.Meta(max_length=records.MAX_ROWS)]
).decode


class FieldTtlRemover:
    """Drops the hash fields that have expired, and the TTLs of the others."""

    def __init__(self) -> None:
        self._now_ms = time.time() * 1000
        self._kept_rows = 0
        self.lost_ttls = 0
        """Number of fields that were kept without their TTL."""

    def convert(self, page: bytes) -> tuple[bytes, int] | None:
        """Return the next page in today's format and its original number of keys, if it is one."""
        try:
            found = _decode_page(page)
        except msgspec.MsgspecError, RecursionError:
            return None
        converted: list[Record] = []
        for record in found:
            if not isinstance(record, _DatedHashRecord):
                converted.append(record)
            elif (remaining := self._convert_hash(record)).rows:
                converted.append(remaining)
        keys = sum(isinstance(each, records.StringRecord) or not each.before for each in found)
        return records.encode_page(converted), keys

    def _convert_hash(self, record: _DatedHashRecord) -> HashRecord:
        live = [row for row in record.rows if not 0 < row[2] <= self._now_ms]
        self.lost_ttls += sum(expires_ms > 0 for _, _, expires_ms in live)
        before = self._kept_rows if record.before else 0
        self._kept_rows = before + len(live)
        rows = [(field, value) for field, value, _ in live]
        return HashRecord(record.key, record.expires_ms, record.size, before, rows)
