"""Best-effort files for local copies of scripts, ACL users and the replica placement."""

import asyncio
from typing import Final

import msgspec
import structlog

from raftcache.runtime.effects import Runtime

MAGIC: Final = b"\xc5RH1"
"""The first bytes of the file. The last of these bytes is the format version."""
_WRITE_INTERVAL_S: Final = 0.5
"""Limits the write rate, because some clients send a new script with every request."""

_log = structlog.get_logger()


class HintFile:
    """A file that stores a list of byte strings. I/O errors are logged and otherwise ignored."""

    def __init__(self, runtime: Runtime, path: str) -> None:
        self._runtime = runtime
        self._path = path
        self._pending: list[bytes] | None = None
        self._busy = False

    def read(self) -> list[bytes]:
        """Return the contents of the file, or an empty list if it is missing or unreadable."""
        try:
            data = self._runtime.disk.read(self._path)
            if not data.startswith(MAGIC):
                raise msgspec.DecodeError("unsupported file format")
            return msgspec.msgpack.decode(data[len(MAGIC) :], type=list[bytes])
        except FileNotFoundError:
            return []
        except (OSError, msgspec.MsgspecError) as error:
            _log.warning("ignoring unreadable hint file", file=self._path, error=str(error))
            return []

    def write(self, content: list[bytes]) -> None:
        """Schedule an asynchronous replacement of the file's contents."""
        self._pending = content
        if not self._busy:
            self._write()

    def _write(self) -> None:
        self._busy = self._pending is not None
        if self._pending is not None:
            data = MAGIC + msgspec.msgpack.encode(self._pending)
            self._pending = None
            disk = self._runtime.disk
            path = self._path
            future = self._runtime.in_thread(lambda: disk.replace(path, data))
            future.add_done_callback(self._on_written)

    def _on_written(self, future: asyncio.Future[None]) -> None:
        if not future.cancelled() and (error := future.exception()) is not None:
            _log.warning("failed to write hint file", file=self._path, error=str(error))
        self._runtime.call_later(_WRITE_INTERVAL_S, self._write)
