"""Per-follower flow control and health on the leader.

The engine tracks nextIndex and matchIndex (Raft figure 2). This module tracks the state of each
follower's connection, which determines when the follower is sent a message.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import Final

from raftcache.raft.log import Log
from raftcache.raft.messages import ReplicaStop
from raftcache.raft.pysyncobj.engine import Engine

NEVER: Final = -1e18
LIVENESS_HEARTBEATS: Final = 4.0
"""Liveness timeout between a leader and a follower, as a multiple of the heartbeat interval.

A node that sends no message for this long counts as unresponsive.
"""


class ProgressState(enum.Enum):
    """Replication state of a follower, as in etcd's ``tracker.StateType``."""

    DISCONNECTED = 0
    """The follower is not connected, so no messages are sent to it."""
    PROBE = 1
    """The leader does not know yet up to which index the follower's log matches its own.

    The leader sends one message with entries, then only heartbeats until the follower replies.
    """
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

    __slots__ = (
        "_engine",
        "acknowledged",
        "commit_sent",
        "congested",
        "deferred",
        "disk_writable",
        "healthy",
        "installed",
        "last_reply_at",
        "node",
        "rewound_at",
        "rewound_to",
        "sent_at",
        "state",
        "stop",
    )

    def __init__(self, node: str, engine: Engine) -> None:
        self.node = node
        self._engine = engine
        self.state = ProgressState.DISCONNECTED
        self.congested = False
        """Whether the connection's send buffer is full. Nothing is sent until it drains."""
        self.acknowledged = 0
        """Highest index that the follower has acknowledged in this term.

        Unlike ``match``, this value survives a reconnect. A follower that later lacks this entry
        has lost data, for example by being restored from an older copy.
        """
        self.commit_sent = 0
        """Last commit index sent to the follower."""
        self.deferred = False
        """Whether new entries for this follower are delayed, to be sent later in one message.

        The leader delays them if faster followers already form a quorum (see ``thrifty``).
        """
        self.disk_writable = True
        """Whether the follower last reported free disk space."""
        self.healthy = False
        """Whether the follower's last reply showed that it is working normally.

        False if it is recovering lost state or has stopped applying entries.
        """
        self.stop: ReplicaStop | None = None
        """The log index at which the follower has stopped applying entries, and the cause,
        according to its last reply. None if it has not stopped.
        """
        self.sent_at = NEVER
        """Monotonic time at which the last AppendEntries was sent to the follower.

        Set to ``NEVER`` to make the leader send the next one immediately.
        """
        self.last_reply_at = NEVER
        """Monotonic time of the follower's last reply."""
        self.installed = 0
        """Index of the last snapshot from this node that the follower has installed.

        ``match`` reaches this index only when the snapshot is durable.
        """
        self.rewound_to = 0
        """Log index after which the leader last resent entries, because the follower rejected an
        AppendEntries.
        """
        self.rewound_at = NEVER

    @property
    def match(self) -> int:
        """Highest index that the follower has reported as durable (Raft's matchIndex).

        Reset to 0 when the connection closes, because the follower may return without its data.
        """
        return self._engine.match_index[self.node]

    @property
    def sent(self) -> int:
        """Highest index sent or optimistically assumed to be replicated (nextIndex - 1)."""
        return self._engine.next_index[self.node] - 1

    def begin_term(self) -> None:
        """Reset progress after this node was elected. The engine resets ``match`` and ``sent``."""
        self.acknowledged = self.commit_sent = 0
        self.deferred = False
        if self.state is REPLICATE:
            self.state = PROBE
        self.sent_at = self.rewound_at = NEVER

    def disconnect(self) -> None:
        """Reset progress after a disconnect.

        In-flight messages are lost, and the follower may reconnect without its state.
        """
        self.state = ProgressState.DISCONNECTED
        self.congested = self.deferred = self.healthy = False
        self.disk_writable = True
        self._engine.resume_after(self.node, self.acknowledged or self.sent)
        self._engine.forget(self.node, 0)
        self.commit_sent = 0
        self.sent_at = self.rewound_at = NEVER

    def is_responsive(self, now: float, heartbeat_s: float) -> bool:
        """Return whether the follower is connected and has replied within a few heartbeat
        intervals.

        An open connection alone does not show that the follower is alive.
        """
        recent = now - self.last_reply_at < LIVENESS_HEARTBEATS * heartbeat_s
        return recent and self.state is not ProgressState.DISCONNECTED

    @property
    def can_pipeline(self) -> bool:
        """Whether new entries may be sent as they are appended."""
        return self.state is REPLICATE and not self.congested

    def probe(self, index: int) -> None:
        """Start searching for the index up to which the follower's log matches the leader's.

        The follower enters the ``PROBE`` state, with ``index`` as the first guess.
        """
        self.state = PROBE
        self._engine.resume_after(self.node, max(index, self.match))
        self.sent_at = NEVER


class Followers(dict[str, Progress]):
    """Progress of all followers of a group, by node ID: the other voters and at most one
    learner.
    """

    def __init__(self, log: Log, engine: Engine) -> None:
        super().__init__()
        self._log = log
        self._engine = engine
        self.voters: list[Progress] = []
        """Followers that count toward a quorum."""
        self._majority = 1
        self.match_all = 0
        """Highest log index that all replicas have persisted.

        The leader computes the index and sends it to the followers. No replica needs the entries up
        to this index again unless it loses its data.
        """

    def reconfigure(self, voters: Sequence[str], learner: str | None) -> None:
        """Replace the set of followers. Existing followers keep their progress."""
        nodes = [*voters] if learner is None else [*voters, learner]
        followers = {node: self.get(node) or Progress(node, self._engine) for node in nodes}
        self.clear()
        self.update(followers)
        self.voters = [self[node] for node in voters]
        self._majority = (len(voters) + 1) // 2 + 1

    @property
    def disks_full(self) -> bool:
        """Whether full disks prevent commits, either on the leader or on too many followers.

        Followers report their disk status in every reply.
        """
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
        """Return the connected voters that have free disk space."""
        disconnected = ProgressState.DISCONNECTED
        return [
            follower
            for follower in self.voters
            if follower.disk_writable and follower.state is not disconnected
        ]

    def update_match_all(self) -> None:
        """Recompute ``match_all`` on the leader."""
        matches = [follower.match for follower in self.values()]
        self.match_all = max(self.match_all, min([self._log.durable_index, *matches]))
