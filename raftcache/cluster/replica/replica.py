"""A node's replica of one group: the cache state machine on top of a Raft group.

``Replica.submit`` passes a write batch to the ``Proposer``, which turns it into a log entry, and a
read batch to the ``Reader``. Once an entry is committed, Raft calls ``Replica.apply`` on every
replica of the group. Redis commands and scripts go through the ``Evaluator`` first.
"""

from collections.abc import Callable, Generator, Iterator, Mapping
from typing import Final, Protocol

from raftcache import __version__
from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.command_batch import CommandBatch, EntryFields, Results, decode_entry
from raftcache.cache.engine.fiber import in_steps
from raftcache.cache.keyspace.ring import NO_ARC, Arc
from raftcache.cache.ops import Detach, Result, Status, TwoPhaseCommit
from raftcache.cluster.batches import MUTATING_KINDS, READ_KINDS, Batch
from raftcache.cluster.dispatch import CONTROL_INTERVAL_S
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.backpressure import Backpressure
from raftcache.cluster.replica.demand import DemandTracker
from raftcache.cluster.replica.downtime import Downtime
from raftcache.cluster.replica.evaluator import BUSY_S, Evaluator
from raftcache.cluster.replica.interfaces import ReplicaHost, ReplicaOptions
from raftcache.cluster.replica.lock_table import LockTable
from raftcache.cluster.replica.near_eviction import NearEvictor
from raftcache.cluster.replica.near_leases import NearLeases
from raftcache.cluster.replica.proposer import Proposer
from raftcache.cluster.replica.reader import Reader
from raftcache.cluster.replica.receipts import WriteReceipts
from raftcache.cluster.replica.settings_writer import SettingsWriter
from raftcache.cluster.replica.split import Split
from raftcache.cluster.replica.touches import Recency
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.log.log import Log
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each, reraise
from raftcache.runtime.cluster_version import (
    CLUSTER_VERSION,
    ReleaseError,
    describe_mismatch,
    releases_of,
)

APPLY_STEP_S: Final = 0.005
"""Time per event-loop iteration that is spent on applying a large log entry."""
MAX_REPORTED_KEYS: Final = 32_768
MAX_REPORTED_BYTES: Final = 8 * 1024 * 1024
"""An entry with more changed keys or bytes of keys is reported as a gap, so as not to block."""

_OK: Final = Result(Status.OK)
_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)


class ChangeListener(Protocol):
    """Observer of a replica's key changes, notified before any client sees the new state."""

    def on_changes(self, replica: Replica, index: int, keys: list[bytes], cleared: bool) -> None:
        """Handle the changes of the log entry at ``index``.

        Args:
            keys: The keys written or removed. May be empty or contain duplicates.
            cleared: Whether the entry also removed all other keys.
        """
        ...

    def on_gap(self, replica: Replica) -> None:
        """Handle unreported changes to any key, as after a snapshot or a listener's error."""
        ...


