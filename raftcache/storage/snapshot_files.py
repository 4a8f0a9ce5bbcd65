"""Snapshot files of a group, named ``snapshot-INDEX``, with a header and the serialized state.

A snapshot is valid only once it is durable and a WAL record references it. An unreferenced file may
be incomplete.
"""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from typing import Final

import msgspec

from raftcache.raft.log.log_entries import CorruptDataError, SnapshotHeader, StoredSnapshot
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import HEADER_BYTES, SNAPSHOTS, block_bytes, encode_block, read_blocks

SYNC_BYTES: Final = 4 * 1024 * 1024
"""WAL syncs wait for a snapshot's dirty pages: 0.02 s for this much, and 0.3 s for 300 MB."""
WRITE_BYTES: Final = 512 * 1024
"""Data to encode between two writes, each of which takes several event-loop iterations."""
READ_BYTES: Final = 1024 * 1024
"""Size of the chunks in which a snapshot is read at startup."""

_decode_header: Final = msgspec.msgpack.Decoder(SnapshotHeader).decode


class _Chunks(AsyncIterator[bytes]):
    """Reads ``chunks`` as background work. Unlike a generator, it needs no finalization."""

    def __init__(self, runtime: Runtime, chunks: Iterable[bytes]) -> None:
        self._runtime = runtime
        self._chunks = iter(chunks)
        self._filled: asyncio.Future[None] | None = None

    async def __anext__(self) -> bytes:
        data = bytearray()
        self._filled = self._runtime.future()
        self._runtime.background.run(functools.partial(self._fill, data))
        try:
            await self._filled
        finally:
            self._filled = None  # an error would form a reference cycle that retains the snapshot
        if not data:
            raise StopAsyncIteration
        return bytes(data)

    def _fill(self, data: bytearray) -> bool:
        if self._filled is None or self._filled.cancelled():
            return False
        try:
            chunk = next(self._chunks, None)
            data += chunk or b""
            if chunk is None or len(data) >= WRITE_BYTES:
                self._filled.set_result(None)
        except Exception as error:
            self._filled.set_exception(error)
        return not self._filled.done()


class SnapshotFiles:
    """The snapshot files in ``directory``."""

    def __init__(self, runtime: Runtime, directory: str) -> None:
        self._runtime = runtime
        self._directory = directory
        self.storing: set[int] = set()
        """Indexes of the snapshots that are being written, or deleted unused."""
        self.extra_bytes = 0
        """Size of a new snapshot, from its first write until it fails or the old one is deleted."""

    def _path(self, index: int) -> str:
        return f"{self._directory}/{SNAPSHOTS.name(index)}"

    def load(self, index: int) -> tuple[StoredSnapshot, int]:
        """Return a referenced snapshot and its file size, or raise ``CorruptDataError``."""
        path = self._path(index)
        disk = self._runtime.disk
        try:
            size = disk.size(path)
        except FileNotFoundError:
            raise CorruptDataError(f"{path}: snapshot referenced by the WAL is missing") from None
        head = disk.read(path, 0, min(size, block_bytes(disk.read(path, 0, HEADER_BYTES))))
        first = next(read_blocks(head, 0), None)
        if first is None:
            raise CorruptDataError(f"{path}: corrupt header")
        chunks = (disk.read(path, start, READ_BYTES) for start in range(first[1], size, READ_BYTES))
        return StoredSnapshot(_decode_header(first[0]), chunks), size

    async def store(
        self, header: SnapshotHeader, chunks: Iterable[bytes] | AsyncIterable[bytes]
    ) -> int:
        """Write a snapshot durably and return its file size. A failure deletes the file."""
        path = self._path(header.index)
        self.storing.add(header.index)
        try:
            source = chunks if isinstance(chunks, AsyncIterable) else _Chunks(self._runtime, chunks)
            return await self._write(path, header, source)
        except OSError, EOFError, MemoryError:
            await self._delete_in_thread(header.index)
            self.extra_bytes = 0
            raise
        finally:
            self.storing.discard(header.index)

    async def _write(self, path: str, header: SnapshotHeader, chunks: AsyncIterable[bytes]) -> int:
        in_thread = self._runtime.in_thread
        disk = self._runtime.disk
        file = await in_thread(lambda: disk.create(path))
        try:
            head = encode_block(0, 0, 0, msgspec.msgpack.encode(header))
            await in_thread(lambda: file.write(head, 0))
            size = synced = len(head)
            async for chunk in chunks:
                await in_thread(functools.partial(file.write, chunk, size))
                size += len(chunk)
                self.extra_bytes = size
                if size - synced >= SYNC_BYTES:
                    await in_thread(file.sync)
                    synced = size
            await in_thread(file.sync)
        finally:
            file.close()
        return size

    def delete(self, index: int) -> None:
        """Delete the snapshot at ``index`` unless it is being written. Errors are ignored."""
        if index not in self.storing:
            self.storing.add(index)
            self._delete_in_thread(index).add_done_callback(lambda _: self.storing.discard(index))

    def _delete_in_thread(self, index: int) -> asyncio.Future[None]:
        """The caller keeps ``index`` in ``storing``, so that the file is not written meanwhile."""

        def delete() -> None:
            with contextlib.suppress(OSError):
                self._runtime.disk.delete_large(self._path(index))

        return self._runtime.in_thread(delete)

    def delete_unreferenced(self, names: Iterable[str], newest: int) -> None:
        """Delete snapshots newer than ``newest``, the last one that the WAL references.

        Call at startup. Older snapshots are kept for now, because the record that references
        ``newest`` may not be durable yet (see ``replay``).
        """
        for index in SNAPSHOTS.numbers(names):
            if index > newest:
                self._runtime.disk.delete(self._path(index))

    def delete_before(self, newest: int) -> None:
        """Delete the snapshots older than ``newest`` in a thread, except those being written."""
        try:
            indexes = SNAPSHOTS.numbers(self._runtime.disk.list(self._directory))
        except OSError:
            indexes = []
        old = [index for index in indexes if index < newest and index not in self.storing]
        for index in old:
            self._delete_in_thread(index).add_done_callback(self._on_old_deleted)
        if not old:
            self.extra_bytes = 0

    def _on_old_deleted(self, _: object) -> None:
        self.extra_bytes = 0
