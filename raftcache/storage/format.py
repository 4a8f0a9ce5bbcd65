"""On-disk format: file names, blocks within a WAL segment, and records within a block.

A segment is a sequence of blocks of the form ``magic number:u32 length:u32 crc32:u32 payload``. The
checksum also covers the segment number, block number and offset. A block is therefore valid only at
the position where it was written, which rules out remnants of a recycled file and copied blocks.

After a corrupt block, replay scans the segment for later intact blocks. A client could guess
offsets and store a value that contains forged blocks for that scan to find. The checksum is
therefore initialized with a *seed*, a random per-directory number that clients do not know. The
block number in the header is XORed with the seed, so the scan rejects most forged headers without
computing a checksum. The seed is 0 in snapshots and state files, which are never scanned for
blocks.

A payload is MessagePack and contains one ``LogRecord`` for each group that had changes.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Final

import msgspec
import structlog

from raftcache.raft.log.log_entries import CorruptDataError, Entry
from raftcache.runtime.buggify import mark
from raftcache.runtime.checksums import crc32

_log: Final = structlog.get_logger()


class NumberedFiles:
    """Files named ``PREFIX-NUMBER``. Other names are logged at startup and then ignored."""

    def __init__(self, prefix: str, digits: int) -> None:
        self._prefix = f"{prefix}-"
        self._digits = digits

    def name(self, number: int) -> str:
        return f"{self._prefix}{number:0{self._digits}d}"

    def numbers(self, names: Iterable[str]) -> list[int]:
        return [number for name in names if (number := self._number(name)) is not None]

    def _number(self, name: str) -> int | None:
        digits = name.removeprefix(self._prefix)
        if not (digits.isascii() and digits.isdigit()):
            return None
        number = int(digits)
        return number if self.name(number) == name else None

    def log_unrecognized(self, directory: str, names: Iterable[str], known: Iterable[str]) -> None:
        unrecognized = [name for name in names if self._number(name) is None and name not in known]
        if unrecognized:
            _log.warning(
                "ignoring unrecognized files",
                directory=directory,
                files=unrecognized[:10],
                count=len(unrecognized),
            )


SEGMENTS: Final = NumberedFiles("journal", digits=10)
SNAPSHOTS: Final = NumberedFiles("snapshot", digits=20)
"""Snapshot files, numbered by the index of the last entry that they cover."""


# -- records


class LogRecord(msgspec.Struct, array_like=True, gc=False):
    """One change to one group's log, with the current term and vote.

    Attributes:
        snapshot: Index of the newest durable snapshot, or 0.
        prev_index: ``entries`` replace everything after this index. After a snapshot from the
            leader, it may be beyond the previous end of the log.
    """

    group: int
    term: int
    vote: str | None
    snapshot: int
    prev_index: int
    entries: list[Entry]

    @property
    def last(self) -> int:
        """Index of the group's last log entry once this record has been applied."""
        return self.prev_index + len(self.entries)

    @property
    def end(self) -> LogRecord:
        """The state of the log after this record, as a record without entries."""
        return LogRecord(self.group, self.term, self.vote, self.snapshot, self.last, [])


class SegmentStart(msgspec.Struct, array_like=True):
    """Header of a WAL segment, which lets replay start there.

    Data after the recorded end of ``previous``, and any segment in between, is from failed writes.

    Attributes:
        previous: Number of the preceding segment, or 0 if there is none.
        blocks: Number of valid blocks in that segment.
        end: Offset at which those blocks end.
        groups: The ``LogRecord.end`` of each group at that point.
    """

    previous: int
    blocks: int
    end: int
    groups: list[LogRecord]


class BlockPayload(msgspec.Struct, array_like=True):
    """The content of a WAL block. ``start`` is set only in the first block of a segment."""

    records: list[LogRecord]
    start: SegmentStart | None = None


ENTRY_BYTES: Final = 12
"""Approximate per-entry overhead in bytes, excluding the command."""
_command_of: Final = itemgetter(0)


def log_bytes(entries: Sequence[Entry]) -> int:
    """Return the approximate size of ``entries`` in the WAL, in bytes."""
    return sum(map(len, map(_command_of, entries))) + ENTRY_BYTES * len(entries)


