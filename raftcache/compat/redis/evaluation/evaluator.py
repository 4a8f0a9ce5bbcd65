"""Evaluation of Redis commands and scripts at the leader, which logs only their effects.

The leader lets the log entries in flight finish, and evaluates the waiting operations on an
``Overlay`` of its state. The next log entry starts with the resulting ``Effects``. The results are
released only after that entry has been applied and the effects have passed validation. If they do
not pass, nothing has changed, and the operations are evaluated again.

An evaluation runs in a fiber. While the fiber is suspended, the group proposes nothing, because any
log entry could invalidate the evaluation. Reads, heartbeats and other groups continue. Large
effects are logged in several entries before the evaluation ends (see ``cache.engine.staging``).

The unit of scheduling is the *pipeline*, the operations of one client in a batch. Pipelines are
served round-robin, in short time slices, until the log entry is full. A pipeline that needs a
locked key waits for the lock, and the others continue. The unfinished part of a batch stays at the
leader until some of its results are due. The router then receives those results, and resubmits the
rest.

Slow operations first get only a trial (see ``trials``).
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Final, Protocol

from msgspec.structs import replace

from raftcache.cache.command_batch import LIGHT, CommandBatch, Results, total_value_bytes
from raftcache.cache.engine import staging
from raftcache.cache.engine.cost import WorkEstimator
from raftcache.cache.engine.effects import rebase
from raftcache.cache.engine.fiber import Fiber, checkpoint, wait
from raftcache.cache.engine.long_replies import has_placeholder, resolve_placeholders
from raftcache.cache.engine.written_keys import SINGLE_KEY
from raftcache.cache.errors import CrossGroupError, KeyLockedError, TrialExpiredError
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import (
    POSTPONED,
    Atomic,
    Effects,
    Eval,
    Op,
    Packed,
    Prepare,
    Result,
    Status,
    WriteReceipt,
)
from raftcache.cache.result_views import InstalledEffects, Vote
from raftcache.cache.types.allowance import TRIAL_S, Allowance, Claim
from raftcache.cluster import packing
from raftcache.cluster.batches import (
    ENCODED_TOO_LARGE,
    MAX_BATCH_REPLY_FACTOR,
    AttemptEnded,
    Batch,
    size_of,
    sub_batch,
)
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica import lock_table
from raftcache.cluster.replica.backpressure import WritePath
from raftcache.cluster.replica.demand import entry_overhead
from raftcache.cluster.replica.evaluator import BUSY_S, Evaluator
from raftcache.cluster.replica.receipts import OMITTED, encode_replies
from raftcache.cluster.replica.replica import Replica
from raftcache.compat.redis.evaluation.large_replies import ReplyBuilder
from raftcache.compat.redis.evaluation.overlay import (
    Overlay,
    Savepoint,
    Undo,
    evaluate_prepare,
    overlay_on,
)
from raftcache.compat.redis.evaluation.pipelines import (
    Pipeline,
    Submission,
    only_reads,
    similar_last,
)
from raftcache.compat.redis.evaluation.trials import TrialScheduler
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each, reraise
from raftcache.runtime.tick import Tick

MAX_EVALUATION_S: Final = 0.02
MAX_EVALUATION_WORK: Final = 8 * 1024 * 1024
MAX_EVALUATION_BYTES: Final = 4 * 1024 * 1024
MAX_EVALUATION_OPERATIONS: Final = 2048
"""Limits of the evaluation for one log entry. The unit of work is the cost of copying a byte.

They are checked between time slices, and an operation that has started always completes.
"""
SLICES_PER_EVALUATION: Final = 16
"""Clients take turns in time slices, so that one pipeline cannot fill a whole log entry."""
MAX_HOLD_S: Final = 0.1
"""The results of an unfinished pipeline are returned after this time, to restart its timeout."""
MAX_HELD_BYTES: Final = 1024 * 1024
"""Maximum size of the results that the leader keeps for an unfinished batch."""

_NO_ROOM: Final = "eviction lags"
"""The lock for which a pipeline waits under backpressure."""
_LOCKED: Final = Result(Status.LOCKED)
_CROSS_GROUP: Final = Result(Status.CROSS_GROUP)
_INVALID: Final = Result(Status.INVALID)
_APPLIED: Final = ProposalOutcome.APPLIED
_NOT_APPLIED: Final = ProposalOutcome.NOT_APPLIED


class EvaluatorHost(Protocol):
    """The components that the evaluators of a node share."""

    run_script: Callable[[Eval, Overlay], Result]
    reply_builder: ReplyBuilder
    allowance: Allowance

    def wall(self) -> float:
        """Return the cluster time in seconds."""
        ...


class ReservedError(KeyLockedError):
    """Elements of ``key`` are reserved for blocked clients until ``is_held`` returns False."""

    def __init__(self, key: bytes, is_held: Callable[[], bool]) -> None:
        super().__init__(key)
        self.is_held = is_held


class Serving(Protocol):
    """Serves blocked clients during the evaluation of one log entry."""

    def __len__(self) -> int:
        """Return the number of clients served so far."""
        ...

    def evaluate(self, op: Any, has_waited: bool) -> Result:
        """Evaluate ``op``. Unless it ``has_waited``, this may raise ``ReservedError``."""
        ...

    def serve(self) -> None:
        """Evaluate the commands of the blocked clients whose keys now have data for them."""
        ...

    def end(self, outcome: ProposalOutcome) -> None:
        """Handle the outcome of the log entry that contains the served clients' commands."""
        ...


