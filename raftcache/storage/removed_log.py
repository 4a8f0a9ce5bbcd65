"""Deletion of the on-disk data of a replica that has been removed from its group.

The removal is first recorded in the group's ``state`` file; a crash before that leaves the replica
intact. A final WAL record then empties the group's log, so that the group no longer needs any WAL
segment, and the snapshots are deleted. The WAL continues to list the group with an empty log.
"""

import asyncio
from collections.abc import Callable
from typing import Final

import structlog

from raftcache.raft.log.configuration import Configuration
from raftcache.runtime.effects import Runtime
from raftcache.storage.format import SNAPSHOTS, LogRecord
from raftcache.storage.group_log import GroupLog
from raftcache.storage.paging import RecordIndex
from raftcache.storage.state_file import LogState, write_state
from raftcache.storage.wal import WriteAheadLog

RETRY_S: Final = 0.1

_log = structlog.get_logger()


class RemovedLog:
    """Background removal of a replica's data. It replaces the group's log in the WAL.

    ``old_log`` is the closed log, or None at startup if the removal is already recorded.
    """

    snapshot_after_bytes = 0
    snapshot_space = 0

    def __init__(
        self,
        runtime: Runtime,
        wal: WriteAheadLog,
        group: int,
        directory: str,
        old_log: GroupLog | None,
    ) -> None:
        self._runtime = runtime
        self._wal = wal
        self._directory = directory
        self.group = group
        self.on_durable: Callable[[], None] = lambda: None
        self._empty = LogRecord(group, 0, None, 0, 0, [])
        self.durable = self._empty
        self.records = RecordIndex()
        self._emptied = self._deleted = False
        if old_log is None and (found := wal.register(self)) is not None:
            self.durable = found.durable
        self._task = runtime.spawn(self._remove(old_log), f"remove group {group}")

    @property
    def finished(self) -> bool:
        """Whether the removal is complete, so that a new log may be created for the group."""
        return self._emptied and self._deleted

    async def _remove(self, old_log: GroupLog | None) -> None:
        if old_log is not None:
            disk = self._runtime.disk
            directory = self._directory
            await self._retry(
                lambda: write_state(disk, directory, LogState.REMOVED, Configuration())
            )
            self.durable = old_log.durable
            self._wal.register(self)
        self._wal.request_write(self)
        while old_log is not None and old_log.storing_snapshot:  # noqa: ASYNC110  (no event to wait on)
            await asyncio.sleep(RETRY_S)
        await self._retry(self._delete_snapshots)
        self._deleted = True

    async def _retry(self, function: Callable[[], None]) -> None:
        """Call ``function`` in a background thread, retrying on ``OSError`` until it succeeds."""
        while True:
            try:
                await self._runtime.in_thread(function)
            except OSError as error:
                _log.error(
                    "failed to remove replica data, retrying",
                    error=str(error),
                    file=self._directory,
                )
                await asyncio.sleep(RETRY_S)
            else:
                return

    def _delete_snapshots(self) -> None:
        disk = self._runtime.disk
        for index in SNAPSHOTS.numbers(disk.list(self._directory)):
            disk.delete_large(f"{self._directory}/{SNAPSHOTS.name(index)}")

    def close(self) -> None:
        """Stop deleting the replica's files. The deletion resumes when the node restarts."""
        self._task.cancel()

    # -- WAL interface (``LoggedGroup``)

    @property
    def released_index(self) -> int:
        return self.durable.snapshot

    def drop_paged(self, index: int) -> None:
        pass

    def next_record(self, max_bytes: int) -> LogRecord:
        return self._empty

    def next_urgent_record(self) -> LogRecord | None:
        return None if self._emptied else self._empty

    def on_written(self, record: LogRecord) -> None:
        self.durable = record.end
        self._emptied = record is self._empty

    def request_snapshot(self) -> None:
        pass
