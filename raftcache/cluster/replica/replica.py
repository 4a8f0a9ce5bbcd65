"""A node's replica of one group: the cache state machine on top of a Raft group.

The replica proposes write batches, serves read batches, and reports the outcome of each. All writes
queued by the end of an event-loop iteration become one log entry, whichever node they came from.
Redis commands and scripts are not logged: the leader evaluates them and logs their effects (see
``evaluator``).

The leader also maintains the group clock (the replicated monotonic clock by which keys expire),
replicates which keys were read so that all replicas share one eviction order, and proposes an empty
entry to remove a key when its TTL ends.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from raftcache import __version__
from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.command_batch import CommandBatch, Results, encode_entry
from raftcache.cache.engine.cost import ENTRY_WORK, WorkEstimator
from raftcache.cache.engine.fiber import in_steps
from raftcache.cache.engine.state_machine import EPOCH_SLACK_MS, merge_settings
from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.keyspace.table import DEFAULT_TABLE, AnyTable
from raftcache.cache.ops import (
    POSTPONED,
    Configure,
    Effects,
    Idempotent,
    Op,
    Prepare,
    Restore,
    Result,
    Stage,
    Status,
)
from raftcache.cluster.batches import (
    MAX_SHARED_BATCH_BYTES,
    MUTATING_KINDS,
    Batch,
    can_be_declined,
    sub_batch,
)
from raftcache.cluster.messages import BatchKind, Touches, payload
from raftcache.cluster.replica.demand import BudgetSource, DemandTracker, entry_overhead, usage
from raftcache.cluster.replica.evaluator import BUSY_S, Evaluator
from raftcache.cluster.replica.lock_table import LockTable
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.cluster.replica.near_leases import NearLeases
from raftcache.cluster.replica.scans import Scans
from raftcache.cluster.replica.touches import Recency, TokenBucket
from raftcache.cluster.topology import Topology
from raftcache.config.limits import WorkLimits
from raftcache.raft.batching import LARGE_OPERATIONS, BatchLimits, InFlight
from raftcache.raft.clock import GroupClock
from raftcache.raft.group import RaftGroup
from raftcache.raft.log import Log
from raftcache.raft.options import RaftOptions
from raftcache.raft.proposals import ProposalOutcome
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each, reraise
from raftcache.runtime.cluster_version import (
    CLUSTER_VERSION,
    ReleaseError,
    describe_mismatch,
    releases_of,
)
from raftcache.runtime.counters import GroupMetrics
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import PROPOSE

MAX_ENTRY_WORK: Final = 16 * 1024 * 1024
"""Maximum estimated cost of applying one log entry; about 20 ms.

The unit is the cost of copying one byte (see ``cache.engine.cost``). A single operation may exceed
the limit. If the estimate is too low, the state machine postpones the remaining operations of the
entry (see ``MAX_APPLIED_WORK``).
"""
MAX_TICK_READ_WORK: Final = 4 * 1024 * 1024
"""Maximum CPU cost of the reads that a replica serves in one event-loop iteration.

The unit is the cost of copying one byte. Beyond this limit, expensive read batches wait for a later
iteration.
"""
CLUSTER_TIME_TIMEOUT_S: Final = 1.0
"""Maximum time that a new leader waits for its node to synchronize with the cluster-wide Unix time.

The leader needs that time to compute expiration times. After the timeout, it uses the clock offset
in the log (``Cache.epoch_ms``) instead.
"""
MAX_ENTRY_BYTES: Final = 4 * 1024 * 1024
"""Maximum bytes of keys and values in one log entry. A single larger batch is not split."""
MIXED_ENTRY_FACTOR: Final = 16
"""Size limit for a log entry while small writes are waiting, as a multiple of
``ReplicaOptions.large_bytes``.

It bounds the time for which large writes delay small ones. The default of 1 MB takes a few
milliseconds to replicate.
"""
PAUSE_POLL_S: Final = 0.01
"""Interval at which the leader retries logging a chunk of a large command's effects (``Stage``)
while a backup has paused proposals.
"""
APPLY_STEP_S: Final = 0.005
"""Time per event-loop iteration that is spent on applying a large log entry."""
MAX_REPORTED_KEYS: Final = 32_768
"""Maximum number of changed keys that one log entry reports to listeners individually.

A larger entry is reported as a gap, because processing its keys would block the event loop.
"""
RESIZE_S_PER_KEY: Final = 3e-7
"""Time per key for which the event loop blocks while Python resizes a dict.

This is twice the value measured on an idle machine (0.4 s for 2.8 million keys).
"""
FREED_PER_TIMER: Final = 4096
"""Number of deleted cache entries whose memory is freed on each timer call, which takes at most 1
ms.

Writes also free such memory, but there may be no write after a ``FLUSHALL``.
"""

_OK: Final = Result(Status.OK)
_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_STORAGE_FULL: Final = Result(Status.STORAGE_FULL)


class ReplicaOptions(NamedTuple):
    """Configuration of a replica."""

    configure: Configure
    """This node's values of the replicated settings. See ``ReplicaHost.agreed_settings``."""
    raft: RaftOptions
    touch_interval_s: float
    """Delay after which key reads are replicated in a log entry of their own.

    Replicas need the reads to update their LRU/LFU eviction order. The reads are normally included
    in the log entry of the next write.
    """
    max_in_flight: int
    """Maximum number of log entries that are proposed but not yet applied."""
    large_bytes: int = MAX_SHARED_BATCH_BYTES
    """Size of a write batch's keys and values, in bytes, above which the batch is queued separately
    from small batches.
    """
    table_type: type[AnyTable] = DEFAULT_TABLE
    """The implementation of the key table; the one in the C extension if it is available."""
    max_response_bytes: int = 32 * 1024 * 1024
    """Maximum size of the reply to a collection read."""
    max_frame: int = 64 * 1024 * 1024
    """Maximum size of one encoded batch in a log entry that this node proposes."""
    work: WorkLimits = WorkLimits()
    """Limits on the evaluation of one command, transaction or script."""
    max_idle_log_bytes: int = 8 * 1024 * 1024
    """Log size above which an idle leader appends empty entries.

    A log always keeps its last two entries, so large ones can be trimmed only after further
    appends.
    """


class EpochSource(Protocol):
    """A replica's source of cluster time (the Unix time that all nodes share).

    Keys expire by the group clock, a replicated monotonic clock that counts milliseconds since the
    group was created. The replica needs the cluster time to convert between that clock and Unix
    time.
    """

    def now_us(self) -> int:
        """Return the cluster time (the Unix time that all nodes share) in microseconds."""
        ...

    def epoch_ms(self, now_ms: int, logged_ms: int) -> int:
        """Return the group's epoch: the Unix time in milliseconds at which its group clock read 0.

        The group clock is the replicated monotonic clock by which the group's keys expire. The
        result is 0 if this node does not know the cluster time yet.

        Args:
            now_ms: The current reading of the group clock.
            logged_ms: The clock epoch recorded in the group's log, or 0 if the log has none.
        """
        ...


