"""Guards of the log on disk, and what PySyncObj's journal does instead."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from jepsen_like.guards.catalogue import Guard
from raftcache.raft.configuration import Configuration
from raftcache.raft.group import RaftGroup
from raftcache.raft.log import Log
from raftcache.raft.options import RaftOptions
from raftcache.storage import format as disk_format
from raftcache.storage import group_log, replay, segments
from raftcache.storage.data_directory import (
    DATA_FORMAT,
    MAGIC,
    DataDirectory,
    Identity,
    IdentityFile,
)
from raftcache.storage.group_log import GroupLog
from raftcache.storage.segments import Segment
from raftcache.storage.state_file import State

_compact = GroupLog.compact
_init_group = RaftGroup.__init__


def _old_first(self: GroupLog, snapshot_index: int) -> None:
    """Delete the entries that a snapshot replaces before the log records that it does."""
    directory = self._wal._directory
    for name in self._disk.list(directory):
        self._disk.delete(f"{directory}/{name}")
    _compact(self, snapshot_index)


def _covered_for_one(segment: Segment, snapshots: Mapping[int, int]) -> bool:
    """Whether a snapshot covers all entries that some group has in the segment."""
    return any(last <= snapshots.get(group, 0) for group, last in segment.last_index.items())


def _claim_unseen(self: DataDirectory, identity: Identity) -> IdentityFile:
    """Ask nobody whose directory it is. Every log has the same seed."""
    cluster, node, layout = identity.cluster, identity.node, identity.layout
    return IdentityFile(cluster, node, layout, MAGIC, DATA_FORMAT, layout.digest, (0, 0))


def _assume_voters(
    self: RaftGroup, group: int, expected: Configuration, options: RaftOptions, log: Log, *rest: Any
) -> None:
    """Use the expected voters in place of those that the ignored state file records."""
    if not log.may_have_lost_state:
        log.configurations.on_committed(Configuration(1, expected.voters))
    _init_group(self, group, expected, options, log, *rest)


GUARDS: Final = (
    Guard(
        "journal-checksums",
        ("no-checksums",),
        (5,),
        "a flipped bit or a torn write in the log becomes a value that nobody wrote",
        ((disk_format, "_crc", lambda segment, at, number, payload, seed: 0),),
    ),
    Guard(
        "corruption-refusal",
        ("no-checksums",),
        (5,),
        "a node with a damaged log starts without entries that it had acknowledged",
        ((replay, "good_block_after", lambda data, start, segment, number, seed: False),),
    ),
    Guard(
        "meta-durability",
        ("unsynced-votes",),
        (3, 5),
        "a node forgets its vote at a restart and votes again in the same term: two leaders",
        ((GroupLog, "vote", Log.vote),),
    ),
    Guard(
        "shared-segments",
        ("in-place-compaction",),
        (4,),
        "a segment is deleted when one group does not need it: others lose acknowledged writes",
        ((segments, "_covered", _covered_for_one),),
    ),
    Guard(
        "compaction-order",
        ("in-place-compaction",),
        (4, 5),
        "a process that dies while its log is compacted has lost the log",
        ((GroupLog, "compact", _old_first),),
    ),
    Guard(
        "recovery-mark",
        ("amnesia",),
        (5, 6),
        "a node that crashed during its recovery takes an incomplete log for a complete one",
        (
            (group_log, "read_state", lambda disk, directory: (State.WHOLE, Configuration())),
            (RaftGroup, "__init__", _assume_voters),
        ),
    ),
    Guard(
        "data-directory",
        ("no-checksums",),
        (5,),
        "a node starts with the log of another one, and lacks writes that it had acknowledged",
        (
            (DataDirectory, "_claim", _claim_unseen),
            (DataDirectory, "_read_identity", lambda self: None),
        ),
    ),
)
