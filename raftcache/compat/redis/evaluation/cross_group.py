"""Evaluation of operations whose effect in one group depends on keys in another.

Examples are a script, ``RENAME`` and ``SUNIONSTORE`` on keys of several groups. The sequencer
evaluates them in order on a ``ClusterOverlay``, and commits the effects by two-phase commit. Each
group validates the keys that were used when it votes. No result, not even an error, is delivered
unless every group has validated them.

The first attempt takes no locks (Kung and Robinson, TODS 1981). If it conflicts with another write,
the next attempt first locks the keys with a read-only transaction. The vote on the effects releases
those locks (``Prepare.unlocks``), so no write can come between them.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import structlog
from msgspec.structs import replace

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.engine.fiber import Fiber, checkpoint, checkpointed, wait
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.registry import keys_used
from raftcache.cache.errors import TrialExpiredError
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import (
    LIMITS,
    POSTPONED,
    TXN_BYTES,
    Atomic,
    Effects,
    Export,
    Idempotent,
    Inspect,
    Packed,
    Prepare,
    Result,
    Status,
)
from raftcache.cache.types.allowance import TRIAL_S, Claim
from raftcache.cluster import packing
from raftcache.cluster.batches import DECLINED, FinishCallback, size_of
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.txn import coordinator
from raftcache.cluster.txn.coordinator import (
    INDETERMINATE,
    Ballot,
    Coordinator,
    Transactions,
    TransactionVoters,
    extra_time_s,
    votes_of,
)
from raftcache.cluster.txn.evaluator import CrossGroupEvaluator, Renew, final_result
from raftcache.cluster.txn.manifests import ForwardedRuns
from raftcache.cluster.txn.slices import SLICE_BYTES, SLICE_KEYS
from raftcache.compat.redis.evaluation.cross_group_overlay import (
    ClusterOverlay,
    KeyReader,
    ReadFailedError,
    sleep,
)
from raftcache.compat.redis.evaluation.evaluator import EvaluatorHost
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.coroutines import Reply, start, start_with_callback, start_with_reply

SHARED_S: Final = 0.02
"""Evaluation time after which the remaining operations are left to the next commit."""
HOLD_FACTOR: Final = 2
"""A retry holds its locks beyond ``RECOVER_MS`` for this multiple of the last evaluation time."""

RENEWALS_PER_TIMEOUT: Final = 8

_UNAVAILABLE: Final = Result(Status.UNAVAILABLE)
_UNKNOWN: Final = Result(Status.UNKNOWN)
_TRANSIENT: Final = INDETERMINATE | {Status.OK, Status.ABORTED}
"""The vote statuses that indicate a temporary problem, after which the operations are retried."""

_log: Any = structlog.get_logger("raftcache.cluster")


class CrossGroupCommandEvaluator(CrossGroupEvaluator):
    """The evaluator of commands and scripts whose keys span groups. Each node has one.

    Args:
        replicas: The local replicas, by group.
        near_prefixes: The ``near_cache_prefixes`` setting.
    """

    def __init__(
        self,
        transactions: Transactions,
        replicas: Mapping[int, Replica],
        host: EvaluatorHost,
        near_prefixes: tuple[bytes, ...] = (),
    ) -> None:
        self.transactions = transactions
        self.replicas = replicas
        self._host = host
        self.near_prefixes = near_prefixes
        self.allowance = host.allowance
        self._fibers: dict[Fiber, None] = {}

    def begin(
        self,
        context: RequestContext,
        ops: Sequence[Any],
        finish: FinishCallback,
        on_end: Callable[[], None],
        renew: Renew,
        forwarded: ForwardedRuns,
    ) -> None:
        def run() -> None:
            evaluation = _Evaluation(self, context, ops, renew, forwarded)
            try:
                results = [*map(final_result, ops, evaluation.run())]
            except Exception:
                _log.exception("cross-group evaluation failed")
                results = [Result(Status.INVALID)]
            finally:
                del self._fibers[fiber]
                evaluation.claim.release()
            # Leave the fiber, because the callbacks may run code that must not be suspended.
            self.transactions.runtime.call_soon(evaluation.end, results, finish, on_end)

        fiber = Fiber(self.transactions.runtime.tick, run)
        self._fibers[fiber] = None
        fiber.start()

    def close(self) -> None:
        for fiber in [*self._fibers]:
            fiber.cancel()

    def overlay(self, reader: KeyReader, claim: Claim) -> ClusterOverlay:
        """Return a new overlay of all groups at the current time."""
        caches = [replica.machine.cache for replica in self.replicas.values()]
        settings = Cache()
        settings.shortcuts = any(cache.shortcuts for cache in caches)
        settings.limits = self.transactions.router.limits.work
        settings.notifies = not caches or any(cache.notifies for cache in caches)
        overlay = ClusterOverlay(reader, settings, int(self._host.wall() * 1000), claim)
        overlay.run_script = self._host.run_script
        return overlay


class _Evaluation:
    """One cross-group evaluation, with its retries. It runs in a fiber until ``end``."""

    def __init__(
        self,
        owner: CrossGroupCommandEvaluator,
        context: RequestContext,
        ops: Sequence[Any],
        renew: Renew,
        forwarded: ForwardedRuns,
    ) -> None:
        self._renew = renew
        self._forwarded = forwarded
        self.claim = Claim(owner.allowance, may_yield=True)
        topology = owner.transactions.topology
        self.claim.max_bytes = topology.max_effects_bytes(topology.members) or self.claim.max_bytes
        self.claim.on_trial = len(ops) > 1
        self._owner = owner
        self._transactions = owner.transactions
        self._runtime = owner.transactions.runtime
        self._context = context
        """Only ``renew`` may extend the context, or a commit could outlast its clients."""
        self._ops = ops
        self._near_prefixes = owner.near_prefixes if len(ops) > 1 else ()
        """Near cache prefixes, which operations that are evaluated together must not write.

        All of the operations would otherwise wait for the leases to end.
        """
        self._keys = dict.fromkeys(key for op in self._ops for key in all_keys(op))
        """The keys that the operations declare, and any others that earlier attempts have used."""
        self._lock: _LockingRead | None = None
        self._evaluation_s = 0.0
        """Duration of the previous attempt's evaluation, in seconds."""
        self._decisions: list[Reply[None]] = []
        """The second phase of each commit and locking read. Only ``on_end`` waits for them."""

    def run(self) -> Sequence[Result]:
        """Evaluate and commit leading operations, retrying conflicts until the deadline."""
        assert Idempotent not in map(type, self._ops), "the effects would omit the session"
        self._ops = [self._unpack(op) if type(op) is Packed else op for op in self._ops]
        locking = buggify("cross-group evaluation locks its keys at once")
        while self._runtime.now() < self._context.deadline:
            reader = KeyReader(self._transactions, self._owner.replicas, self._context)
            if locking and self._keys:
                self._read_locked(reader)
            results = self._attempt(reader)
            if results is not None:
                if self.claim.has_yielded and results[0] is POSTPONED:
                    self._wait_for_memory()
                return results
            mark("cross-group command retried after a conflict")
            self._unlock()
            if locking:
                self.claim.spent_s += self._evaluation_s  # all retries share one deadline
                sleep(self._runtime, coordinator.LOCK_RETRY_DELAY_S)
            locking = True
        return [_UNAVAILABLE]

    def _wait_for_memory(self) -> None:
        """Delay the next attempt, which would take CPU time from the larger evaluation."""
        self._unlock()
        self._extend(0.0)
        sleep(self._runtime, TRIAL_S)

    def _unpack(self, op: Packed) -> Atomic:
        """Decode a large transaction, and add its keys to ``_keys``."""
        with self._renewing():
            atomic = packing.unpack(op)
            self._keys.update(dict.fromkeys(all_keys(op.empty)))
            for each in checkpointed(atomic.ops):
                for key in checkpointed(keys_used(each)):
                    self._keys[key] = None
        return atomic

    def end(
        self, results: Sequence[Result], finish: FinishCallback, on_end: Callable[[], None]
    ) -> None:
        """Release any key locks, and pass ``results`` to the caller."""
        self._unlock()
        for op in self._ops:
            if type(op) is Atomic:
                self._runtime.tick.release(op.ops)
        try:
            finish(results)
        finally:
            start(self._call_when_decided(on_end))

    async def _call_when_decided(self, on_end: Callable[[], None]) -> None:
        for decision in self._decisions:
            await decision
        on_end()

    @contextmanager
    def _renewing(self, reader: KeyReader | None = None) -> Iterator[None]:
        """Restart the timeout periodically during the block, unless ``reader`` is stalled."""
        interval_s = self._transactions.router.limits.default_timeout / RENEWALS_PER_TIMEOUT
        self._renewal = self._runtime.call_later(interval_s, self._on_renewal, interval_s, reader)
        try:
            yield
        finally:
            self._renewal.cancel()
            del self._renewal

    def _on_renewal(self, interval_s: float, reader: KeyReader | None) -> None:
        self._renewal = self._runtime.call_later(interval_s, self._on_renewal, interval_s, reader)
        if reader is None or reader.stalled_s() < interval_s / 2:
            mark("long cross-group evaluation restarts its timeout")
            self._extend(0.0)

    def _extend(self, extra_s: float) -> None:
        self._context.extend(self._renew(extra_s))

    # -- locks

    def _read_locked(self, reader: KeyReader) -> None:
        """Try to lock ``_keys``, and pass their values to ``reader``."""
        ops = tuple(
            Inspect(key) if reader.has_replica(key) else Export(key)
            for key in checkpointed(self._keys)
        )
        # A read in a transaction does not report since when a key has been missing, so the groups
        # must verify that no watched key was created and removed again (see ``watch_token``).
        watched = (each for op in self._ops if type(op) is Atomic for each in op.watched)
        read = Atomic(ops, watched=tuple(each for each in watched if each[1] < 0))

        def begin(finish: FinishCallback) -> None:
            self._lock = _LockingRead(self._transactions, replace(self._context), read, finish)
            self._lock.hold_ms = int(1000 * HOLD_FACTOR * self._evaluation_s)
            self._lock.begin()

        (result,) = wait(begin)
        if result.status is not Status.OK:
            self._unlock()
        else:
            mark("cross-group evaluation retried with locked keys")
            for op, part in zip(ops, result.parts, strict=True):
                if not reader.add_locked(op, part):
                    self._unlock()  # the value must be read again, which would wait for the lock
                checkpoint()

    def _unlock(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None and lock.held is not None:
            self._decisions.append(
                start_with_reply(self._transactions.decide(*lock.held, commit=True))
            )

    # -- one attempt

    def _attempt(self, reader: KeyReader) -> Sequence[Result] | None:
        """Evaluate and commit the operations once. Return their results, or None to retry."""
        with self._renewing(reader):
            reader.prefetch(self._keys)
            try:
                overlay, results = self._evaluate(reader)
                while not self.claim.exceeded and reader.read_guessed():
                    mark("cross-group command evaluated again with the keys that it needs")
                    overlay, results = self._evaluate(reader)
            except ReadFailedError as error:
                return [error.result]
            except TrialExpiredError:
                return [POSTPONED]
            parts = overlay.parts()
        if reader.slots is not self._transactions.slots:
            mark("cross-group evaluation repeated after a split")
            return None
        if not any(part.changes or part.missed for _, part in parts):
            locked = set() if self._lock is None else self._lock.keys
            if locked.issuperset(self._keys):
                return results
            if self._lock is None and len(self._keys) <= SLICE_KEYS:
                return results if self._validate(parts) else None
        return self._commit(parts, results, reader.slots)

    def _evaluate(self, reader: KeyReader) -> tuple[ClusterOverlay, Sequence[Result]]:
        """Evaluate leading operations on a new overlay, and drop the rest from ``_ops``.

        ``ReadFailedError`` and ``TrialExpiredError`` propagate only from the first operation.
        """
        overlay = self._owner.overlay(reader, self.claim)
        results = list[Result]()
        size = 0
        self.claim.exceeded = False
        overlay.unlock = self._unlock
        started = self._runtime.now()
        changed = overlay.changed = list[bytes]() if self._near_prefixes else None
        for op in self._ops:
            try:
                result = overlay.evaluate(op)
                while changed:
                    if changed.pop().startswith(self._near_prefixes):
                        mark("write to a near cache key is evaluated separately")
                        raise ReadFailedError(Result(Status.LOCKED))
                if self.claim.exceeded and results:
                    raise TrialExpiredError(b"")
                if self.claim.exceeded:
                    # This error is valid without the reads, whose validation would be expensive.
                    self._ops = (op,)
                    self._keys = {}
                    overlay.effects()  # frees its memory gradually
                    return self._owner.overlay(reader, self.claim), [result]
                results.append(result)
            except ReadFailedError, TrialExpiredError:
                if not results:
                    raise
                self._ops = self._ops[: len(results)]  # the failed operation has used keys
                return self._evaluate(reader)
            size += total_value_bytes(results[-1:])
            checkpoint()
            if size + overlay.size >= SLICE_BYTES or self._runtime.now() > started + SHARED_S:
                break
        self._ops = self._ops[: len(results)]
        self._keys = dict.fromkeys(checkpointed(overlay.used_keys))
        self._evaluation_s = self._runtime.now() - started
        return overlay, results

    def _validate(self, parts: Sequence[tuple[int, Effects]]) -> bool:
        """Return whether the keys that the evaluation has read are unchanged. Nothing is logged."""
        read = Atomic((), watched=tuple(each for _, part in parts for each in part.reads))
        # The read must end by the deadline of the clients, which is not renewed in this phase.
        context = RequestContext(self._context.deadline)
        begin = partial(self._transactions.begin, context, read, on_end=lambda: None)
        results: Sequence[Result] = wait(begin)
        return results[0].status is Status.OK

    def _commit(
        self, parts: Sequence[tuple[int, Effects]], results: Sequence[Result], slots: SlotMap
    ) -> Sequence[Result] | None:
        """Commit ``parts``, or return None on a conflict."""
        transactions = self._transactions
        groups = [group for group, _ in parts]
        size = 0
        for _, part in parts:
            size = max(size, size_of(part))
            if len(self._keys) > SLICE_KEYS:
                checkpoint()
        if extra_s := extra_time_s(groups, size, len(self._keys)):
            self._extend(extra_s)
        if self._runtime.now() >= self._context.deadline:  # a read may have outlasted the clients
            return [_UNAVAILABLE]
        txn = self._runtime.random.randbytes(TXN_BYTES)
        voters = transactions.voters(groups, extra_s)
        unlocks: dict[int, list[bytes]] = {}
        if self._lock is not None and self._lock.held is not None:
            for group, vote_id, _ in votes_of(*self._lock.held):
                unlocks.setdefault(group, []).append(vote_id)
        requests = [
            (group, Prepare(vote_id, voters, until_ms, part, unlocks=(*unlocks.pop(group, ()),)))
            for (_, part), (group, vote_id, until_ms) in zip(
                parts, votes_of(txn, voters), strict=True
            )
        ]
        deadline = min(self._context.deadline + extra_s, transactions.attempt_deadline(extra_s))
        forwarded = self._forwarded
        attached = forwarded.attach(requests, evaluated=results)
        ballot = Ballot(transactions, slots, attached, forwarded, self._context.deadline)
        votes: Sequence[Result] = wait(
            lambda finish: start_with_callback(ballot.collect(deadline), finish)
        )
        if len(votes) == len(voters):
            transactions.note_votes(voters, votes)
        if (commit := forwarded.committed) is None:
            self._decisions.append(start_with_reply(transactions.recover(txn, voters)))
            return [_UNKNOWN] * len(results)
        self._decisions.append(start_with_reply(transactions.decide(txn, voters, commit=commit)))
        if forwarded.fenced:
            return [_UNAVAILABLE]
        return results if commit else self._rejection(votes)

    def _rejection(self, votes: Sequence[Result]) -> Sequence[Result] | None:
        """Return the results of an aborted transaction, or None if it should be retried."""
        statuses = {vote.status for vote in votes}
        if DECLINED in votes:
            return [DECLINED]
        reason = next((vote for vote in votes if vote.status not in _TRANSIENT), None)
        # The reason may be a result of the evaluation, which is valid only if every group agrees.
        if reason is None or (statuses & _TRANSIENT) - {Status.OK}:
            return None
        op = self._ops[0]
        if len(self._ops) > 1:  # find the operation that caused the rejection
            self._ops = (op,)
            self._keys = dict.fromkeys(all_keys(op))
            return None
        per_part = reason.status is Status.OUT_OF_MEMORY or reason.status in LIMITS
        if type(op) is Atomic and per_part and not reason.parts:
            return [replace(reason, parts=(reason,) * len(op.ops))]
        return [reason]


class _LockingRead(Coordinator):
    """A read-only transaction that withholds its commit decision, so that its keys stay locked.

    The locks end with that decision, or when a leader recovers the transaction after
    ``RECOVER_MS`` plus ``hold_ms``.
    """

    held: tuple[bytes, TransactionVoters] | None = None
    """The transaction's ID and voters, once it has locked its keys."""

    @property
    def keys(self) -> set[bytes]:
        return {op.key for op in self._atomic.ops}

    async def _execute(self) -> Sequence[Result]:
        return (await self._commit(sequential=True),)

    def _send_decision(self, txn: bytes, voters: TransactionVoters, *, commit: bool) -> None:
        if commit:
            self._owner.coordinated.discard(txn)
            self.held = txn, voters
        else:
            start(self._owner.decide(txn, voters, commit=False))