class ReplicaHost(Protocol):
    """The node interface that a replica requires."""

    runtime: Runtime
    peers: Peers
    topology: Topology
    touches: TokenBucket
    """Rate limiter for LRU/LFU access updates, shared by all groups on the node."""
    group_metrics: dict[int, GroupMetrics]
    holders: NearHolders

    @property
    def clock(self) -> EpochSource:
        """The source of cluster time (the Unix time that all nodes share)."""
        ...

    @property
    def budgets(self) -> BudgetSource:
        """The source of the groups' current memory budgets."""
        ...

    def on_group_change(self, group: int) -> None:
        """Handle a possible change in the leader of ``group`` or in whether that leader can serve
        requests.
        """
        ...

    def cluster_metadata(self, settings: Configure) -> tuple[str, bytes]:
        """Return the cluster ID and the encoded membership list to write to the log of group 0 (the
        metadata group).

        Either value is empty if it is not available yet.

        Args:
            settings: The current settings of group 0.
        """
        ...

    def agreed_settings(self, current: Configure) -> Configure:
        """Return the cluster-wide settings that a group should use, given its ``current`` settings.

        The values are those that a majority of the members has (see ``control.agreement``). Fields
        that are derived from the membership list, such as the memory budget, are not set.
        """
        ...

    def on_unsupported_release(self, error: ReleaseError) -> None:
        """Handle a group whose cluster version is too new for this release of raftcache.

        The cluster version identifies the peer protocol and log format in use.
        """
        ...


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
        """Handle the possibility that any key has changed without being reported to ``on_changes``.

        This is called when a snapshot replaces the replica's state, or when a log entry's changes
        could not be delivered, for example because ``on_changes`` raised an exception.
        """
        ...


