"""Keys locked by cross-group transactions, and the operations that wait for those keys on the
leader.

In two-phase commit, a key is locked from the group's yes vote until the transaction ends
(see ``cache.engine.participant``). No log entry may operate on a locked key, so the leader also
treats the keys of proposed but unapplied votes as locked. Only operations on locked keys wait,
along with later operations of the same batch that share a client or a key with them. Those
operations end as ``Status.LOCKED`` when the rest of the batch completes. The router resubmits them,
and they then wait here until the transactions end. A large batch first waits briefly as a whole,
which is cheaper than splitting it.

The leader must know every lock that an entry in flight can take. The state machine would reject an
operation on such a key, but apply the rest of its pipeline or command. Copies of a ``Prepare`` can
have different keys, and any copy can be the one that votes, so their locks last until all have
ended. A new leader proposes nothing until it has applied the entries of earlier terms.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterable
from itertools import accumulate
from typing import Any, Final

from raftcache.cache import Machine
from raftcache.cache.command_batch import find_locked
from raftcache.cache.engine.participant import Lockable, locks_of
from raftcache.cache.engine.staging import staged_keys
from raftcache.cache.ops import Count, Get, Prepare, RandomKey, Scan, TwoPhaseCommit
from raftcache.cluster.batches import Batch, sub_batch
from raftcache.cluster.request_context import expiry_margin_s
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime

MAX_WAIT_S: Final = 2.5
"""After this wait, a batch ends as ``NOT_APPLIED`` and its sender retries."""
LARGE_BATCH_OPERATIONS: Final = 64
"""A partly locked batch of this size waits as a whole until the next timer call."""
_SPLIT: Final = b"split"
"""The holder for which votes wait while ``set_draining`` is in effect."""
_WHOLE_KEYSPACE_OPS: Final = (Count, RandomKey, Scan)


def is_expiring(batch: Batch, waiting_since: float, now: float) -> bool:
    """Return whether a blocked batch must end as ``BUSY`` before its sender times out."""
    margin_s = expiry_margin_s(batch.deadline - waiting_since)
    return bool(batch.receipts) and 0 < batch.deadline <= now + margin_s


class LockTable:
    """The locks of one group. ``resubmit`` receives each batch that no longer has to wait."""

    def __init__(
        self, runtime: Runtime, machine: Callable[[], Machine], resubmit: Callable[[Batch], None]
    ) -> None:
        self._runtime = runtime
        self._machine = machine
        self._resubmit = resubmit
        self.proposed: dict[bytes, dict[Lockable, bytes]] = {}
        """The locks of each unapplied ``Prepare``, in the format of ``Participant.locks``."""
        self._copies: Counter[bytes] = Counter()
        """The number of unapplied copies of each ``Prepare``."""
        self.waiting: list[tuple[Batch, set[bytes]]] = []
        """The batches that wait for keys, each with the IDs of the transactions that block it."""
        self._unsplit: set[Batch] = set()
        """The waiting batches that were not split, although only some of their keys are locked."""
        self._gates: set[bytes] = set()

    def set_gate(self, gate: bytes, *, closed: bool) -> None:
        """Close or open a *gate*: a holder for ``hold`` that is not a transaction."""
        if closed:
            self._gates.add(gate)
        elif gate in self._gates:
            self._gates.remove(gate)
            self.release()

    def set_draining(self, draining: bool) -> None:
        """Set whether votes that would lock more keys must wait."""
        self.set_gate(_SPLIT, closed=draining)

    def _holders(self) -> set[bytes]:
        """Return all transactions that have locked keys or are about to."""
        prepared = self._machine().participant.prepared.items()
        return {*self.proposed, *(txn for txn, each in prepared if not each.committed)}

    def without_locked(self, batch: Batch) -> Batch | None:
        """Return ``batch`` without its blocked operations, or None if it waits here."""
        locks = self._machine().participant.locks
        if not batch.ops or not (self.proposed or locks):
            return batch
        if batch.waiting_since and all(isinstance(op, _WHOLE_KEYSPACE_OPS) for op in batch.ops):
            return batch  # do not wait for transactions that began later
        suspects = {
            index
            for held in (locks, *self.proposed.values())
            for index in find_locked(batch.ops, held)
        }
        count = len(batch.ops)
        blocked = set[int]()
        remaining = iter(sorted(suspects))
        holders: set[bytes] = set()
        ahead: dict[Lockable, set[bytes]] = {}
        """Keys that earlier operations wait for or will lock, with their holders."""
        while (index := next(remaining, None)) is not None:
            op = batch.ops[index]
            keys = locks_of(op)
            if isinstance(op, _WHOLE_KEYSPACE_OPS):
                blocked_by = self._holders()
            elif isinstance(op, TwoPhaseCommit) and not (type(op) is Prepare and op.waits):
                blocked_by = set()
            else:
                blocked_by = {locks[key] for key in keys if key in locks}
                blocked_by |= {
                    txn for txn, held in self.proposed.items() if not held.keys().isdisjoint(keys)
                }
                blocked_by = blocked_by.union(*(ahead[key] for key in keys if key in ahead))
                # A repeated step does not wait for its own transaction.
                blocked_by.discard(getattr(op, "txn", b""))
            holders |= blocked_by
            if blocked_by:
                blocked.add(index)
            blockers: set[bytes] = {op.txn} if type(op) is Prepare else blocked_by
            if blockers:
                ahead |= dict.fromkeys(keys, blockers)
                if len(keys) > 1:  # later operations may now have to wait for an unlocked key
                    remaining = iter(range(index + 1, count))
        if not holders:
            return batch
        _extend_to_pipelines(batch, blocked)
        if len(blocked) < count:
            # A step of a two-phase commit must not wait for another, which could deadlock.
            is_step = isinstance(batch.ops[0], TwoPhaseCommit)
            if count < LARGE_BATCH_OPERATIONS or batch.waiting_since or is_step:
                return sub_batch(batch, [index for index in range(count) if index not in blocked])
            self._unsplit.add(batch)
        self.hold(batch, holders)
        return None

    def hold(self, batch: Batch, holders: set[bytes]) -> None:
        """Make ``batch`` wait for ``holders`` or, if there are none, for the next log entry."""
        # Keep the original start time: the batch may wait for several holders in a row.
        batch.waiting_since = batch.waiting_since or self._runtime.now()
        self.waiting.append((batch, holders))

    def admit(self, batches: Iterable[Batch]) -> list[Batch]:
        """Return the parts of ``batches`` that can be proposed now, and record their locks."""
        admitted: list[Batch] = []
        for batch in batches:
            if _SPLIT in self._gates and _only_adds_locks(batch):
                self.hold(batch, {_SPLIT})
                continue
            unlocked = self.without_locked(batch)
            if unlocked is None:
                continue
            admitted.append(unlocked)
            # Steps of a two-phase commit share a batch with nothing else (see ``Router._add``).
            if unlocked.ops and isinstance(unlocked.ops[0], TwoPhaseCommit):
                for op in unlocked.ops:
                    if type(op) is Prepare:
                        self._record(op)
        return admitted

    def _record(self, op: Prepare) -> None:
        if op.txn in self.proposed:
            mark("several copies of a vote in flight")
        keys = *locks_of(op), *staged_keys(op, self._machine().cache.staged)
        self.proposed.setdefault(op.txn, {}).update(dict.fromkeys(keys, op.txn))
        self._copies[op.txn] += 1

    def entry_ended(self, ops: Iterable[Any]) -> None:
        """Update the locks once a proposed entry has been applied or has failed."""
        for op in ops:
            if type(op) is Prepare and op.txn in self.proposed:
                self._copies[op.txn] -= 1
                if not self._copies[op.txn]:
                    del self.proposed[op.txn], self._copies[op.txn]
        self.release()

    def release(self, *, split: bool = False) -> None:
        """Resubmit the unblocked batches and, with ``split``, the partly blocked ones."""
        if not self.waiting:
            return
        held = self._holders()
        waiting = self.waiting
        self.waiting = []
        held |= self._gates
        for batch, holders in waiting:
            if held.isdisjoint(holders) or (split and batch in self._unsplit):
                self._unsplit.discard(batch)
                self._resubmit(batch)
            else:
                self.waiting.append((batch, holders))

    def expire_waiters(self, *, force: bool = False) -> None:
        """Split partly blocked batches. Fail overdue and canceled ones, or all with ``force``."""
        if self._unsplit and not force:
            self.release(split=True)
        self._unsplit.clear()
        if self.waiting:
            now = self._runtime.now()
            expired = dict[Batch, ProposalOutcome]()
            for batch, _ in self.waiting:
                if is_expiring(batch, batch.waiting_since, now):
                    expired[batch] = ProposalOutcome.BUSY
                elif force or batch.is_canceled(now) or batch.waiting_since <= now - MAX_WAIT_S:
                    expired[batch] = ProposalOutcome.NOT_APPLIED
            self.waiting = [each for each in self.waiting if each[0] not in expired]
            for batch, outcome in expired.items():
                batch.waiting_since = 0.0
                batch.end_attempt(outcome)


def _only_adds_locks(batch: Batch) -> bool:
    return bool(batch.ops) and all(type(op) is Prepare and not op.unlocks for op in batch.ops)


def _extend_to_pipelines(batch: Batch, blocked: set[int]) -> None:
    """Add the later operations of each blocked pipeline to ``blocked``, to keep their order.

    A blocked ``Get`` also blocks the ones directly before it, which may belong to one ``MGET``.
    """
    bounds = [0, *accumulate(batch.pipeline_lengths())]
    stop = 0
    for index in sorted(blocked) if len(bounds) > 1 else ():
        if index >= stop:
            number = bisect_right(bounds, index)
            start, stop = index, bounds[number]
            while start > bounds[number - 1] and (
                type(batch.ops[start]) is type(batch.ops[start - 1]) is Get
            ):
                start -= 1
            blocked.update(range(start, stop))
