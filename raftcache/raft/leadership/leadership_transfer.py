"""Leadership transfer (Raft dissertation, section 3.10).

The leader rejects proposals until the target has its entire log, and then sends ``TimeoutNow``. A
leader whose disk is full transfers leadership to a replica with free space. A leader that is
replaying its log transfers it to a replica that is not (see ``fail_stop``), and never vice versa.
"""

from typing import Final

from raftcache.raft import messages as wire
from raftcache.runtime.buggify import buggify
lazy from raftcache.raft.group import RaftGroup

TRANSFER_TIMEOUTS: Final = 2.0
"""Election timeouts for which a transfer may last once a quorum has synced the log."""
MAX_TRANSFER_TIMEOUTS: Final = 15.0
"""Election timeouts for which a transfer may last in all."""
FULL_DISK_INTERVAL: Final = 10.0
"""Election timeouts between transfer attempts of a leader whose disk is full."""


class LeadershipTransfer:
    """Leadership transfer state of one replica. At most one transfer is in progress at a time."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._now = group.runtime.now
        self.active = False
        self._target: str | None = None
        """Transfer target, or None for the follower with the longest log."""
        self._began_at = self._deadline = 0.0
        self._timeout_now_sent = False
        self._next_full_disk_attempt_at = -1e18

    def begin(self, target: str | None) -> None:
        """Start a transfer to ``target``, or to the follower with the longest log if None.

        An unresponsive target is ignored, because proposals would be rejected until the timeout.
        """
        group = self._group
        if group.is_leader and not self.active and self._successors(target):
            self.active = True
            self._target = target
            self._timeout_now_sent = False
            self._began_at = self._now()
            self._extend_deadline()
            group.replication.flush_deferred()
            group.schedule()

    def _extend_deadline(self) -> None:
        timeout_s = self._group.options.election_timeout_s
        limit = self._began_at + MAX_TRANSFER_TIMEOUTS * timeout_s
        self._deadline = min(self._now() + TRANSFER_TIMEOUTS * timeout_s, limit)

    def transfer_if_disk_full(self) -> None:
        """Transfer leadership if this leader's disk is full and a quorum has free space."""
        group = self._group
        now = self._now()
        if self.active or group.log.disk_writable or now < self._next_full_disk_attempt_at:
            return
        candidates = [
            follower
            for follower in group.followers.writable_voters()
            if self._successors(follower.node)
        ]
        if candidates and group.followers.quorum_writable:
            self._next_full_disk_attempt_at = (
                now + FULL_DISK_INTERVAL * group.options.election_timeout_s
            )
            self.begin(max(candidates, key=lambda follower: follower.match).node)

    def _successors(self, target: str | None) -> list[str]:
        """Return the voters that may take over, restricted to ``target`` if it is given."""
        group = self._group
        found = [n for n in group.other_voters if target in (None, n) and group.is_responsive(n)]
        if group.fail_stop.stop:
            return found
        return [n for n in found if not (group.followers[n].stop or group.followers[n].replaying)]

    def advance(self) -> None:
        """Send ``TimeoutNow`` once the target has the entire log, or end the transfer."""
        group = self._group
        successors = self._successors(self._target)
        if group.commit_index < group.log.last_index and not group.followers.disks_full:
            self._extend_deadline()  # new proposals would wait anyway
        timed_out = self._now() >= self._deadline or buggify("transfer aborted")
        if not group.is_leader or timed_out or not successors:
            self.active = False
        elif not group.log.disk_writable and group.commit_index < group.log.last_index:
            pass  # if another disk cannot store these entries, the next leader could serve no reads
        elif not self._timeout_now_sent:
            followers = (group.followers[node] for node in successors)
            target = max(followers, key=lambda each: (each.match, each.applied))
            if target.match == group.log.last_index:
                group.network.send(target.node, wire.TimeoutNow(group.id, group.log.term))
                self._timeout_now_sent = True