encode_payload: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(BlockPayload).decode


def decode_payload(path: str, payload: bytes | memoryview) -> BlockPayload:
    """Decode an intact block's payload. Raises ``CorruptDataError`` for an unknown format."""
    try:
        return _decode(payload)
    except msgspec.MsgspecError as error:
        raise CorruptDataError(f"{path}: unreadable record: {error}") from None


class _EncodedPayload(msgspec.Struct, array_like=True):
    records: list[msgspec.Raw]


_split: Final = msgspec.msgpack.Decoder(_EncodedPayload).decode
decode_record: Final = msgspec.msgpack.Decoder(LogRecord).decode


def encoded_records(payload: memoryview) -> tuple[int, list[msgspec.Raw]]:
    """Return the offset of the first record in a valid block payload, and all encoded records."""
    records = _split(payload).records
    # Two array headers precede them. That of an array with 16 or more items has 3 bytes.
    return (2 if len(records) < 16 else 4), records


# -- blocks


MAGIC: Final = b"\xc5RC1"
"""First bytes of every block. The last byte is the format version."""
_HEADER: Final = struct.Struct("<4sIII")
HEADER_BYTES: Final = _HEADER.size
_POSITION: Final = struct.Struct("<IIII")


def _crc(segment: int, offset: int, number: int, payload: bytes | memoryview, seed: int) -> int:
    return crc32(payload, crc32(_POSITION.pack(segment, offset, number, len(payload)), seed))


def encode_block(segment: int, offset: int, number: int, payload: bytes, seed: int = 0) -> bytes:
    """Encode block ``number`` of ``segment``, to be written at ``offset``."""
    crc = _crc(segment, offset, number, payload, seed)
    return _HEADER.pack(MAGIC, number ^ seed, len(payload), crc) + payload


def block_bytes(header: bytes) -> int:
    """Return the unverified block size from ``header``, or 0 if the header is incomplete."""
    return HEADER_BYTES + _HEADER.unpack_from(header)[2] if len(header) >= HEADER_BYTES else 0


def read_block(
    data: bytes, offset: int, segment: int, seed: int = 0
) -> tuple[int, memoryview] | None:
    """Return (number, payload) of the block at ``offset``, or None if it is absent or corrupt."""
    if offset + HEADER_BYTES > len(data):
        return None
    magic, number, length, crc = _HEADER.unpack_from(data, offset)
    number ^= seed
    plausible = number * HEADER_BYTES <= offset and 0 < length <= len(data) - offset - HEADER_BYTES
    if magic != MAGIC or not plausible:
        return None
    payload = memoryview(data)[offset + HEADER_BYTES : offset + HEADER_BYTES + length]
    if _crc(segment, offset, number, payload, seed) != crc:
        mark("WAL block failed its checksum")
        return None
    return number, payload


def looks_like_block(data: bytes, offset: int, number: int, seed: int) -> bool:
    """Return whether block ``number`` seems to start at ``offset``, ignoring the checksum."""
    return data[offset : offset + 8] == MAGIC + (number ^ seed).to_bytes(4, "little")


def read_blocks(data: bytes, segment: int, seed: int = 0) -> Iterator[tuple[memoryview, int]]:
    """Yield (payload, end offset) for each block, stopping at the first corrupt one."""
    offset = expected = 0
    while (block := read_block(data, offset, segment, seed)) is not None and block[0] == expected:
        offset += HEADER_BYTES + len(block[1])
        expected += 1
        yield block[1], offset


def has_intact_block_after(data: bytes, start: int, segment: int, number: int, seed: int) -> bool:
    """Scan for an intact block above ``number``, after the corrupt one at offset ``start``.

    The corrupt block's length cannot be trusted, so every occurrence of ``MAGIC`` is tried.
    """
    offset = data.find(MAGIC, start + 1)
    while offset >= 0:
        block = read_block(data, offset, segment, seed)
        if block is not None and block[0] > number:
            return True
        offset = data.find(MAGIC, offset + 1)
    return False