class Waiters(Protocol):
    """The clients blocked on a group's keys (see ``compat.redis.blocking.wait_queues``)."""

    def attach(self, overlay: Overlay) -> Serving:
        """Return the object that serves blocked clients during the evaluation on ``overlay``."""
        ...

    def awaits(self, batch: Batch) -> bool:
        """Return whether ``batch`` uses an awaited key and can be evaluated at the leader."""
        ...


class _Evaluation:
    """One round of command evaluation at the leader, whose effects become one log entry."""

    __slots__ = (
        "arc",
        "bytes",
        "claim",
        "effects",
        "fiber",
        "needs_memory",
        "operations",
        "pipelines",
        "prepared",
        "serving",
        "stage_proposed",
        "staged",
        "started",
    )

    fiber: Fiber

    def __init__(self, started: float, claim: Claim, arc: Arc) -> None:
        self.started = started
        self.claim = claim
        self.arc = arc
        self.operations = self.bytes = 0
        self.staged = False
        """Whether chunks of the effects have been proposed in advance, as ``Stage`` log entries."""
        self.needs_memory = False
        """Whether the operations must be evaluated again once the memory budget has grown."""
        self.stage_proposed: float | None = None
        """Monotonic time at which the ``Stage`` log entry in flight was proposed, or None."""
        self.pipelines: dict[Pipeline, None] = {}
        self.effects: Effects | None = None
        """None if there are no operations or an error occurred."""
        self.prepared: dict[Batch, list[Op]] = {}
        """The evaluated operations to log for each batch of ``Prepare`` operations."""
        self.serving: Serving | None = None

    def end_serving(self, outcome: ProposalOutcome) -> None:
        """Report the outcome of the log entry to the blocked clients that it serves, if any."""
        if self.serving is not None:
            self.serving.end(outcome)


