"""The sequencer, which schedules cross-group transactions and merges them into epochs.

Every node sends its cross-group writes to the leader of group 0. That node commits all waiting
transactions that can share an epoch with one two-phase commit (see ``epochs``), and coordinates
each of the others alone. It starts nothing whose keys are still locked by one of its own commits,
so transactions normally do not conflict.

Only performance depends on there being a single sequencer, because the groups' locks and votes
protect every transaction. A node that cannot reach the leader of group 0 uses its own sequencer.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import chain, takewhile
from typing import Final

from raftcache.cache.command_batch import Results, total_value_bytes
from raftcache.cache.engine.participant import Lockable, all_keys
from raftcache.cache.engine.written_keys import written_keys
from raftcache.cache.ops import POSTPONED, Atomic, Get, Idempotent, Inspect, Result, Status
from raftcache.cluster.batches import Batch, FinishCallback, size_of
from raftcache.cluster.txn.coordinator import Transactions, split_result
from raftcache.cluster.txn.epochs import Epoch, Member
from raftcache.cluster.txn.evaluation import CrossGroupEvaluator, needs_all_groups
from raftcache.cluster.txn.slices import SLICE_BYTES, count_keys, is_long
from raftcache.raft.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.counters import SequencerCounters
from raftcache.runtime.effects import Cancellable
from raftcache.runtime.tick import DISPATCH

EPOCH_KEYS: Final = 2048
EPOCH_BYTES: Final = 1024 * 1024
"""Size at which an epoch takes no further transactions, in bytes of keys and values.

An epoch is also full at ``EPOCH_KEYS`` keys. The remaining transactions wait for the next epoch.
"""
EPOCH_TIMEOUT_S: Final = 0.05
"""Time after which the next epoch starts even if a group has not acknowledged the previous one."""
MAX_CONFLICTS: Final = 3
"""Number of aborted epochs after which a transaction runs alone, and so can wait for locks."""
MAX_QUEUE_S: Final = 1.0
"""Time after which a transaction whose keys are still in use runs alone.

It then waits for the locks at the groups' leaders, where later transactions cannot overtake it.
"""
MAX_SHARED_WAIT_S: Final = 0.25
"""Time for which a pipeline waits for locked keys while other clients wait for its batch.

The pipeline then ends as ``LOCKED``, and the router resubmits it in a batch of its own. The same
happens at once if the pipeline must run alone or wait for a leader.
"""
EXPIRY_MARGIN_S: Final = 0.1
"""Time before its deadline at which a waiting transaction fails, but at most 10% of its timeout.

