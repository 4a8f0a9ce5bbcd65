"""The ``members`` file, which stores a node's ``MembershipState``.

The file is created atomically at its full size and then updated in place, so a node can record its
new incarnation even if the disk is full. Writes alternate between the two halves, with increasing
version numbers. After a torn write, the other half still has the previous version.
"""

import asyncio
import struct
from collections.abc import Callable
from typing import Final

import msgspec
import structlog

from raftcache.raft.log.log_entries import CORRUPTION_REMEDY, CorruptDataError
from raftcache.raft.transport.identity import MembershipState
from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.checksums import crc32
from raftcache.runtime.effects import Runtime

HALF_BYTES: Final = 32 * 1024
"""Size of each half of the ``members`` file, enough for 400 members with maximum-length IDs."""
RETRY_S: Final = 1.0

MAGIC: Final = b"\xc5RM1"
"""First bytes of each half of the ``members`` file. The last byte is the format version."""
_CHECKSUM: Final = struct.Struct("<I")
"""CRC-32 of the header and content."""
_HEADER: Final = struct.Struct("<II")
"""Version number and content length."""
_log = structlog.get_logger()


def decode_members(path: str, data: bytes) -> tuple[int, MembershipState]:
    """Return the newest intact version and its content, or raise ``CorruptDataError``."""
    newest = 0
    content = b""
    for half in (data[:HALF_BYTES], data[HALF_BYTES:]):
        if len(half) < HALF_BYTES or not half.startswith(MAGIC):
            continue
        (checksum,) = _CHECKSUM.unpack_from(half, len(MAGIC))
        rest = half[len(MAGIC) + _CHECKSUM.size :]
        version, length = _HEADER.unpack_from(rest)
        rest = rest[: _HEADER.size + length]
        if version > newest and crc32(rest) == checksum:
            newest = version
            content = rest[_HEADER.size :]
    if not newest:
        raise CorruptDataError(f"{path}: corrupt; {CORRUPTION_REMEDY}")
    return newest, msgspec.msgpack.decode(content, type=MembershipState)


class MemberFile:
    """The ``members`` file in ``directory``, which is created if necessary.

    Raises:
        CorruptDataError: Both halves of the file are corrupt.
        OSError: The file cannot be read or written.
    """

    def __init__(self, runtime: Runtime, directory: str) -> None:
        self._runtime = runtime
        path = f"{directory}/members"
        disk = runtime.disk
        self.state = MembershipState()
        """Latest cluster membership state, which may not be durable yet."""
        self._version = 0
        """Version of the last durable write."""
        if "members" not in disk.list(directory):
            first, offset = self._encode_next()
            disk.replace(path, (bytes(offset) + first).ljust(2 * HALF_BYTES, b"\0"))
        data = disk.read(path)
        self._version, self.state = decode_members(path, data)
        self._file = disk.open(path)
        # The previous process may have left this version only in the page cache. Rewrite it,
        # because repeating a failed fdatasync would not be sufficient.
        newest = self._version % 2 * HALF_BYTES
        self._file.write(data[newest : newest + HALF_BYTES], newest)
        self._file.sync()
        self.durable = self.state
        self._writing = self._closed = False
        self._waiting: list[Callable[[], None]] = []

    def _encode_next(self) -> tuple[bytes, int]:
        """Return the bytes and the file offset of the next write."""
        version = self._version + 1
        content = msgspec.msgpack.encode(self.state)
        rest = _HEADER.pack(version, len(content)) + content
        return MAGIC + _CHECKSUM.pack(crc32(rest)) + rest, version % 2 * HALF_BYTES

    def write(self, state: MembershipState) -> None:
        """Write ``state`` synchronously and durably. Raises ``OSError`` on failure."""
        self.state = state
        self._file.write(*self._encode_next())
        self._file.sync()
        self._version += 1
        self.durable = state

    def write_soon(self, state: MembershipState) -> None:
        """Write ``state`` in a background thread, retrying until it succeeds."""
        self.state = state
        if not self._writing and not self._closed:
            self._writing = True
            self._write()

    def when_durable(self, callback: Callable[[], None]) -> None:
        """Invoke ``callback`` once all pending state is durable."""
        if self.durable is self.state:
            callback()
        else:
            self._waiting.append(callback)

    def _write(self) -> None:
        pending_state = self.state
        write_future = self._runtime.write_durably(self._file, *self._encode_next())

        def on_done(future: asyncio.Future[None]) -> None:
            error = future.exception()
            if error is None:
                self._version += 1
                self.durable = pending_state
            if self._closed:
                self._file.close()
            elif error is not None:
                _log.error("failed to write members file, retrying", error=str(error))
                self._runtime.call_later(RETRY_S, self._retry_write)
            elif pending_state is not self.state or buggify(
                "members file rewritten although unchanged"
            ):
                self._write()
            else:
                self._writing = False
            if self.durable is self.state and not self._closed:
                waiting, self._waiting = self._waiting, []
                for_each(waiting, lambda callback: callback())

        write_future.add_done_callback(on_done)

    def _retry_write(self) -> None:
        if self._closed:
            self._file.close()
        else:
            self._write()

    def close(self) -> None:
        """Stop writing, and close the file once any write in progress has finished."""
        self._closed = True
        if not self._writing:
            self._file.close()
