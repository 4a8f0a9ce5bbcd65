"""``SideFile``: a file in the data directory with something that a node can do without: the Lua
scripts, and where it has last heard that groups are."""

from __future__ import annotations

import asyncio
from typing import Final

import msgspec
import structlog

from raftcache.runtime.effects import Runtime

MAGIC: Final = b"\xc5RH1"
"""The first bytes of the file; the last one is the format version."""
_PAUSE_S: Final = 0.5
"""Least time between two writes of the file: some clients send a new script with every request."""

_log = structlog.get_logger()


class SideFile:
    """A file with a list of byte strings. Errors are logged and have no other effect."""

    def __init__(self, runtime: Runtime, path: str) -> None:
        self._runtime = runtime
        self._path = path
        self._wanted: list[bytes] | None = None
        self._busy = False

    def read(self) -> list[bytes]:
        """The content of the file."""
        try:
            data = self._runtime.disk.read(self._path)
            if not data.startswith(MAGIC):
                raise msgspec.DecodeError("unsupported file format")
            return msgspec.msgpack.decode(data[len(MAGIC) :], type=list[bytes])
        except FileNotFoundError:
            return []
        except (OSError, msgspec.MsgspecError) as error:
            _log.warning("going on without a file", file=self._path, error=str(error))
            return []

    def write(self, content: list[bytes]) -> None:
        """Replace the content of the file, soon."""
        self._wanted = content
        if not self._busy:
            self._write()

    def _write(self) -> None:
        self._busy = self._wanted is not None
        if self._wanted is not None:
            data, self._wanted = MAGIC + msgspec.msgpack.encode(self._wanted), None
            disk, path = self._runtime.disk, self._path
            writing = self._runtime.in_thread(lambda: disk.replace(path, data))
            writing.add_done_callback(self._written)

    def _written(self, writing: asyncio.Future[None]) -> None:
        if not writing.cancelled() and (error := writing.exception()) is not None:
            _log.warning("a file cannot be written", file=self._path, error=str(error))
        self._runtime.call_later(_PAUSE_S, self._write)
