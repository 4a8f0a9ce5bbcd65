"""One replica of a Raft group: proposals, reads and leadership transfer.

``RaftGroup`` connects the components of this package and drives them at the end of each event-loop
iteration.

Every proposal completes with a ``ProposalOutcome`` and, if it was applied, the state machine's
result. A proposal may remain pending while this node is partitioned, so the caller must enforce a
deadline.
"""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from raftcache.raft import messages as wire
from raftcache.raft.compaction.log_reader import LogReader
from raftcache.raft.compaction.log_trimming import prepare_snapshot, trim
from raftcache.raft.compaction.snapshot_transfer import SnapshotTransfer
from raftcache.raft.interfaces import Network, StateGate, StateMachine
from raftcache.raft.leadership.election import Election
from raftcache.raft.leadership.leadership_transfer import LeadershipTransfer
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import (
    COMMAND,
    CONFIGURATION,
    CORRUPTION_REMEDY,
    PAGED_OUT,
    CorruptDataError,
    SnapshotHeader,
)
from raftcache.raft.log.proposals import Proposal, ProposalCallback, ProposalOutcome, Proposals
from raftcache.raft.options import RaftOptions
from raftcache.raft.pysyncobj.engine import Engine
from raftcache.raft.reads.leases import ReadLeases
from raftcache.raft.reads.read_index import GroupReads, ReadCallback
from raftcache.raft.reconfiguration import Reconfiguration
from raftcache.raft.repair.fail_stop import FailStop
from raftcache.raft.repair.recovery import Recovery
from raftcache.raft.repair.restart_check import RestartCheck
from raftcache.raft.repair.state_check import StateCheck
from raftcache.raft.replication.progress import Followers
from raftcache.raft.replication.quiescence import Quiescence
from raftcache.raft.replication.replication import Replication
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.fatal import aborts_on_error
from raftcache.runtime.tick import APPLY

MAX_APPLY_ENTRIES: Final = 1000
MAX_APPLY_BYTES: Final = 256 * 1024
MAX_APPLY_S: Final = 0.01
"""Limits on the entries applied per tick, so that a leader keeps handling messages."""
MAX_READ_LAG: Final = 16
"""Maximum apply lag, in entries, at which a follower serves reads instead of forwarding them."""
_RECOVERY_MESSAGES: Final = (wire.RecoveryRequest, wire.RecoveryReply)
"""The only messages that a recovering replica handles until it has found the leader."""


