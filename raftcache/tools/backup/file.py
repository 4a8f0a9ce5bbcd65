"""Reader and writer for the backup file format (docs/reference/backup-format.md).

Each frame has its own checksum, so corrupt data is never used. The last frame contains a digest of
all preceding bytes, which detects missing or reordered frames.
"""

import hashlib
import struct
from collections.abc import Callable, Iterator
from typing import Any, Final

import msgspec

from raftcache.cache.engine.records import Record, decode_page, is_first
from raftcache.runtime.checksums import crc32
from raftcache.tools.backup.field_ttls import FieldTtlRemover
from raftcache.tools.errors import BackupError

try:
    from isal import isal_zlib as zlib  # same format as zlib, several times faster
except ImportError:
    import zlib  # type: ignore[no-redef]

MAGIC: Final = b"raftcache-backup\n"
EARLY_MAGIC: Final = b"raftcache backup\n"
"""Written by some builds before release 0.1."""
VERSION: Final = 1
HEADER, PAGE, TRAILER = range(1, 4)
MAX_FRAME_BYTES: Final = 2**30 + 2**24
"""Upper bound on the frame size, sufficient for the largest value that any cluster accepts."""
DEFAULT_MAX_FRAME_BYTES: Final = 64 * 1024 * 1024
"""Limits the decompressed size, to stop decompression bombs."""
_CHUNK_BYTES: Final = 8 * 1024 * 1024
"""Maximum size of one read, which limits the allocation caused by a corrupt length field."""
_COMPRESSION_LEVEL: Final = 1

_version: Final = struct.Struct(">H")
_frame_header: Final = struct.Struct(">BI")
_checksum: Final = struct.Struct(">I")


class SavedUser(msgspec.Struct):
    """A line of ``ACL LIST``, and whether the passwords come from the node configuration."""

    line: bytes
    configured: bool = False


class BackupHeader(msgspec.Struct):
    """The first frame of a backup file, which holds everything except keys."""

    cluster: str
    release: str
    time_ms: int
    """The point in time that the backup represents, in Unix milliseconds on the cluster's clock."""
    users: list[SavedUser] | None = None
    """ACL users, or None if the user who created the backup was not permitted to list them."""
    version: int = 0
    """The highest key version (CAS token) that any group had assigned when the backup was taken."""
    users_version: int = 0
    """The version of the cluster's ACL user table when the backup was taken."""


class _Libraries(msgspec.Struct):
    """The Redis Functions in the header of some builds before release 0.1."""

    libraries: list[bytes] = []


class BackupTrailer(msgspec.Struct):
    """The last frame, which shows that the file is complete."""

    keys: int
    sha256: bytes
    """Digest of all bytes before this frame."""


class BackupWriter:
    """A backup encoder that passes its output to ``write``."""

    def __init__(self, write: Callable[[bytes], object], header: BackupHeader) -> None:
        self._write = write
        self._digest = hashlib.sha256()
        self.keys = self.bytes = 0
        """Number of keys and bytes written so far."""
        self._write_bytes(MAGIC + _version.pack(VERSION))
        self._write_frame(HEADER, msgspec.msgpack.encode(header))

    def add(self, page: bytes) -> None:
        """Append a page. Raise ``ValueError`` if it is malformed."""
        self.keys += sum(map(is_first, decode_page(page)))
        self._write_frame(PAGE, page)

    def end(self) -> None:
        """Append the trailer frame, which completes the backup."""
        self._write_frame(
            TRAILER, msgspec.msgpack.encode(BackupTrailer(self.keys, self._digest.digest()))
        )

    def _write_frame(self, kind: int, content: bytes) -> None:
        payload = zlib.compress(content, _COMPRESSION_LEVEL)
        frame_header = _frame_header.pack(kind, len(payload))
        self._write_bytes(
            frame_header + _checksum.pack(crc32(payload, crc32(frame_header))) + payload
        )

    def _write_bytes(self, data: bytes) -> None:
        self._digest.update(data)
        self.bytes += len(data)
        self._write(data)