class Replica:
    """A cache state machine together with its Raft group."""

    def __init__(self, group: int, host: ReplicaHost, log: Log, options: ReplicaOptions) -> None:
        self.id = group
        self.machine = Machine(table_type=options.table_type)
        self.machine.cache.limits = options.work
        self._known_settings = self.machine.settings
        self.metrics = host.group_metrics[group]
        self.serves = False
        """Whether client requests are routed to this replica. Only a voter that has not stopped
        receives requests.
        """
        self.target_voters: tuple[str, ...] | None = None
        """The voters to which this leader should reconfigure the group, or None if no replica is
        moving. Set by ``control.controller``.
        """
        self._host = host
        self.runtime = runtime = host.runtime
        self.topology = host.topology
        self.options = options
        self._small: list[Batch] = []
        self._large: list[Batch] = []
        """Large write batches waiting for a log entry. Small batches wait in ``_small``."""
        self._large_next = False
        """Whether the next log entry is filled from the queue of large batches. Entries of small
        and large batches alternate.
        """
        limits = BatchLimits(options.max_in_flight, small_in_flight=1)
        self._in_flight = InFlight(host.peers.batching.writes, self.schedule, limits)
        """Flow control that decides when the next log entry may be proposed."""
        self._recency = Recency(runtime.now, options.touch_interval_s, host.touches)
        self._read_work = 0
        """CPU cost of the read batches served so far in this event-loop iteration. The unit is the
        cost of copying one byte.
        """
        self._configuring: Batch | None = None
        """The batch with the settings change (``Configure``) that is in progress, if any."""
        self._configure_next = False
        """Whether the next log entry is reserved for a settings change (``Configure``)."""
        self.demand = DemandTracker(
            group, runtime.now, host.budgets, lambda: self.machine, self.schedule
        )
        self._pauses = 0
        """Number of backups that have paused this replica's proposals and not yet resumed them."""
        self._transfers: list[Batch] = []
        self.clock = GroupClock(runtime.now, options.raft.max_clock_drift)
        self._evaluation_epoch_ms = 0
        """The offset between the group clock and Unix time (``_epoch_ms``) when the latest
        evaluation started.

        The evaluation's log entry carries this offset, so that the state machine's Unix time is
        never earlier than the time that the commands saw.
        """
        self._epoch_ms = 0
        """Unix time in milliseconds at which the group clock read 0, or 0 if unknown.

        The group clock is the replicated monotonic clock by which the group's keys expire. Log
        entries carry this offset so that replicas can convert expiration times to and from Unix
        time.
        """
        self._raised_term = -1
        """The last term in which this leader raised the group's key version counter.

        Once per term, the leader raises the counter to at least the cluster time (the Unix time
        that all nodes share) in microseconds. This prevents the reuse of versions from log entries
        that the group has lost.
        """
        self._leader_since = 0.0
        """Monotonic time at which this node last became the leader."""
        self.applying = False
        """Whether a large log entry is partly applied. The state must not be read in the meantime.
        """
        self._steps: Generator[None, None, None] | None = None
        self._steps_since = 0.0
        """Monotonic time at which this replica began to apply the current large log entry."""
        self._advanced: tuple[AnyTable, list[Results]] | None = None
        """The key table from before a large log entry, and the entry's results.

        ``advance`` sets this when it has finished, and ``apply`` uses it.
        """
        self._held_reads: list[Callable[[], None]] = []
        self._scans = Scans(runtime, lambda: self.machine, host.topology.slots)
        self._listeners: dict[ChangeListener, None] = {}
        self.delayed: set[Batch] = set()
        """The batches that wait for keys that a large transaction has locked. Their timeouts are
        extended.
        """
        self.locks = LockTable(runtime, lambda: self.machine, self._on_unlocked)
        self.leases = NearLeases(
            self, host.holders, self._on_unlocked, options.raft.max_clock_drift
        )
        self.evaluator = Evaluator()
        self._plain_next = False
        """Whether the next log entry is reserved for writes that the leader need not evaluate."""
        expected = host.topology.configurations[group]
        self.raft = RaftGroup(group, expected, options.raft, log, self, host.peers)

    # -- state machine interface for ``raft``

    def apply(
        self, index: int, data: bytes | memoryview, decoded: list[CommandBatch] | None
    ) -> list[Results]:
        """Apply the log entry at ``index``.

        Args:
            decoded: The entry's batches if this node proposed it. Results are returned only in that
                case.
        """
        machine = self.machine
        if machine.settings.cluster_version > CLUSTER_VERSION:
            self._reject_cluster_version()
            return []
        if self._advanced is None:
            table = machine.cache.table
            results = machine.apply_payload(data, decoded)
        else:
            table, results = self._advanced
            self._end_steps()
        self.clock.advance_to(machine.time_ms)
        if machine.settings is not self._known_settings:
            self._on_settings()
        if self._listeners:
            self._notify_listeners(index, cleared=machine.cache.table is not table)
        if self.locks.waiting:
            self._isolated(self.locks.release)
        if self.evaluator.blocked:
            self.evaluator.release()
        return results

    def _on_settings(self) -> None:
        self._known_settings, self.demand.credit = self.machine.settings, 0
        self._host.budgets.on_settings(self.id)

    @property
    def needs_steps(self) -> bool:
        """Whether the next log entry must be applied over several event-loop iterations, with
        ``advance``.
        """
        return self.applying or self.machine.needs_steps

    def advance(self, data: bytes | memoryview, decoded: list[CommandBatch] | None) -> bool:
        """Apply the next step of an expensive log entry, and return whether ``apply`` can now
        complete it.

        Reads wait until then, because the state is between two entries.
        """
        if self.machine.settings.cluster_version > CLUSTER_VERSION:
            return True
        if self._steps is None:
            self._steps, self.applying = self._apply_in_steps(data, decoded), True
            self._steps_since = self.runtime.now()
        deadline = self.runtime.now() + APPLY_STEP_S
        try:
            for _ in self._steps:
                if self.runtime.now() >= deadline or buggify("entry applied in small steps"):
                    return False
        except Exception:
            self._end_steps()
            raise
        return True

    def _apply_in_steps(
        self, data: bytes | memoryview, decoded: list[CommandBatch] | None
    ) -> Generator[None, None, None]:
        machine, table = self.machine, self.machine.cache.table
        results = yield from in_steps(lambda _: machine.apply_payload(data, decoded), None)
        self._advanced = table, results

    def _end_steps(self) -> None:
        """End the incremental application of a large log entry, and resume the waiting reads."""
        steps, self._steps, self._advanced, self.applying = self._steps, None, None, False
        if steps is not None:
            steps.close()
        reads, self._held_reads = self._held_reads, []
        for read in reads:
            self.runtime.tick.defer(read)

    def listen(self, listener: ChangeListener) -> None:
        """Register ``listener`` for subsequent log entries. Idempotent."""
        if not self._listeners:  # None reports a gap after an entry that is partly applied
            self.machine.cache.table.changed = None if self.applying else []
        self._listeners[listener] = None

    def unlisten(self, listener: ChangeListener) -> None:
        """Unregister ``listener`` if it is registered."""
        self._listeners.pop(listener, None)
        if not self._listeners:
            self.machine.cache.table.changed = None

    def _notify_listeners(self, index: int, cleared: bool) -> None:
        table = self.machine.cache.table
        keys, table.changed = table.changed, []
        if keys and (len(keys) > MAX_REPORTED_KEYS or buggify("too many changes to report")):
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
        """Stop the node because it does not support the group's cluster version and would
        diverge.
        """
        needed = releases_of(self.machine.settings.cluster_version)
        self.close()
        self._host.on_unsupported_release(
            ReleaseError(describe_mismatch(self.topology.node, __version__, needed))
        )

    def snapshot(self) -> Iterator[bytes]:
        """Return the chunks of a snapshot of the current state."""
        return iter(self.machine.snapshot())

    def longest_apply_s(self) -> float:
        """Return an upper bound on the time to apply one log entry, in seconds."""
        return 0.0 if self.machine.native else RESIZE_S_PER_KEY * len(self.machine.cache)

    def snapshot_reader(self) -> SnapshotRestorer:
        """Return a reader for a snapshot that arrives in chunks."""
        return SnapshotRestorer(self.options.table_type)

    def install(self, restored: Machine) -> None:
        """Replace the state with a restored snapshot, preserving this replica's statistics."""
        self._isolated(self.evaluator.cancel)
        self._end_steps()
        restored.replace(self.machine)
        self.machine = restored
        self.clock.reset(restored.time_ms)
        self.demand.reset()
        self._on_settings()
        restored.cache.table.changed = [] if self._listeners else None
        for listener in [*self._listeners]:
            listener.on_gap(self)
        self.locks.release()

    def _isolated(self, callback: Callable[..., None], *args: object) -> None:
        """Run a client-facing callback without letting its exceptions reach the Raft group.

        Such an error leaves the replicated state intact, but the group would terminate the process.
        """
        try:
            callback(*args)
        except Exception as error:
            self.runtime.call_soon(reraise, error)

    # -- batches

    def submit(self, batch: Batch) -> None:
        """Execute ``batch`` on this replica.

        If the batch must run on the leader and this replica is not the leader, the outcome is
        ``NOT_APPLIED``.
        """
        if self.raft.closed or self.raft.fail_stop.stop is not None:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        elif batch.kind is BatchKind.WRITE:
            if not ((batch.ops.heavy or batch.waiting_since) and self.evaluator.claim(batch)):
                self._write(batch)
        elif batch.kind is BatchKind.EVALUATE:
            self.evaluator.submit(batch)
        elif batch.kind is BatchKind.TRANSFER:
            self._transfer(batch)
        else:
            self._read(batch)

    def _on_unlocked(self, batch: Batch) -> None:
        """Resume a batch whose locked keys were released, before another transaction locks them."""
        if batch.kind not in MUTATING_KINDS:
            # The read was confirmed before it began to wait, so any later state is recent enough.
            self._serve_read(batch, self.clock.now_ms())
            return
        if batch is self._configuring:
            # Its budget is outdated, and it must not queue behind writes that wait for a new one.
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            self.update_settings()
            return
        self._large_next = batch.size > self.options.large_bytes
        self.submit(batch)

    # -- writes

    def _write(self, batch: Batch) -> None:
        """Queue a write batch to be proposed at the end of the current event-loop iteration."""
        (self._small if batch.size <= self.options.large_bytes else self._large).append(batch)
        self.schedule()

    def schedule(self) -> None:
        """Propose whatever is waiting at the end of this event-loop iteration."""
        if self._small or self._large or self.evaluator.active or self._configure_next:
            self.runtime.tick.schedule(PROPOSE, self._propose_waiting)

    def _propose_waiting(self) -> None:
        evaluator = self.evaluator
        while self._small or self._large or evaluator.active or self._configure_next:
            if not self.raft.accepts_proposals:
                self._reject_waiting(self.raft.rejection_outcome())
                return
            if not self.raft.leader_ready:
                return  # entries of earlier terms may lock keys; ``on_leadership`` resumes
            if not self._epoch_ms and not self._must_use_logged_epoch:
                return  # expiration times need the epoch; ``_update_epoch`` resumes
            if self._pauses or self.raft.throttled:
                return
            if self._configure_next and not evaluator.started:
                # The budget can be checked against the memory usage only if nothing is in flight.
                if not self._may_propose(LARGE_OPERATIONS, alone=True):
                    return
                self._propose_settings()
                continue
            if self.demand.holding and not evaluator.started:
                return  # ``DemandTracker`` resumes
            plain_first = (
                self._plain_next and not evaluator.started and (self._small or self._large)
            )
            if evaluator.active and not plain_first:
                self._evaluate()
                return
            if not self._may_propose():
                return
            if batches := self._admit_next():
                self._propose(batches)

    def _admit_next(self, evaluated: int = 0) -> list[Batch]:
        """Dequeue and return the batches for the next log entry.

        Batches that need a larger memory budget and operations on locked keys are left to wait.

        Args:
            evaluated: Number of leading batches whose memory an evaluation has already checked.
        """
        self._plain_next = False
        batches, growth = self._next_entry()
        if len(batches) > evaluated and not self._has_memory(batches, growth):
            self._requeue(batches[evaluated:])
            batches = batches[:evaluated]
        return self._admit(batches)

    def _has_memory(self, batches: Sequence[Batch], growth: int) -> bool:
        """Return whether ``batches``, which add ``growth`` bytes, can be proposed without waiting
        for a larger memory budget.
        """
        demand = self.demand
        if growth <= demand.credit:
            return not demand.holding and demand.admit(growth)
        largest = max(batch.size // max(1, len(batch.ops)) for batch in batches)
        exact = any(x.ops.heavy and _must_not_evict(x.ops[0]) for x in batches)
        return not demand.holding and demand.admit(growth, largest, exact=exact)

    def _requeue(self, batches: Sequence[Batch]) -> None:
        """Return ``batches`` to the front of their queues."""
        for batch in reversed(batches):
            queue = self._small if batch.size <= self.options.large_bytes else self._large
            queue.insert(0, batch)

    def _admit(self, batches: list[Batch]) -> list[Batch]:
        batches = self._drop_abandoned(batches)
        if self.machine.settings.near_cache_prefixes:
            batches = self.leases.admit(batches)
        # ``admit`` must see every two-phase commit ``Prepare`` to record the keys that it will
        # lock. Such batches are always ``heavy``.
        if self._locked or any(batch.ops.heavy for batch in batches):
            return self.locks.admit(batches)
        return batches

    def _evaluate(self) -> None:
        """Evaluate the queued commands once no log entry is in flight, and then propose their
        effects.

        Other write batches do not overtake an evaluation. They share its log entry, and those that
        do not fit get the next one, so neither kind of batch can starve the other. ``schedule`` is
        called when there is more to do.
        """
        evaluator = self.evaluator
        if not evaluator.started:
            in_flight = self._in_flight.in_flight
            alone = not (in_flight and buggify("leader runs commands with log entries in flight"))
            # A small batch would wait for the entries in flight in any case.
            operations = evaluator.operations if alone else LARGE_OPERATIONS
            if not self._may_propose(operations, alone):
                return
            self._evaluation_epoch_ms = self._epoch_ms
            evaluator.start(self._epoch_ms)
        if evaluator.suspended:
            return
        batches, evaluated = evaluator.finish()
        extra = evaluated - sum(len(batch.ops) for batch in batches)
        if batches:
            self._small[:0], self._large_next = batches, False
        if (self._small or self._large) and (batches := self._admit_next(len(batches))):
            self._propose(batches, extra, self._evaluation_epoch_ms)
        self._plain_next = bool(self._small or self._large)
        self.schedule()

    def propose_stage(self, stage: Stage, finish: Callable[[bool], None]) -> None:
        """Propose a log entry that holds one chunk of a large command's effects.

        ``finish`` is called with whether the group has stored the chunk.
        """
        if self._pauses or self.raft.throttled:
            self.runtime.call_later(
                PAUSE_POLL_S, self._retry_stage, self.raft.log.term, stage, finish
            )
            return

        def ended(_outcome: ProposalOutcome, results: list[Results] | None) -> None:
            stored = results is not None and [*map(list, results)] == [[_OK]]
            self.runtime.call_soon(finish, stored)

        ops = [CommandBatch([stage])]
        self.raft.propose(encode_entry(self.clock.now_ms(), (), ops, 0, 0), ops, ended)

    def _retry_stage(self, term: int, stage: Stage, finish: Callable[[bool], None]) -> None:
        if term == self.raft.log.term:
            self.propose_stage(stage, finish)
        else:
            finish(False)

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

    def pause(self) -> None:
        """Pause proposals for a backup, until ``resume`` is called."""
        self._pauses += 1

    def resume(self) -> None:
        """End a ``pause``."""
        self._pauses -= 1
        self.schedule()

    def throttle(self, throttled: bool) -> None:
        """Set whether writes are delayed because the node is low on memory (see ``reserve``)."""
        self.raft.throttled, resumed = throttled, self.raft.throttled and not throttled
        if resumed:
            self.schedule()

    @property
    def epoch_ms(self) -> int:
        """The cluster time (the Unix time that all nodes share) at which the group clock read 0, in
        milliseconds.

        The group clock is the replicated monotonic clock by which keys expire. Adding this offset
        converts its readings to Unix time. ``Cache.epoch_ms`` will have this value after this
        leader's next log entry.
        """
        logged_ms, known_ms = self.machine.cache.epoch_ms, self._epoch_ms
        return known_ms if known_ms and abs(known_ms - logged_ms) > EPOCH_SLACK_MS else logged_ms

    @property
    def _must_use_logged_epoch(self) -> bool:
        """Whether a new leader has waited too long for the cluster time (the Unix time that all
        nodes share) and must proceed without it.

        Keys expire by the group clock, a replicated monotonic clock that counts from the group's
        creation, so the leader needs that clock's offset from Unix time. After
        ``CLUSTER_TIME_TIMEOUT_S``, the leader falls back to the offset in the log
        (``Cache.epoch_ms``), which omits any time for which the whole cluster was down.
        """
        waited_s = self.runtime.now() - self._leader_since
        return self.machine.cache.epoch_ms > 0 and waited_s > CLUSTER_TIME_TIMEOUT_S

    @property
    def _locked(self) -> bool:
        """Whether any key is locked by a cross-group transaction, or will be once a proposed
        ``Prepare`` is applied.
        """
        return bool(self.machine.participant.locks or self.locks.proposed)

    def _may_propose(self, evaluated: int = 0, alone: bool = False) -> bool:
        """Return whether a log entry may be proposed now. If not, ``schedule`` is called later.

        Args:
            evaluated: Number of operations that are waiting for evaluation.
            alone: Whether the entry must wait until no other entry is in flight.
        """
        operations = sum(len(batch.ops) for batch in (*self._small, *self._large))
        return self._in_flight.may_dispatch(operations + evaluated, alone=alone)

    def _drop_abandoned(self, batches: list[Batch]) -> list[Batch]:
        """Drop the batches that have already been answered or have timed out, and return the rest.

        Each dropped batch gets the outcome ``NOT_APPLIED``. A write must not take effect after its
        client has given up or has been informed that the write was not applied.
        """
        now = self.runtime.now()
        abandoned = [batch for batch in batches if batch.is_abandoned(now)]
        if not abandoned:
            return batches
        for_each(abandoned, lambda batch: batch.end_attempt(ProposalOutcome.NOT_APPLIED))
        return [batch for batch in batches if batch not in abandoned]

    def _next_entry(self) -> tuple[list[Batch], int]:
        """Dequeue the batches for the next log entry, and estimate the memory that they need.

        An entry with large values is slow to replicate and delays all later writes. Small and large
        batches therefore share an entry only up to ``MIXED_ENTRY_FACTOR``. Beyond that, entries of
        small and large batches alternate, and the same limit applies to the large ones.
        """
        small, large = self._small, self._large
        if large:
            max_bytes = MIXED_ENTRY_FACTOR * self.options.large_bytes if small else MAX_ENTRY_BYTES
            if small and sum(batch.size for batch in (*small, *large)) <= max_bytes:
                small[:] = large + small if self._large_next else small + large
                large.clear()
            elif self._large_next or not small:
                self._large_next = False
                return self._dequeue(large, max_bytes)
        self._large_next = True
        return self._dequeue(small, 0 if buggify("entry of one batch") else MAX_ENTRY_BYTES)

    def _dequeue(self, waiting: list[Batch], max_bytes: int) -> tuple[list[Batch], int]:
        """Dequeue the first batch from ``waiting`` and as many more as fit into the same log entry.

        If the estimated cost of the first batch alone exceeds ``MAX_ENTRY_WORK``, only its leading
        operations are taken.

        Returns:
            The batches, and an estimate of the bytes by which they increase memory usage.
        """
        first = waiting[0].ops
        if len(waiting) == 1 and not first.heavy and ENTRY_WORK * first.changes <= MAX_ENTRY_WORK:
            batch = waiting.pop()
            return [batch], batch.size + ENTRY_BYTES * len(first)
        machine = self.machine
        work = WorkEstimator(machine.cache.size, machine.participant.count_changes)
        remaining_work, size, count = MAX_ENTRY_WORK, 0, 0
        for batch in waiting:
            size += batch.size
            if count and (size > max_bytes or remaining_work <= 0):
                break
            remaining_work, fitting = _count_fitting(batch.ops, work, remaining_work)
            if fitting < len(batch.ops):
                if not count:
                    del waiting[0]
                    part = sub_batch(batch, range(fitting), POSTPONED)
                    return [part], part.size + work.copied + entry_overhead(MAX_ENTRY_WORK)
                break
            count += 1
        taken = waiting[:count]
        del waiting[:count]
        overhead = work.copied + entry_overhead(MAX_ENTRY_WORK - remaining_work)
        return taken, sum(batch.size for batch in taken) + overhead

    def _propose(self, batches: Sequence[Batch], extra: int = 0, epoch_ms: int = 0) -> None:
        """Propose one log entry that contains ``batches``, a timestamp for key expiration, and the
        recently read keys for LRU/LFU eviction.

        Args:
            extra: Number of client operations that the entry stands for in addition to its own
                operations. One ``Effects`` can replace many operations.
            epoch_ms: The entry's ``LogCommand.epoch_ms``, or 0 for the current value.
        """
        now = self.runtime.now()
        now_ms, epoch_ms = self.clock.at_ms(now), epoch_ms or self._epoch_ms or self._update_epoch()
        touched = self._recency.take() if self._recency.waiting else ()
        ops = [batch.ops for batch in batches]
        term = self.raft.log.term
        # A leader cannot know which versions were issued by log entries that the group has lost.
        # They are below the cluster time in microseconds, unless the group made over 1,000,000
        # changes per second. Until the cluster time is known, only writes use the wall clock, which
        # may be wrong.
        raise_version = term != self._raised_term and (epoch_ms or batches)
        min_version = self._host.clock.now_us() if raise_version else 0
        entry = encode_entry(now_ms, touched, ops, epoch_ms, min_version)
        if len(entry) > self.options.max_frame and self._reject_oversized(batches):
            return
        for batch in batches:
            batch.in_flight_write = True
        count, raised_term = sum(map(len, ops)) + extra, term if epoch_ms else self._raised_term
        applied = partial(self._isolated, self._entry_ended, batches, count, now, raised_term)
        if self.machine.settings.near_cache_prefixes:
            self.leases.on_propose(ops)
        self._in_flight.dispatch()
        self.demand.on_propose(touched)
        self.raft.propose(entry, ops, applied)

    def _reject_oversized(self, batches: Sequence[Batch]) -> bool:
        """If any batch exceeds ``max_frame`` when encoded, reject the oversized batches and propose
        the rest.

        Returns:
            Whether any batch was rejected. If False, nothing was proposed either.
        """
        oversized = [x for x in batches if len(x.ops.encode()) > self.options.max_frame]
        if not oversized:
            return False
        if others := [batch for batch in batches if batch not in oversized]:
            self._propose(others)
        self.locks.entry_ended(op for batch in oversized for op in batch.ops)
        for_each(oversized, lambda batch: batch.end_attempt(ProposalOutcome.TOO_LARGE))
        return True

    def _update_epoch(self) -> int:
        """Recompute and return the Unix time in milliseconds at which the group clock read 0, or 0
        if it is not yet known.

        This offset converts the group clock (the group's replicated monotonic clock, by which keys
        expire) to the Unix time that all nodes share. It is cached in ``_epoch_ms``, because
        computing it for every log entry would be too slow. Once it is known, proposals that were
        waiting for it resume.
        """
        known = self._epoch_ms > 0
        logged_ms = self.machine.cache.epoch_ms
        self._epoch_ms = self._host.clock.epoch_ms(self.clock.now_ms(), logged_ms)
        if not known and self._epoch_ms:
            self.schedule()
        return self._epoch_ms

    def _entry_ended(
        self,
        batches: Sequence[Batch],
        operations: int,
        started: float,
        raised_term: int,
        outcome: ProposalOutcome,
        results: list[Results] | None,
    ) -> None:
        """Complete ``batches`` when the proposal of their log entry ends: applied, not applied, or
        with an unknown outcome.
        """
        metrics = self.metrics
        if results is not None:
            self._raised_term = raised_term
            metrics.applied += operations - self.machine.postponed
            metrics.batch_operations.observe(operations)
            metrics.commit_seconds.observe(self.runtime.now() - started)
        elif outcome is ProposalOutcome.UNKNOWN:
            metrics.unknown += operations
        else:
            metrics.not_applied += operations
        self._in_flight.end(single=operations == 1)
        self.demand.on_entry_ended()
        table = self.machine.cache.table
        if table.used < self.demand.report_below:
            self._host.budgets.report_soon()  # other groups may need the memory at once
        if table.used > table.budget:
            self.runtime.call_soon(self._continue_eviction)
        if self.locks.proposed:
            self.locks.entry_ended(op for batch in batches for op in batch.ops)
        if results is None:
            for_each(batches, lambda batch: batch.end_attempt(outcome))
            return
        completed = [*zip(batches, results, strict=True)]
        if self.machine.postponed:
            mark("log entry hit work limit, operations postponed")
            self._requeue_postponed(completed)
        for_each(completed, lambda pair: pair[0].end_attempt(ProposalOutcome.APPLIED, pair[1]))

    def _requeue_postponed(self, completed: list[tuple[Batch, Results]]) -> None:
        """Requeue the batches of a log entry that the state machine did not start to execute.

        The state machine skips the rest of an entry once the entry has exceeded its cost limit. The
        skipped batches move from ``completed`` to the front of the queue, so that they do not wait
        behind the expensive batch again.
        """
        first = completed[0][0].ops
        self._plain_next |= bool(first) and _is_evaluated(first[0])
        while completed and completed[-1][1] and completed[-1][1][0] == POSTPONED:
            batch, _ = completed.pop()
            batch.in_flight_write = False
            self._requeue([batch])
        self.schedule()

    def _reject_waiting(self, outcome: ProposalOutcome = ProposalOutcome.NOT_APPLIED) -> None:
        waiting = self._small + self._large
        self._small, self._large, self._configure_next = [], [], False
        self._isolated(self.evaluator.reject, outcome)
        for_each(waiting, lambda batch: batch.end_attempt(outcome))

    # -- reads

    def _read(self, batch: Batch) -> None:
        """Serve a read batch as soon as this replica's state is confirmed to be fresh enough."""
        confirmed = partial(self._isolated, self._on_read_confirmed, batch, self.runtime.now())
        if batch.kind is BatchKind.STALE_READ:
            if batch.max_staleness_s is not None:
                self.raft.confirm_bounded_read(batch.max_staleness_s, confirmed)
            else:
                confirmed(self.raft.network.id_stored)
        elif batch.needs_leader:
            self.raft.confirm_read(confirmed, lease=batch.kind is BatchKind.LEASE_READ)
        elif not self.raft.is_leader and buggify("read forwarded to leader"):
            batch.end_attempt(ProposalOutcome.AT_LEADER)
        else:
            self.raft.confirm_local_read(confirmed)

    def _on_read_confirmed(self, batch: Batch, started: float, fresh: bool) -> None:
        if not fresh:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return
        if batch.kind is not BatchKind.STALE_READ:
            count = len(batch.ops)
            self.metrics.read_seconds.observe(self.runtime.now() - started, count)
            if not self.raft.is_leader:
                self.metrics.follower_reads += count
        self._serve_read(batch, self.clock.now_ms())

    def _serve_read(self, batch: Batch, now_ms: int) -> None:
        """Serve a read batch from the current state."""
        if self.raft.closed or self.raft.fail_stop.stop is not None:
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return
        if self.applying:
            mark("read waits until a large log entry is fully applied")
            self._held_reads.append(partial(self._resume_reads, batch, now_ms))
            return
        if self._read_work >= MAX_TICK_READ_WORK and batch.ops.heavy:
            mark("reads wait for the next event-loop iteration")
            self.runtime.tick.defer(partial(self._resume_reads, batch, now_ms), long=True)
            return
        if batch.max_staleness_s is None and batch.kind is BatchKind.STALE_READ:
            pass  # an unbounded stale read may return a value that a transaction is replacing
        elif self._locked:
            unlocked = self.locks.without_locked(batch)
            if unlocked is None:
                return
            batch = unlocked
        if batch.kind is BatchKind.SCAN:
            self._scans.serve(batch)
            return
        results, needs_expiry = self.machine.query(batch.ops, now_ms, self._recency_tracker())
        self._count_read_work()
        deferred = self.machine.long_replies
        long_replies = deferred.take() if deferred.elements else ()
        if needs_expiry and batch.kind is not BatchKind.STALE_READ:
            # A key has expired by the group clock, but no log entry has that time yet. One must
            # be committed before a client sees the key as missing, or another replica could still
            # return it.
            if self.raft.is_leader:
                expired = partial(self._on_time_committed, batch, now_ms)
                self._write(Batch(self.id, BatchKind.WRITE, expired))
            else:
                batch.end_attempt(ProposalOutcome.AT_LEADER)
        elif long_replies:
            self.evaluator.complete_read(batch, results, long_replies)
        elif batch.kind is BatchKind.ACQUIRE:
            granted = self.leases.grant(batch.ops, results, now_ms)
            batch.end_attempt(ProposalOutcome.APPLIED, granted)
        else:
            batch.end_attempt(ProposalOutcome.APPLIED, results)

    def _count_read_work(self) -> None:
        """Add the CPU cost of the last read batch to the total for this event-loop iteration.

        Once the total reaches ``MAX_TICK_READ_WORK``, expensive reads wait for a later iteration so
        that they do not block the event loop.
        """
        if work := self.machine.read_meter.work:
            if not self._read_work:
                self.runtime.call_soon(self._reset_read_work)
            self._read_work += work

    def _reset_read_work(self) -> None:
        self._read_work = 0

    def _resume_reads(self, batch: Batch, now_ms: int) -> None:
        if batch.is_abandoned(self.runtime.now()):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
        else:
            self._read_work = 0
            self._serve_read(batch, now_ms)

    def _recency_tracker(self) -> Recency | None:
        """Return the tracker that records key reads for the eviction order, or None if reads do not
        affect that order.
        """
        if not self.machine.uses_recency:
            return None
        self._recency.age(self.machine.cache.table)
        return self._recency

    def _on_time_committed(
        self, batch: Batch, now_ms: int, _tick: Batch, outcome: ProposalOutcome, _results: Results
    ) -> None:
        """Serve reads that were waiting for a log entry with the timestamp ``now_ms`` to be
        applied.

        A read may report a key as expired only after the log has committed a timestamp at or past
        the key's expiration time. If the entry was rejected because the disks are full, reads of
        expired keys fail with ``STORAGE_FULL``.
        """
        if outcome is ProposalOutcome.APPLIED:
            self._serve_read(batch, now_ms)
        elif outcome is ProposalOutcome.FULL and not self.applying:
            results = []
            for op in batch.ops:
                (result,), needs_expiry = self.machine.query(CommandBatch([op]), now_ms)
                results.append(
                    _STORAGE_FULL if self.machine.long_replies.take() or needs_expiry else result
                )
            batch.end_attempt(ProposalOutcome.APPLIED, Results(results))
        else:
            batch.end_attempt(outcome)

    def touch(self, keys: Sequence[bytes]) -> None:
        """Record that ``keys`` were read on another replica, for LRU/LFU eviction."""
        if self.machine.uses_recency and self.raft.is_leader:
            table = self.machine.cache.table
            self._recency.age(table)
            for key in keys:
                self._recency.record(table, key)

    def _send_touches(self) -> None:
        """Send the keys that were read on this follower to the leader, as LRU/LFU access updates.

        The updates only improve eviction, so they are dropped if there is no leader.
        """
        leader = self.topology.leaders[self.id]
        for keys in self._recency.messages():
            connected = leader is not None and self._host.peers.connected(leader)
            if (
                leader is not None
                and connected
                and not buggify("key access reports to leader dropped")
            ):
                self._host.peers.send(leader, payload(Touches(self.id, keys)))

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
        raft = self.raft
        if self._transfers and (not raft.transfers.active if raft.is_leader else raft.leader):
            result = _UNAVAILABLE if raft.is_leader else _OK
            ended, self._transfers = self._transfers, []
            for_each(
                ended, lambda batch: batch.end_attempt(ProposalOutcome.APPLIED, Results([result]))
            )

    def on_peer_connected(self) -> None:
        """Guard against the reuse of key versions after a peer connects.

        If the group has had a forced recovery, the peer may have been excluded from it, and may
        have assigned higher key versions under a separate leader. To skip past those versions, the
        next write raises the key version counter to at least the current Unix time in microseconds.
        Normally, a leader does this only once per term.
        """
        if self.raft.log.configurations.latest.epoch:
            self._raised_term = -1

    def on_leadership(self) -> None:
        """Handle a possible change in the group's leader or in whether that leader can serve
        requests.
        """
        self._scans.closed = self.raft.closed or self.raft.fail_stop.stop is not None
        self._isolated(self._on_leadership)

    def _on_leadership(self) -> None:
        if self.raft.is_leader and self.topology.leaders[self.id] != self.topology.node:
            self._leader_since = self.runtime.now()
        self._publish_leader()
        self.leases.update()
        self._update_epoch()
        if not self.raft.is_leader:
            self._recency.clear()
            self.demand.reset()
            self._reject_waiting()
            self.locks.expire_waiters(force=True)
        self.schedule()
        self._host.on_group_change(self.id)
        self._check_transfers()

    def _publish_leader(self) -> None:
        """Record the group's leader in ``Topology``.

        If the group has been without a working leader for longer than an election takes, record
        None instead of the last known leader.
        """
        if self.serves:
            leader = None if self.raft.no_leader_expected else self.raft.leader
            self.topology.set_leader(self.id, leader)

    def set_serving(self, serves: bool) -> None:
        """Set whether client requests are routed to this replica."""
        self.serves, self.target_voters = serves, None
        self._publish_leader()
        if not serves and self.topology.leaders[self.id] == self.topology.node:
            self.topology.set_leader(self.id, None)

    def on_timer(self) -> None:
        """Run the Raft timers and periodic maintenance. Called every half heartbeat."""
        self.machine.reclaim(FREED_PER_TIMER)
        self.machine.cache.table.shrink(FREED_PER_TIMER)
        if buggify("entries moved in memory"):
            self.machine.cache.table.defragment(256)
        self.schedule()
        self.raft.on_timer()
        self._publish_leader()
        self._update_raft_metrics()
        self._update_epoch()
        self._check_transfers()
        if self.locks.waiting:
            self.locks.expire_waiters()
        self._isolated(self.leases.on_timer)
        self._isolated(self.evaluator.on_timer)
        if self.applying or self.evaluator.started:
            self._isolated(self._expire_queued)
        if (self.applying or self.evaluator.active) and self.busy:
            self._decline_votes()
        if not self.raft.is_leader:
            if self._recency.due:
                self._send_touches()
        elif self.raft.leader_ready and self.raft.accepts_proposals:
            self._isolated(self.demand.on_timer)
            if not self._pauses:
                self._run_leader_duties()
        elif self._recency.due:
            self._recency.clear()

    def _expire_queued(self) -> None:
        """Drop the write batches that have timed out while they waited for a large command.

        They no longer count toward the router's queue limits, so they would accumulate.
        """
        now = self.runtime.now()
        for queue in (self._small, self._large, self.evaluator.prepares):
            if abandoned := [batch for batch in queue if batch.is_abandoned(now)]:
                waiting = [batch for batch in queue if not batch.is_abandoned(now)]
                queue.clear()
                queue.extend(waiting)
                for_each(abandoned, lambda batch: batch.end_attempt(ProposalOutcome.NOT_APPLIED))

    def _decline_votes(self) -> None:
        """Reject the queued two-phase commit ``Prepare`` batches as ``BUSY``, so that their
        transactions do not wait for a large command.
        """
        for queue in (self._small, self._large, self.evaluator.prepares):
            for batch in [x for x in queue if x.ops and all(map(can_be_declined, x.ops))]:
                mark("busy leader declines to vote on a transaction")
                queue.remove(batch)
                batch.end_attempt(ProposalOutcome.BUSY)

    def _run_leader_duties(self) -> None:
        """Propose the log entries that the leader issues without a client request.

        These entries carry changed settings, Raft membership changes or LRU/LFU access updates. The
        leader also proposes an entry when a key is due to expire, because the state machine's time
        advances only with log entry timestamps.
        """
        if self.update_settings():
            return
        if self.machine.settings.revision == self.topology.member_list.revision:
            self.raft.reconfiguration.advance(self.target_voters if self._is_reserved() else None)
        if not self.raft.accepts_proposals:
            return  # a leadership transfer is in progress
        if self.evaluator.started:
            return  # any log entry could invalidate the evaluation
        if self._recency.due or buggify("entry without operations"):
            self._propose(())
        elif self._is_idle:
            deadline = self.machine.next_deadline_ms()
            tail_bytes = sum([len(entry[0]) for entry in self.raft.log.entries[-2:]])
            expired = deadline is not None and deadline <= self.clock.now_ms()
            if expired or (tail_bytes > self.options.max_idle_log_bytes and not self.raft.lag):
                self._propose(())

    @property
    def _is_idle(self) -> bool:
        """Whether no log entry is in flight or about to be proposed."""
        queued = (self._small or self._large) and not self.demand.holding
        return not (queued or self._in_flight.in_flight or self._configure_next)

    @property
    def _may_lead(self) -> bool:
        """Whether this replica is a leader that can currently propose log entries."""
        raft = self.raft
        return not raft.closed and raft.leader_ready and raft.accepts_proposals and not self._pauses

    def _continue_eviction(self) -> None:
        """Propose an empty log entry, which evicts more keys, if the group exceeds its memory
        budget.

        Each entry evicts a bounded number of keys, and another group may be waiting for the memory.
        """
        idle = self._is_idle and not self.evaluator.started
        if idle and self._may_lead and self.machine.cache.over_budget():
            self._propose(())

    def _is_reserved(self) -> bool:
        """Return whether the node that is about to receive a new replica has reserved memory for
        it.

        The result is also true if ``target_voters`` adds no node.
        """
        grant, settings = self._host.budgets.grant(self.id), self.machine.settings
        current = grant is not None and grant.revision == settings.budget_revision
        incoming = grant.incoming if grant is not None and current else ""
        return all(x in self.raft.voters or x == incoming for x in self.target_voters or ())

    def on_budgets(self) -> None:
        """Handle a change of the groups' memory budgets or of their reported demand."""
        if self.raft.leader_ready:
            grant = self._host.budgets.grant(self.id)
            if grant is not None and grant.revision > self.machine.settings.budget_revision:
                self.update_settings()
            self.demand.recheck()

    def update_settings(self) -> bool:
        """On the leader, schedule a log entry with new settings if the group's are outdated.

        Return whether they were outdated.
        """
        if not self._may_lead:
            return False
        settings = self.machine.settings
        outdated = settings != merge_settings(settings, self._desired_settings())
        if not (outdated or buggify("unchanged settings rewritten")):
            return False
        if self._configuring is None:
            self._configure_next = True
            self.schedule()
        return True

    def _propose_settings(self) -> None:
        self._configure_next = False
        configure = self._configuring = Batch(self.id, BatchKind.WRITE, self._on_configured)
        configure.ops = CommandBatch([self._desired_settings()])
        if batches := self._admit([configure]):
            self._propose(batches)

    def _desired_settings(self) -> Configure:
        settings, members = self.machine.settings, self.topology.member_list
        # Keep the share if an earlier leader had a newer list, or if there is no list yet.
        share_bytes = settings.share_bytes
        if not share_bytes or members.revision >= max(1, settings.revision):
            share_bytes = self.topology.share_bytes(
                (*self.raft.voters, *(self.target_voters or ()))
            )
        budgets = self._host.budgets
        budget_bytes, budget_revision = settings.budget_bytes, settings.budget_revision
        grant = budgets.grant(self.id)
        if grant is not None and grant.revision > budget_revision:
            budget_bytes = budgets.granted_budget(grant, budget_bytes, *usage(self.machine))
            budget_revision = grant.revision
        desired = replace(
            self._host.agreed_settings(settings),
            budget_bytes=budget_bytes or share_bytes,
            budget_revision=budget_revision,
            share_bytes=share_bytes,
            cluster_version=max(settings.cluster_version, members.cluster_version),
            revision=max(settings.revision, members.revision),
        )
        if self.id != 0:
            return desired
        cluster_id, listed = self._host.cluster_metadata(settings)
        current = members.revision >= settings.revision
        return replace(
            desired,
            cluster_id=cluster_id,
            members=listed,
            allocation=budgets.log_allocation(settings),
            configured_memory=(current and members.majority_memory()) or settings.configured_memory,
        )

    def _on_configured(self, _batch: Batch, _outcome: ProposalOutcome, _results: Results) -> None:
        self._configuring = None

    def _update_raft_metrics(self) -> None:
        """Copy the Raft group's counters into ``metrics``.

        The Raft layer keeps its own counters so that it does not depend on the metrics code.
        """
        metrics, raft = self.metrics, self.raft
        metrics.read_rounds = raft.reads.rounds
        metrics.elections = raft.election.campaigns
        metrics.snapshots_sent = raft.snapshots.sent
        metrics.snapshots_received = raft.snapshots.received
        metrics.replica_stops = raft.fail_stop.stops
        metrics.state_checks = raft.state_check.verified
        metrics.state_mismatches = raft.state_check.mismatches

    def close(self) -> None:
        """Stop the replica. Waiting batches end as ``NOT_APPLIED``."""
        self._reject_waiting()
        self.raft.close()
        self._end_steps()
        self._scans.close()
        self.leases.update()
        self.locks.expire_waiters(force=True)

    def discard(self) -> None:
        """Replace the state machine with an empty one. The replica must be closed or stopped.

        ``Cache.reclaim`` frees the memory of the old state machine incrementally.
        """
        self.install(Machine(table_type=self.options.table_type))


def _is_evaluated(op: object) -> bool:
    """Return whether ``op`` is an ``Effects`` operation, or a ``Prepare`` that contains one."""
    return type(op.part if type(op) is Prepare else op) is Effects


def _must_not_evict(op: Op) -> bool:
    """Return whether ``op`` fails if memory is full, instead of evicting keys."""
    inner = op.op if type(op) is Idempotent else op
    return type(inner) is Restore and not inner.evict


def _count_fitting(ops: CommandBatch, work: WorkEstimator, remaining_work: int) -> tuple[int, int]:
    """Determine how many of ``ops`` fit into a log entry without exceeding ``MAX_ENTRY_WORK``.

    The first operation of a log entry always fits.

    Args:
        remaining_work: The estimated cost that may still be added to the entry.

    Returns:
        The new ``remaining_work``, and the number of leading operations that fit.
    """
    if not ops.heavy and ENTRY_WORK * ops.changes <= remaining_work:
        return remaining_work - ENTRY_WORK * ops.changes, len(ops)
    if not ops.heavy and remaining_work < MAX_ENTRY_WORK:
        return remaining_work, 0  # it will fit into the next entry
    for index, op in enumerate(ops):
        is_first = remaining_work == MAX_ENTRY_WORK
        remaining_work -= work.estimate(op)
        if remaining_work < 0 and not is_first:
            return remaining_work, index
    return remaining_work, len(ops)
