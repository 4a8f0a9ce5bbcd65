"""Heartbeats of groups that have nothing to replicate.

A group is *quiescent* if every replica is healthy and has the leader's entire log, committed. Its
leader then sends ``Heartbeat``, which abbreviates an empty AppendEntries and bypasses the engine.
All groups of a node send in the same tick, and replies wait for that tick, so a pair of nodes
exchanges one frame per direction and heartbeat interval (CockroachDB's coalesced heartbeats).

- Each replica decides again in every interval. A live node therefore keeps neither a stopped
  replica's leadership alive, nor a deposed one's.
- A follower that is not quiescent at the same term and index handles the full AppendEntries.
- A reply counts only as a sign of life. It acknowledges no entry and confirms no read.
- Silence ends quiescence before any timeout, so elections and CheckQuorum run on their usual timer.
"""

from typing import Final

from raftcache.raft import messages as wire
from raftcache.raft.replication.progress import REPLICATE
from raftcache.runtime.buggify import mark
lazy from raftcache.raft.group import RaftGroup

SILENT_HEARTBEATS: Final = 2.0
"""Intervals without contact that end quiescence. The election timeout is longer than 3."""


class Quiescence:
    """Sender and receiver of one replica's ``Heartbeat`` messages."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._clock = group.machine.clock
        self._send = group.network.send
        self._max_silence_s = SILENT_HEARTBEATS * group.options.heartbeat_s
        self.index = 0
        """While this equals the log's last index, ``RaftGroup.on_timer`` has no urgent work."""
        self._reply: tuple[str, wire.HeartbeatReply] | None = None

    def on_interval(self, now: float) -> None:
        """Update ``index``, and send heartbeats or the reply. Call every heartbeat interval."""
        group = self._group
        log = self._log
        if self._reply is not None:
            self._send(*self._reply)
            self._reply = None
        self.index = log.last_index if self._is_quiescent(now) else 0
        if not self.index:
            return
        group.election.on_quiescent(now)
        if group.is_leader:
            heartbeat = wire.Heartbeat(group.id, log.term, self.index, self._clock.at_ms(now))
            for follower in group.followers.values():
                follower.sent_at = now
                self._send(follower.node, heartbeat)

    def follows(self, now: float) -> bool:
        """Return whether this is a follower whose leader cannot time out within an interval."""
        group = self._group
        recent = now - group.election.last_contact_at < self._max_silence_s
        return recent and group.leader is not None and not group.is_leader

    def _is_quiescent(self, now: float) -> bool:
        group = self._group
        last = self._log.last_index
        since = now - self._max_silence_s
        if group.applied_index != last or group.fail_stop.stop or group.recovery.active:
            return False
        if group.snapshots.active or group.transfers.active or not self._log.disk_writable:
            return False
        if not group.is_leader:
            return self.follows(now) and not group.restart_check.active
        for each in group.followers.values():
            ready = each.state is REPLICATE and each.healthy and each.disk_writable
            current = each.match == each.commit_sent == last and each.last_reply_at > since
            if each.congested or each.replaying or not (ready and current):
                return False
        return True

    def on_heartbeat(self, node: str, message: wire.Heartbeat) -> None:
        group = self._group
        term = message.term
        index = message.index
        if group.follows(node, term) and index == self.index == self._log.last_index:
            group.election.reset_timer()
            group.followers.match_all = index
            self._clock.sync(term, message.clock_ms)
            self._reply = node, wire.HeartbeatReply(group.id, term)
        else:
            mark("heartbeat handled as AppendEntries")
            append = wire.Append(group.id, term, index, term, index, [], message.clock_ms)
            group.on_message(node, append)

    def on_reply(self, node: str, message: wire.HeartbeatReply) -> None:
        if message.term == self._log.term:
            self._group.replication.record_reply(node)
