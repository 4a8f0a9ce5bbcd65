"""``RemovedLog``: deletes what a replica has left on disk, after its group has gone on without it.

First the file ``state`` says so; a crash before that leaves the replica as it was. Then a last
record empties the group's log, which frees its segments, and its snapshots are deleted. The
write-ahead log goes on naming the group, with an empty log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from raftcache.raft.configuration import Configuration
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import SNAPSHOTS, Record
from raftcache.storage.group_log import GroupLog
from raftcache.storage.state_file import State, write_state
from raftcache.storage.wal import WriteAheadLog

RETRY_S: Final = 0.1
"""Pause after a failure, and while a snapshot is still being written."""

_log = structlog.get_logger()


class RemovedLog:
    """Takes the place of a group in ``wal``. ``earlier``: its log, which is closed; ``None``: the
    node starts, and ``state`` says already that nothing counts."""

    snapshot_after_bytes = 0

    def __init__(
        self,
        runtime: Runtime,
        wal: WriteAheadLog,
        group: int,
        directory: str,
        earlier: GroupLog | None,
    ) -> None:
        self._runtime = runtime
        self._wal = wal
        self._directory = directory
        self.group = group
        self.on_durable: Callable[[], None] = lambda: None
        self._empty = Record(group, 0, None, 0, 0, [])
        self.durable = self._empty
        self._emptied = self._deleted = False
        if earlier is None and (found := wal.join(self)) is not None:
            self.durable = found.durable
        self._task = runtime.spawn(self._remove(earlier), f"remove group {group}")

    @property
    def gone(self) -> bool:
        """Whether nothing is left, so that the group may get a new log."""
        return self._emptied and self._deleted

    async def _remove(self, earlier: GroupLog | None) -> None:
        if earlier is not None:
            disk, directory = self._runtime.disk, self._directory
            await self._insist(lambda: write_state(disk, directory, State.REMOVED, Configuration()))
            self.durable = earlier.durable
            self._wal.join(self)
        self._wal.request_write(self)
        while earlier is not None and earlier.storing:  # noqa: ASYNC110  (no event says so)
            await asyncio.sleep(RETRY_S)
        await self._insist(self._delete_snapshots)
        self._deleted = True

    async def _insist(self, function: Callable[[], None]) -> None:
        """Call ``function`` in another thread until it succeeds."""
        while True:
            try:
                await self._runtime.in_thread(function)
            except OSError as error:
                _log.error("replica not removed yet", error=str(error), file=self._directory)
                await asyncio.sleep(RETRY_S)
            else:
                return

    def _delete_snapshots(self) -> None:
        disk = self._runtime.disk
        for index in SNAPSHOTS.numbers(disk.list(self._directory)):
            disk.delete_large(f"{self._directory}/{SNAPSHOTS.name(index)}")

    def close(self) -> None:
        """Stop; the next start goes on."""
        self._task.cancel()

    # -- what the write-ahead log asks for (``LoggedGroup``)

    def next_record(self, room: int) -> Record:
        return self._empty

    def next_urgent_record(self) -> Record | None:
        return None if self._emptied else self._empty

    def written(self, record: Record) -> None:
        self.durable, self._emptied = record.end, record is self._empty

    def ask_for_snapshot(self) -> None:
        pass