class CommandEvaluator(Evaluator):
    """The queue of batches that a group's leader has to evaluate."""

    blocked: list[Pipeline]

    def __init__(self, host: EvaluatorHost, leader: Replica) -> None:
        super().__init__()
        self._host = host
        self._leader = leader
        self._runtime = leader.runtime
        self._schedule = leader.proposer.schedule
        self._clock_origin_ms = 0
        self._submissions: dict[Submission, None] = {}
        self._runnable: deque[Pipeline] = deque()
        self._trials = TrialScheduler()
        leader.machine.cache.allowance = host.allowance
        self._prepares_next = False
        self._first_budgets: dict[bool, int] = {}
        """The budget when operations began to wait for memory. The key is True for ``Prepare``."""
        self._evaluation: _Evaluation | None = None
        self._room: float | None = None
        """The room at the start of the evaluation, or None once each write is charged."""
        self._isolated = 0
        """Upcoming evaluations limited to one command, to find one that could not be logged."""
        self.waiters: Waiters | None = None
        """The clients that are blocked on the group's keys, or None if there are none."""

    @property
    def started(self) -> bool:
        return self._evaluation is not None

    @property
    def busy(self) -> bool:
        evaluation = self._evaluation
        now = self._runtime.now()
        if evaluation is None or not evaluation.fiber.suspended or evaluation.fiber.idle:
            return False
        progress_at = now if evaluation.stage_proposed is None else evaluation.stage_proposed
        return now - progress_at <= BUSY_S < progress_at - evaluation.started

    @property
    def suspended(self) -> bool:
        return self._evaluation is not None and self._evaluation.fiber.suspended

    @property
    def operations(self) -> int:
        return sum(len(each.ops) for each in self._submissions) + len(self.prepares)

    def submit(self, batch: Batch) -> None:
        if type(batch.ops[0]) is Prepare:  # such a batch holds nothing else
            self.prepares.append(batch)
        else:
            submission = Submission(batch, self._runtime.now())
            self._submissions[submission] = None
            self._runnable += submission.pipelines
        self._update()

    def claim(self, batch: Batch) -> bool:
        if self.waiters and self.waiters.awaits(batch):
            # A write such as RENAME can make a key ready.
            batch.pipelines = batch.pipeline_lengths() or [1] * len(batch.ops)
            self.submit(batch)
            return True
        if batch.size > staging.STAGE_BYTES and _has_large_effects(batch):
            self.prepares.append(batch)
            self._update()
            return True
        return False

    def complete_read(
        self, batch: Batch, results: Results, long_replies: Sequence[Iterator[bytes]]
    ) -> None:
        def on_built(replies: Sequence[Result]) -> None:
            resolved: list[Result] = []
            for each in results:
                if may_omit and has_placeholder(each) and each.number > len(replies):
                    mark("reads postponed after large replies")
                    break
                resolved.append(resolve_placeholders(each, replies))
            resolved += [POSTPONED] * (len(results) - len(resolved))
            batch.end_attempt(_APPLIED, Results(resolved))

        may_omit = len(long_replies) > 1 and not any(each.parts for each in results)
        batch.begin_slow_work()
        max_bytes = self._leader.options.max_response_bytes
        self._host.reply_builder.write(long_replies, max_bytes, on_built, may_omit=may_omit)

    def _build_replies(
        self, replies: Sequence[Iterator[bytes]], finish: Callable[[Sequence[Result]], None]
    ) -> None:
        self._host.reply_builder.write(replies, self._leader.options.max_response_bytes, finish)

    def _update(self) -> None:
        self.active = bool(self._runnable or self.prepares or self._evaluation)
        self._schedule()

    # -- evaluation

    def start(self, clock_origin_ms: int) -> None:
        self._clock_origin_ms = clock_origin_ms
        now = self._runtime.now()
        arc = self._leader.arc
        for submission in [x for x in self._submissions if x.batch.arc not in (None, arc)]:
            mark("queued commands rejected after a split")
            submission.due = True
            is_older = submission.batch.is_older_than(arc)
            self._end_if_due(submission, now, ProposalOutcome.SPLIT if is_older else _NOT_APPLIED)
        prepares = bool(self.prepares) and (self._prepares_next or not self._runnable)
        claim = Claim(
            self._host.allowance, lambda: not prepares and self._has_one_client(), may_yield=True
        )
        topology = self._leader.topology
        claim.max_bytes = topology.max_effects_bytes(self._leader.raft.voters) or claim.max_bytes
        evaluation = self._evaluation = _Evaluation(now, claim, arc)
        self._prepares_next = not prepares
        run = self._evaluate_prepares if prepares else self._evaluate_pipelines
        evaluation.fiber = Fiber(self._runtime.tick, partial(self._run, run, evaluation))
        evaluation.fiber.start()

    def _has_one_client(self) -> bool:
        """Return whether only one pipeline waits for this group's log."""
        leader = self._leader
        if (
            len(self._submissions) > 1
            or self.prepares
            or leader.proposer.has_queue
            or leader.locked
        ):
            return False
        return all(len(each.pipelines) == 1 for each in self._submissions)

    def _run(self, run: Callable[[_Evaluation], None], evaluation: _Evaluation) -> None:
        try:
            run(evaluation)
        except Exception as error:  # ``finish`` fails the operations that have no effects
            self._runtime.call_soon(reraise, error)
        finally:
            evaluation.claim.release()
            now = self._runtime.now()
            elapsed_s = now - evaluation.started
            self._trials.end_evaluation(now, elapsed_s, evaluation.claim, evaluation.staged)
        self._leader.metrics.evaluation_seconds.observe(elapsed_s)
        self._schedule()

    def _overlay(self, evaluation: _Evaluation) -> Overlay:
        """Return a new overlay of the applied state, at the current time."""
        now_ms = self._leader.clock.now_ms()
        clock_origin_ms = self._clock_origin_ms
        owns = self._leader.topology.slots.membership_test(self._leader.id)
        overlay = overlay_on(
            self._leader.machine, now_ms, clock_origin_ms, owns=owns, claim=evaluation.claim
        )
        overlay.run_script = self._host.run_script
        return overlay

    def with_lease_check(self, overlay: Overlay) -> Callable[[Any], Result]:
        """Return a wrapper for ``overlay.evaluate`` that delays writes to keys in near caches.

        If an operation changes a key that a client may still have cached, the wrapper rolls the
        operation back and raises ``KeyLockedError``. The caller must evaluate the operation again
        once ``NearLeases.blocks`` returns False for the error's ``key``. The wrapper applies the
        group's ``Backpressure`` in the same way.
        """
        settings = self._leader.machine.settings
        if not (settings.near_cache_prefixes or settings.lease_reads):
            return overlay.evaluate
        self._leader.leases.update()
        return partial(self._evaluate_checked, overlay)

    def _evaluate_checked(self, overlay: Overlay, op: Any) -> Result:
        leases = self._leader.leases
        if self._is_room_scarce(overlay):
            return overlay.evaluate_checked(op, partial(self._check, overlay), overlay.evaluate)
        if type(op) in SINGLE_KEY and not op.key.startswith(leases.prefixes):
            return overlay.evaluate(op)
        return overlay.evaluate_checked(op, leases.check_changes, overlay.evaluate)

    def _is_room_scarce(self, overlay: Overlay) -> bool:
        """Return whether the changes may have used up the room, and charge them the first time."""
        if self._room is not None and overlay.changed_bytes >= self._room:
            self._room = None
            self._leader.backpressure.charge(WritePath.EVALUATED, overlay.unpinned_growth())
        return self._room is None

    def _check(self, overlay: Overlay, undo: Undo) -> None:
        self._leader.leases.check_changes(undo)
        if not self._leader.backpressure.take(WritePath.EVALUATED, overlay.unpinned_growth(undo)):
            raise KeyLockedError(_NO_ROOM)

    def _is_full(self, evaluation: _Evaluation, work: int) -> bool:
        return evaluation.operations > 0 and (
            evaluation.operations >= MAX_EVALUATION_OPERATIONS
            or evaluation.bytes >= MAX_EVALUATION_BYTES
            or work >= MAX_EVALUATION_WORK
            or self._runtime.now() - evaluation.started >= MAX_EVALUATION_S
            or self._isolated > 0
            or evaluation.staged
        )

    def _evaluate_pipelines(self, evaluation: _Evaluation) -> None:
        overlay = self._overlay(evaluation)
        self._room = self._leader.backpressure.room
        # Operations that arrive from now on must not take effect at the overlay's earlier time.
        queue, self._runnable = self._runnable, deque()
        slow_op: Op | None = None
        repeating = False
        try:
            if self.waiters is not None:
                evaluation.serving = self.waiters.attach(overlay)
                evaluation.serving.serve()
            while queue and not self._is_full(evaluation, overlay.work):
                if queue[0] is self._trials.promoted and evaluation.pipelines:
                    break  # their results must not wait for it
                if repeating and not queue[0].discarded:
                    break  # its timeout could discard their results again, indefinitely
                pipeline = queue.popleft()
                submission = pipeline.submission
                if submission.due or submission.batch.is_canceled(evaluation.started):
                    submission.due = True  # ``on_timer`` ends the batch, if nothing else does
                    continue
                if pipeline not in evaluation.pipelines:
                    evaluation.pipelines[pipeline] = None
                    submission.pending += 1
                    repeating = pipeline.discarded
                evaluation.claim.on_trial = self._trials.begin_slice(pipeline)
                started = self._runtime.now()
                if self._run_slice(evaluation, pipeline, overlay):
                    queue.append(pipeline)
                if self._runtime.now() - started > MAX_EVALUATION_S:
                    slow_op = submission.ops[pipeline.evaluated - (not pipeline.slow)]
                if buggify("evaluation suspended"):
                    self._sleep(self._runtime.random.random() * MAX_HOLD_S / 4)
                elif queue:
                    checkpoint()
        finally:
            unserved = [each for each in queue if each not in evaluation.pipelines]
            self._runnable.extendleft(reversed(unserved))
        if slow_op is not None:
            self._runnable = similar_last(self._runnable, slow_op)
            if not evaluation.claim.on_trial:
                self._trials.defer_similar(slow_op)
        if evaluation.operations or evaluation.serving:
            ops = (
                op for x in evaluation.pipelines for op in x.submission.ops[x.applied : x.evaluated]
            )
            if self._admit(overlay, ops, prepare=False):
                if overlay.cache.evicts_near_keys and not self._is_room_scarce(overlay):
                    growth = overlay.growth(self._leader.demand.credit)
                    self._leader.backpressure.charge(WritePath.EVALUATED, growth)
                evaluation.effects = self._stage(evaluation, overlay.effects())
            else:
                evaluation.needs_memory = True

    def _promote(self) -> None:
        """Queue the next slow pipeline behind the runnable ones, if its turn has come."""
        running = None if self._evaluation is None else self._evaluation.claim
        if promoted := self._trials.promote(self._runtime.now(), running):
            self._runnable.append(promoted)
            self._update()

    def _admit(self, overlay: Overlay, ops: Iterable[Op], *, prepare: bool) -> bool:
        """Return whether the effects of ``ops`` may be logged without waiting for more memory."""
        demand = self._leader.demand
        min_budget = overlay.min_budget
        budget = overlay.cache.table.budget
        first_budget = self._first_budgets.pop(prepare, budget)
        if min_budget:  # a large command stops when it reaches the budget, but needs more
            sizes = (sum(map(len, op.chunks)) for op in ops if type(op) is Packed)
            min_budget = max(min_budget, max(sizes, default=0))
            # The need of a script is unknown. Double the increase to avoid many evaluations.
            doubled = min(min_budget + budget - first_budget, demand.limit)
            min_budget = max(min_budget, doubled)
        if demand.admit(overlay.growth(demand.credit), min_budget=min_budget):
            return True
        if min_budget:
            self._first_budgets[prepare] = first_budget
        return False

    def _stage(self, evaluation: _Evaluation, effects: Effects) -> Effects:
        """Log large ``effects`` in advance as ``Stage`` entries, and return the final part.

        That part must start the next log entry. It fails validation unless every stage was stored.
        """
        if not staging.is_large(effects):
            return effects
        mark("effects of a large command logged in chunks")
        evaluation.staged = True
        for stage in staging.split(effects, self._runtime.random.getrandbits(63)):
            evaluation.stage_proposed = self._runtime.now()
            if evaluation.stage_proposed - evaluation.started > BUSY_S:
                mark("long-running command proposes a chunk of its effects")
            stored = wait(partial(self._leader.proposer.propose_stage, stage))
            evaluation.stage_proposed = None
            if not stored:
                return staging.remainder(effects, replace(stage, index=-1))
        return staging.remainder(effects, stage)

    def _sleep(self, seconds: float) -> None:
        """Suspend the current fiber."""
        wait(lambda finish: self._runtime.call_later(seconds, finish, None))

    def _run_slice(self, evaluation: _Evaluation, pipeline: Pipeline, overlay: Overlay) -> bool:
        """Evaluate ``pipeline`` for one time slice, and return whether it may continue.

        Consecutive ``LIGHT`` operations share a log entry, to keep commands such as ``MGET``
        atomic.
        """
        submission = pipeline.submission
        serving = evaluation.serving
        now = self._runtime.now
        assert overlay.deferred is not None
        ops = submission.ops
        results = submission.results
        deferred = overlay.deferred.deferred
        size = submission.batch.size // len(ops) + 1
        index = start = pipeline.evaluated
        pipeline.slow = False
        count = (
            min(MAX_EVALUATION_OPERATIONS, MAX_EVALUATION_BYTES // size) // SLICES_PER_EVALUATION
        )
        last = start + (0 if self._isolated else count)
        meter = overlay.cache.meter
        max_work = meter.work + MAX_EVALUATION_WORK // SLICES_PER_EVALUATION
        deadline = now() + MAX_EVALUATION_S / SLICES_PER_EVALUATION
        light: tuple[int, Savepoint] | None = None
        evaluate = self.with_lease_check(overlay)
        locked_at = -1
        if start + 1 < pipeline.stop and buggify("key in a pipeline presumed locked"):
            last_or_any = pipeline.stop - 1, self._runtime.random.randrange(start, pipeline.stop)
            locked_at = self._runtime.random.choice(last_or_any)
        try:
            while index < pipeline.stop:
                op = ops[index]
                if type(op) in LIGHT:
                    light = light or (index, overlay.savepoint())
                elif index > start and (
                    index >= last
                    or now() >= deadline
                    or meter.work >= max_work
                    or len(deferred) >= MAX_BATCH_REPLY_FACTOR
                ):
                    break
                else:
                    light = None
                try:
                    if index == locked_at:
                        raise KeyLockedError(b"")
                    if type(op) is Packed and evaluation.claim.on_trial:
                        raise TrialExpiredError(b"")  # decoding it cannot be aborted
                    if serving is not None:
                        has_waited = pipeline.reservation is not None
                        evaluate = partial(serving.evaluate, has_waited=has_waited)
                    if type(op) is Packed:
                        results[index] = _evaluate_packed(evaluate, op, self._runtime.tick)
                    else:
                        results[index] = evaluate(op)
                except KeyLockedError, CrossGroupError:
                    raise
                except Exception as error:  # a bug; the overlay has rolled the operation back
                    self._runtime.call_soon(reraise, error)
                    results[index] = _INVALID
                index += 1
                if serving is not None and light is None:
                    pipeline.reservation = None
                    serving.serve()
                if deferred and pipeline.needs_receipt_from(index):
                    break  # see ``_on_replies_built``
        except KeyLockedError as error:
            if isinstance(error, ReservedError):
                pipeline.reservation = error.is_held
            pipeline.lock = error.key
            pipeline.slow = type(error) is TrialExpiredError
            if light is not None and error.key is not _NO_ROOM:  # they may never fit together
                index = light[0]
                overlay.roll_back(light[1])
        except CrossGroupError:
            pipeline.crosses = True
        pipeline.evaluated = index
        evaluation.operations += index - start
        evaluation.bytes = overlay.size
        if overlay.deferred.elements:
            pipeline.long_replies = overlay.deferred.take()
        stopped = pipeline.lock is not None or pipeline.crosses or pipeline.long_replies
        return index < pipeline.stop and not stopped

    def _evaluate_prepares(self, evaluation: _Evaluation) -> None:
        leader = self._leader
        work = 0
        evaluation.claim.on_trial = True
        while self.prepares and not self._is_full(evaluation, work):
            batch: Batch | None = self.prepares.popleft()
            if batch is not None and batch.kind is not BatchKind.WRITE:
                batch = leader.locks.without_locked(batch)
            if batch is not None:
                prepared = evaluation.prepared[batch] = []
                evaluation.operations += len(batch.ops)
                evaluation.bytes += batch.size
                for op in batch.ops:
                    if prepared and self._runtime.now() - evaluation.started > TRIAL_S:
                        self._postpone_rest(evaluation, batch)
                        return
                    logged: Any = op
                    if batch.kind is BatchKind.WRITE:
                        growth = _growth_of(op, leader.machine.cache.table.entry_bytes)
                        admitted = leader.demand.admit(growth, size_of(op))
                    else:
                        overlay = self._overlay(evaluation)
                        logged = self._evaluate_prepare(overlay, logged)
                        work += overlay.work
                        admitted = self._admit(overlay, (), prepare=True)
                    if not admitted:
                        self._postpone_rest(evaluation, batch)
                        return
                    if staging.has_large_part(logged):
                        if prepared or len(evaluation.prepared) > 1:
                            self._postpone_rest(evaluation, batch)  # it must start a log entry
                            return
                        logged = replace(logged, part=self._stage(evaluation, logged.part))
                    prepared.append(logged)
                    checkpoint()

    def _postpone_rest(self, evaluation: _Evaluation, batch: Batch) -> None:
        """Postpone the ``Prepare`` operations of ``batch`` that have not been evaluated yet."""
        prepared = evaluation.prepared.pop(batch)
        evaluation.operations -= len(batch.ops) - len(prepared)
        if prepared:
            evaluation.prepared[sub_batch(batch, range(len(prepared)), POSTPONED)] = prepared
        else:
            self.prepares.appendleft(batch)

    def _evaluate_prepare(self, overlay: Overlay, op: Prepare) -> Prepare:
        """Return the evaluated ``Prepare`` to log.

        A failure is logged too, as a no vote, because the group may already have voted. One that is
        slow or yields is left to the sequencer, where it has one deadline and blocks no group.
        """
        now_ms = overlay.cache.time_ms
        try:
            return evaluate_prepare(overlay, op)
        except CrossGroupError, TrialExpiredError:
            result = _CROSS_GROUP
        except KeyLockedError:
            result = Vote.no(now_ms)
        except Exception as error:
            self._runtime.call_soon(reraise, error)
            result = _INVALID
        return replace(op, part=Effects(0, 0, None, 0), evaluated=result)

    # -- proposal

    def finish(self) -> tuple[list[Batch], int]:
        evaluation, self._evaluation = self._evaluation, None
        assert evaluation is not None
        self._isolated = max(0, self._isolated - 1)
        self._leader.metrics.evaluated += evaluation.operations
        finish = self._finish_prepares if evaluation.prepared else self._finish_pipelines
        try:
            batches = finish(evaluation, self._runtime.now())
        finally:
            self._update()
        return batches, evaluation.operations if batches else 0

    def _finish_prepares(self, evaluation: _Evaluation, now: float) -> list[Batch]:
        batches = []
        for batch, prepared in evaluation.prepared.items():
            if len(prepared) < len(batch.ops) or batch.is_canceled(now):
                batch.end_attempt(_NOT_APPLIED)
                continue
            batch.mark_in_flight()
            logged = Batch(batch.group, BatchKind.WRITE, partial(_pass_on, batch), batch.deadline)
            logged.ops = CommandBatch(prepared)
            logged.size = batch.size
            logged.arc = batch.arc
            batches.append(logged)
        return batches

    def _finish_pipelines(self, evaluation: _Evaluation, now: float) -> list[Batch]:
        pipelines = [*evaluation.pipelines]
        submissions = {each.submission: None for each in pipelines if each.evaluated > each.applied}
        if not submissions and not (evaluation.serving and evaluation.effects):
            self._accept(pipelines)
        elif any(each.batch.is_canceled(now) for each in submissions):
            mark("command evaluation discarded after a timeout")
            self._discard(pipelines)
        elif evaluation.needs_memory:
            self._discard(pipelines)
        elif evaluation.effects is None:
            self._isolate(pipelines, _INVALID)
        else:
            for submission in submissions:
                submission.batch.mark_in_flight()
            if buggify("effects made to fail validation"):
                evaluation.effects = replace(evaluation.effects, staged=(0, 0))
            ended: AttemptEnded = partial(
                self._on_entry_ended,
                pipelines,
                evaluation.effects.version,
                bool(evaluation.serving),
            )
            if evaluation.serving:
                ended = partial(_end_serving, evaluation.serving, ended)
            logged = Batch(self._leader.id, BatchKind.WRITE, ended)
            logged.ops = CommandBatch([evaluation.effects])
            logged.size = evaluation.bytes
            logged.receipts = (*_receipts(pipelines, evaluation.effects.version),)
            logged.arc = evaluation.arc
            return [logged]
        evaluation.end_serving(_NOT_APPLIED)
        return []

    # -- results

    def _on_entry_ended(
        self,
        pipelines: list[Pipeline],
        version: int,
        served: bool,
        _batch: Batch,
        outcome: ProposalOutcome,
        results: Results,
    ) -> None:
        """Handle the outcome of the log entry with the effects of ``pipelines``.

        ``version`` is the counter before the evaluation. ``served`` is set if it served blocked
        clients.
        """
        if outcome is _APPLIED and results[0].status is Status.OK:
            if shift := InstalledEffects(results[0]).version_shift:
                _shift_versions(pipelines, version, shift)
            self._accept(pipelines)
            if self.blocked:
                self.release()
        elif outcome is _APPLIED and results[0].status is Status.INVALID:
            self._isolate(pipelines, _INVALID)
        elif outcome is _APPLIED:
            mark("command effects failed validation when applied")
            self._leader.metrics.failed_validations += 1
            self._discard(pipelines)
        elif outcome is ProposalOutcome.TOO_LARGE and served:
            self._discard(pipelines)  # the next evaluation leaves those commands to their clients
        elif outcome is ProposalOutcome.TOO_LARGE:
            self._isolate(pipelines, ENCODED_TOO_LARGE)
        else:
            self._discard(pipelines, outcome)

    def _accept(self, pipelines: Sequence[Pipeline]) -> None:
        """Finalize the results of ``pipelines`` once their effects have been applied."""
        ready = [each for each in pipelines if not each.long_replies]
        for pipeline in [each for each in pipelines if each.long_replies]:
            replies, pipeline.long_replies = pipeline.long_replies, ()
            pipeline.submission.batch.begin_slow_work()
            self._build_replies(replies, partial(self._on_replies_built, pipeline))
        now = self._runtime.now()
        for pipeline in ready:
            submission = pipeline.submission
            start = pipeline.applied
            stop = pipeline.evaluated
            if pipeline.crosses:
                submission.results[stop : pipeline.stop] = [_CROSS_GROUP] * (pipeline.stop - stop)
                stop = pipeline.evaluated = pipeline.stop
            pipeline.applied = stop
            pipeline.discarded = False
            # The client's node needs a reply before a near cache lease expires.
            leased = pipeline.lock is not None and self._leader.leases.blocks(pipeline.lock)
            if leased and stop + 1 < pipeline.stop:
                self._leader.leases.revoke_ahead(submission.ops[stop : pipeline.stop])
            if (stop > start or leased) and not submission.progress:
                submission.progress = True
                submission.since = now
            if stop == pipeline.stop:
                submission.unfinished -= 1
                submission.due = True
                continue
            submission.held_bytes += total_value_bytes(submission.results[start:stop])
            submission.due |= submission.held_bytes > MAX_HELD_BYTES
            if pipeline.slow:
                pipeline.lock = None
                self._trials.demote(pipeline)
            else:
                (self._runnable if pipeline.lock is None else self.blocked).append(pipeline)
        self._settle(ready, now)
        if self._trials.slow:
            self._promote()

    def _on_replies_built(self, pipeline: Pipeline, replies: Sequence[Result]) -> None:
        pipeline.submission.batch.end_slow_work()
        # No receipt has these replies, so the sender must have them before a later write applies.
        pipeline.submission.due |= pipeline.needs_receipt_from(pipeline.evaluated)
        results = pipeline.submission.results
        span = slice(pipeline.applied, pipeline.evaluated)
        results[span] = [resolve_placeholders(each, replies) for each in results[span]]
        self._accept((pipeline,))

    def _discard(
        self, pipelines: Sequence[Pipeline], outcome: ProposalOutcome | None = None
    ) -> None:
        """Drop the evaluated results. End the batches with ``outcome``, or retry if None."""
        for pipeline in pipelines:
            pipeline.evaluated = pipeline.applied
            pipeline.long_replies = ()
            pipeline.lock = None
            pipeline.reservation = None
            pipeline.crosses = False
            pipeline.discarded = True
            pipeline.submission.due |= outcome is not None
        self._runnable.extendleft(reversed(pipelines))
        self._settle(pipelines, self._runtime.now(), outcome or _NOT_APPLIED)

    def _isolate(self, pipelines: Sequence[Pipeline], failure: Result) -> None:
        """Give a single command the result ``failure``, or retry several one at a time."""
        used = [each for each in pipelines if each.evaluated > each.applied]
        ops = [op for x in used for op in x.submission.ops[x.applied : x.evaluated]]
        if len(used) != 1 or any(type(op) not in LIGHT for op in ops[1:]):
            self._isolated = len(ops)
            self._discard(pipelines)
            return
        (pipeline,) = used
        pipeline.submission.results[pipeline.applied : pipeline.evaluated] = [failure] * len(ops)
        pipeline.long_replies = ()
        pipeline.submission.due = True  # it has no receipt, so no later operation may get one
        self._accept(pipelines)

    def _settle(
        self, pipelines: Sequence[Pipeline], now: float, outcome: ProposalOutcome = _NOT_APPLIED
    ) -> None:
        """Record that ``pipelines`` are no longer pending, and end the batches that are due."""
        for pipeline in pipelines:
            pipeline.submission.pending -= 1
        submissions = {each.submission: None for each in pipelines}
        try:
            for_each(submissions, lambda submission: self._end_if_due(submission, now, outcome))
        finally:
            self._update()

    def _end_if_due(self, submission: Submission, now: float, outcome: ProposalOutcome) -> None:
        """Return a batch's results so far to the router, if they are final and due.

        ``outcome`` is reported if nothing was applied. ``UNKNOWN`` is always reported, and at once.
        """
        batch = submission.batch
        results = submission.results
        if submission.ended:
            return
        submission.due = (
            submission.due
            or batch.is_canceled(now)
            or now - submission.since
            >= (MAX_HOLD_S if submission.progress else lock_table.MAX_WAIT_S)
        )
        if outcome is not ProposalOutcome.UNKNOWN:
            if submission.pending:
                return
            if submission.progress:
                batch.mark_in_flight()
            else:
                batch.mark_waiting()
            if lock_table.is_expiring(batch, submission.since, now) and all(
                each.lock is not None for each in submission.pipelines
            ):
                submission.due = True
                outcome = ProposalOutcome.BUSY
            if not submission.due:
                return
            outcome = _APPLIED if submission.progress else outcome
        for pipeline in submission.pipelines if submission.unfinished else ():
            skipped = POSTPONED if pipeline.lock is None else _LOCKED
            results[pipeline.applied : pipeline.stop] = [skipped] * (
                pipeline.stop - pipeline.applied
            )
        submission.ended = True
        submission.pipelines = []  # avoid a reference cycle
        del self._submissions[submission]
        if outcome is _APPLIED:
            batch.end_attempt(outcome, Results(results))
        else:
            batch.end_attempt(outcome)

    # -- events

    def blocked_by(self, holders: set[bytes]) -> list[Batch]:
        locks = self._leader.machine.participant.locks
        return [
            each.submission.batch
            for each in self.blocked
            if each.lock is not None and locks.get(each.lock) in holders
        ]

    def release(self) -> None:
        locks = self._leader.machine.participant.locks
        blocked = self.blocked
        self.blocked = []
        for pipeline in blocked:
            if pipeline.submission.due:
                continue
            if (
                pipeline.lock in locks
                or (pipeline.reservation is not None and pipeline.reservation())
                or self._leader.leases.blocks(pipeline.lock)
                or (pipeline.lock is _NO_ROOM and self._leader.backpressure.lags)
            ):
                self.blocked.append(pipeline)
            else:
                pipeline.lock = None
                self._runnable.append(pipeline)
        self._update()

    @property
    def idle(self) -> bool:
        return not (self.active or self._submissions or self.blocked or self._trials.slow)

    def on_timer(self) -> None:
        if self._trials.slow or self._trials.promoted:
            self._promote()
        if not (self._submissions or self._evaluation or self.blocked):
            return
        now = self._runtime.now()
        evaluation = self._evaluation
        if evaluation is not None and any(
            each.submission.batch.is_canceled(now) for each in evaluation.pipelines
        ):
            self.cancel()
        for submission in self._submissions:
            if not submission.progress and (submission.batch.working or self._leader.busy):
                submission.since = now  # resubmitting the batch would gain nothing
        for_each([*self._submissions], lambda each: self._end_if_due(each, now, _NOT_APPLIED))
        if self._runnable:  # ended batches would accumulate behind a large command
            self._runnable = deque(each for each in self._runnable if not each.submission.ended)
        if self.blocked:
            self.release()

    def cancel(self, outcome: ProposalOutcome | None = None) -> None:
        if (evaluation := self._evaluation) is not None:
            evaluation.fiber.cancel(then=partial(self._on_canceled, evaluation, outcome))

    def _on_canceled(self, evaluation: _Evaluation, outcome: ProposalOutcome | None) -> None:
        self._evaluation = None
        evaluation.end_serving(_NOT_APPLIED)
        self._discard([*evaluation.pipelines], outcome)
        for_each(evaluation.prepared, lambda x: x.end_attempt(outcome or _NOT_APPLIED))

    def reject(self, outcome: ProposalOutcome) -> None:
        self.cancel(outcome)
        now = self._runtime.now()
        prepares = self.prepares
        submissions = [*self._submissions]
        self._runnable = deque()
        self.blocked = []
        self.prepares = deque()
        self.active = False
        for submission in submissions:
            submission.due = True
        for_each(submissions, lambda submission: self._end_if_due(submission, now, outcome))
        for_each(prepares, lambda batch: batch.end_attempt(outcome))


def _end_serving(
    serving: Serving, ended: AttemptEnded, batch: Batch, outcome: ProposalOutcome, results: Results
) -> None:
    """Report the outcome of a log entry to the blocked clients it serves, and call ``ended``."""
    invalid = outcome is _APPLIED and results[0].status is not Status.OK
    try:
        serving.end(_NOT_APPLIED if invalid else outcome)
    finally:
        ended(batch, outcome, results)


def _receipts(pipelines: Sequence[Pipeline], version: int) -> Iterator[WriteReceipt]:
    """Yield a receipt with the new replies of each forwarded batch."""
    replies: dict[Submission, dict[int, Result]] = {}
    for pipeline in pipelines:
        submission = pipeline.submission
        start = pipeline.applied
        stop = pipeline.stop
        if not submission.batch.receipts:
            continue
        if pipeline.long_replies:
            stop = pipeline.evaluated  # no write follows in this attempt
        while stop > start and only_reads(submission.ops[stop - 1]):
            stop -= 1  # the reads at the end of a pipeline can be repeated
        results = submission.results[start : min(stop, pipeline.evaluated)]
        if pipeline.long_replies:
            results = [OMITTED if has_placeholder(each) else each for each in results]
        if results:
            replies.setdefault(submission, {}).update(enumerate(results, start))
    for submission, by_index in replies.items():
        (receipt,) = submission.batch.receipts
        encoded = encode_replies(Results([*by_index.values()]))
        yield WriteReceipt(receipt.attempt, receipt.select([*by_index]), encoded, version)


def _growth_of(op: Op, entry_bytes: int) -> int:
    """Estimate the bytes by which committing ``op``, a ``Prepare``, increases memory usage."""
    return size_of(op) + entry_overhead(WorkEstimator(lambda _: 0).estimate(op), entry_bytes)


def _has_large_effects(batch: Batch) -> bool:
    """Return whether ``batch`` has a ``Prepare`` whose effects are too large for one log entry."""
    return bool(batch.ops.heavy) and any(map(staging.has_large_part, batch.ops))


def _evaluate_packed(evaluate: Callable[[Atomic], Result], op: Packed, tick: Tick) -> Result:
    atomic = packing.unpack(op)
    try:
        result = evaluate(atomic)
    finally:
        tick.release(atomic.ops)
    del atomic
    checkpoint()
    try:
        return packing.pack_result(result)
    finally:
        tick.release(result.parts)


def _pass_on(batch: Batch, _logged: Batch, outcome: ProposalOutcome, results: Results) -> None:
    batch.end_attempt(outcome, results)


def _shift_versions(pipelines: Sequence[Pipeline], version: int, offset: int) -> None:
    """Add ``offset`` to the key versions above ``version`` in the results of ``pipelines``."""
    for pipeline in pipelines:
        results = pipeline.submission.results
        span = slice(pipeline.applied, pipeline.evaluated)
        results[span] = [rebase(each, version, offset) for each in results[span]]