The client's node thus learns in time that the transaction was not applied. At the deadline, it
would have to report an unknown outcome.
"""

_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_LOCKED: Final = Result(Status.LOCKED)
_UNKNOWN: Final = Result(Status.UNKNOWN)


def suits_sequencer(op: Atomic) -> bool:
    """Return whether a cross-group transaction writes and is small enough for an epoch."""
    return (
        count_keys(op.ops) <= EPOCH_KEYS
        and size_of(op) <= SLICE_BYTES
        and not is_long(op)
        and not all(type(each) in (Get, Inspect) for each in op.ops)
    )


def _can_share_evaluation(member: Member) -> bool:
    return member.evaluated and type(member.op) is not Idempotent and not member.may_wait


class _Submission:
    """A batch of transactions from the router, and the results so far."""

    __slots__ = ("batch", "expires_at", "remaining", "reply_bytes", "results", "shared")

    def __init__(self, batch: Batch, now: float) -> None:
        self.batch, self.remaining = batch, len(batch.ops)
        self.results, self.reply_bytes = [_UNAVAILABLE] * self.remaining, 0
        self.shared = len(batch.pipelines) > 1
        """Whether the batch has pipelines of several clients, which get their results together."""
        self.expires_at = batch.deadline - min(EXPIRY_MARGIN_S, (batch.deadline - now) / 10)


class _Pipeline:
    """The transactions of one client, which take effect in order."""

    __slots__ = ("index", "members", "running", "since", "submission")

    def __init__(
        self, submission: _Submission, index: int, members: list[Member], now: float
    ) -> None:
        self.submission, self.members = submission, members
        self.index = index
        """Position in the batch of the first of ``members``, the transactions without a result."""
        self.running = 0
        """Number of leading ``members`` that are being executed."""
        self.since = now
        """Monotonic time at which the first of ``members`` began to wait."""


class Sequencer:
    """A node's scheduler for cross-group transactions."""

    def __init__(self, transactions: Transactions, evaluator: CrossGroupEvaluator) -> None:
        self._transactions, self._evaluator = transactions, evaluator
        self._runtime, self._router = transactions.runtime, transactions.router
        self._slots = transactions.slots
        self.counters = SequencerCounters()
        self._pipelines: list[_Pipeline] = []
        """The pipelines that have transactions without a result, in order of arrival."""
        self._running: dict[int, Sequence[Member]] = {}
        """The transactions of each commit that may hold locks, by the commit's number."""
        self._number = 0
        self._epoch: tuple[int, Cancellable] | None = None
        """The number and the timeout of the epoch for which the next epoch waits, if any."""

    @property
    def busy(self) -> bool:
        """Whether any transaction is waiting or in progress."""
        return bool(self._pipelines or self._running)

    def atomically(self, op: Atomic | Idempotent, deadline: float, finish: FinishCallback) -> None:
        """Apply ``op`` atomically. See ``Service.atomically``.

        This node coordinates the transaction itself if it involves one group, or if
        ``suits_sequencer`` is false for it, unless it must be evaluated over all groups.
        """
        atomic = op.op if isinstance(op, Idempotent) else op
        assert isinstance(atomic, Atomic)
        if needs_all_groups(atomic, self._slots) or (
            suits_sequencer(atomic) and len({*self._slots.groups_of(all_keys(atomic))}) > 1
        ):
            self._router.sequence((op,), deadline, finish)
        else:
            self._transactions.begin(op, deadline, finish)

    def submit(self, batch: Batch) -> None:
        """Execute each operation of ``batch`` atomically, and each client's operations in order.

        The attempt always ends as ``APPLIED``. The results report the outcome of each operation.
        """
        now, slots = self._runtime.now(), self._slots
        members = [Member(op, slots, len(batch.ops) == 1) for op in batch.ops]
        for member in members if (prefixes := self._evaluator.near_prefixes) else ():
            if written_keys(member.op, prefixes):
                member.parts, member.may_wait = None, True
        submission, start = _Submission(batch, now), 0
        for length in batch.pipelines:
            self._pipelines.append(
                _Pipeline(submission, start, members[start : start + length], now)
            )
            start += length
        self._schedule()

    def on_timer(self) -> None:
        """Retry or fail the transactions that are waiting. Called every half heartbeat."""
        self._schedule()

    def close(self) -> None:
        """Start no further transactions."""
        self._pipelines = []
        self._end_epoch()
        self._evaluator.close()

    # -- scheduling

    def _schedule(self) -> None:
        if self._pipelines:
            self._runtime.tick.schedule(DISPATCH, self._start_waiting)

    def _start_waiting(self) -> None:
        """Start the next epoch if it is due, and the transactions that can run alone now."""
        self._pipelines = [each for each in self._pipelines if each.members]
        now, collecting = self._runtime.now(), self._epoch is None
        if not collecting and buggify("next epoch starts early"):
            collecting = True
        waiting = []
        for pipeline in [each for each in self._pipelines if not each.running]:
            submission = pipeline.submission
            if submission.batch.finished or now >= submission.expires_at:
                self._complete(pipeline, [_UNAVAILABLE] * len(pipeline.members))
            elif submission.reply_bytes > self._router.limits.max_response_bytes:
                self._complete(pipeline, [POSTPONED] * len(pipeline.members))
            elif collecting or pipeline.members[0].parts is None:
                waiting.append(pipeline)
        if waiting:
            self._start(waiting, now)

    def _start(self, waiting: Sequence[_Pipeline], now: float) -> None:
        """Start the leading transactions of the ``waiting`` pipelines, if their keys are free."""
        router = self._router
        groups = range(self._slots.groups)
        failed = {group for group in groups if router.leaders.no_leader_expected(group)}
        leaderless = failed.union(filter(router.leaderless, groups))
        locked: set[Lockable] = {
            key for members in self._running.values() for each in members for key in each.keys
        }
        epoch: list[Member] = []
        merged: list[_Pipeline] = []
        alone: list[_Pipeline] = []
        evaluated: list[_Pipeline] = []
        evaluated_keys: set[Lockable] = set()
        merged_keys: set[Lockable] = set()
        indexed = keys = size = 0
        for pipeline in waiting:
            first, batch = pipeline.members[0], pipeline.submission.batch
            stranded = leaderless and self._involves(first, leaderless)
            waited_s = 0.0 if locked.isdisjoint(first.keys) else now - pipeline.since
            if pipeline.submission.shared and (
                stranded or first.parts is None or waited_s > MAX_SHARED_WAIT_S
            ):
                mark("pipeline leaves a shared batch of transactions")
                self._complete(pipeline, [_LOCKED] * len(pipeline.members))
                continue
            if stranded:
                if self._involves(first, failed):
                    self._complete(pipeline, (_UNAVAILABLE,))
                continue
            overdue = waited_s > MAX_QUEUE_S
            if first.parts is None or overdue:
                merged_keys.update(chain.from_iterable(each.keys for each in epoch[indexed:]))
                indexed = len(epoch)
                if _can_share_evaluation(first) and not overdue:
                    for member in takewhile(_can_share_evaluation, pipeline.members):
                        if (
                            len(evaluated_keys) >= EPOCH_KEYS
                            or not evaluated_keys.issuperset(locked.intersection(member.keys))
                            or not merged_keys.isdisjoint(member.keys)
                            or (leaderless and self._involves(member, leaderless))
                        ):
                            break
                        locked.update(member.keys)
                        evaluated_keys.update(member.keys)
                        pipeline.running += 1
                    evaluated += [pipeline] if pipeline.running else []
                elif overdue or (
                    locked.isdisjoint(first.keys) and merged_keys.isdisjoint(first.keys)
                ):
                    locked.update(first.keys)
                    alone.append(pipeline)
                continue
            for member in pipeline.members:
                if (
                    member.parts is None
                    or keys >= EPOCH_KEYS
                    or size >= EPOCH_BYTES
                    or (locked and not locked.isdisjoint(member.keys))
                    or (leaderless and self._involves(member, leaderless))
                ):
                    break
                epoch.append(member)
                pipeline.running += 1
                keys += len(member.keys)
                size += batch.size // len(batch.ops)
            if pipeline.running:
                merged.append(pipeline)
        if epoch:
            self._run_epoch(merged, epoch)
        if evaluated:
            self._evaluate(evaluated)
        for pipeline in alone:
            self._run_alone(pipeline)

    def _involves(self, member: Member, groups: set[int]) -> bool:
        """Return whether ``member`` has a key in any of ``groups``."""
        keys = [key for key in member.keys if type(key) is bytes]
        return not groups.isdisjoint(self._slots.groups_of(keys))

    def _register(self, members: Sequence[Member]) -> int:
        """Record that the keys of ``members`` are about to be locked, and number their commit."""
        self._number += 1
        self._running[self._number] = members
        return self._number

    def _on_unlocked(self, number: int) -> None:
        """Handle the end of a commit.

        The groups' leaders have already resumed the commands that waited for its keys, so those
        commands precede the next epoch.
        """
        del self._running[number]
        if self._epoch is not None and self._epoch[0] == number:
            self._end_epoch()
        self._schedule()

    def _end_epoch(self) -> None:
        """Allow the next epoch to start."""
        if self._epoch is not None:
            self._epoch[1].cancel()
            self._epoch = None
            self._schedule()

    # -- execution

    def _run_epoch(self, pipelines: Sequence[_Pipeline], members: Sequence[Member]) -> None:
        number, deadline = self._register(members), 0.0
        self._end_epoch()
        self._epoch = number, self._runtime.call_later(EPOCH_TIMEOUT_S, self._end_epoch)
        for pipeline in pipelines:
            batch = pipeline.submission.batch
            batch.in_flight_write = True
            # A client with an earlier deadline gets ``UNKNOWN`` from its own node.
            deadline = max(deadline, pipeline.submission.expires_at)
        finish = partial(self._on_epoch_result, pipelines)
        on_end = partial(self._on_unlocked, number)
        Epoch(self._transactions, members, deadline, finish, on_end).begin()

    def _on_epoch_result(self, pipelines: Sequence[_Pipeline], results: Sequence[Result]) -> None:
        status, parts, start = results[0].status, results[0].parts, 0
        if status is Status.OK:
            self.counters.epoch_transactions.observe(len(parts))
        elif status is not Status.UNKNOWN:
            mark("epoch aborted")
            self.counters.aborted_epochs += 1
        for pipeline in pipelines:
            count, pipeline.running = pipeline.running, 0
            if status is Status.OK:
                self._complete(pipeline, parts[start : start + count])
            elif status is Status.UNKNOWN:
                self._complete(pipeline, [_UNKNOWN] * count)
            else:
                transient = status in (Status.ABORTED, Status.UNAVAILABLE)
                for member in pipeline.members[:count]:
                    member.conflicts += 1
                    if not transient or member.conflicts >= MAX_CONFLICTS:
                        member.parts = None
            start += count
        self._schedule()

    def _evaluate(self, pipelines: Sequence[_Pipeline]) -> None:
        """Evaluate the running transactions of ``pipelines`` on one overlay over all groups."""
        members = [member for each in pipelines for member in each.members[: each.running]]
        for pipeline in pipelines:
            pipeline.submission.batch.in_flight_write = True

        def finish(results: Sequence[Result]) -> None:
            if results[0].status is Status.LOCKED:  # it writes an undeclared near cache key
                members[0].may_wait, results = True, ()
            self.counters.unmerged += len(results)
            start = 0
            for pipeline in pipelines:
                count, pipeline.running = pipeline.running, 0
                if start < len(results):
                    self._complete(pipeline, results[start : start + count])
                start += count
            self._schedule()

        def renew(extra_s: float) -> float:
            deadline = self._runtime.now() + self._router.limits.default_timeout + extra_s
            for submission in (each.submission for each in pipelines):
                batch = submission.batch
                batch.working = True
                batch.extend(deadline)
                submission.expires_at = max(submission.expires_at, batch.deadline - EXPIRY_MARGIN_S)
            return max(each.submission.expires_at for each in pipelines)

        deadline = max(each.submission.expires_at for each in pipelines)
        on_end = partial(self._on_unlocked, self._register(members))
        self._evaluator.begin([each.op for each in members], deadline, finish, on_end, renew)

    def _run_alone(self, pipeline: _Pipeline) -> None:
        member, submission = pipeline.members[0], pipeline.submission
        if member.evaluated:
            pipeline.running = 1
            self._evaluate((pipeline,))
            return
        op, deadline = member.op, submission.expires_at
        pipeline.running, submission.batch.in_flight_write = 1, True
        on_end = partial(self._on_unlocked, self._register((member,)))
        self.counters.unmerged += 1
        is_transaction = isinstance(op, Atomic | Idempotent)

        def finish(results: Sequence[Result]) -> None:
            pipeline.running = 0
            if results[0].status is Status.CROSS_GROUP:  # a command used an undeclared key
                member.evaluated = True
                self._schedule()
                return
            self._complete(pipeline, results if is_transaction else split_result(results[0], 1))

        # The failure of a single operation, such as ``SET NX``, is its result.
        independent = len(member.keys) == 1
        atomic = op if is_transaction else Atomic((op,), independent)
        self._transactions.begin(atomic, deadline, finish, on_end)

    def _complete(self, pipeline: _Pipeline, results: Sequence[Result]) -> None:
        """Record the results of the leading transactions of ``pipeline``, and end its batch if no
        other result is missing.
        """
        submission, count = pipeline.submission, len(results)
        submission.results[pipeline.index : pipeline.index + count] = results
        submission.remaining -= count
        submission.reply_bytes += total_value_bytes(results)
        del pipeline.members[:count]
        if pipeline.members:
            pipeline.index, pipeline.since = pipeline.index + count, self._runtime.now()
            self._schedule()
        if submission.remaining:
            return
        batch, results = submission.batch, submission.results
        if batch.maybe_applied:  # the attempt of another sequencer may still commit
            results = [x if x.status is Status.OK else _UNKNOWN for x in results]
        batch.end_attempt(ProposalOutcome.APPLIED, Results(results))
