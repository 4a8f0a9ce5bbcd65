"""``LockTable``: the keys that transactions over several groups have locked in one group, and the
operations that wait for them at its leader.

A key is locked from the vote on a transaction until its end (``cache.engine.participant``). No log
entry may have an operation on a locked key, so the leader also counts the transactions that it has
proposed. Only operations on such keys wait, and those behind them in the same batch that have one
of these keys, too: when the rest of the batch has its results, the router sends them again
(``Status.LOCKED``), and now they wait here until the transactions have ended.

A script that had to run again has a ``Hold`` on its keys. Writes wait for that in the same way;
reads do not, and neither do transactions over several groups, which may have locked what it needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from raftcache.cache import Machine
from raftcache.cache.engine.participant import Lockable, locks_of
from raftcache.cache.ops import Atomic, Count, Prepare, RandomKey, Scan, TwoPhaseCommit
from raftcache.cluster.batches import Batch, part_of
from raftcache.cluster.messages import Kind
from raftcache.raft.proposals import Outcome
from raftcache.runtime.effects import Runtime

WAIT_S: Final = 2.5
"""A batch that has waited for so long goes back to the node that it came from, which tries again
until the deadline of the request."""
_ABOUT_ALL_KEYS: Final = (Count, RandomKey, Scan)


class Hold:
    """Keys that nobody is to write until a script's changes have got through. It is only in the
    leader's memory, and nothing but speed depends on it."""

    def __init__(self) -> None:
        self.passes: Sequence[tuple[bytes, int]] | None = None
        """``Atomic.watched`` of the script's changes, which wait for no hold."""
        self._tables: dict[LockTable, None] = {}

    def add(self, table: LockTable, key: bytes) -> None:
        """Hold one more key."""
        self._tables[table] = None
        table.holds.setdefault(self, set()).add(key)

    def release(self) -> None:
        """Let the others go on."""
        for table in self._tables:
            del table.holds[self]
            table.release()


Holder = bytes | Hold
"""The id of a transaction, or a hold."""


class LockTable:
    """``machine()``: the state machine, which a snapshot may replace; ``take(batch)`` begins a
    batch again."""

    def __init__(
        self, runtime: Runtime, machine: Callable[[], Machine], take: Callable[[Batch], None]
    ) -> None:
        self._runtime = runtime
        self._machine = machine
        self._take = take
        self.proposed: dict[bytes, frozenset[Lockable]] = {}
        """Keys of transactions whose vote is in the log and not applied yet."""
        self.holds: dict[Hold, set[bytes]] = {}
        """The keys of this group that each has."""
        self.waiting: list[tuple[Batch, set[Holder]]] = []
        """Batches with those that each waits for."""

    def _holders(self) -> set[Holder]:
        """All transactions that have locked keys, or are about to."""
        prepared = self._machine().participant.prepared.items()
        return {*self.proposed, *(txn for txn, each in prepared if not each.committed)}

    def without_locked(self, batch: Batch) -> Batch | None:
        """The batch without its operations on locked keys; ``None``: all are on such keys, and the
        batch waits here. Those left out end as ``LOCKED``, and the router sends them again."""
        locks = self._machine().participant.locks
        holds = self.holds if batch.kind is Kind.WRITE else {}
        if not batch.ops or not (self.proposed or locks or holds):
            return batch
        if batch.waiting_since and all(isinstance(op, _ABOUT_ALL_KEYS) for op in batch.ops):
            return batch  # it need not wait for transactions that began later
        places: list[int] = []
        holders: set[Holder] = set()
        ahead: dict[Lockable, set[Holder]] = {}
        """Keys of earlier operations that later ones must not overtake, and whom those wait for."""
        for place, op in enumerate(batch.ops):
            keys = locks_of(op)
            if isinstance(op, _ABOUT_ALL_KEYS):
                waits_for = self._holders()
            elif isinstance(op, TwoPhaseCommit) and not (type(op) is Prepare and op.waits):
                waits_for = set()
            else:
                waits_for = {locks[key] for key in keys if key in locks}
                waits_for |= {
                    txn for txn, held in self.proposed.items() if not held.isdisjoint(keys)
                }
                waits_for = waits_for.union(*(ahead[key] for key in keys if key in ahead))
                # A repeated step does not wait for its own transaction.
                waits_for.discard(getattr(op, "txn", b""))
                if holds and _passes(op, holds):
                    waits_for.difference_update(holds)
                elif holds:
                    waits_for |= {hold for hold, held in holds.items() if not held.isdisjoint(keys)}
            holders |= waits_for
            if not waits_for:
                places.append(place)
            blockers: set[Holder] = {op.txn} if type(op) is Prepare else waits_for
            if blockers:
                ahead |= dict.fromkeys(keys, blockers)
        if not holders:
            return batch
        if places:
            return part_of(batch, places)
        # It may wait for one after the other: who sent it may have gone long ago.
        batch.waiting_since = batch.waiting_since or self._runtime.now()
        self.waiting.append((batch, holders))
        return None

    def admit(self, batches: Iterable[Batch]) -> list[Batch]:
        """The batches without their operations on locked keys, which are about to be proposed."""
        admitted: list[Batch] = []
        for batch in batches:
            rest = self.without_locked(batch)
            if rest is None:
                continue
            admitted.append(rest)
            # Steps of a two-phase commit share a batch with nothing else (``Router._add``).
            if rest.ops and isinstance(rest.ops[0], TwoPhaseCommit):
                votes = [op for op in rest.ops if type(op) is Prepare]
                self.proposed |= {op.txn: frozenset(locks_of(op)) for op in votes}
        return admitted

    def entry_ended(self, ops: Iterable[Any]) -> None:
        """The log entry with these operations was applied or lost."""
        for op in ops:
            if type(op) is Prepare:
                self.proposed.pop(op.txn, None)
        self.release()

    def release(self) -> None:
        """Go on with the batches that wait for nobody any more."""
        if not self.waiting:
            return
        held, waiting, self.waiting = self._holders().union(self.holds), self.waiting, []
        for batch, holders in waiting:
            if held.isdisjoint(holders):
                self._take(batch)
            else:
                self.waiting.append((batch, holders))

    def give_back(self, *, all_of_them: bool = False) -> None:
        """End batches that have waited too long as not applied."""
        if self.waiting:
            since = self._runtime.now() - (0.0 if all_of_them else WAIT_S)
            late = [batch for batch, _ in self.waiting if batch.waiting_since <= since]
            self.waiting = [each for each in self.waiting if each[0].waiting_since > since]
            for batch in late:
                batch.waiting_since = 0.0
                batch.end_attempt(Outcome.NOT_APPLIED)


def _passes(op: Any, holds: Iterable[Hold]) -> bool:
    """Whether an operation waits for no hold."""
    if type(op) is Atomic:
        return any(op.watched == hold.passes for hold in holds)
    return type(op) is Prepare