class RaftGroup:
    """One replica of a Raft group.

    Args:
        group: Group ID.
        expected: The group's last configuration known to this node. Used only if ``log`` may have
            lost state, and with it the configuration.
    """

    def __init__(
        self,
        group: int,
        expected: Configuration,
        options: RaftOptions,
        log: Log,
        machine: StateMachine,
        network: Network,
    ) -> None:
        self.id = group
        self.node = network.node
        self.voters: tuple[str, ...] = ()
        """Voters in the current configuration, with the preferred leader first."""
        self.other_voters: tuple[str, ...] = ()
        self.majority = 1
        self.runtime = network.runtime
        self._runtime = network.runtime  # for ``aborts_on_error``
        self.options = options
        self.log = log
        self.machine = machine
        self.gate = StateGate()
        self.network = network
        self.leader: str | None = None
        """Known leader of the current term, even if it has since failed."""
        self.is_leader = False
        """Whether this node believes that it is the leader."""
        self.term_start_index = 0
        """On the leader, the index of the first entry of its term."""
        self.applied_index = self._restore()
        self.commit_index = self.applied_index
        """Both are copies of the engine's indexes, changed only by its callbacks and snapshots."""
        self.installed_index = self.applied_index
        """Index of the last installed snapshot. This replica has applied every later entry."""
        self._notified: tuple[str | None, int, bool] = (None, -1, False)
        """The leader, term and ``leader_ready`` last reported to the state machine."""
        self.closed = False
        self.throttled = False
        """Set while memory is low. A follower drops entries, and proposals should wait."""
        self.apply_throttled = False
        """Set while applying would retain too much memory. A long run of entries then waits."""
        self.ignored_peers: Collection[str] = ()
        """Peers that are ignored until they learn of a forced recovery (see ``recovery``)."""
        self.proposals = Proposals()
        self._apply_paused = False
        self.engine = Engine(self)
        self.followers = Followers(log, self.engine)
        self.log_reader = LogReader(self)
        self.fail_stop = FailStop(self)
        self.state_check = StateCheck(self)
        self.restart_check = RestartCheck(self)
        self.leases = ReadLeases(self)
        self.election = Election(self)
        self.replication = Replication(self)
        self.reads = GroupReads(self)
        self.snapshots = SnapshotTransfer(self)
        self.transfers = LeadershipTransfer(self)
        self.recovery = Recovery(self)
        self.reconfiguration = Reconfiguration(self)
        self.quiescence = Quiescence(self)
        self._handlers: dict[type, Callable[[str, Any], None]] = {
            wire.Append: self.replication.on_append,
            wire.AppendReply: self.replication.on_append_reply,
            wire.Heartbeat: self.quiescence.on_heartbeat,
            wire.HeartbeatReply: self.quiescence.on_reply,
            wire.PreVote: self.election.on_pre_vote,
            wire.PreVoteGranted: self.election.on_pre_vote_granted,
            wire.RequestVote: self.election.on_request_vote,
            wire.Vote: self.election.on_vote,
            wire.TermNotice: self.election.on_term_notice,
            wire.TimeoutNow: self.election.on_timeout_now,
            wire.LeaseRequest: self.leases.on_request,
            wire.LeaseGrant: self.leases.on_grant,
            wire.SnapshotChunk: self.snapshots.on_chunk,
            wire.SnapshotReply: self.snapshots.on_reply,
            wire.LastAcknowledged: self.recovery.on_last_acknowledged,
            wire.RecoveryRequest: self.recovery.on_request,
            wire.RecoveryReply: self.recovery.on_reply,
            wire.StateDigest: self.state_check.on_digest,
        }
        log.on_durable = self.on_durable
        if log.may_have_lost_state:
            log.configurations.on_committed(expected)
        log.configurations.on_change = self.on_configuration
        self.on_configuration()
        if log.may_have_lost_state:
            self.recovery.begin()
        else:
            self.restart_check.begin()
        network.read_rounds.groups[group] = self.reads

    def _restore(self) -> int:
        """Restore the stored snapshot, if any, and return the index from which to resume."""
        stored, self.log.stored_snapshot = self.log.stored_snapshot, None
        if stored is None:
            # PySyncObj starts every log with an entry at index 1, which counts as committed.
            return 1
        try:
            reader = self.machine.snapshot_reader()
            for chunk in stored.chunks:
                reader.add(chunk)
            restored = reader.finish()
        except ValueError as error:
            raise CorruptDataError(
                f"the snapshot of group {self.id} at index {stored.header.index} is unreadable:"
                f" {error}; {CORRUPTION_REMEDY}"
            ) from error
        self.machine.install(restored)
        return stored.header.index

    # -- configuration

    def on_configuration(self) -> None:
        """Update the voters and followers after the configuration or learner has changed."""
        self.leases.drop()
        latest = self.log.configurations.latest
        if latest.voters != self.voters:
            self.voters = latest.voters
            self.majority = latest.majority
            self.other_voters = tuple(node for node in self.voters if node != self.node)
            self.reads.reconfigure()
        self.replication.reconfigure(self.reconfiguration.learner)

    @property
    def is_voter(self) -> bool:
        return self.node in self.voters

    # -- leadership

    def on_leader(self, leader: str | None) -> None:
        """Record the leader of the current term, or None if it is unknown. Called by the engine."""
        self.leader = leader
        self.is_leader = leader == self.node
        self.reconfiguration.stop()
        if self.is_leader:
            self.term_start_index = self.log.last_index + 1  # the engine appends its no-op next
            self.replication.begin_term()

    def follows(self, node: str, term: int) -> bool:
        return self.leader == node and self.log.term == term

    @property
    def leader_ready(self) -> bool:
        """Whether this is a running leader that has applied an entry of its own term."""
        if self.fail_stop.stop is not None:
            return False
        return self.is_leader and self.applied_index >= self.term_start_index

    @property
    def no_leader_expected(self) -> bool:
        """Whether there is no leader and none is likely to be elected soon."""
        return not self.is_leader and self.election.no_leader_expected

    @property
    def has_leader(self) -> bool:
        """Whether this node is the leader or is connected to a known leader."""
        if self.is_leader:
            return True
        if self.leader is None:
            return False
        return not self.election.no_leader_expected and self.network.connected(self.leader)

    def is_responsive(self, node: str) -> bool:
        """Return whether the follower ``node`` has replied recently."""
        return self.followers[node].is_responsive(self.runtime.now(), self.options.heartbeat_s)

    # -- replica status

    @property
    def may_vote(self) -> bool:
        return not (self.recovery.active or self.restart_check.waiting or self.closed)

    @property
    def hard_state_durable(self) -> bool:
        """Whether a vote or acknowledgment may be sent.

        The term and vote must be on disk. Peers must also have recorded this incarnation, so that
        they can detect a later rollback of the data directory, and ``restart_check`` must have
        accounted for an earlier one.
        """
        if self.restart_check.waiting:
            return False
        return self.log.vote_durable and self.network.incarnation_acked

    @property
    def binding_index(self) -> int:
        """The last index that this replica may have acknowledged, or knows to be committed."""
        return max(self.log.durable_index, self.log.inherited_index, self.commit_index)

    @property
    def lag(self) -> int:
        """Number of entries known to be committed but not yet applied on this replica."""
        return max(self.replication.leader_commit or 0, self.commit_index) - self.applied_index

    @property
    def nearly_caught_up(self) -> bool:
        """Whether this follower has a leader, and lags by at most ``MAX_READ_LAG`` entries."""
        if self.recovery.active or self.fail_stop.stop or self.replication.leader_commit is None:
            return False
        if self.restart_check.waiting:
            return False  # the leader sends no more entries without an acknowledgment
        return self.leader is not None and not self.no_leader_expected and self.lag <= MAX_READ_LAG

    @property
    def can_serve_reads(self) -> bool:
        """Whether this follower is nearly caught up, and has all entries known to be committed.

        A missing entry may never arrive, for example if the disk is full.
        """
        if not self.nearly_caught_up:
            return False
        return (self.replication.leader_commit or 0) <= self.log.last_index

    @property
    def caught_up(self) -> bool:
        return self.leader_ready if self.is_leader else self.nearly_caught_up

    # -- proposals

    @property
    def accepts_proposals(self) -> bool:
        if self.fail_stop.stop is not None:
            return False
        return self.is_leader and not self.transfers.active and not self.followers.disks_full

    @aborts_on_error
    def propose(self, payload: bytes, decoded: Any, done: ProposalCallback) -> None:
        """Propose ``payload`` for replication.

        Args:
            payload: Encoded command.
            decoded: The object from which ``payload`` was encoded. It is passed to the local state
                machine, which returns results for it. Other replicas receive None.
            done: Called once with (outcome, result). The call may be delayed indefinitely while
                this node is partitioned.
        """
        if not self.accepts_proposals:
            done(self.rejection_outcome(), None)
            return
        self.engine.append(COMMAND + payload, Proposal(decoded, done))
        self.replication.send_new()
        if not self.other_voters:
            self.schedule()

    def rejection_outcome(self) -> ProposalOutcome:
        """Return ``FULL`` if only full disks prevent a proposal, otherwise ``NOT_APPLIED``."""
        if not self.is_leader or not self.followers.disks_full:
            return ProposalOutcome.NOT_APPLIED
        self.transfers.transfer_if_disk_full()
        return ProposalOutcome.NOT_APPLIED if self.transfers.active else ProposalOutcome.FULL

    # -- reads

    def confirm_read(self, callback: ReadCallback) -> None:
        """Confirm leadership with a ReadIndex round, whether or not this replica has a lease.

        ``callback`` receives True once the state machine may be read, or False if this node is not
        the leader.
        """
        if not self.is_leader or self.fail_stop.stop is not None:
            callback(False)
        else:
            self.reads.confirm(callback)

    def confirm_local_read(self, callback: ReadCallback) -> None:
        """Confirm a linearizable read on any replica.

        ``callback`` receives True once the local state machine may be read, or False if no leader
        could be reached.
        """
        if self.is_leader and self.fail_stop.stop is not None:
            callback(False)
        else:
            self.reads.confirm(callback)

    def confirm_bounded_read(self, max_staleness_s: float, callback: ReadCallback) -> None:
        """Confirm a bounded-staleness read on any replica.

        ``callback`` receives True once the local state is at most ``max_staleness_s`` seconds old,
        or False if no leader could be reached.
        """
        self.reads.confirm_bounded(max_staleness_s, callback)

    # -- network, disk and timer events

    def on_message(self, node: str, message: wire.GroupMessage) -> None:
        """Handle a message. Raises ``WireError`` if it violates the protocol."""
        if node in self.ignored_peers:
            return
        if self.recovery.active and isinstance(message, (wire.Append, wire.SnapshotChunk)):
            self.recovery.on_leader_data(message.term)
        kind = type(message)
        if (
            self.recovery.active
            and self.recovery.ignores_messages
            and kind not in _RECOVERY_MESSAGES
        ):
            mark("recovering replica ignored Raft message")
            return
        handler = self._handlers.get(kind)
        if handler is None:
            raise wire.WireError(f"unexpected message type {kind.__name__}")
        try:
            handler(node, message)
        except wire.WireError:
            raise
        except Exception as error:
            self.runtime.abort("Raft step failed", error, step=kind.__name__, group=self.id)
            raise
        if self._has_work:
            self.schedule()

    @aborts_on_error
    def on_up(self, node: str) -> None:
        """Handle a new connection to ``node``."""
        self.recovery.send_last_acknowledged(node)
        self.restart_check.query(node)
        self.election.drop_held(node)
        self.replication.on_up(node)
        self.recovery.on_connection_change()
        self.reads.on_up(node)
        self.schedule()

    @aborts_on_error
    def on_down(self, node: str) -> None:
        """Handle the loss of the connection to ``node``."""
        if node == self.reconfiguration.learner:
            self.reconfiguration.stop()
        self.replication.on_down(node)
        self.snapshots.stop(node)
        self.reads.on_down(node)
        self.recovery.on_connection_change()
        self.election.on_down(node)
        self.schedule()

    @aborts_on_error
    def on_congested(self, node: str, congested: bool) -> None:
        """Handle the start or end of backpressure on the connection to ``node``."""
        self.replication.on_congested(node, congested)
        self.schedule()

    @aborts_on_error
    def on_durable(self) -> None:
        """Send the votes and acknowledgments that waited for the disk or for peers."""
        self.election.on_durable()
        self.replication.on_durable()
        if self._has_work:
            self.schedule()

    @aborts_on_error
    def on_timer(self) -> None:
        """Run periodic tasks. Call every half heartbeat interval, or less often if quiescent."""
        self.recovery.on_timer()
        if self.restart_check.active:
            self.restart_check.on_timer()
        self.election.on_timer()
        if self.is_leader:
            self.snapshots.keep_alive()
            self.replication.on_timer()
            self.transfers.transfer_if_disk_full()
            if buggify("leadership transferred"):
                self.transfers.begin(None)
        self.leases.on_timer()
        self.reads.on_timer()
        self.fail_stop.on_timer()
        self.state_check.on_timer()
        self.snapshots.drop_outdated()
        trim(self)
        self._store_snapshot_if_due()
        if self._has_work:
            self.schedule()

    def _store_snapshot_if_due(self) -> None:
        if self.log.snapshot_due and self.fail_stop.stop is None and not self.machine.applying:
            if self.log.defers_snapshot(self.applied_index, self.commit_index):
                return
            if self.applied_index < self.commit_index:
                mark("snapshot stored with committed entries unapplied")
            prepare_snapshot(self)
            self.runtime.spawn(self.snapshots.store(), f"store snapshot {self.id}")

    # -- end of an event-loop iteration

    def schedule(self) -> None:
        """Send messages, apply entries and complete reads at the end of this tick."""
        if not self.closed:
            self.runtime.tick.schedule(APPLY, self._end_tick)

    @property
    def _has_work(self) -> bool:
        return (
            self.commit_index > self.applied_index
            or self.leader != self._notified[0]
            or self.log.term != self._notified[1]
            or self.replication.has_work
            or bool(self.reads.waiting)
            or self.transfers.active
            or self.recovery.active
        )

    def commit(self, index: int) -> None:
        """Record that the log is committed up to ``index``. Called by the engine."""
        if index > self.commit_index:
            self.commit_index = index

    @aborts_on_error
    def _end_tick(self) -> None:
        if self.closed:
            return
        if self.is_leader:
            self.replication.send_new()
        if self.commit_index > self.applied_index and self.fail_stop.stop is None:
            self._apply()
        if self.recovery.active:
            self.recovery.advance()
        if not self.reads.idle:
            self.reads.advance()
        if self.transfers.active:
            self.transfers.advance()
        self._notify_leadership()

    def _apply(self) -> None:
        if self._apply_paused:
            return
        if self.apply_throttled and self._may_pause:
            mark("applying paused for the memory reserve")
            return  # the timer tries again
        log = self.log
        now = self.runtime.now
        max_entries = MAX_APPLY_ENTRIES
        if buggify("entries applied later"):
            self._store_snapshot_if_due()  # the timer could do this during the delay
            self.runtime.call_later(0.02, self.schedule)
            return
        resumed = self.machine.applying
        if resumed or buggify("one entry applied per tick"):
            max_entries = 1
        last_index = min(self.commit_index, self.applied_index + max_entries)
        bytes_left = MAX_APPLY_BYTES
        cpu_time = self.runtime.cpu_time  # a busy machine would inflate the elapsed time
        deadline = now() + MAX_APPLY_S
        fail_stop = self.fail_stop
        while self.applied_index < last_index and bytes_left > 0 and now() < deadline:
            entry = log.entry_at(self.applied_index + 1)
            assert entry is not None
            command, index, term = entry
            if command is PAGED_OUT:
                self.log_reader.read_unapplied()
                return
            admitted: bool | None = True
            if (log.skips or fail_stop.crash_index) and not self.machine.applying:
                admitted = fail_stop.admit(index)
                if admitted is None:
                    return
            bytes_left -= len(command)
            if command[0] == COMMAND[0] and admitted:
                if self.gate.empty and not self.gate.may_apply(index):
                    return
                payload = memoryview(command)[1:]
                decoded = self.proposals.decoded(index, term) if self.proposals else None
                started_s = cpu_time()
                complete = fail_stop.advance(index, payload, decoded)
                log.applying_s += cpu_time() - started_s
                if not complete:
                    mark("log entry applied in several steps")
                    self.schedule()
                    return
                self.engine.apply_next(partial(self._execute, payload, decoded))
                if fail_stop.stop is not None:
                    return
            else:
                self.engine.apply_next(self._pass_over)
                self.proposals.complete_overwritten(term)
            assert self.applied_index == index, "the engine must apply exactly the next entry"
            if index == self.state_check.pending_index:
                self.state_check.begin()
        if resumed:
            # Reads and snapshots have waited for this entry, so the next one queues behind them.
            self._apply_paused = True
            self._store_snapshot_if_due()
            self.runtime.call_soon(self.runtime.tick.defer, self._resume_apply)
        elif self.applied_index < self.commit_index:
            self.schedule()

    @property
    def _may_pause(self) -> bool:
        """Whether applying can pause without blocking a snapshot, or a replica that serves."""
        if self.machine.applying or self.leader_ready:
            return False
        return self.commit_index - self.applied_index > MAX_READ_LAG

    def _resume_apply(self) -> None:
        self._apply_paused = False
        if self.applied_index < self.commit_index:
            self.schedule()

    def _execute(
        self, payload: memoryview, decoded: Any, index: int, _command: bytes
    ) -> tuple[ProposalOutcome, Any]:
        """Complete a command that ``advance`` has applied.

        On error the outcome is unknown, because other replicas may succeed.
        """
        self.applied_index = index
        result = self.fail_stop.apply(index, payload, decoded)
        if self.fail_stop.stop is not None:
            return ProposalOutcome.UNKNOWN, None
        return ProposalOutcome.APPLIED, result

    def _pass_over(self, index: int, command: bytes) -> tuple[ProposalOutcome, Any]:
        """Apply a no-op, a configuration, a ``Skip`` or a skipped command."""
        self.applied_index = index
        if command[0] == CONFIGURATION[0]:
            self._apply_configuration()
        return ProposalOutcome.UNKNOWN, None

    def _apply_configuration(self) -> None:
        """Mark the oldest pending configuration as committed.

        A new recovery term is persisted before any later write is acknowledged. The commit index is
        not persisted, so a restarted replica could not otherwise know that it was committed.
        """
        configurations = self.log.configurations
        recovery_term = configurations.committed.recovery_term
        configurations.on_applied()
        if configurations.committed.recovery_term > recovery_term and not self.recovery.active:
            self.log.store_configuration()

    def on_installed(self, index: int) -> None:
        """Handle a snapshot that has replaced the state and the log up to ``index``."""
        self.commit_index = index
        self.applied_index = index
        self.installed_index = index
        self.engine.on_snapshot()
        self.proposals.complete_compacted(index, self.log.last_term)
        self.fail_stop.on_installed(index)
        self.schedule()

    def on_repaired(self, header: SnapshotHeader) -> None:
        """Resume after a repair, keeping later entries, which may have been acknowledged."""
        index = header.index
        self.log.configurations.on_applied_through(index)
        self.commit(index)
        self.applied_index = index
        self.installed_index = index
        self.engine.on_snapshot()
        self.log.drop_unread(header)
        self.log.compact(index)
        self.fail_stop.on_installed(index)

    def _notify_leadership(self) -> None:
        leadership = (self.leader, self.log.term, self.leader_ready)
        if leadership == self._notified:
            return
        self._notified = leadership
        if not self.is_leader:
            if self.proposals:
                mark("leadership lost with proposals pending")
            self.snapshots.stop_all()
        self.machine.on_leadership()

    def close(self) -> None:
        """Close the replica. Pending proposals complete as unknown, and pending reads fail."""
        if self.closed:
            return
        self.closed = True
        self.is_leader = False
        self.leader = None
        self.proposals.complete_all()
        self.reads.close()
        self.snapshots.close()
        self.state_check.cancel()
        self.log.close()
        self.runtime.background.run(partial(self.log.trim, self.log.last_index, 0, None))
