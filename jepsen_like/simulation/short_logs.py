"""A log limit far below any memory reserve, so that a few missed entries cause a snapshot."""

from collections.abc import Callable
from typing import Final

from raftcache.raft.compaction.log_trimming import SLACK, drop_spare
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.log import Log

LAG_FACTOR: Final = 4
"""Multiple of the limit at which a leader abandons even a connected follower."""


def _size(log: Log) -> int:
    """Return the size of the log in bytes, including its paged-out entries."""
    if not log.paged_entries:
        return log.bytes
    return max(log.bytes, log.bytes_between(log.first_index, log.last_index))


def limit_log(
    group: RaftGroup, max_bytes: int, abandons_followers: Callable[[], bool] = lambda: True
) -> None:
    """Trim the log to ``max_bytes`` after each timer, except for the receivers of snapshots.

    Connected followers lose their entries only while ``abandons_followers`` returns True.
    """
    on_timer = group.on_timer
    log = group.log

    def trim_after_timer() -> None:
        on_timer()
        if _size(log) > SLACK * max_bytes:
            drop_spare(group, log.bytes * max_bytes // _size(log))
        if _size(log) > LAG_FACTOR * max_bytes and abandons_followers():
            group.replication.flush_deferred()
            resuming = [
                each.position
                for each in group.followers.values()
                if each.position > each.match and group.is_responsive(each.node)
            ]
            index = min([group.applied_index, *resuming])
            log.trim(index, log.bytes * max_bytes // _size(log), group.snapshots.pinned_index)

    group.on_timer = trim_after_timer  # type: ignore[method-assign]
