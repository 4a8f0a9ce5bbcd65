"""The sequencer, which schedules cross-group transactions and merges them into epochs.

Every node sends its cross-group writes to the leader of group 0. That node commits all waiting
transactions that can share an epoch with one two-phase commit for each kind of epoch (see
``epochs``), and coordinates each of the others alone. It starts nothing whose keys are still locked
by one of its own commits, so transactions normally do not conflict. A transaction on a group that
is leaderless or stalled waits without locks, so that it delays no transaction on other groups.

Only performance depends on there being a single sequencer, because the groups' locks and votes
protect every transaction. A node that cannot reach the leader of group 0 uses its own sequencer.
If the sequencer fails, each sender determines the outcome of its transactions (see ``resolver``).
"""

from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.command_batch import Results, total_value_bytes
from raftcache.cache.engine.participant import Lockable, all_keys
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.engine.shares import EXCLUDED
from raftcache.cache.engine.written_keys import written_keys
from raftcache.cache.ops import BLOCKED, POSTPONED, REVOKED, Atomic, Idempotent, Result, Status
from raftcache.cluster.batches import DECLINED, Batch, FinishCallback, size_of
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.request_context import (
    EXPIRY_MARGIN_S,
    RequestContext,
    expiry_margin_s,
)
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.txn.coordinator import (
    BLOCKED_RETRY_S,
    STEP_TIMEOUT_S,
    Transactions,
    split_result,
)
from raftcache.cluster.txn.epochs import CONDITIONAL_EPOCHS_VERSION, Epoch, Member
from raftcache.cluster.txn.evaluator import CrossGroupEvaluator, needs_all_groups
from raftcache.cluster.txn.manifests import ForwardedRuns, Run
from raftcache.cluster.txn.slices import READS, SLICE_BYTES, has_more_keys, is_long
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.counters import SequencerCounters
from raftcache.runtime.effects import Cancellable
from raftcache.runtime.tick import DISPATCH

EPOCH_KEYS: Final = 2048
EPOCH_BYTES: Final = 1024 * 1024
"""An epoch is full at this size, or at ``EPOCH_KEYS`` keys."""
EPOCH_TIMEOUT_S: Final = 0.05
"""Time after which the next epoch starts even if a group has not acknowledged the last one."""
SMALL_EPOCH_KEYS: Final = 128
"""Maximum size of an epoch that may overlap with the next one.

After a larger epoch, it is faster to wait, so that its clients can join the next one.
"""
STALL_S: Final = 0.25
"""A group counts as stalled after this time without a reply, or for this time if it declines."""
MAX_CONFLICTS: Final = 3
"""Aborted epochs after which a transaction runs alone, so that it can wait for locks."""
MAX_QUEUE_S: Final = 1.0
"""Time after which a transaction waits at the leaders instead, where none can overtake it."""
MAX_SHARED_WAIT_S: Final = 0.25
"""Time after which a pipeline that delays others in its batch is resubmitted on its own."""
MAX_DEADLINE_SPREAD_S: Final = 0.5
"""Maximum difference from the first deadline in a commit.

A commit may start until its latest deadline, but not long after any client has timed out.
"""

_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_LOCKED: Final = Result(Status.LOCKED)
_UNKNOWN: Final = Result(Status.UNKNOWN)


def suits_sequencer(op: Atomic) -> bool:
    """Return whether ``op`` is a small write transaction."""
    return (
        not has_more_keys(op.ops, EPOCH_KEYS)
        and size_of(op) <= SLICE_BYTES
        and not is_long(op)
        and not READS.issuperset(map(type, op.ops))
    )


