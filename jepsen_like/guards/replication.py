"""Guards for replication, durability and snapshots. The patches mimic PySyncObj."""

from typing import Final

from jepsen_like.guards.catalog import Guard, noop
from raftcache.raft import messages as wire
from raftcache.raft.compaction.snapshot_transfer import SnapshotTransfer, _Incoming
from raftcache.raft.leadership.election import Election
from raftcache.raft.replication.replication import Replication

_on_chunk = SnapshotTransfer.on_chunk


def _commit_on_chunk(self: SnapshotTransfer, node: str, message: wire.SnapshotChunk) -> None:
    if message.term >= self._log.term:
        self._group.engine.follow(node, message.term, message.index)
    _on_chunk(self, node, message)


def _acknowledge_failure(self: SnapshotTransfer, incoming: _Incoming) -> None:
    self._incoming = None
    term = self._log.term
    last = self._log.last_index
    self._replication._acknowledge(incoming.leader, term, last + 1)
    self._reply(incoming.leader, incoming.first, 0, done=True)


def _acknowledge_unsynced(self: Replication, node: str, term: int, next_index: int) -> int:
    return next_index


def _send_unsynced(self: Election, node: str, message: wire.Message) -> None:
    self._send(node, message)


GUARDS: Final = (
    Guard(
        "ack-terms",
        ("late-acks",),
        (1,),
        "an acknowledgment from an earlier term commits an entry that only a minority has",
        ((Replication, "_is_current", lambda self, term: True),),
    ),
    Guard(
        "pending-ack-terms",
        ("late-acks", "unsynced-entries"),
        (1, 4),
        "an acknowledgment delayed by a disk write is sent in a later term and confirms entries"
        " that the follower does not have",
        ((Replication, "_same_term", lambda self, held_term: True),),
    ),
    Guard(
        "matching-prefix",
        ("truncating-appends",),
        (2,),
        "a delayed append truncates acknowledged entries even though they match",
        mutant="engine-truncates-matching-entries",
    ),
    Guard(
        "committed-entries",
        ("truncating-appends",),
        (2,),
        "a faulty leader makes a follower overwrite a committed entry",
        ((Replication, "_check_committed", noop),),
    ),
    Guard(
        "fast-backtracking",
        ("slow-backtracking",),
        (2,),
        "a follower with a conflicting log backtracks one entry per round trip",
        ((Replication, "_skip_conflicting_term", lambda self, next_index: next_index),),
    ),
    Guard(
        "term-notice",
        ("no-pre-vote",),
        (7,),
        "a follower with a higher term than the leader receives no entries, and the leader never"
        " notices",
        ((Election, "on_higher_term", noop),),
    ),
    Guard(
        "ack-durability",
        ("unsynced-entries",),
        (4,),
        "a power failure on a follower loses entries that it has acknowledged",
        ((Replication, "_durable_next", _acknowledge_unsynced),),
    ),
    Guard(
        "leader-durability",
        ("unsynced-entries",),
        (4,),
        "a power failure on the leader loses entries that it counted toward the quorum",
        mutant="engine-counts-unsynced-log",
    ),
    Guard(
        "vote-durability",
        ("unsynced-votes", "unsynced-entries"),
        (3, 4),
        "a voter that loses power votes again in the same term, electing two leaders",
        ((Election, "_send_durable", _send_unsynced),),
    ),
    Guard(
        "snapshot-commit",
        ("snapshot-commits",),
        (2,),
        "the first snapshot chunk makes a deposed leader commit its own uncommitted entries",
        ((SnapshotTransfer, "on_chunk", _commit_on_chunk),),
    ),
    Guard(
        "snapshot-failure",
        ("failed-installs",),
        (1, 2),
        "a snapshot that failed to install counts as acknowledged",
        ((SnapshotTransfer, "_abort", _acknowledge_failure),),
    ),
    Guard(
        "snapshot-regress",
        ("older-snapshots",),
        (2,),
        "a delayed snapshot overwrites newer state",
        ((SnapshotTransfer, "_in_log", lambda self, message: False),),
    ),
)
