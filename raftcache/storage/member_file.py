"""``MemberFile``: the file ``members``, in which a node keeps the cluster's id and the incarnations
of all nodes (``raft.transport.identity``).

The file is created whole, with its full size and a first version, and is then written in place. So
a node can start, and record its new incarnation, even if the disk is full. Versions are written to
the two halves of the file in turn: after a torn write, the other half still has the version before.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from typing import Final

import msgspec
import structlog

from raftcache.raft.log_entries import WHAT_TO_DO, CorruptJournalError
from raftcache.raft.transport.identity import Remembered
from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.checksums import crc32
from raftcache.runtime.effects import Runtime

HALF_BYTES: Final = 32 * 1024
"""Enough for 400 members with the longest ids."""
RETRY_S: Final = 1.0
"""Pause after a failed write."""

MAGIC: Final = b"\xc5RM1"
"""The first bytes of each half; the last one is the format version."""
_CHECKSUM: Final = struct.Struct("<I")
"""CRC-32 of everything after it."""
_HEADER: Final = struct.Struct("<II")
"""The version, which rises with every write, and the length of the content that follows."""
_log = structlog.get_logger()


class MemberFile:
    """Opens the file in ``directory``, or creates it. Raises ``OSError``, or
    ``CorruptJournalError`` when both halves are damaged."""

    def __init__(self, runtime: Runtime, directory: str) -> None:
        self._runtime = runtime
        path, disk = f"{directory}/members", runtime.disk
        self.remembered = Remembered()
        """The newest content, on disk or about to be written."""
        self._version = 0
        """The last version that is durable."""
        if "members" not in disk.list(directory):
            first, offset = self._next()
            disk.replace(path, (bytes(offset) + first).ljust(2 * HALF_BYTES, b"\0"))
        data = disk.read(path)
        self._read(path, data)
        self._file = disk.open(path)
        # An earlier process may have left this version in the page cache only. Write it again:
        # after a failed fdatasync, another one would not be enough.
        newest = self._version % 2 * HALF_BYTES
        self._file.write(data[newest : newest + HALF_BYTES], newest)
        self._file.sync()
        self.durable = self.remembered
        """The newest content that is on disk."""
        self._writing = self._closed = False
        self._waiting: list[Callable[[], None]] = []

    def _read(self, path: str, data: bytes) -> None:
        for half in (data[:HALF_BYTES], data[HALF_BYTES:]):
            if len(half) < HALF_BYTES:
                break
            if not half.startswith(MAGIC):
                continue
            (checksum,) = _CHECKSUM.unpack_from(half, len(MAGIC))
            rest = half[len(MAGIC) + _CHECKSUM.size :]
            version, length = _HEADER.unpack_from(rest)
            rest = rest[: _HEADER.size + length]
            if version > self._version and crc32(rest) == checksum:
                self.remembered = msgspec.msgpack.decode(rest[_HEADER.size :], type=Remembered)
                self._version = version
        if not self._version:
            raise CorruptJournalError(f"{path}: damaged; {WHAT_TO_DO}")

    def _next(self) -> tuple[bytes, int]:
        """The bytes of the next version, and the offset at which to write them: the half that does
        not have the last durable version."""
        version = self._version + 1
        content = msgspec.msgpack.encode(self.remembered)
        rest = _HEADER.pack(version, len(content)) + content
        return MAGIC + _CHECKSUM.pack(crc32(rest)) + rest, version % 2 * HALF_BYTES

    def write(self, remembered: Remembered) -> None:
        """Write ``remembered``. It is durable when this returns. Raises ``OSError``."""
        self.remembered = remembered
        self._file.write(*self._next())
        self._file.sync()
        self._version += 1
        self.durable = remembered

    def write_soon(self, remembered: Remembered) -> None:
        """Write ``remembered`` in another thread, and repeat that until it succeeds."""
        self.remembered = remembered
        if not self._writing and not self._closed:
            self._writing = True
            self._write()

    def when_durable(self, then: Callable[[], None]) -> None:
        """Call ``then`` as soon as all that was to be written is on disk."""
        if self.durable is self.remembered:
            then()
        else:
            self._waiting.append(then)

    def _write(self) -> None:
        writing = self.remembered
        written = self._runtime.write_durably(self._file, *self._next())

        def ended(future: asyncio.Future[None]) -> None:
            error = future.exception()
            if error is None:
                self._version += 1
                self.durable = writing
            if self._closed:
                self._file.close()
            elif error is not None:
                _log.error("members not written, will be repeated", error=str(error))
                self._runtime.call_later(RETRY_S, self._write_again)
            elif writing is not self.remembered or buggify("members written again"):
                self._write()
            else:
                self._writing = False
            if self.durable is self.remembered and not self._closed:
                waiting, self._waiting = self._waiting, []
                for_each(waiting, lambda then: then())

        written.add_done_callback(ended)

    def _write_again(self) -> None:
        if self._closed:
            self._file.close()
        else:
            self._write()

    def close(self) -> None:
        """Start no further write, and close the file when the present one has ended."""
        self._closed = True
        if not self._writing:
            self._file.close()
