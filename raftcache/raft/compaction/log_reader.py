"""Background reads of paged-out entries, for applying them and for sending them to a follower.

Entries for a follower do not return to the log. They are sent at once, or else dropped and read
again later, so they use no memory afterward.

If applied entries cannot be read, they are dropped, and the follower receives a snapshot. Without
its unapplied entries, a replica can neither continue nor restart, so the process exits.
"""

import structlog

from raftcache.raft.log.log_entries import CorruptDataError, Entry
from raftcache.raft.replication.progress import Progress
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.group import RaftGroup

WINDOW_BYTES = 4 * 1024 * 1024
"""Unacknowledged bytes at which reading pauses. A follower drops what it cannot store."""

_logger = structlog.get_logger()


class LogReader:
    """The reads of one replica: at most one for itself, and one for each follower."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._waiting: set[str] = set()
        """The nodes for which a read is in progress."""

    def read_unapplied(self) -> None:
        """Page in the next entries to apply."""
        self._start(self._group.node, self._group.applied_index + 1)

    def read_unsent(self, follower: Progress) -> None:
        """Send the next entries to ``follower`` if they are paged out."""
        if not (follower.can_pipeline and self._log.is_paged_out(follower.sent + 1)):
            return
        if self._log.bytes_between(follower.match, follower.sent) < WINDOW_BYTES:
            self._start(follower.node, follower.sent + 1)

    def _start(self, node: str, index: int) -> None:
        if node not in self._waiting:
            self._waiting.add(node)
            self._group.runtime.spawn(self._read(node, index), f"read log {self._group.id}")

    async def _read(self, node: str, index: int) -> None:
        group = self._group
        try:
            entries = await self._read_or_drop(index)
            self._waiting.remove(node)
            if group.closed:
                return
            if node == group.node:
                self._log.page_in(entries)
                group.schedule()
            else:
                group.replication.send_page(node, entries)
        except Exception as error:
            group.runtime.abort("failed to read log entries", error, group=group.id, index=index)
            raise

    async def _read_or_drop(self, index: int) -> list[Entry]:
        try:
            if index <= self._group.applied_index and buggify("log entries unreadable"):
                raise OSError("fault injected by the simulator")
            return await self._log.read(index)
        except (OSError, CorruptDataError) as error:
            if index > self._group.applied_index:
                raise
            mark("unreadable log entries dropped")
            _logger.error("dropping unreadable log entries", group=self._group.id, error=str(error))
        self._log.drop_paged(index)
        return []