class BackupReader:
    """A backup decoder that obtains its input from ``read``.

    ``name`` identifies the backup in error messages. The backup is known to be complete only when
    ``pages`` has been exhausted. All methods raise ``BackupError``.
    """

    def __init__(self, read: Callable[[int], bytes], name: str) -> None:
        self._read = read
        self._name = name
        self._digest = hashlib.sha256()
        self.keys = self.bytes = 0
        """Number of keys and bytes read so far."""
        if self._read_bytes(len(MAGIC), exactly=False) not in (MAGIC, EARLY_MAGIC):
            raise BackupError(f"{name} is not a raftcache backup")
        (version,) = _version.unpack(self._read_bytes(_version.size))
        if version != VERSION:
            raise BackupError(
                f"{name} uses format version {version}, but this release supports only version"
                f" {VERSION}. Nothing was restored. Use the release that created the backup"
            )
        kind, content = self._read_frame(DEFAULT_MAX_FRAME_BYTES)
        if kind != HEADER:
            raise self._corruption_error("missing header")
        self.header: BackupHeader = self._decode(content, BackupHeader)
        self.libraries = len(self._decode(content, _Libraries).libraries)
        """Number of function libraries, which cannot be restored."""
        self.field_ttls = FieldTtlRemover()

    def pages(self, max_page_bytes: int = 0) -> Iterator[tuple[bytes, list[Record]]]:
        """Yield each page with its records. ``max_page_bytes`` raises the default size limit."""
        limit = min(max(DEFAULT_MAX_FRAME_BYTES, max_page_bytes), MAX_FRAME_BYTES)
        while True:
            digest = self._digest.digest()
            kind, content = self._read_frame(limit)
            if kind != PAGE:
                break
            try:
                page, records, keys = self._decode_page(content)
            except ValueError as error:
                raise self._corruption_error(str(error)) from None
            self.keys += keys
            yield page, records
        if kind != TRAILER or self._decode(content, BackupTrailer) != BackupTrailer(
            self.keys, digest
        ):
            raise self._corruption_error("frames are missing or out of order")
        if self._read(1):
            raise self._corruption_error("unexpected data after the last frame")

    def _decode_page(self, page: bytes) -> tuple[bytes, list[Record], int]:
        """Return the page in today's format, its records, and the keys that the trailer counts."""
        try:
            records = decode_page(page)
        except ValueError:
            if (converted := self.field_ttls.convert(page)) is None:
                raise
            page, keys = converted
            return page, decode_page(page), keys
        return page, records, sum(map(is_first, records))

    def _read_frame(self, limit: int) -> tuple[int, bytes]:
        frame_header = self._read_bytes(_frame_header.size)
        kind, length = _frame_header.unpack(frame_header)
        if length > MAX_FRAME_BYTES:
            raise self._corruption_error("invalid frame length")
        checksum = self._read_bytes(_checksum.size)
        payload = self._read_bytes(length)
        if checksum != _checksum.pack(crc32(payload, crc32(frame_header))):
            raise self._corruption_error("checksum mismatch")
        decompressor = zlib.decompressobj()
        try:
            content = decompressor.decompress(payload, limit + 1)
        except zlib.error as error:  # type: ignore[misc]
            raise self._corruption_error(str(error)) from None
        if len(content) > limit:
            raise BackupError(
                f"{self._name} contains a frame larger than {limit:,} bytes. If the backup"
                " contains values that large, raise the cluster's max_value_bytes to restore it,"
                " or pass --max-page-bytes to verify it"
            )
        if not decompressor.eof:
            raise self._corruption_error("truncated frame")
        return kind, content

    def _read_bytes(self, size: int, exactly: bool = True) -> bytes:
        chunks = []
        remaining = size
        while remaining and (chunk := self._read(min(remaining, _CHUNK_BYTES))):
            self._digest.update(chunk)
            chunks.append(chunk)
            remaining -= len(chunk)
        self.bytes += size - remaining
        if remaining and exactly:
            raise BackupError(f"{self._name} is truncated or corrupt: unexpected end of file")
        return b"".join(chunks)

    def _decode(self, content: bytes, kind: type) -> Any:
        try:
            return msgspec.msgpack.decode(content, type=kind)
        except (ValueError, msgspec.MsgspecError, RecursionError) as error:
            raise self._corruption_error(str(error)) from None

    def _corruption_error(self, reason: str) -> BackupError:
        return BackupError(f"{self._name} is corrupt before byte {self.bytes:,}: {reason}")
