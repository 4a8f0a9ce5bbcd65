"""Retention of log entries.

Every replica keeps the entries that another one lacks, so that any leader can send them. These
entries are of two kinds:

- *Required* entries have yet to be applied or, on the leader, to reach a connected follower.
- *Spare* entries serve a disconnected replica, or a later leader.

With a data directory, spare entries and long runs of required ones are paged out (see
``storage.paging``), and ``log_reader`` reads them back. The size of the WAL and the node's memory
reserve limit the entries (see ``cluster.replica.reserve``). Once the leader has dropped an entry
that a replica lacks, that replica needs a snapshot, and nothing is kept for it.

Otherwise the log is short, which is faster because it stays in the CPU cache. Measured with 8
groups and 2 MB of log instead of 64 MB: 33% more writes with a pipeline depth of 16, and 8% more
without pipelining. With 1 group: 12% more pipelined writes.
"""

from collections.abc import Callable
from typing import Final

from raftcache.runtime.buggify import buggify
lazy from raftcache.raft.group import RaftGroup

SLACK: Final = 1.25
"""The in-memory log is trimmed only when it exceeds its target size by this factor."""
MAX_REQUIRED_BYTES = 8 * 1024 * 1024
"""Required entries up to this size stay in memory, because they will be used soon."""
MAX_LOG_ENTRIES: Final = 4_000_000
"""Older paged-out entries are dropped, because every trim moves the remaining ones in memory."""

Trim = Callable[["RaftGroup", int], bool]
"""A function that trims a group's log toward a size in bytes, like ``Log.trim``."""


def trim(group: RaftGroup) -> None:
    """Drop applied entries that no replica needs, and page out those that none needs soon."""
    log = group.log
    followers = group.followers
    recent_bytes = group.options.log_recent_bytes
    if buggify("log fully trimmed"):
        group.replication.flush_deferred()
        log.trim(group.applied_index, 0, group.snapshots.pinned_index)
    if log.bytes <= recent_bytes * SLACK and log.paged_index < log.first_index:
        return
    if group.is_leader:
        followers.update_match_all(group.applied_index, group.term_start_index)
    required = required_index(group)
    unneeded = min(required, followers.match_all) - 1
    log.drop_paged(max(unneeded, log.last_index - MAX_LOG_ENTRIES))
    log.trim(required, recent_bytes, followers.match_all)
    if log.bytes_between(required, log.last_index) > MAX_REQUIRED_BYTES:
        page_out_all(group)
    elif log.bytes > recent_bytes * SLACK:
        log.page_out(group.applied_index, required)


def page_out_all(group: RaftGroup) -> None:
    """Page out all entries but a serving leader's unapplied ones, which flow control measures."""
    end = group.applied_index if group.leader_ready else group.log.last_index + 1
    group.log.page_out(group.applied_index, end)


def prepare_snapshot(group: RaftGroup) -> None:
    """Page out a long log. That becomes impossible once the snapshot has released its segments."""
    if group.log.bytes > group.options.log_recent_bytes * SLACK:
        page_out_all(group)


def required_index(group: RaftGroup) -> int:
    """Return the index after which entries are required."""
    index = group.applied_index
    if group.is_leader:
        for node, follower in group.followers.items():
            if group.log.first_index <= follower.position < index and group.network.connected(node):
                index = follower.position
    return min(index, group.snapshots.pinned_index or index)


def drop_spare(group: RaftGroup, max_bytes: int) -> bool:
    return group.log.trim(required_index(group), max_bytes, None)


def abandon_followers(group: RaftGroup, max_bytes: int) -> bool:
    """Abort the group's snapshot transfers, and drop applied entries even if they are required."""
    group.snapshots.abort_slow()
    group.replication.flush_deferred()
    return group.log.trim(group.applied_index, max_bytes, None)
