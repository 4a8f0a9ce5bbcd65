"""Routing of operations to the leaders of their groups, with batching, retries and deadlines.

Operations that arrive in one event-loop iteration share one batch per group. A batch goes to the
local replica or is forwarded to the leader's node. Reads of a remote group first try its read
replica (see ``leader_hints``). While no leader is known, a batch waits in a queue (is *parked*).

A batch is dispatched again until its outcome is known. After an unknown outcome it keeps its
identity, so that nothing is applied twice. Forwarded writes are resolved from their receipts (see
``cluster.replica.receipts`` and ``cluster.txn.resolver``). A write that this node has proposed
itself has no receipt, and ends as ``UNKNOWN``. Reads and the steps of a two-phase commit are
executed again. When disks are full, writes fail immediately with ``STORAGE_FULL``.

Retries stop at the deadline. Except for unresolved writes, they also stop if the group is unlikely
to elect a leader soon. The operations then end as ``UNAVAILABLE``, or as ``UNKNOWN`` if any attempt
may have taken effect. Every request completes.

If a batch is too expensive to execute at once, the replica postpones its remaining operations. The
router resubmits those operations in order and restarts the request's timeout, so that a long
pipeline of expensive commands completes. If the request has buffered too many bytes of replies by
then, the remaining operations end as ``PIPELINE_FULL``.

A single large command can take longer than the timeout. While a replica works on one, the timeouts
of the requests that it holds restart, for up to ``max_extension_s``. Neither rule moves a fixed
deadline (see ``RequestContext.extensible``).

A script may turn out to need a key of another group (``Status.CROSS_GROUP``). The router then sends
it to the sequencer, and resubmits the rest of its pipeline afterward. That preserves the order
because such a pipeline is sent to one group at a time (see ``OpsPlan.confined``).

A batch carries the arc for which it was planned, and a replica executes it only while it has that
arc (``matches_arc``). After a split, operations that were submitted by key are rerouted (see
``txn.rerouting``), and those that were submitted to an arc end as ``ARC_SPLIT``. An unknown outcome
is first resolved at the parent, which keeps the receipts and votes.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, groupby, islice
from operator import itemgetter
from typing import Any, Final, Protocol

from raftcache.cache.command_batch import LIGHT, CommandBatch, Results, total_value_bytes
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.keyspace.ring import Arc, halves, owner_of
from raftcache.cache.ops import (
    ARC_SPLIT,
    BLOCKED,
    PIPELINE_FULL,
    POOL_FULL,
    POSTPONED,
    REVOKED,
    AcquireLease,
    Atomic,
    DeleteMany,
    Fence,
    Get,
    Move,
    Op,
    Prepare,
    QueryVote,
    Read,
    ReadUnchanged,
    Result,
    Scan,
    SetMany,
    Status,
    TwoPhaseCommit,
    Write,
)
from raftcache.cache.result_views import Vote
from raftcache.cluster.batches import (
    DECLINED,
    ENCODED_TOO_LARGE,
    FOLLOWER_KINDS,
    MAX_BATCH_REPLY_FACTOR,
    PIPELINED_KINDS,
    Batch,
    Callers,
    ClientRequest,
    FinishCallback,
    SharedRequest,
    can_be_declined,
    keys_and_size,
    size_of,
    split_pipelines,
)
from raftcache.cluster.control.round_trips import RoundTrips
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import BatchKind, Forward, ForwardReply, LoadReport, Ticket
from raftcache.cluster.packing import has_chunks
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.forwarder import Forwarder
from raftcache.cluster.routing.large_writes import LargeWrites
from raftcache.cluster.routing.leader_hints import LeaderHints
from raftcache.cluster.routing.read_window import ReadWindow
from raftcache.cluster.routing.rejections import MemoryRejections
from raftcache.cluster.routing.revocation import Revocations
from raftcache.cluster.slots import UNSPLIT, SlotMap
from raftcache.cluster.topology import Topology
from raftcache.config.limits import Limits
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.transport.peers import Peers
from raftcache.runtime import coroutines
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import reraise
from raftcache.runtime.counters import GroupMetrics
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import DISPATCH

_READ_TYPES: Final = frozenset(Read.__args__)
_TWO_PHASE_COMMIT: Final = frozenset(TwoPhaseCommit.__args__)
"""These are accepted even if the queue is full, because its requests may be waiting for them."""
_MULTI_KEY: Final = frozenset((Atomic, DeleteMany, Move, SetMany))
"""Types of the writes whose keys a replica does not check."""

# Module-level aliases: looking up an enum member is about 10 times slower.
_WRITE: Final = BatchKind.WRITE
_STALE_READ: Final = BatchKind.STALE_READ
_SEQUENCE: Final = BatchKind.SEQUENCE
_LOCKED: Final = Status.LOCKED
_WHOLE: Final = slice(None)
_INVALID: Final = Result(Status.INVALID)
_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_UNKNOWN: Final = Result(Status.UNKNOWN)
_STORAGE_FULL: Final = Result(Status.STORAGE_FULL)
_CHANGED: Final = Result(Status.PRECONDITION_FAILED)


class TransactionResolver(Protocol):
    """See ``txn.resolver.Resolver``."""

    def new_ticket(self) -> Ticket | None: ...

    def resolve(self, batch: Batch, reported: Sequence[Result]) -> None: ...


class Rerouted(Protocol):
    """See ``txn.rerouting.ReroutedPipeline``."""

    async def run(self, *, sequence_first: bool = False) -> None: ...


class Router:
    """The request router of a node."""

    # ``Node`` sets these, because transactions need the router in order to be constructed.
    resolver: TransactionResolver
    reroute: Callable[[Batch, ClientRequest, Sequence[int], Sequence[Op]], Rerouted]

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        metrics: Mapping[int, GroupMetrics],
        limits: Limits,
        *,
        would_fit: Callable[[int, int | None], bool],
        report_of: Callable[[str], LoadReport],
        round_trips: RoundTrips,
        lease_reads: bool,
    ) -> None:
        self._runtime = runtime
        self._node = topology.node
        self._topology = topology
        self._replicas = replicas
        self._metrics = metrics
        self.limits = limits
        self.slack_s = peers.slack_s
        self.leaders = LeaderHints(runtime, peers, topology, replicas, report_of, round_trips)
        self._immediate_kinds = FOLLOWER_KINDS if lease_reads else (BatchKind.STALE_READ,)
        """The kinds of reads that may need no round trip."""
        self._reads = ReadWindow(runtime, self._dispatch)
        self.revocations = Revocations(runtime, limits, self._cancel_revoked)
        self.rejections = MemoryRejections(metrics, would_fit)
        self.memory = ClientMemory(runtime.now, limits.max_memory_clients)
        self.forwarder = Forwarder(
            runtime, peers, topology, replicas, self.leaders, limits, self.memory
        )
        self.large_writes = LargeWrites(runtime, peers, topology, limits, self.memory)
        self.total_operations = 0
        """Number of client operations accepted since startup."""
        self.operations = 0
        """Number of operations in progress."""
        self.bytes = 0
        """Bytes of keys and values in the operations in progress."""
        self._open: dict[tuple[int | Arc, BatchKind, bool, float | None, object], Batch] = {}
        """Undispatched batches, by (arc or group, kind, idempotent, staleness, class of step).

        A two-phase commit step that releases locks must not share a batch with one that waits for
        locks, and a busy leader can reject only whole batches.
        """
        self.outstanding: dict[Batch, float | None] = {}
        """All batches whose requests await results, with the time of their first ``on_timer``."""
        self._steps: dict[Batch, float] = {}
        """Creation time of each outstanding batch of steps that do not wait for locks."""
        self._parked: dict[int, list[Batch]] = {}
        """Batches waiting for their group to have a leader."""

    # -- requests

    def submit(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: FinishCallback,
        group: int | None = None,
        max_staleness: float | None = None,
        read_kind: BatchKind = BatchKind.READ,
        arc: Arc | None = None,
        slots: SlotMap | None = None,
    ) -> None:
        """See ``Service.submit``. ``read_kind`` applies to groups that are only read."""
        if context.caller is not None and context.caller.revoked:
            finish([REVOKED] * len(ops))
            return
        if context.deadline <= self._runtime.now():
            # The request expired before it got here, and the client may have given up.
            finish([context.expired_result] * len(ops))
            return
        count = len(ops)
        keys, size = keys_and_size(ops)
        if size > self.limits.max_frame and not has_chunks(ops[-1]):
            # Check this first, because a full queue would invite a retry. The encoded length is
            # checked later.
            finish([ENCODED_TOO_LARGE] * count)
            return
        is_step = count and type(ops[0]) in _TWO_PHASE_COMMIT
        if not count or (self._full(count, size) and not is_step):
            finish([POOL_FULL] * count)
            return
        if not is_step:
            self.total_operations += count
        request = ClientRequest(context, count, finish)
        if max_staleness is not None:
            read_kind = _STALE_READ
        if arc is not None:
            group = owner_of(arc)
        if group is not None:
            request.is_keyed = False
            self._add(group, arc, ops, size, request, range(count), read_kind, max_staleness)
            return
        slots = slots or self._topology.slots
        if not _MULTI_KEY.isdisjoint(map(type, ops)) and _spans_groups(ops, slots):
            slots = UNSPLIT  # the plan is outdated, so have it rerouted
        for group_id, indexes in self._indexes_by_group(keys, request, slots).items():
            group_ops: Sequence[Op] = ops
            if len(indexes) < count:
                group_ops = [ops[index] for index in indexes]
                _, size = keys_and_size(group_ops)
            arc = slots.arcs[group_id]
            self._add(group_id, arc, group_ops, size, request, indexes, read_kind, max_staleness)

    def submit_batch(
        self,
        context: RequestContext,
        arc: Arc,
        ops: CommandBatch,
        callers: Callers,
        finish: FinishCallback,
        kind: BatchKind,
    ) -> None:
        """See ``Service.submit_batch``. The batch already covers a tick."""
        count = len(ops)
        size = ops.size
        group = owner_of(arc)
        results = None
        if kind in self._immediate_kinds and group in self._replicas:
            results = self._replicas[group].reader.read_now(arc, ops, kind, callers.max_staleness_s)
            if results is not None and self.memory.is_exempt(results) and not results.locked:
                self.total_operations += count
                self._call_guarded(finish, results)
                return
        if self._full(count, size):
            finish([POOL_FULL] * count)
            return
        self.total_operations += count
        self.operations += count
        self.bytes += size
        request = SharedRequest(context, count, finish, callers=callers)
        batch = Batch(
            group,
            kind,
            self._attempt_ended,
            context.deadline,
            self._extension_limit(context),
            ops,
            size,
            arc=None if kind is _SEQUENCE else arc,
            parts=[(request, range(count), _WHOLE)],
            max_staleness_s=callers.max_staleness_s,
        )
        if kind in PIPELINED_KINDS:
            batch.pipelines = callers.pipeline_lengths()
        elif group not in self._replicas and kind in FOLLOWER_KINDS:
            if not self._reads.merge(batch):
                self.outstanding[batch] = None
                self._reads.submit(batch)
            return
        self.outstanding[batch] = None
        if results is None:
            self._dispatch(batch)
        else:
            self._attempt_ended(batch, ProposalOutcome.APPLIED, results)

    def sequence(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: FinishCallback,
        group: int = 0,
    ) -> None:
        """See ``Service.sequence``. A separate batch avoids waiting for other clients."""
        count = len(ops)
        size = sum(map(size_of, ops))
        if context.caller is not None and context.caller.revoked:
            finish([REVOKED] * count)
        elif size > self.limits.max_frame:
            finish([ENCODED_TOO_LARGE] * count)
        elif context.deadline <= self._runtime.now():
            finish([context.expired_result] * count)
        elif self._full(count, size):
            finish([POOL_FULL] * count)
        else:
            self.total_operations += count
            batch = Batch(
                group,
                _SEQUENCE,
                self._attempt_ended,
                context.deadline,
                self._extension_limit(context),
            )
            batch.add(ClientRequest(context, count, finish), range(count), ops, size)
            self._start(batch)

    def _extension_limit(self, context: RequestContext) -> float:
        return context.deadline + self.limits.max_extension_s if context.extensible else 0.0

    def _full(self, count: int, size: int) -> bool:
        """Return whether a request would exceed the queue limits. An empty queue takes any.

        Large writes have their own limit. Each can be queued twice: as a whole, and in steps.
        """
        if not self.outstanding:
            return False
        memory = self.memory
        return (
            self.operations + count > self.limits.max_queued_operations
            or self.bytes + size - 2 * memory.write_bytes > memory.limit // 2
        )

    def _indexes_by_group(
        self, keys: Sequence[bytes | None], request: ClientRequest, slots: SlotMap
    ) -> Mapping[int, Sequence[int]]:
        """Group the operations' indexes. Keyless operations complete as ``INVALID``."""
        if len(keys) == 1 and keys[0] is not None:
            return {slots.group_of(keys[0]): (0,)}
        keyed: Sequence[int] = range(len(keys))
        if None in keys:
            missing = [index for index in keyed if keys[index] is None]
            request.add_results(missing, [_INVALID] * len(missing))
            keyed = [index for index in keyed if keys[index] is not None]
        groups = slots.groups_of([key for key in keys if key is not None])
        if len(set(groups)) == 1:
            return {groups[0]: keyed}
        indexes: dict[int, list[int]] = {}
        for index, group in zip(keyed, groups, strict=True):
            indexes.setdefault(group, []).append(index)
        return indexes

    def _add(
        self,
        group: int,
        arc: Arc | None,
        ops: Sequence[Op],
        size: int,
        request: ClientRequest,
        indexes: Sequence[int],
        read_kind: BatchKind,
        max_staleness: float | None,
    ) -> None:
        """Add a request's operations to one batch, so that reads see the preceding writes."""
        types = set(map(type, ops))
        only_reads = types <= _READ_TYPES
        idempotent = only_reads or types <= _TWO_PHASE_COMMIT
        kind = read_kind if only_reads else _WRITE
        if Scan in types:
            kind = BatchKind.SCAN
        elif AcquireLease in types:
            kind = BatchKind.ACQUIRE
        elif not (only_reads or types <= LIGHT) and any(map(needs_evaluation, ops)):
            kind = BatchKind.EVALUATE
        if kind is not _STALE_READ:
            max_staleness = None
        first: Any = ops[0]
        # Steps of a two-phase commit are never submitted together with other operations.
        step = None
        waits = True
        if type(first) in _TWO_PHASE_COMMIT:
            waits = type(first) is Prepare and first.waits
            step = waits, can_be_declined(first), _resolves_transaction(first)
        batch_key = (arc or group, kind, idempotent, max_staleness, step)
        earlier = self._open.get(batch_key)
        if earlier is not None and earlier.can_accept(request.context, size):
            batch, earlier = earlier, None
        else:
            batch = Batch(
                group,
                kind,
                self._attempt_ended,
                request.context.deadline,
                self._extension_limit(request.context),
                arc=arc,
                max_staleness_s=max_staleness,
                idempotent=idempotent,
            )
            self._open[batch_key] = batch
            self.outstanding[batch] = None
            if not waits:
                self._steps[batch] = self._runtime.now()
            self._runtime.tick.schedule(DISPATCH, self._dispatch_open)
        batch.add(request, indexes, ops, size)
        self.operations += len(ops)
        self.bytes += size
        if earlier is not None:  # this request did not fit into it
            self._dispatch(earlier)

    def transfer(
        self,
        group: int,
        target: str,
        deadline: float,
        finish: FinishCallback,
    ) -> None:
        """Request a leadership transfer to ``target``, or to any node if it is empty."""
        batch = Batch(group, BatchKind.TRANSFER, self._attempt_ended, deadline, target=target)
        # A batch has one result per operation, so add a dummy read to carry the result.
        batch.add(ClientRequest(RequestContext(deadline), 1, finish), (0,), (Get(b""),), 0)
        self._start(batch)

    # -- batches

    def _start(self, batch: Batch) -> None:
        """Dispatch a new batch that no other request will join."""
        self.operations += len(batch.ops)
        self.bytes += batch.size
        self.outstanding[batch] = None
        self._dispatch(batch)

    def _dispatch_open(self) -> None:
        for batch_key in list(self._open):
            self._dispatch(self._open.pop(batch_key))

    def _replica_for(self, batch: Batch) -> Replica | None:
        """Return the local replica if it can serve ``batch``."""
        replica = self._replicas.get(batch.group)
        if replica is None or self._topology.leaders[batch.group] == self._node:
            return replica
        if batch.arc != replica.arc and batch.arc is not None:
            return None
        if batch.kind is _STALE_READ:
            bound_s = batch.max_staleness_s
            if bound_s is None or replica.raft.reads.is_fresh(bound_s):
                return replica
        if batch.needs_leader or not replica.raft.can_serve_reads:
            return None
        return replica

    def _dispatch(self, batch: Batch) -> None:
        """Submit the batch to the local replica, forward it or park it."""
        if batch.finished or (self.revocations.draining and self._drop_revoked(batch)):
            return
        if batch.kind is _SEQUENCE:
            self._send_to_sequencer(batch)
            return
        if batch.arc in self._topology.slots.split_arcs and batch.attempt is None:
            self._on_split(batch)
            return
        replica = self._replica_for(batch)
        if replica is not None:
            batch.sent_to = ""
            if batch.attempt is None:
                replica.submit(batch)
            else:
                self.forwarder.resolve(batch, batch.attempt, len(batch.ops))
            return
        node = None if batch.needs_leader else self.leaders.select_read_replica(batch.group)
        batch.to_read_replica = node is not None
        if node is None:
            stranded = self.leaders.no_leader_expected(batch.group) and _fails_without_leader(batch)
            if not stranded:
                node = self.leaders.select_node(batch.group)
        if node is None or buggify("batch parked") or not self.forwarder.send(node, batch):
            self._park(batch)
        else:
            self._metrics[batch.group].forwarded += len(batch.ops)

    def _send_to_sequencer(self, batch: Batch) -> None:
        """Forward a cross-group transaction to the sequencer, or park it."""
        node = None if buggify("second sequencer") else self.leaders.select_sequencer(batch.group)
        batch.ticket = None if node is None else self.resolver.new_ticket()
        if node is None or batch.ticket is None or not self.forwarder.send(node, batch):
            self._park(batch)

    def _park(self, batch: Batch) -> None:
        """Queue the batch until its group has a leader, or fail it if none is expected.

        Cross-group transactions do not wait for group 0, but go to this node's own sequencer.
        """
        if batch.kind is _SEQUENCE:
            batch.sent_to = ""
            batch.ticket = None
            self.forwarder.to_sequencer(batch)
        elif not _is_resolving(batch) and (
            self.leaders.no_leader_expected(batch.group)
            or buggify("batch fails instead of waiting for leader")
        ):
            self._give_up(batch)
        else:
            self._parked.setdefault(batch.group, []).append(batch)

    def _attempt_ended(self, batch: Batch, outcome: ProposalOutcome, results: Results) -> None:
        """Complete the requests of ``batch`` after an attempt, or retry it if that is safe."""
        if batch.finished:
            return
        if batch.attempt is not None:
            results = self._settle(batch, outcome, results)
        if outcome is ProposalOutcome.APPLIED:
            admitted = self.memory.admit(batch, results, self._dispatch)
            if admitted is None:
                return
            results = admitted
            if results.has_memory_error:
                results = Results(self.rejections.record_batch(batch, results))
            if batch.maybe_applied and type(batch.ops[0]) is Prepare:
                results = Results([Vote.as_resent(vote) for vote in results])
            if results.locked:
                self._retry_locked(batch, results)
            else:
                self._finish(batch, results)
        elif outcome is ProposalOutcome.FULL and not _resolves_transaction(batch.ops[0]):
            # Retrying cannot help until disk space is freed. A resolution waits for that.
            self._finish_all(batch, _UNKNOWN if batch.maybe_applied else _STORAGE_FULL)
        elif outcome is ProposalOutcome.TOO_LARGE:
            self._finish_all(batch, _UNKNOWN if batch.maybe_applied else ENCODED_TOO_LARGE)
        elif outcome is ProposalOutcome.BUSY and not batch.maybe_applied:
            self._finish_all(batch, DECLINED if batch.idempotent else BLOCKED)
        elif outcome is ProposalOutcome.UNKNOWN and batch.kind is _SEQUENCE:
            self.resolver.resolve(batch, results)
        elif outcome is ProposalOutcome.SPLIT and batch.arc is not None:
            _, child_arc = halves(batch.arc)
            self._topology.advance_slots(owner_of(child_arc) + 1)
            self._dispatch(batch)
        elif outcome is ProposalOutcome.AT_LEADER or batch.to_read_replica:
            batch.needs_leader = True
            batch.to_read_replica = False
            self._dispatch(batch)
        else:
            self.leaders.on_not_applied(batch.sent_to, batch.group)
            if outcome is ProposalOutcome.UNKNOWN and not (batch.idempotent or batch.attempt):
                self._finish_all(batch, _UNKNOWN)
                return
            if outcome is ProposalOutcome.UNKNOWN:
                batch.mark_in_doubt()
            self._park(batch)

    def _retry_locked(self, batch: Batch, results: Results) -> None:
        """Resubmit the locked and postponed operations, and complete the others."""
        result_list = [*results]
        if results.locked < len(result_list) and POSTPONED in result_list:
            self._note_progress(batch, result_list)
        retry = [result.status is _LOCKED for result in result_list]
        self._finish_some(batch, result_list, retry, _find_crossing(batch, result_list))

    def _settle(self, batch: Batch, outcome: ProposalOutcome, results: Results) -> Results:
        """Release the attempt of a forwarded batch once its outcome is known."""
        if not batch.maybe_applied:
            if outcome is not ProposalOutcome.UNKNOWN:
                self.forwarder.release(batch)
        elif outcome is ProposalOutcome.APPLIED:  # any other outcome is that of the ``Resolve``
            self.forwarder.release(batch)
            settled = []
            for result, abandoned in zip(results, batch.abandoned_flags(), strict=True):
                dropped = abandoned and result.status is _LOCKED
                settled.append(_UNAVAILABLE if dropped else result)
            return Results(settled)
        return results

    def _note_progress(self, batch: Batch, results: list[Result]) -> None:
        """Extend the deadline of a batch whose expensive operations were postponed.

        A request that has buffered too many replies gets errors in ``results`` instead.
        """
        ops = [*batch.ops]
        pairs = zip(ops, results, strict=True)
        if all(type(op) in LIGHT or result != POSTPONED for op, result in pairs):
            return
        if batch.extensible_until:
            batch.deadline = max(batch.deadline, self._runtime.now() + self.limits.default_timeout)
            batch.extensible_until = batch.deadline + self.limits.max_extension_s
        # A front end that resubmits loses nothing by writing its replies early.
        early_bytes = min(
            MAX_BATCH_REPLY_FACTOR * self.limits.max_response_bytes,
            self.limits.command_bytes_in(self.memory.limit),
        )
        for request, _, span in batch.parts:
            request.context.extend(batch.deadline)
            # Values shared with the cache count too: after an overwrite, only the result holds
            # them.
            request.held_bytes += total_value_bytes(results[span])
            max_held_bytes = early_bytes if request.context.resubmits else self.memory.reply_limit
            if request.held_bytes <= max_held_bytes:
                continue
            for index in range(len(ops))[span]:
                if results[index].status is not _LOCKED or type(ops[index]) in _TWO_PHASE_COMMIT:
                    continue
                if type(ops[index]) is ReadUnchanged:
                    results[index] = _CHANGED  # the caller repeats the whole read
                else:
                    results[index] = PIPELINE_FULL
                    request.context.pipeline_full = True

    def _resume_across_groups(self, batch: Batch, span: range) -> None:
        """Send the first operation in ``span`` to the sequencer, then resubmit the rest."""
        owners = [(request, index) for request, indexes, _ in batch.parts for index in indexes]
        request, _ = owners[span[0]]
        indexes = [owners[position][1] for position in span]
        ops = [batch.ops[position] for position in span]
        coroutines.start(self.reroute(batch, request, indexes, ops).run(sequence_first=True))

    def _on_split(self, batch: Batch) -> None:
        """Handle a batch whose arc has split."""
        ops: list[Any] = [*batch.ops]
        if type(ops[0]) is Prepare:
            # The parent may have voted on an earlier attempt. After the voting deadline, it only
            # repeats that vote or votes no.
            mark("vote repeated after a split")
            batch.ops = CommandBatch([Prepare(op.txn, op.groups, -1, Atomic(())) for op in ops])
            self.bytes -= batch.size
            batch.arc = None
            batch.kind = _WRITE
            batch.size = 0
            self._dispatch(batch)
            return

        def replan(request: ClientRequest, indexes: Sequence[int], ops: Sequence[Op]) -> None:
            if batch.maybe_applied or not request.is_keyed:
                result = _UNKNOWN if batch.maybe_applied else ARC_SPLIT
                request.add_results(indexes, [result] * len(ops))
                return
            owned = zip(request.callers_at(indexes), indexes, ops, strict=True)
            for _, pipeline in groupby(owned, itemgetter(0)):
                _, own_indexes, own_ops = zip(*pipeline, strict=True)
                coroutines.start(self.reroute(batch, request, own_indexes, own_ops).run())

        mark("batch rerouted after a split")
        self._remove(batch)
        for request, indexes, span in batch.parts:
            self._call_guarded(replan, request, indexes, ops[span])

    def _give_up(self, batch: Batch) -> None:
        """Fail the batch without retrying and without waiting for the current attempt."""
        cause = _UNAVAILABLE
        if batch.blocked and not self.leaderless(batch.group):
            cause = BLOCKED
        if self.memory.is_waiting(batch):
            cause = POOL_FULL
        maybe_applied = batch.in_flight_write or batch.maybe_applied
        if maybe_applied and self.leaders.no_leader_expected(batch.group):
            mark("write in doubt on a node without a majority")
        self._finish_all(batch, _UNKNOWN if maybe_applied else cause)

    def _finish_all(self, batch: Batch, result: Result) -> None:
        if not batch.finished:
            self._finish(batch, [result] * len(batch.ops))

    def _finish(self, batch: Batch, results: Sequence[Result]) -> None:
        self._remove(batch)
        self._call_guarded(batch.deliver, results)

    def _remove(self, batch: Batch) -> None:
        batch.finished = True
        if batch.attempt is not None:
            self.forwarder.release(batch)
        del self.outstanding[batch]
        if self._steps:
            self._steps.pop(batch, None)
        self.operations -= len(batch.ops)
        self.bytes -= batch.size
        if self._reads.unanswered:
            self._reads.on_end(batch)

    def _call_guarded(self, deliver: Callable[..., None], *args: object) -> None:
        """Deliver results, keeping a front end's error from affecting peers or other requests."""
        try:
            deliver(*args)
        except Exception as error:
            self._runtime.call_soon(reraise, error)

    def _finish_some(
        self,
        batch: Batch,
        results: Sequence[Result],
        retry: Sequence[bool],
        crossing: Sequence[range] = (),
    ) -> None:
        """Resubmit the operations in ``retry`` or ``crossing``, and complete the others."""
        assert batch.attempt is None, "receipts refer to positions in the whole batch"
        rest = Batch(
            batch.group,
            batch.kind,
            self._attempt_ended,
            batch.deadline,
            batch.extensible_until,
            arc=batch.arc,
            max_staleness_s=batch.max_staleness_s,
            idempotent=batch.idempotent,
            blocked=batch.kind is not _SEQUENCE and Result(_LOCKED) in results,
            maybe_applied=batch.maybe_applied,
        )
        done: list[tuple[ClientRequest, list[int], list[Result]]] = []
        all_ops = [*batch.ops]
        pending = [*retry]
        for positions in crossing:
            pending[positions.start : positions.stop] = [True] * len(positions)
        for request, indexes, span in batch.parts:
            retried_indexes = []
            retried_ops = []
            own_indexes = []
            own_results = []
            columns = indexes, all_ops[span], results[span], retry[span], pending[span]
            for index, op, result, needs_retry, is_pending in zip(*columns, strict=True):
                if needs_retry:
                    retried_indexes.append(index)
                    retried_ops.append(op)
                if not is_pending:
                    own_indexes.append(index)
                    own_results.append(result)
            if retried_ops:
                _, retried_size = keys_and_size(retried_ops)
                rest.add(request, retried_indexes, retried_ops, retried_size)
            if own_results:
                done.append((request, own_indexes, own_results))
        flags = iter(retry)
        lengths = [sum(islice(flags, length)) for length in batch.pipeline_lengths()]
        rest.pipelines = [length for length in lengths if length]
        self._remove(batch)
        self.operations += len(rest.ops)
        self.bytes += rest.size
        if rest.ops:
            size = total_value_bytes(results)
            parts = split_pipelines(rest) if rest.kind is _SEQUENCE else (rest,)
            for part in parts:
                self.outstanding[part] = None
                if not self.memory.postpone(part, size, self._dispatch):
                    self._dispatch(part)
        for positions in crossing:
            self._call_guarded(self._resume_across_groups, batch, positions)
        for request, indexes, own_results in done:
            self._call_guarded(request.add_results, indexes, own_results)

    # -- revocation

    def _cancel_revoked(self, give_up: bool) -> bool:
        """Drop or recall the revoked operations, and return whether there were any."""
        revoked = [batch for batch in self.outstanding if any(batch.revoked_flags())]
        for batch in revoked:
            if batch.finished:
                continue
            if give_up:
                self._give_up(batch)
            elif not batch.in_flight_write:
                self._drop_revoked(batch)
            elif not batch.maybe_applied:
                batch.recalled = True
        self.forwarder.send_recalls()
        return bool(revoked)

    def _drop_revoked(self, batch: Batch) -> bool:
        """Fail the revoked operations and resubmit the others, or return False to keep all."""
        retry = [not is_revoked for is_revoked in batch.revoked_flags()]
        if all(retry) or batch.maybe_applied:
            return False
        mark("queued operations of a revoked client dropped")
        self._finish_some(batch, [REVOKED] * len(retry), retry)
        return True

    # -- peer events and timers

    @handles(Forward)
    def on_forward(self, node: str, message: Forward) -> None:
        self.leaders.on_contact(node)
        self.forwarder.on_forward(node, message)

    @handles(ForwardReply)
    def on_reply(self, node: str, message: ForwardReply) -> None:
        self.leaders.on_contact(node)
        self.forwarder.on_reply(node, message)

    def on_change(self, group: int) -> None:
        """Retry the parked batches of ``group``, because its leader may have changed.

        Abandoned operations are dropped instead.
        """
        for batch in self._parked.pop(group, ()):
            abandoned = () if batch.finished or batch.attempt else batch.abandoned_flags()
            if any(abandoned):
                mark("abandoned operations dropped")
                retry = [not is_abandoned for is_abandoned in abandoned]
                result = _UNKNOWN if batch.maybe_applied else _UNAVAILABLE
                self._finish_some(batch, [result] * len(abandoned), retry)
            else:
                self._dispatch(batch)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self.leaders.on_down(node)
        self.forwarder.on_down(node)

    def awaited_groups(self, min_age_s: float = 0.0) -> set[int]:
        """Return the groups with a two-phase commit step unanswered for ``min_age_s``."""
        latest = self._runtime.now() - min_age_s
        return {batch.group for batch, created in self._steps.items() if created <= latest}

    def queue_delay_s(self) -> float:
        """Return the age of the oldest batch, or 0 if a missing leader may be the cause."""
        since = next(iter(self.outstanding.values()), None)
        return 0.0 if since is None or self._parked else self._runtime.now() - since

    def leaderless(self, group: int) -> bool:
        """Return whether requests to ``group`` must wait for a leader."""
        leading = self._topology.leaders[group] == self._node
        return not leading and self.leaders.select_node(group) is None

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Fail overdue batches and retry parked ones."""
        now = self._runtime.now()
        self.leaders.on_timer()
        self.forwarder.on_timer()
        if self.outstanding:
            for batch, since in self.outstanding.items():
                self.outstanding[batch] = since or now
            groups = {batch.group for batch in self.outstanding}
            leaderless_groups = {
                group for group in groups if self.leaders.no_leader_expected(group)
            }
            for batch in list(self.outstanding):
                is_local = not batch.sent_to or self.memory.is_waiting(batch)
                if is_local and self.forwarder.is_in_progress(batch):
                    batch.extend(now + self.limits.default_timeout)
                stranded = batch.group in leaderless_groups and _fails_without_leader(batch)
                if batch.deadline <= now or stranded:
                    self._give_up(batch)
        self.memory.on_timer()
        for group in list(self._parked):
            self.on_change(group)

    @handles(NodeEvent.CLOSE)
    def close(self) -> None:
        """Fail all outstanding requests."""
        while self.outstanding:
            self._give_up(next(iter(self.outstanding)))


def _spans_groups(ops: Sequence[Op], slots: SlotMap) -> bool:
    """Return whether any single operation has keys of several groups."""
    for op in ops:
        if type(op) in _MULTI_KEY:
            groups = set(slots.groups_of(all_keys(op)))
            if len(groups) > 1:
                return True
    return False


def _fails_without_leader(batch: Batch) -> bool:
    """Return whether ``batch`` fails at once if its group is unlikely to have a leader soon."""
    if batch.kind is _STALE_READ:
        return batch.max_staleness_s is not None
    return batch.kind is not _SEQUENCE and not _is_resolving(batch)


def _is_resolving(batch: Batch) -> bool:
    """Return whether ``batch`` determines the outcome of an earlier attempt for a client."""
    return batch.attempt is not None or _resolves_transaction(batch.ops[0])


def _resolves_transaction(op: Op) -> bool:
    return type(op) is Fence or (type(op) is QueryVote and op.with_result)


def _find_crossing(batch: Batch, results: Sequence[Result]) -> list[range]:
    """Return the range of ``CROSS_GROUP`` results at the end of each pipeline."""
    crossing = []
    has_pipelines = batch.kind in PIPELINED_KINDS and type(batch.ops[0]) is not Prepare
    lengths = batch.pipelines if has_pipelines else ()
    for stop, length in zip(accumulate(lengths), lengths, strict=True):
        start = stop
        while start > stop - length and results[start - 1].status is Status.CROSS_GROUP:
            start -= 1
        if start < stop:
            crossing.append(range(start, stop))
    return crossing
