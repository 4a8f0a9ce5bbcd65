"""The format on disk: names of files, blocks in a segment, records in a block.

A segment is a series of blocks ``magic number:u32 length:u32 crc32:u32 payload``. The checksum also
covers the segment's number, the block's number and its offset. So only a block that was written to
this place of this segment is accepted: no remains of an older file, and no copied block.

A client can guess places, and store a value that consists of blocks for them. So the checksum
begins with a *seed*, a random number of the data directory that no client knows, and the number in
the header is combined with it (XOR), so that few forged headers cost a checksum. The seed is 0 in
snapshots and state files, where nothing searches for blocks.

A payload is MessagePack: a ``Record`` for each group that had something to write.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec
import structlog

from raftcache.raft.log_entries import CorruptJournalError, Entry
from raftcache.runtime.buggify import mark
from raftcache.runtime.checksums import crc32

_log: Final = structlog.get_logger()


class NumberedFiles:
    """Files called ``PREFIX-NUMBER``, with at least ``digits`` digits.

    Operators, editors and backups leave other files in the same directory. Only names in exactly
    this form count. Others are reported at the start and left alone."""

    def __init__(self, prefix: str, digits: int) -> None:
        self._prefix = f"{prefix}-"
        self._digits = digits

    def name(self, number: int) -> str:
        """The name of the file with this number."""
        return f"{self._prefix}{number:0{self._digits}d}"

    def numbers(self, names: Iterable[str]) -> list[int]:
        """The numbers of those ``names`` that have one."""
        return [number for name in names if (number := self._number(name)) is not None]

    def _number(self, name: str) -> int | None:
        digits = name.removeprefix(self._prefix)
        if not (digits.isascii() and digits.isdigit()):
            return None
        number = int(digits)
        return number if self.name(number) == name else None

    def report_others(self, directory: str, names: Iterable[str], known: Iterable[str]) -> None:
        """Log which of the files in ``directory`` are neither numbered nor ``known``."""
        others = [name for name in names if self._number(name) is None and name not in known]
        if others:
            _log.warning(
                "files that are none of this node's are left alone",
                directory=directory,
                files=others[:10],
                count=len(others),
            )


SEGMENTS: Final = NumberedFiles("journal", digits=10)
SNAPSHOTS: Final = NumberedFiles("snapshot", digits=20)
"""Numbered by the index of the last entry that the snapshot covers."""


# -- records


class Record(msgspec.Struct, array_like=True, gc=False):
    """A change of one group's log, in the manner of AppendEntries: after the entry at index
    ``previous`` the log consists of ``entries``, whatever followed before.

    ``term`` and ``vote`` are the current ones. ``snapshot`` is the index of the newest durable
    snapshot, 0 when there is none; entries up to there are no longer needed. After a snapshot from
    the leader, ``previous`` may be an index that this log never had."""

    group: int
    term: int
    vote: str | None
    snapshot: int
    previous: int
    entries: list[Entry]

    @property
    def last(self) -> int:
        """Index of the last entry of the log after this record."""
        return self.previous + len(self.entries)

    @property
    def end(self) -> Record:
        """This record without its entries. It only says where the log ends."""
        return Record(self.group, self.term, self.vote, self.snapshot, self.last, [])


class SegmentStart(msgspec.Struct, array_like=True):
    """The end of the log before a segment, in its first block. So older segments can be deleted.

    The log before ends in segment ``previous`` (0: there is none), after ``blocks`` blocks, at byte
    ``end``. Anything after that, and any segment in between, comes from failed writes. ``groups``
    has a record without entries for every group."""

    previous: int
    blocks: int
    end: int
    groups: list[Record]


class Payload(msgspec.Struct, array_like=True):
    """The content of a block. Only the first block of a segment has a ``start``."""

    records: list[Record]
    start: SegmentStart | None = None


ENTRY_BYTES: Final = 12
"""About how many bytes an entry takes in addition to its command."""


def log_bytes(entries: Sequence[Entry]) -> int:
    """About how many bytes ``entries`` take in the log."""
    return sum([len(entry[0]) for entry in entries]) + ENTRY_BYTES * len(entries)


encode_payload: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Payload).decode


def decode_payload(path: str, payload: bytes | memoryview) -> Payload:
    """Decode the content of an intact block of the file ``path``. Raises ``CorruptJournalError``
    when this release cannot have written it."""
    try:
        return _decode(payload)
    except msgspec.MsgspecError as error:
        raise CorruptJournalError(f"{path}: unreadable record: {error}") from None


# -- blocks


MAGIC: Final = b"\xc5RC1"
"""The first bytes of every block; the last one is the format version. They help to find the next
block after a damaged one."""
_HEADER: Final = struct.Struct("<4sIII")
HEADER_BYTES: Final = _HEADER.size
_PLACE: Final = struct.Struct("<IIII")


def _crc(segment: int, at: int, number: int, payload: bytes | memoryview, seed: int) -> int:
    return crc32(payload, crc32(_PLACE.pack(segment, at, number, len(payload)), seed))


def encode_block(segment: int, at: int, number: int, payload: bytes, seed: int = 0) -> bytes:
    """The ``number``-th block of ``segment``, to be written at byte ``at``."""
    crc = _crc(segment, at, number, payload, seed)
    return _HEADER.pack(MAGIC, number ^ seed, len(payload), crc) + payload


def read_block(data: bytes, at: int, segment: int, seed: int = 0) -> tuple[int, memoryview] | None:
    """(number, payload) of the block that begins at byte ``at``; ``None`` when there is none or it
    is damaged."""
    if at + HEADER_BYTES > len(data):
        return None
    magic, number, length, crc = _HEADER.unpack_from(data, at)
    number ^= seed
    possible = number * HEADER_BYTES <= at and 0 < length <= len(data) - at - HEADER_BYTES
    if magic != MAGIC or not possible:
        return None
    payload = memoryview(data)[at + HEADER_BYTES : at + HEADER_BYTES + length]
    if _crc(segment, at, number, payload, seed) != crc:
        mark("journal-checksums")
        return None
    return number, payload


def block_begins(data: bytes, at: int, number: int, seed: int) -> bool:
    """Whether the data at byte ``at`` look like the beginning of the ``number``-th block."""
    return data[at : at + 8] == MAGIC + (number ^ seed).to_bytes(4, "little")


def read_blocks(data: bytes, segment: int, seed: int = 0) -> Iterator[tuple[memoryview, int]]:
    """(payload, end offset) of every intact block from the start, up to the first damaged one."""
    at = expected = 0
    while (block := read_block(data, at, segment, seed)) is not None and block[0] == expected:
        at += HEADER_BYTES + len(block[1])
        expected += 1
        yield block[1], at


def good_block_after(data: bytes, start: int, segment: int, number: int, seed: int) -> bool:
    """Whether an intact block with a higher number than ``number`` follows the damaged one at byte
    ``start``. The length of the damaged one may be wrong too, so every place with the magic bytes
    is tried."""
    at = data.find(MAGIC, start + 1)
    while at >= 0:
        block = read_block(data, at, segment, seed)
        if block is not None and block[0] > number:
            return True
        at = data.find(MAGIC, at + 1)
    return False
