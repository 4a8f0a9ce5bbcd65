"""Single-server membership changes without interrupting writes (Raft dissertation, chapter 4).

To replace voter C with D in the configuration ABC, the leader first replicates its log to D as a
*learner*, whose acknowledgments do not count. Once D has caught up, the leader appends the
configuration ABCD, and after that commits, ABD. D is added first even if C is unresponsive, because
C may return shortly and AB would not tolerate a failure. The rules are:

- Consecutive configurations differ by one voter, and a new one is appended only after the previous
  one is committed. Their quorums therefore always overlap.
- The leader must have committed an entry in its own term. Otherwise an unknown change by an earlier
  leader could still take effect (Ongaro, "bug in single-server membership changes", 2015).
- Earlier entries commit only together with the new configuration. Otherwise a new voter could
  complete their quorum while it still reports itself as a learner, whose log the
  ``restart_check`` disregards.
- A quorum of the new configuration must be caught up and not recovering lost state. Otherwise the
  group would wait for replicas that themselves need a quorum to recover.
- A leader that is being removed transfers leadership first, and a configuration is not sent to the
  replica that it removes. Otherwise the removed replica could end up with the longest log and block
  elections: it could not lead because it is no longer a voter, and would deny its vote to
  candidates with shorter logs.
"""

import structlog

from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import NO_OP
from raftcache.raft.replication.progress import NEVER
from raftcache.runtime.buggify import mark
from raftcache.runtime.fatal import aborts_on_error
lazy from raftcache.raft.group import RaftGroup

_logger = structlog.get_logger()


class Reconfiguration:
    """Driver of membership changes while this replica is the leader."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self.learner: str | None = None
        self._target: tuple[str, ...] | None = None
        self._round_index, self._round_started_at = 0, NEVER
        """Index to reach within an election timeout of its commit (Raft dissertation, 4.2.1)."""

    @property
    def can_change(self) -> bool:
        return self._group.leader_ready and self._log.configurations.settled

    @aborts_on_error
    def advance(self, target: tuple[str, ...] | None) -> None:
        """Step toward the voters ``target``, or cancel if None. Call periodically."""
        group = self._group
        if not self.can_change or not group.accepts_proposals:
            return
        voters = group.voters
        target_changed = target != self._target
        self._target = target
        if target is None or target == voters:
            self.stop()
            return
        if group.commit_index < self._round_index <= self._log.last_index:
            self._round_started_at = group.runtime.now()
        to_add = next((node for node in target if node not in voters), None)
        if to_add != self.learner:
            self._set_learner(to_add)
        elif (
            target_changed
            or group.runtime.now() - self._round_started_at > group.options.election_timeout_s
        ):
            self._begin_round()
        elif to_add is None or self._caught_up(to_add):
            self._step(voters, target, to_add)

    def stop(self) -> None:
        """Stop replicating to the learner."""
        if self.learner is not None:
            self.learner = None
            self._group.on_configuration()

    def _set_learner(self, node: str | None) -> None:
        self.stop()
        self._round_index = 0
        self._round_started_at = NEVER
        if node is not None and self._group.network.connected(node):
            mark("learner starts catching up")
            self.learner = node
            self._group.on_configuration()
            self._begin_round()

    def _begin_round(self) -> None:
        """Append a no-op that followers must acknowledge to count as caught up.

        Older acknowledgments do not count, because a follower may since have lost its replica.
        """
        self._append(NO_OP)
        self._round_index = self._log.last_index
        self._round_started_at = self._group.runtime.now()

    def _caught_up(self, node: str) -> bool:
        group = self._group
        if node == group.node:
            return group.gate.has_state
        follower = group.followers[node]
        eligible = follower.healthy and follower.disk_writable and group.is_responsive(node)
        return eligible and follower.match >= self._round_index

    def _step(self, voters: tuple[str, ...], target: tuple[str, ...], to_add: str | None) -> None:
        group = self._group
        to_remove = [node for node in group.other_voters if node not in target]
        if to_add is not None:
            next_voters = (*voters, to_add)
        elif to_remove:
            leaving = min(to_remove, key=group.is_responsive)
            group.leases.deny(leaving)
            if group.leases.may_hold(leaving):
                mark("removal of a voter waits for its read lease")
                return
            next_voters = tuple(node for node in voters if node != leaving)
        elif group.node in target:
            next_voters = target
        else:
            successor = next(filter(self._caught_up, target), None)
            if successor is not None:
                mark("leadership transferred before removal")
                group.transfers.begin(successor)
            return
        self._change(target if {*next_voters} == {*target} else next_voters)

    def _change(self, voters: tuple[str, ...]) -> None:
        group = self._group
        latest = self._log.configurations.latest
        configuration = Configuration(latest.version + 1, voters, latest.recovery_term)
        if sum(map(self._caught_up, voters)) < configuration.majority:
            mark("configuration change waits for voters to catch up")
            return
        for node in group.other_voters:
            if node not in voters:
                # The removed node may have been leader recently and still be waiting for the
                # outcomes of its proposals.
                group.replication.send_commit(node)
        if self.learner in voters:
            self.learner = None
        mark("group configuration change appended to log")
        _logger.info("changing group configuration", group=group.id, replicas=voters)
        self._append(configuration.encode())

    def _append(self, command: bytes) -> None:
        self._group.engine.append(command)
        self._group.replication.send_new()
        self._group.schedule()