class Replica:
    """A cache state machine together with its Raft group."""

    def __init__(
        self,
        group: int,
        host: ReplicaHost,
        log: Log,
        options: ReplicaOptions,
        siblings: Mapping[int, Replica],
    ) -> None:
        self.id = group
        self.machine = _without_slots(options)
        self.machine.cache.limits = options.work
        self._known_settings = self.machine.settings
        self.metrics = host.group_metrics[group]
        self.serves = False
        """Whether client requests are routed to this replica."""
        self.target_voters: tuple[str, ...] | None = None
        """The voters that the controller has ordered, or None if no replica is moving."""
        self.idle = False
        """Whether ``on_timer`` can wait for ``NodeEvent.CONTROL``. It requires quiescence."""
        self._host = host
        runtime = host.runtime
        self.runtime = runtime
        self.topology = host.topology
        self.options = options
        self._transfers: list[Batch] = []
        self.clock = GroupClock(runtime.now, options.raft.max_clock_drift)
        self.clock.stopped = True
        self.clock.unverified = True
        self.applying = False
        """Whether a large log entry is partly applied. The state must not be read in the meantime.
        """
        self._steps: Generator[None] | None = None
        self._steps_since = 0.0
        """Monotonic time at which this replica began to apply the current large log entry."""
        self._steps_s = 0.0
        """Time spent in ``advance`` on the current log entry."""
        self._advanced: tuple[int, list[Results]] | None = None
        """The earlier ``Table.cleared`` and the results, passed from ``advance`` to ``apply``."""
        self._listeners: dict[ChangeListener, None] = {}
        self.delayed: set[Batch] = set()
        """The batches whose timeouts are extended for a large transaction's locks."""
        self._recency = Recency(runtime.now, options.touch_interval_s, host.touches)
        self._settings_writer = SettingsWriter(self, host)
        self.split = Split(self, host, siblings)
        self.proposer = Proposer(
            self, host, self._recency, self._settings_writer, self.split.next_step
        )
        self._downtime = Downtime(self, host, self.proposer)
        self.reader = Reader(self, host, self._recency, self.proposer)
        self.demand = DemandTracker(
            group,
            runtime.now,
            host.budgets,
            lambda: self.machine,
            self._on_budget_wait_ended,
            host.peers.slack_s,
        )
        self.locks = LockTable(runtime, lambda: self.machine, self._on_unlocked)
        self.leases = NearLeases(
            self,
            host.holders,
            self._on_unlocked,
            options.raft.max_clock_drift,
            options.max_near_bytes,
        )
        self.backpressure = Backpressure(self, runtime.now, self.proposer.on_room)
        self.evictor = NearEvictor(
            self, self.leases, self.backpressure, self.proposer.submit, runtime.now
        )
        self.evaluator = Evaluator()  # ``ReplicaManager.add`` replaces it
        expected = host.topology.configurations[group]
        self.raft = RaftGroup(group, expected, options.raft, log, self, host.peers)
        self.receipts = WriteReceipts(self.raft, runtime.now, options.max_receipt_bytes)
        self.raft.gate = self.split  # not an argument, because the gate uses ``self.raft``

    @property
    def arc(self) -> Arc:
        """The arc to serve. It is empty while the node knows of a later split of the group."""
        arc = self.machine.cache.arc
        return NO_ARC if arc in self.topology.slots.split_arcs else arc

    # -- batches

    def submit(self, batch: Batch) -> None:
        """Execute ``batch``. If it needs the leader, a follower ends it as ``NOT_APPLIED``."""
        self.idle = False
        if self.raft.closed or self.raft.fail_stop.stop is not None:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        elif batch.kind in READ_KINDS:
            self.reader.submit(batch)
        elif batch.kind is BatchKind.TRANSFER:
            self._transfer(batch)
        elif not self.matches_arc(batch):
            return
        elif batch.kind is BatchKind.EVALUATE:
            self.evaluator.submit(batch)
        elif not self.evaluator.claim(batch):
            self.proposer.submit(batch)

    def matches_arc(self, batch: Batch) -> bool:
        """Return whether ``batch`` was planned for this replica's arc. If not, end or hold it.

        The result is valid only until the next log entry is applied.
        """
        if batch.arc is None:
            # ``Adopt`` would erase the no vote that a ``QueryVote`` or ``Decide`` can record.
            if not (self.split.empty and batch.ops and isinstance(batch.ops[0], TwoPhaseCommit)):
                return True
        elif batch.arc == self.arc:
            return True
        if batch.is_older_than(self.arc):
            mark("batch rejected after a split")
            batch.end_attempt(ProposalOutcome.SPLIT)
        elif self.raft.is_leader:
            mark("batch waits for its leader to apply a split")
            self.locks.hold(batch, set())
        else:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        return False

    def _on_unlocked(self, batch: Batch) -> None:
        """Resume a batch whose locked keys were released, before another transaction locks them."""
        if batch.kind not in MUTATING_KINDS:
            # The read was confirmed before it began to wait, so any later state is recent enough.
            self.reader.serve(batch, self.clock.now_ms())
            return
        if batch is self._settings_writer.pending:
            # Its budget is outdated, and it must not queue behind writes that wait for a new one.
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            self.update_settings()
            return
        self.proposer.prefer(batch)
        self.submit(batch)

    @property
    def busy(self) -> bool:
        """Whether this replica has spent more than ``BUSY_S`` on one large command."""
        if self.applying:
            return self.runtime.now() - self._steps_since > BUSY_S
        return self.evaluator.busy

    def note_large_transactions(self, holders: set[bytes]) -> None:
        """Update ``delayed``, given the vote IDs of the large transactions that hold locks."""
        self.delayed.clear()
        if holders:
            self.delayed.update(batch for batch, held in self.locks.waiting if held & holders)
            self.delayed.update(self.evaluator.blocked_by(holders))
        if self.delayed:
            mark("command waits for the locks of a large transaction")

    @property
    def locked(self) -> bool:
        """Whether any key is locked, or will be by a proposed ``Prepare``."""
        return bool(self.machine.participant.locks or self.locks.proposed)

    def isolated(self, callback: Callable[..., None], *args: object) -> None:
        """Keep a client-facing error from reaching Raft, which would terminate the process."""
        try:
            callback(*args)
        except Exception as error:
            self.runtime.call_soon(reraise, error)

    # -- state machine interface for ``raft``

    def apply(
        self, index: int, data: bytes | memoryview, decoded: list[CommandBatch] | None
    ) -> list[Results]:
        """Complete an entry after ``advance``. Only its proposer gets results."""
        machine = self.machine
        if self._advanced is None:
            self._reject_cluster_version()
            return []
        cleared, results = self._advanced
        self._end_steps()
        if decoded == []:
            self.proposer.cleanup_s = self._steps_s
        while machine.receipts:
            self.receipts.record(index, *machine.receipts.pop())
        self.clock.advance_to(machine.time_ms)
        self.idle = False
        if machine.arc_change is not None:
            change, machine.arc_change = machine.arc_change, None
            self.split.on_applied(index, change)
            self.runtime.call_soon(self.update_time)
            if self.machine is not machine:
                return results
        elif machine.cache.outgoing is not None:
            self.runtime.call_soon(self.split.advance)
        if machine.settings is not self._known_settings:
            self._on_settings()
        if self._listeners:
            self._notify_listeners(index, cleared=machine.cache.table.cleared != cleared)
        if self.locks.waiting:
            self.isolated(self.locks.release)
        if self.evaluator.blocked:
            self.evaluator.release()
        return results

    def _on_settings(self) -> None:
        self._known_settings = self.machine.settings
        self.demand.credit = 0
        self._host.budgets.on_settings(self.id)
        self.topology.changing = True

    def advance(self, data: bytes | memoryview, decoded: list[CommandBatch] | None) -> bool:
        """See ``StateMachine.advance``. Reads wait until the entry is complete."""
        now = self.runtime.now
        started_at = now()
        if self._steps is None:
            if self.machine.settings.cluster_version > CLUSTER_VERSION:
                return True
            entry = decode_entry(data, decoded)
            size = len(data)
            if self.machine.is_cheap(entry, size):
                self._change_state(entry, size, decoded)
                self._steps_s = now() - started_at
                return True
            self._steps = in_steps(lambda _: self._change_state(entry, size, decoded), None)
            self.applying = True
            self._steps_since = started_at
            self._steps_s = 0.0
        try:
            for _ in self._steps:
                if now() >= started_at + APPLY_STEP_S or buggify("entry applied in small steps"):
                    break
        except Exception:
            self._end_steps()
            raise
        self._steps_s += now() - started_at
        return self._advanced is not None

    def _change_state(
        self, entry: EntryFields, size: int, decoded: list[CommandBatch] | None
    ) -> None:
        machine = self.machine
        cleared = self.machine.cache.table.cleared
        results = machine.apply_entry(entry, size, decoded)
        if type(machine.arc_change) is Detach:
            self.split.detach(machine.arc_change)
        self._advanced = cleared, results

    def _end_steps(self) -> None:
        """End the incremental application of a large log entry, and resume the waiting reads."""
        self._advanced = None
        if self._steps is not None:
            steps = self._steps
            self._steps = None
            self.applying = False
            steps.close()
            self.reader.release()

    def listen(self, listener: ChangeListener) -> None:
        """Register ``listener`` for subsequent log entries. Idempotent."""
        if not self._listeners:  # None reports a gap after an entry that is partly applied
            self.machine.cache.table.changed = None if self.applying else []
        self._listeners[listener] = None

    def unlisten(self, listener: ChangeListener) -> None:
        self._listeners.pop(listener, None)
        if not self._listeners:
            self.machine.cache.table.changed = None

    def _notify_listeners(self, index: int, cleared: bool) -> None:
        table = self.machine.cache.table
        keys, table.changed = table.changed, []
        if keys and (len(keys) > MAX_REPORTED_KEYS or buggify("too many changes to report")):
            keys = None
        if keys and sum(map(len, keys)) > MAX_REPORTED_BYTES:
            keys = None
        if keys is None:
            mark("key changes of a log entry not reported to listeners")
        for listener in [*self._listeners]:
            if keys is not None:
                try:
                    listener.on_changes(self, index, keys, cleared)
                    continue
                except Exception as error:  # the replicated state is intact
                    self.runtime.call_soon(reraise, error)
            listener.on_gap(self)

    def _reject_cluster_version(self) -> None:
        """Stop the node, which would diverge under the group's cluster version."""
        needed = releases_of(self.machine.settings.cluster_version)
        self.close()
        self._host.on_unsupported_release(
            ReleaseError(describe_mismatch(self.topology.node, __version__, needed))
        )

    def snapshot(self) -> Iterator[bytes]:
        return iter(self.machine.snapshot())

    def derived_state(self) -> bytes:
        """Return the memory usage, which reveals different costs before they cause evictions."""
        return b"%d" % self.machine.stats.bytes

    def snapshot_reader(self) -> SnapshotRestorer:
        return self._host.container.new_restorer()

    def install(self, restored: Machine, elapsed_ms: int = 0) -> None:
        """Replace the state with a restored snapshot, preserving this replica's statistics.

        The clock must include the snapshot's age, ``elapsed_ms``, before the waiting reads resume.
        Otherwise they would grant near cache copies that outlive their keys.
        """
        self.isolated(self.evaluator.cancel)
        self._end_steps()
        restored.replace(self.machine)
        self.machine = restored
        self.clock.reset(restored.time_ms, elapsed_ms)
        self.clock.unverified = True
        self.split.on_state()
        self.demand.reset()
        self._on_settings()
        restored.cache.table.changed = [] if self._listeners else None
        for listener in [*self._listeners]:
            listener.on_gap(self)
        self.locks.release()

    # -- leadership

    def _transfer(self, batch: Batch) -> None:
        """Start a leadership transfer. The batch ends when the transfer succeeds or fails."""
        if not self.raft.is_leader:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        elif batch.target == self.topology.node:
            batch.end_attempt(ProposalOutcome.APPLIED, Results([_OK]))
        else:
            self.raft.transfers.begin(batch.target or None)
            self._transfers.append(batch)

    def _check_transfers(self) -> None:
        """End the requested transfers once they have failed, or another node leads."""
        if not self._transfers:
            return
        raft = self.raft
        if raft.is_leader and not raft.transfers.active:
            result = _UNAVAILABLE
        elif not raft.is_leader and raft.leader:
            result = _OK
        else:
            return
        ended, self._transfers = self._transfers, []
        for_each(ended, lambda batch: batch.end_attempt(ProposalOutcome.APPLIED, Results([result])))

    def on_leadership(self) -> None:
        self.isolated(self._on_leadership)

    def _on_leadership(self) -> None:
        if self.raft.is_leader and self.topology.leaders[self.id] != self.topology.node:
            self.proposer.on_elected()
        self._publish_leader()
        self.leases.update()
        if self.raft.leader_ready:
            receipts = self.machine.participant.vote_receipts
            table = self.machine.cache.table
            self._host.clock.raise_stamp(max(table.version, receipts.last_stamp))
        self.update_time()
        if not self.raft.is_leader:
            self._recency.clear()
            self.demand.reset()
            self.proposer.reject_waiting()
            self.locks.expire_waiters(force=True)
        elif self.raft.leader_ready:
            self.backpressure.ceiling = self.machine.stats.bytes  # a reduction may be in progress
            self.split.advance()
        self.proposer.schedule()
        self._host.on_group_change(self.id)
        self._check_transfers()

    def _publish_leader(self) -> None:
        """Record the leader in ``Topology``, or None if no leader is expected."""
        if self.serves:
            leader = None if self.raft.no_leader_expected else self.raft.leader
            self.topology.set_leader(self.id, leader)

    def set_serving(self, serves: bool) -> None:
        self.serves = serves
        self.target_voters = None
        self._publish_leader()
        if not serves and self.topology.leaders[self.id] == self.topology.node:
            self.topology.set_leader(self.id, None)

    # -- maintenance

    def on_timer(self) -> None:
        """Run the Raft timers and periodic maintenance, every half heartbeat unless ``idle``."""
        control_due = self.topology.control_due
        if control_due:
            self.receipts.expire()
        if control_due or (self.raft.is_leader and self.clock.unverified):
            self.update_time()
        if buggify("entries moved in memory"):
            self.machine.cache.tables[0].defragment(256)
        self.proposer.schedule()
        self.split.advance()
        if self.raft.is_leader:
            self.raft.followers.expects_learner = self.incoming not in ("", *self.raft.voters)
        self.raft.on_timer()
        self._publish_leader()
        self._update_raft_metrics()
        self._check_transfers()
        if self.locks.waiting:
            self.locks.expire_waiters()
        if control_due or self.raft.is_leader:
            self.isolated(self.leases.on_timer)
            self.isolated(self.evaluator.on_timer)
            self.isolated(self.proposer.expire_queued)
        if (self.applying or self.evaluator.active) and self.busy:
            self.proposer.decline_votes()
        if not self.raft.is_leader:
            if self._recency.due:
                self.reader.send_touches()
        elif self.raft.leader_ready and self.raft.accepts_proposals:
            self.isolated(self.demand.on_timer)
            self.isolated(self.evictor.advance)
            if not self.proposer.pauses:
                self._run_leader_duties()
        elif self._recency.due:
            self._recency.clear()
        self.idle = self._is_idle()

    def update_time(self) -> None:
        """Compare the group clock with the cluster time."""
        self.proposer.update_clock_origin()
        self._downtime.check()

    def _is_idle(self) -> bool:
        raft = self.raft
        if raft.quiescence.index != raft.log.last_index or raft.throttled:
            return False
        if self._transfers or self._recency.waiting or self.locks.waiting or self.demand.holding:
            return False
        components = raft.reads, raft.leases, self.proposer, self.evaluator, self.leases
        deadline_ms = self.machine.next_deadline_ms() if raft.is_leader else None
        horizon_ms = self.clock.now_ms() + 1000 * CONTROL_INTERVAL_S
        if deadline_ms is not None and deadline_ms <= horizon_ms:
            return False
        return all(component.idle for component in components)

    def _run_leader_duties(self) -> None:
        """Propose settings, membership changes, touches and timestamps for expiration."""
        control_due = self.topology.control_due
        if control_due and self.update_settings():
            return
        if control_due and self.machine.settings.revision == self.topology.member_list.revision:
            may_move = self.id not in self.topology.frozen and self._is_reserved()
            self.raft.reconfiguration.advance(self.target_voters if may_move else None)
        self.proposer.propose_maintenance()

    @property
    def incoming(self) -> str:
        """The node that has reserved memory for a new replica of this group, or an empty string."""
        grant = self._host.budgets.grant(self.id)
        return "" if grant is None else grant.incoming

    def _is_reserved(self) -> bool:
        """Return whether any node that ``target_voters`` adds has reserved memory."""
        grant = self._host.budgets.grant(self.id)
        incoming = ""
        if grant is not None and grant.revision == self.machine.settings.budget_revision:
            incoming = grant.incoming
        targets = self.target_voters or ()
        return all(node in self.raft.voters or node == incoming for node in targets)

    def on_budgets(self) -> None:
        """Handle a change of the groups' memory budgets or of their reported demand."""
        if self.raft.leader_ready:
            grant = self._host.budgets.grant(self.id)
            if grant is not None and grant.revision > self.machine.settings.budget_revision:
                self.update_settings()
            self.demand.recheck()

    def _on_budget_wait_ended(self) -> None:
        self.evictor.advance()
        self.proposer.schedule()

    def update_settings(self) -> bool:
        """On the leader, schedule an update of outdated settings. Return whether one is due."""
        if not (self.proposer.may_lead and self._settings_writer.check()):
            return False
        if self._settings_writer.due:
            self.proposer.schedule()
        return True

    def _update_raft_metrics(self) -> None:
        """Copy the counters of the Raft layer, which does not depend on the metrics code."""
        metrics = self.metrics
        raft = self.raft
        metrics.read_rounds = raft.reads.rounds
        metrics.elections = raft.election.campaigns
        metrics.snapshots_sent = raft.snapshots.sent
        metrics.snapshots_received = raft.snapshots.received
        metrics.replica_stops = raft.fail_stop.stops
        metrics.state_checks = raft.state_check.verified
        metrics.state_mismatches = raft.state_check.mismatches

    def close(self) -> None:
        """Stop the replica. Waiting batches end as ``NOT_APPLIED``."""
        self.proposer.reject_waiting()
        self.raft.close()
        self.split.close()
        self._end_steps()
        self.leases.update()
        self.locks.expire_waiters(force=True)

    def discard(self) -> None:
        """Empty a closed or stopped replica. ``Cache.reclaim`` frees the memory gradually."""
        self.install(_without_slots(self.options))


def _without_slots(options: ReplicaOptions) -> Machine:
    machine = Machine(shortcuts=options.shortcuts)
    machine.cache.arc = NO_ARC
    return machine