class _Submission:
    """A batch of transactions from the router, and the results so far."""

    __slots__ = ("batch", "expires_at", "in_doubt", "remaining", "reply_bytes", "results", "shared")

    def __init__(self, batch: Batch, now: float) -> None:
        self.batch = batch
        self.remaining = len(batch.ops)
        self.results = [_UNAVAILABLE] * self.remaining
        self.reply_bytes = 0
        self.shared = len(batch.pipelines) > 1
        """Whether the batch has several clients, which all get their results together."""
        self.in_doubt = False
        """Whether a vote is missing that the sender of the batch may be able to obtain."""
        self.expires_at = batch.deadline - expiry_margin_s(batch.deadline - now)

    @property
    def extensible(self) -> bool:
        """Whether the client allows its deadline to be extended while a large command runs."""
        return self.batch.extensible_until > 0

    def extend(self, deadline: float) -> None:
        """Extend the deadline during a large command, as far as the client allows."""
        self.batch.begin_slow_work()
        self.batch.extend(deadline)
        self.expires_at = max(self.expires_at, self.batch.deadline - EXPIRY_MARGIN_S)


class _Pipeline:
    """The transactions of one client, which take effect in order."""

    __slots__ = ("index", "members", "recorded", "running", "since", "slots", "submission")

    def __init__(
        self, submission: _Submission, index: int, members: list[Member], slots: SlotMap, now: float
    ) -> None:
        self.submission = submission
        self.members = members
        self.slots = slots
        """The map with which ``members`` were planned. After a split, the sender resubmits them."""
        self.index = index
        """Index in the batch of the pipeline's first transaction that has no result yet."""
        self.recorded = index
        """Index in the batch of the first transaction whose result is in no vote receipt."""
        self.running = 0
        """Number of transactions at the start of ``members`` that are being executed."""
        self.since = now
        """Monotonic time at which the pipeline's next transaction began to wait, or may start."""


class _Commit:
    """A set of transactions that share one two-phase commit."""

    __slots__ = ("decided_at", "forwarded", "keys", "members", "pipelines", "size")

    def __init__(self) -> None:
        self.pipelines: list[_Pipeline] = []
        self.members: list[Member] = []
        self.forwarded = ForwardedRuns()
        self.keys: list[Lockable] = []
        """The keys that this commit may still have locked. A key can occur more than once."""
        self.size = 0
        """Approximate size of the transactions' keys and values, in bytes."""
        self.decided_at: float | None = None
        """Monotonic time at which the outcome of the two-phase commit became known."""

    @property
    def deadline(self) -> float:
        """The latest deadline. A client whose deadline passes earlier gets ``UNKNOWN``."""
        return max(each.submission.expires_at for each in self.pipelines)

    def list_forwarded(self) -> None:
        """Fill in ``forwarded``, once all members have joined."""
        start = 0
        for pipeline in self.pipelines:
            submission = pipeline.submission
            index = pipeline.index
            count = pipeline.running
            if (ticket := submission.batch.ticket) is not None:
                earlier = submission.results[pipeline.recorded : index]
                self.forwarded.runs.append(Run(ticket, index, count, start, len(earlier)))
                self.forwarded.earlier += earlier
            for member in pipeline.members[:count]:
                start += 1 if member.parts is None else len(member.parts)
        self.forwarded.has_local_clients = len(self.forwarded.runs) < len(self.pipelines)


