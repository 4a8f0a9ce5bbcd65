"""Guards for the WAL and the data directory. The patches mimic PySyncObj's journal."""

from collections.abc import Mapping
from typing import Any, Final

from jepsen_like.guards.catalog import Guard
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log
from raftcache.raft.options import RaftOptions
from raftcache.storage import format as disk_format
from raftcache.storage import group_log, replay, segments
from raftcache.storage.data_directory import (
    DATA_FORMAT,
    MAGIC,
    DataDirectory,
    DirectoryIdentity,
    IdentityFile,
)
from raftcache.storage.group_log import GroupLog
from raftcache.storage.segments import Segment
from raftcache.storage.state_file import LogState

_compact = GroupLog.compact
_init_group = RaftGroup.__init__


def _delete_before_compacting(self: GroupLog, snapshot_index: int) -> None:
    """Replace ``GroupLog.compact`` with a bug: delete the WAL before the snapshot is recorded."""
    directory = self._wal._directory
    for name in self._disk.list(directory):
        self._disk.delete(f"{directory}/{name}")
    _compact(self, snapshot_index)


def _is_covered_for_any_group(segment: Segment, snapshots: Mapping[int, int]) -> bool:
    """Replace ``_is_covered`` with a bug: release a segment that other groups still need."""
    return any(last <= snapshots.get(group, 0) for group, last in segment.last_index.items())


def _claim_unchecked(self: DataDirectory, identity: DirectoryIdentity) -> IdentityFile:
    """Replace ``DataDirectory._claim`` with a bug: accept a directory of any node.

    All WALs get the same checksum seed, so that another node's WAL is readable.
    """
    cluster = identity.cluster
    node = identity.node
    layout = identity.layout
    return IdentityFile(cluster, node, layout, MAGIC, DATA_FORMAT, layout.digest, (0, 0))


def _assume_voters(
    self: RaftGroup, group: int, expected: Configuration, options: RaftOptions, log: Log, *rest: Any
) -> None:
    """Take the voters from ``expected``, since the patched node ignores its ``state`` file."""
    if not log.may_have_lost_state:
        log.configurations.on_committed(Configuration(1, expected.voters))
    _init_group(self, group, expected, options, log, *rest)


GUARDS: Final = (
    Guard(
        "wal-checksums",
        ("no-checksums",),
        (5,),
        "a bit flip or torn write in the WAL produces a value that no client wrote",
        ((disk_format, "_crc", lambda segment, at, number, payload, seed: 0),),
    ),
    Guard(
        "corruption-check",
        ("no-checksums",),
        (5,),
        "a node with a corrupt WAL starts without entries that it has acknowledged",
        ((replay, "has_intact_block_after", lambda data, start, segment, number, seed: False),),
    ),
    Guard(
        "hard-state-durability",
        ("unsynced-votes",),
        (3, 5),
        "a node loses its vote on restart and votes again in the same term, electing two leaders",
        ((GroupLog, "vote", Log.vote),),
    ),
    Guard(
        "shared-segments",
        ("in-place-compaction",),
        (4,),
        "a WAL segment is deleted once one group no longer needs it, and other groups lose"
        " acknowledged writes",
        ((segments, "_is_covered", _is_covered_for_any_group),),
    ),
    Guard(
        "compaction-order",
        ("in-place-compaction",),
        (4, 5),
        "a crash during compaction loses the log",
        ((GroupLog, "compact", _delete_before_compacting),),
    ),
    Guard(
        "recovery-marker",
        ("amnesia",),
        (5, 6),
        "a node that crashed during recovery treats an incomplete log as complete",
        (
            (group_log, "read_state", lambda disk, directory: (LogState.COMPLETE, Configuration())),
            (RaftGroup, "__init__", _assume_voters),
        ),
    ),
    Guard(
        "data-directory",
        ("no-checksums",),
        (5,),
        "a node starts with another node's log and lacks writes that it has acknowledged",
        (
            (DataDirectory, "_claim", _claim_unchecked),
            (DataDirectory, "_read_identity", lambda self: None),
        ),
    ),
)
