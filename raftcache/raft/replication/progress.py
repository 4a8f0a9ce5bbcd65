"""Per-follower flow control and health. The engine tracks nextIndex and matchIndex."""

import enum
from collections.abc import Sequence
from typing import Final

from raftcache.raft.log.log import Log
from raftcache.raft.messages import ReplicaStop
from raftcache.raft.pysyncobj.engine import Engine

NEVER: Final = -1e18
LIVENESS_HEARTBEATS: Final = 4.0
"""Heartbeat intervals of silence after which a node counts as unresponsive."""
MAX_UNAPPLIED_ENTRIES: Final = 1000


class ProgressState(enum.Enum):
    """Replication state of a follower, as in etcd's ``tracker.StateType``."""

    DISCONNECTED = 0
    PROBE = 1
    """The match index is unknown. One message has entries, then heartbeats until a reply."""
    REPLICATE = 2
    """Entries are pipelined as they are appended, without waiting for replies."""
    SNAPSHOT = 3
    """The follower needs compacted entries. It receives no entries until it installs a snapshot."""


# Module-level aliases, because compiled code looks up an enum member on every use.
PROBE: Final = ProgressState.PROBE
REPLICATE: Final = ProgressState.REPLICATE
SNAPSHOT: Final = ProgressState.SNAPSHOT


class Progress:
    """The leader's view of one follower in the current term.

    Invariants: ``match <= acknowledged <= last index`` and ``match <= sent <= last index``.
    """

    def __init__(self, node: str, engine: Engine) -> None:
        self.node = node
        self._engine = engine
        self.state = ProgressState.DISCONNECTED
        self.congested = False
        """Whether the connection's send buffer is full. Nothing is sent until it drains."""
        self.acknowledged = 0
        """Like ``match``, but kept across reconnects in order to detect lost data."""
        self.commit_sent = 0
        self.deferred = False
        """Whether new entries for this follower are delayed (see ``thrifty``)."""
        self.disk_writable = True
        self.healthy = False
        """Whether the follower last reported that it may vote and is not stopped."""
        self.stop: ReplicaStop | None = None
        self.awaits_repair = False
        """Whether the follower has reported ``stop`` since the last attempt to repair it."""
        self.sent_at = NEVER
        """Time of the last AppendEntries. ``NEVER`` makes the next one due immediately."""
        self.last_reply_at = NEVER
        self.position = 0
        """Index after which the follower is expected to need entries. It affects only retention."""
        self.applied = 0
        """The follower's last reported applied index, or 0 if it has not replied in this term."""
        self.rewound_to = 0
        """Index after which entries were last resent following a rejection."""
        self.rewound_at = NEVER
        self.lease_denied_until = NEVER

    @property
    def match(self) -> int:
        """Raft's matchIndex. A disconnect resets it, because the follower may lose its data."""
        return self._engine.match_index[self.node]

    @property
    def sent(self) -> int:
        """Highest index sent or optimistically assumed to be replicated (nextIndex - 1)."""
        return self._engine.next_index[self.node] - 1

    def begin_term(self, position: int) -> None:
        """Reset progress after this node was elected. The engine resets ``match`` and ``sent``."""
        self.acknowledged = self.commit_sent = self.applied = 0
        self.position = position
        self.deferred = False
        if self.state is REPLICATE:
            self.state = PROBE
        self.sent_at = self.rewound_at = NEVER

    def disconnect(self) -> None:
        """Reset progress, because the follower may reconnect without its state."""
        self.state = ProgressState.DISCONNECTED
        self.congested = self.deferred = self.healthy = self.awaits_repair = False
        self.disk_writable = True
        self._engine.resume_after(self.node, self.acknowledged or self.sent)
        self._engine.forget(self.node, 0)
        self.commit_sent = 0
        self.sent_at = self.rewound_at = NEVER

    def is_responsive(self, now: float, heartbeat_s: float) -> bool:
        recent = now - self.last_reply_at < LIVENESS_HEARTBEATS * heartbeat_s
        return recent and self.state is not ProgressState.DISCONNECTED

    @property
    def replaying(self) -> bool:
        """Whether the follower has so much of its log left to apply that it could not serve."""
        return self.match - self.applied > MAX_UNAPPLIED_ENTRIES

    @property
    def can_pipeline(self) -> bool:
        """Whether new entries may be sent as they are appended."""
        return self.state is REPLICATE and not self.congested

    def probe(self, index: int) -> None:
        """Enter ``PROBE``, with ``index`` as the first guess of the match index."""
        self.state = PROBE
        self._engine.resume_after(self.node, max(index, self.match))
        self.sent_at = NEVER


class Followers(dict[str, Progress]):
    """Progress of the other voters and at most one learner, by node ID."""

    def __init__(self, log: Log, engine: Engine) -> None:
        super().__init__()
        self._log = log
        self._engine = engine
        self.voters: list[Progress] = []
        self._majority = 1
        self.match_all = 0
        """Index up to which no replica needs entries, as computed by the leader."""
        self.expects_learner = False
        """Holds ``match_all``, because an earlier leader may have sent the learner a snapshot."""

    def reconfigure(self, voters: Sequence[str], learner: str | None) -> None:
        """Replace the set of followers. Existing followers keep their progress."""
        nodes = [*voters] if learner is None else [*voters, learner]
        followers = {node: self.get(node) or Progress(node, self._engine) for node in nodes}
        for node in nodes:
            if node not in self:
                followers[node].position = self.assumed_position
        self.clear()
        self.update(followers)
        self.voters = [self[node] for node in voters]
        self._majority = (len(voters) + 1) // 2 + 1

    @property
    def disks_full(self) -> bool:
        """Whether full disks prevent commits, either on the leader or on too many followers."""
        if not self._log.disk_writable:
            return True
        for follower in self.voters:
            if not follower.disk_writable:
                return not self.quorum_writable
        return False

    @property
    def quorum_writable(self) -> bool:
        """Whether a quorum is connected and has free disk space."""
        return len(self.writable_voters()) + self._log.disk_writable >= self._majority

    def writable_voters(self) -> list[Progress]:
        disconnected = ProgressState.DISCONNECTED
        return [
            follower
            for follower in self.voters
            if follower.disk_writable and follower.state is not disconnected
        ]

    @property
    def assumed_position(self) -> int:
        """The ``position`` of a follower that has not replied in this term."""
        return max(self.match_all, self._log.first_index)

    def update_match_all(self, applied_index: int, term_start_index: int) -> None:
        """Recompute ``match_all`` on the leader, without the followers that need a snapshot."""
        log = self._log
        for each in self.values():
            # Until it replies, a follower may have any entry of the earlier terms.
            if not each.applied and each.position < log.first_index < term_start_index:
                each.position = log.first_index
        if not self.expects_learner or len(self) > len(self.voters):
            positions = [x.position for x in self.values() if x.position >= log.first_index]
            self.match_all = max(self.match_all, min(applied_index, log.durable_index, *positions))
