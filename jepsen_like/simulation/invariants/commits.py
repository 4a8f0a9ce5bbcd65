"""A total order of the changes in all groups, and a checker for two-phase commit.

A change takes effect when the first replica applies its log entry. A cross-group transaction is a
single change that takes effect at its last vote. At that point it is committed, even if no node
knows it yet, and all of its keys are locked (``raftcache.cache.engine.participant``).

A transaction must therefore commit if and only if all of its groups voted yes (atomic commitment;
Bernstein, Hadzilacos and Goodman, 1987, section 7.3). Clients would observe a wrong decision only
if another node also reached the opposite decision.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.shadow import Change
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import TXN_BYTES, Decide, Forget, Prepare


@dataclass(slots=True)
class _Transaction:
    votes: set[tuple[int, bytes]] = field(default_factory=set)
    """The yes votes, as (group, ID of the ``Prepare``)."""
    committed: set[tuple[int, bytes]] = field(default_factory=set)
    """The subset of ``votes`` whose writes have been committed."""
    change: dict[bytes, Entry | None] = field(default_factory=dict)
    unanimous: bool = False
    aborted: bool = False


class CommitTracker:
    """Checks commit decisions. Each logged operation must reach ``on_operation`` exactly once."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._transactions: dict[bytes, _Transaction] = {}
        self.listeners: list[Callable[[Change], None]] = []
        """Called with the change of each operation, including the removals that it triggered."""

    def on_operation(self, group: int, op: Any, change: Change | None) -> None:
        """Record that ``group`` applied ``op``. For ``change``, see ``AppliedOperation``."""
        if type(op) is Prepare:
            for txn in op.unlocks:
                self._on_decision(group, Decide(txn, 0, True))
            if change is not None:
                self._on_yes(group, op, change)
        elif type(op) is Decide:
            self._on_decision(group, op)
        elif type(op) is Forget:
            for txn in op.txns:
                transaction = self._transaction(txn)
                if not transaction.votes <= transaction.committed:
                    self._report(group, txn, "was discarded, but not all groups have committed it")
        elif change:
            self._notify(change)

    def is_unanimous(self, vote_id: bytes) -> bool:
        """Return whether all groups have voted yes on the transaction of ``vote_id``."""
        return self._transaction(vote_id).unanimous

    def _transaction(self, vote_id: bytes) -> _Transaction:
        return self._transactions.setdefault(vote_id[:TXN_BYTES], _Transaction())

    def _on_yes(self, group: int, op: Prepare, change: Change) -> None:
        transaction = self._transaction(op.txn)
        if (group, op.txn) in transaction.votes:
            return
        transaction.votes.add((group, op.txn))
        transaction.change |= change
        if len(transaction.votes) == len(op.groups):
            transaction.unanimous = True
            self._check(group, op.txn, transaction)
            self._notify(transaction.change)

    def _on_decision(self, group: int, op: Decide) -> None:
        transaction = self._transaction(op.txn)
        if op.commit and not transaction.unanimous:
            self._report(group, op.txn, "committed, but not all groups voted yes")
        if op.commit:
            transaction.committed.add((group, op.txn))
        # A recovery that runs after all groups have committed and dropped the transaction finds no
        # yes vote. Its abort is harmless.
        transaction.aborted |= (group, op.txn) not in transaction.committed
        self._check(group, op.txn, transaction)

    def _check(self, group: int, vote_id: bytes, transaction: _Transaction) -> None:
        if transaction.unanimous and transaction.aborted:
            self._report(group, vote_id, "aborted, but all groups voted yes")

    def _report(self, group: int, vote_id: bytes, problem: str) -> None:
        details = f"group {group}: transaction {vote_id.hex()} {problem}"
        self._scheduler.violation("wrong transaction decision", details)

    def _notify(self, change: Change) -> None:
        for listener in self.listeners:
            listener(change)