class Sequencer:
    """A node's scheduler for cross-group transactions."""

    def __init__(self, transactions: Transactions, near_prefixes: tuple[bytes, ...]) -> None:
        self._transactions = transactions
        self._near_prefixes = near_prefixes
        self.evaluator = CrossGroupEvaluator()
        self._runtime = transactions.runtime
        self._router = transactions.router
        self.counters = SequencerCounters()
        self._pipelines: list[_Pipeline] = []
        """The pipelines that have transactions without a result, in order of arrival."""
        self._running: dict[_Commit, None] = {}
        self._locked: dict[Lockable, _Commit] = {}
        """For each key, the most recent two-phase commit in progress that may have locked it."""
        self._epochs: dict[_Commit, Cancellable] = {}
        """The epochs that started last, with the timers that limit how long they delay the next."""

    @property
    def _slots(self) -> SlotMap:
        return self._transactions.slots

    @property
    def busy(self) -> bool:
        """Whether any transaction is waiting or in progress."""
        return bool(self._pipelines or self._running)

    def atomically(
        self,
        context: RequestContext,
        op: Atomic | Idempotent,
        finish: FinishCallback,
        fall_back: bool = True,
    ) -> None:
        """See ``Service.atomically``.

        This node coordinates a single-group, large or read-only transaction itself, unless it must
        be evaluated over all groups.

        A disconnect interrupts neither a coordinator nor a sequencer. It only keeps a transaction
        from being sent again if its sequencer has failed without applying it (see ``resolver``).
        """
        atomic = op.op if isinstance(op, Idempotent) else op
        assert isinstance(atomic, Atomic)
        if needs_all_groups(atomic, self._slots) or (
            suits_sequencer(atomic) and len({*self._slots.groups_of(all_keys(atomic))}) > 1
        ):
            self._router.sequence(context, (op,), finish)
            return
        if context.caller is not None:
            if context.caller.revoked:
                finish((REVOKED,))
                return
            finish = self._router.revocations.track(context.caller, finish)
        shielded = context.shielded()

        def deliver(results: Sequence[Result]) -> None:
            if fall_back and results[0].status is Status.CROSS_GROUP:
                self._router.sequence(context, (op,), finish)
            else:
                context.extend(shielded.deadline)
                self._router.rejections.deliver(finish, results)

        self._transactions.begin(shielded, op, deliver)

    def submit(self, batch: Batch) -> None:
        """Execute each operation of ``batch`` atomically, and each client's operations in order.

        The batch's status is ``APPLIED`` even if operations fail. Each has its own result.
        """
        if self._is_fenced(batch):
            batch.end_attempt(ProposalOutcome.NOT_APPLIED)
            return
        now = self._runtime.now()
        slots = self._slots
        members = [Member(op, slots, len(batch.ops) == 1) for op in batch.ops]
        if self._transactions.topology.member_list.cluster_version < CONDITIONAL_EPOCHS_VERSION:
            for member in members:
                member.parts = None if member.conditional else member.parts
        for member in members if (prefixes := self._near_prefixes) else ():
            if written_keys(member.op, prefixes):
                member.parts = None
                member.may_wait = True
        submission = _Submission(batch, now)
        start = 0
        for length in batch.pipelines:
            self._pipelines.append(
                _Pipeline(submission, start, members[start : start + length], slots, now)
            )
            start += length
        self._schedule()

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Retry or fail the transactions that are waiting."""
        now = self._runtime.now()
        for commit in self._running:
            decided_at = now if commit.decided_at is None else commit.decided_at
            if now - decided_at > EPOCH_TIMEOUT_S and len(commit.keys) <= 2 * EPOCH_KEYS:
                self._release(commit, except_groups=self._router.awaited_groups())
        self._schedule()

    @handles(NodeEvent.CLOSE)
    def close(self) -> None:
        """Start no further transactions."""
        self._pipelines = []
        self._end_epochs(*self._epochs)
        self.evaluator.close()

    # -- scheduling

    def _schedule(self) -> None:
        if self._pipelines:
            self._runtime.tick.schedule(DISPATCH, self._start_waiting)

    def _start_waiting(self) -> None:
        """Start the next epoch if it is due, and any transactions that commit separately."""
        self._pipelines = [each for each in self._pipelines if each.members]
        now = self._runtime.now()
        collecting = self._may_start_epoch()
        if not collecting and buggify("next epoch starts early"):
            collecting = True
        waiting = []
        for pipeline in [each for each in self._pipelines if not each.running]:
            submission = pipeline.submission
            if submission.batch.finished or now >= submission.expires_at:
                self._complete(pipeline, [_UNAVAILABLE] * len(pipeline.members))
            elif (
                submission.in_doubt
                or submission.batch.recalled
                or pipeline.slots is not self._slots
                or self._is_fenced(submission.batch)
            ):
                self._complete(pipeline, [_LOCKED] * len(pipeline.members))
            elif submission.reply_bytes > self._router.limits.max_response_bytes:
                self._complete(pipeline, [POSTPONED] * len(pipeline.members))
            elif now >= pipeline.since and (collecting or pipeline.members[0].parts is None):
                waiting.append(pipeline)
        if waiting:
            self._start(waiting, now)

    def _is_fenced(self, batch: Batch) -> bool:
        return batch.ticket is not None and batch.ticket.stamp <= self._transactions.fence

    def _may_start_epoch(self) -> bool:
        """Return whether the next epoch may start.

        It can start while the groups apply the decision on a small epoch, which saves one round of
        replication. No waiting transaction may need a locked key then, because overlapping epochs
        could starve that transaction.
        """
        return not self._epochs or (
            all(x.decided_at is not None and len(x.keys) <= SMALL_EPOCH_KEYS for x in self._epochs)
            and all(each.running or self._is_free(each.members[0]) for each in self._pipelines)
        )

    def _start(self, waiting: Sequence[_Pipeline], now: float) -> None:
        """Start the next transactions of the ``waiting`` pipelines whose keys are not in use."""
        router = self._router
        groups = range(self._slots.groups)
        stalled = router.awaited_groups(STALL_S + router.slack_s)
        failed = {group for group in groups if router.leaders.no_leader_expected(group)}
        leaderless = failed.union(filter(router.leaderless, groups))
        busy = {
            group
            for group, declined_at in self._transactions.declined_at.items()
            if now - declined_at < (2 * STEP_TIMEOUT_S if group in stalled else STALL_S)
        }
        unavailable = leaderless | stalled | busy
        epoch = _Commit()
        conditional = _Commit()
        evaluation = _Commit()
        alone = list[_Commit]()
        for pipeline in waiting:
            first = pipeline.members[0]
            submission = pipeline.submission
            stranded = unavailable and unavailable & self._groups_of(first)
            waited_s = now - pipeline.since
            if waited_s > MAX_SHARED_WAIT_S and self._is_free(first, epoch, evaluation):
                waited_s = 0.0
            if submission.shared and (
                stranded or first.parts is None or waited_s > MAX_SHARED_WAIT_S
            ):
                mark("client's transactions split from a batch to avoid delaying other clients")
                self._complete(pipeline, [_LOCKED] * len(pipeline.members))
            elif stranded:
                pipeline.since = now
                if stranded & failed:
                    self._complete(pipeline, (_UNAVAILABLE,))
                elif stranded <= busy - leaderless:
                    submission.extend(now + router.limits.default_timeout)
            else:
                shared = evaluation if first.shares_evaluation else None
                if first.parts is not None:
                    shared = conditional if first.conditional else epoch
                if shared is not None:
                    self._join(shared, pipeline, unavailable)
                is_free = shared is None and self._is_free(first)
                if is_free or (waited_s > MAX_QUEUE_S + router.slack_s and not pipeline.running):
                    if self._awaits_slow_evaluation(first):
                        submission.extend(submission.expires_at + router.limits.max_command_time)
                    alone.append(_Commit())
                    self._add(alone[-1], pipeline)
        epochs = [each for each in (epoch, conditional) if each.members]
        if epochs:
            self._end_epochs(*self._epochs)
        commits = dict.fromkeys(each for each in (*epochs, evaluation, *alone) if each.members)
        self._running |= commits
        for commit in commits:
            commit.list_forwarded()
            if commit in epochs:
                self._run_epoch(commit)
            elif commit.members[0].evaluated:
                self._evaluate(commit)
            else:
                self._run_alone(commit)

    def _join(self, commit: _Commit, pipeline: _Pipeline, unavailable: set[int]) -> None:
        """Add the next transactions of ``pipeline`` to ``commit``, until one cannot join it."""
        evaluated = pipeline.members[0].evaluated
        submission = pipeline.submission
        if commit.pipelines:
            first = commit.pipelines[0].submission
            if abs(submission.expires_at - first.expires_at) > MAX_DEADLINE_SPREAD_S or (
                evaluated and submission.extensible != first.extensible
            ):
                return
        if len(commit.keys) >= EPOCH_KEYS or commit.size >= EPOCH_BYTES:
            return
        if pipeline.members[0].conditional:  # it shares neither its keys nor its pipeline
            if self._is_free(pipeline.members[0]):
                self._add(commit, pipeline)
            return
        for member in pipeline.members:
            if (
                not (member.shares_evaluation if evaluated else member.parts is not None)
                or member.conditional
                or len(commit.keys) >= EPOCH_KEYS
                or commit.size >= EPOCH_BYTES
                or not self._is_free(member, commit)
                or (unavailable and unavailable & self._groups_of(member))
            ):
                break
            self._add(commit, pipeline)

    def _is_free(self, member: Member, *ignored: _Commit) -> bool:
        """Return whether no commit other than those in ``ignored`` uses a key of ``member``."""
        return {None, *ignored}.issuperset(map(self._locked.get, member.keys))

    def _awaits_slow_evaluation(self, member: Member) -> bool:
        commits = filter(None, map(self._locked.get, member.keys))
        return any(each.pipelines[0].submission.batch.working for each in commits)

    def _add(self, commit: _Commit, pipeline: _Pipeline) -> None:
        """Add the next transaction of ``pipeline`` to ``commit``."""
        member = pipeline.members[pipeline.running]
        batch = pipeline.submission.batch
        if not pipeline.running:
            commit.pipelines.append(pipeline)
            batch.mark_in_flight()
        pipeline.running += 1
        commit.members.append(member)
        commit.keys += member.keys
        commit.size += batch.size // len(batch.ops)
        self._locked.update(dict.fromkeys(member.keys, commit))

    def _groups_of(self, member: Member) -> set[int]:
        return {*self._slots.groups_of([key for key in member.keys if type(key) is bytes])}

    def _release(self, commit: _Commit, except_groups: set[int]) -> None:
        """Let other commits use the keys of ``commit``, except those in ``except_groups``."""
        keys = commit.keys
        commit.keys = []
        locked = self._locked
        for key in keys:
            if except_groups and type(key) is bytes and self._slots.group_of(key) in except_groups:
                commit.keys.append(key)
            elif locked.get(key) is commit:
                del locked[key]

    def _on_unlocked(self, commit: _Commit) -> None:
        """Release the keys of a commit that has ended, and schedule the waiting transactions.

        The groups' leaders have already resumed the commands that waited for its keys, so those
        commands precede the next epoch.
        """
        del self._running[commit]
        if self._running:
            self._release(commit, set())
        else:
            self._locked.clear()
        self._end_epochs(commit)

    def _end_epochs(self, *commits: _Commit) -> None:
        """Stop ``commits`` from delaying the next epoch."""
        for commit in commits:
            if commit in self._epochs:
                self._epochs.pop(commit).cancel()
        self._schedule()

    # -- execution

    def _run_epoch(self, commit: _Commit) -> None:
        mark("transaction epoch started")
        self._epochs[commit] = self._runtime.call_later(EPOCH_TIMEOUT_S, self._end_epochs, commit)
        finish = partial(self._on_epoch_result, commit)
        on_end = partial(self._on_unlocked, commit)
        members = commit.members
        forwarded = commit.forwarded
        context = RequestContext(commit.deadline)
        Epoch(self._transactions, context, members, finish, on_end, forwarded).begin()

    def _on_epoch_result(self, commit: _Commit, results: Sequence[Result]) -> None:
        result = results[0]
        if result.status is Status.OK:
            self.counters.epoch_transactions.observe(len(result.parts))
            self._on_results(commit, result.parts)
        elif result.status is Status.UNKNOWN:
            self._on_results(commit, [_UNKNOWN] * len(commit.members))
        else:
            mark("transaction epoch aborted")
            self.counters.aborted_epochs += 1
            transient = result.status in (Status.ABORTED, Status.UNAVAILABLE)
            for member in () if result == DECLINED else commit.members:
                member.conflicts += 1
                if result.status is Status.CROSS_GROUP and needs_evaluation(member.op):
                    member.evaluated = True
                if not transient or member.conflicts >= MAX_CONFLICTS:
                    member.parts = None
            self._on_results(commit, ())

    def _evaluate(self, commit: _Commit) -> None:
        """Evaluate the transactions of ``commit`` together, on one view of all groups."""

        def finish(results: Sequence[Result]) -> None:
            if results[0] == DECLINED:
                renew(0.0)
                results = ()
            elif results[0] == POSTPONED:  # it is slow or has yielded, and so may the others
                for pipeline in commit.pipelines:
                    pipeline.members[0].may_wait = True
                results = ()
            elif results[0].status is Status.LOCKED:  # it writes an undeclared near cache key
                commit.members[0].may_wait = True
                results = ()
            self.counters.unmerged += len(results)
            self._on_results(commit, results)

        def renew(extra_s: float) -> float:
            now = self._runtime.now()
            for pipeline in commit.pipelines:
                if not pipeline.submission.batch.is_canceled(now):
                    pipeline.submission.extend(now + self._router.limits.default_timeout + extra_s)
            return commit.deadline

        ops = [each.op for each in commit.members]
        on_end = partial(self._on_unlocked, commit)
        context = RequestContext(commit.deadline, commit.pipelines[0].submission.extensible)
        self.evaluator.begin(context, ops, finish, on_end, renew, commit.forwarded)

    def _run_alone(self, commit: _Commit) -> None:
        (member,) = commit.members
        self.counters.unmerged += 1
        is_transaction = isinstance(member.op, Atomic | Idempotent)

        def finish(results: Sequence[Result]) -> None:
            if results[0].status is Status.CROSS_GROUP:  # it is slow, or used an undeclared key
                member.evaluated = True
                member.parts = None
                self._on_results(commit, ())
            elif results[0] == DECLINED:
                self._on_results(commit, ())
            else:
                self._on_results(commit, results if is_transaction else split_result(results[0], 1))

        # The failure of a single operation, such as ``SET NX``, is its result.
        op = member.op if is_transaction else Atomic((member.op,), len(member.keys) == 1)
        on_end = partial(self._on_unlocked, commit)
        self._transactions.begin(
            RequestContext(commit.deadline), op, finish, on_end, commit.forwarded
        )

    def _on_results(self, commit: _Commit, results: Sequence[Result]) -> None:
        """Record the results of ``commit``. Transactions without a result wait again."""
        start = 0
        committed = commit.forwarded.committed
        if commit.forwarded.fenced:
            mark("commit rejected by a fence")
            results = ()
        retry_at = self._runtime.now() + BLOCKED_RETRY_S
        first = commit.pipelines[0]
        has_time = retry_at + BLOCKED_RETRY_S < first.submission.expires_at
        if results and results[0] == BLOCKED and has_time:
            first.since = retry_at
            first.members[0].may_wait = True
            results = ()
        if not results or results[0].status is not Status.UNKNOWN:
            commit.decided_at = self._runtime.now()
        for pipeline in commit.pipelines:
            count, pipeline.running = pipeline.running, 0
            if start < len(results) and results[start] is EXCLUDED:
                pipeline.members[0].parts = None
            elif start < len(results):
                if committed is None and pipeline.submission.batch.ticket is not None:
                    pipeline.submission.in_doubt = True
                self._complete(pipeline, results[start : start + count])
                if committed:
                    pipeline.recorded = pipeline.index
            start += count
        self._schedule()

    def _complete(self, pipeline: _Pipeline, results: Sequence[Result]) -> None:
        """Record a pipeline's next results, and end its batch once all are known."""
        submission = pipeline.submission
        count = len(results)
        submission.results[pipeline.index : pipeline.index + count] = results
        submission.remaining -= count
        submission.reply_bytes += total_value_bytes(results)
        del pipeline.members[:count]
        if pipeline.members:
            pipeline.index += count
            pipeline.since = self._runtime.now()
            self._schedule()
        if submission.remaining:
            return
        if submission.batch.ticket is not None and buggify("results of the sequencer lost"):
            submission.batch.end_attempt(ProposalOutcome.UNKNOWN)
            return
        outcome = ProposalOutcome.UNKNOWN if submission.in_doubt else ProposalOutcome.APPLIED
        submission.batch.end_attempt(outcome, Results(submission.results))
