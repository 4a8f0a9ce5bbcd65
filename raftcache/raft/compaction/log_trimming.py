"""Retention of in-memory log entries.

Entries are retained for lagging followers. An entry that every replica has is no longer needed,
because a replica that loses its data receives a snapshot. Normally only the most recent entries are
kept. While a replica is down, the log grows up to ``log_retention``. All logs of a
node share that limit (see ``cluster.replica.reserve``).

A short log is also faster, because it stays in the CPU cache. Measured with 8 groups and 2 MB of
log instead of 64 MB: 33% more writes with a pipeline depth of 16, and 8% more without pipelining.
With 1 group: 12% more pipelined writes.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.runtime.buggify import buggify

if TYPE_CHECKING:
    from raftcache.raft.group import RaftGroup

SLACK: Final = 1.25
"""The in-memory log is trimmed only when it exceeds its target size by this factor."""

Trim = Callable[["RaftGroup", int], None]
"""A function that trims a group's log toward a size in bytes."""


def trim(group: RaftGroup) -> None:
    """Drop applied entries that no replica needs."""
    log, snapshots, max_bytes = group.log, group.snapshots, group.options.log_retention_bytes
    if buggify("log fully trimmed"):
        group.replication.flush_deferred()
        log.trim(group.applied_index, 0, snapshots.pinned_index)
    recent_bytes = min(group.options.log_recent_bytes, max_bytes)
    if log.bytes > recent_bytes * SLACK:
        if group.is_leader:
            group.followers.update_match_all()
        log.trim(
            min(group.applied_index, group.followers.match_all),
            recent_bytes,
            snapshots.pinned_index,
        )
    if log.bytes > max_bytes * SLACK:
        trim_to_limit(group, max_bytes)
    if snapshots.catch_up_bytes and log.bytes < _lag_bytes(group):
        snapshots.catch_up_bytes = 0


def _lag_bytes(group: RaftGroup) -> int:
    return group.options.log_lag_bytes or 4 * group.options.log_retention_bytes


def trim_to_limit(group: RaftGroup, max_bytes: int) -> None:
    """Trim the log to ``max_bytes``, even if some replicas lack the dropped entries.

    A leader makes two exceptions. For a connected follower that lags, it keeps up to
    ``log_lag_bytes``, unless the follower needs entries that are already gone. For a follower that
    is receiving a snapshot, it keeps all entries after the snapshot, as long as the transfer is at
    least half as fast as the log's growth. After the transfer, the limit stays higher by twice the
    snapshot's size until the log is below ``log_lag_bytes`` again. A full memory reserve overrides
    both exceptions (see ``abandon_followers``).
    """
    log, snapshots = group.log, group.snapshots
    lag_bytes = _lag_bytes(group) + snapshots.catch_up_bytes
    snapshots.abort_slow(log.bytes - lag_bytes)
    pinned, awaited = snapshots.pinned_index, not group.is_leader
    group.replication.flush_deferred()
    if group.is_leader and log.bytes < lag_bytes:
        connected, followers = group.network.connected, group.followers.values()
        reached = [max(each.match, each.installed) for each in followers if connected(each.node)]
        needed = [index for index in reached if index >= log.first_index]
        pinned, awaited = min([*needed, pinned or log.last_index]), needed == reached
    trimmed_bytes = log.trimmed_bytes
    log.trim(group.applied_index, max_bytes, pinned)
    if not awaited:
        log.trimmed_bytes = trimmed_bytes


def abandon_followers(group: RaftGroup, max_bytes: int) -> None:
    """Abort the group's snapshot transfers, and trim the log to ``max_bytes`` unconditionally."""
    group.snapshots.abort_slow(sys.maxsize)
    trimmed_bytes = group.log.trimmed_bytes
    group.log.trim(group.applied_index, max_bytes, None)
    group.log.trimmed_bytes = trimmed_bytes
