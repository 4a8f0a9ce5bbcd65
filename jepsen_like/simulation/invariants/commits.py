"""A total order of the changes in all groups, and a checker for two-phase commit.

A change takes effect when the first replica applies its log entry. A cross-group transaction is a
single change that takes effect at its last vote. At that point it is committed, even if no node
knows it yet, and all of its keys are locked (``raftcache.cache.engine.participant``).

A transaction must therefore commit if and only if all of its groups voted yes (atomic commitment;
Bernstein, Hadzilacos and Goodman, 1987, section 7.3). Clients would observe a wrong decision only
if another node also reached the opposite decision.

In a conditional epoch, the same applies to each member. The checker finds the rejected members in
the results of the operations, and requires each decision to list exactly those.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.shadow import Change
from raftcache.cache.engine.shares import EXCLUDED
from raftcache.cache.engine.transaction import is_failure
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import TXN_BYTES, Atomic, Decide, Forget, Prepare, Result, Status


@dataclass(slots=True)
class _Transaction:
    votes: set[tuple[int, bytes]] = field(default_factory=set)
    """The yes votes, as (group, ID of the ``Prepare``)."""
    committed: set[tuple[int, bytes]] = field(default_factory=set)
    """The subset of ``votes`` whose writes have been committed."""
    change: dict[bytes, Entry | None] = field(default_factory=dict)
    unanimous: bool = False
    aborted: bool = False
    members: dict[bytes, int] = field(default_factory=dict)
    """In a conditional epoch, the member that uses each key."""
    rejected: set[int] = field(default_factory=set)

    def commits(self, key: bytes) -> bool:
        return self.unanimous and self.members.get(key) not in self.rejected


class CommitTracker:
    """Checks commit decisions. Each logged operation must reach ``on_operation`` exactly once."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._transactions: dict[bytes, _Transaction] = {}
        self.listeners: list[Callable[[Change], None]] = []
        """Called with the change of each operation, including the removals that it triggered."""

    def on_operation(
        self, group: int, op: Any, change: Change | None, parts: Sequence[Result] = ()
    ) -> None:
        """Record an ``AppliedOperation`` of ``group``, whose result has ``parts``."""
        if type(op) is Prepare:
            for txn in op.unlocks:
                self._on_decision(group, Decide(txn, 0, True))
            if change is not None:
                self._on_yes(group, op, change, parts)
        elif type(op) is Decide:
            self._on_decision(group, op)
        elif type(op) is Forget:
            for txn in op.txns:
                transaction = self._transaction(txn)
                if not transaction.votes <= transaction.committed:
                    self._report(group, txn, "was discarded, but not all groups have committed it")
        elif change:
            self._notify(change)

    def is_committed(self, vote_id: bytes, key: bytes) -> bool:
        """Return whether the votes so far commit the write to ``key`` in the vote ``vote_id``."""
        return self._transaction(vote_id).commits(key)

    def _transaction(self, vote_id: bytes) -> _Transaction:
        return self._transactions.setdefault(vote_id[:TXN_BYTES], _Transaction())

    def _on_yes(self, group: int, op: Prepare, change: Change, parts: Sequence[Result]) -> None:
        transaction = self._transaction(op.txn)
        if (group, op.txn) in transaction.votes:
            return
        transaction.votes.add((group, op.txn))
        transaction.change |= change
        self._on_shares(group, op, parts)
        if len(transaction.votes) == len(op.groups):
            transaction.unanimous = True
            self._check(group, op.txn, transaction)
            self._notify({k: x for k, x in transaction.change.items() if transaction.commits(k)})

    def _on_shares(self, group: int, op: Prepare, parts: Sequence[Result]) -> None:
        transaction = self._transaction(op.txn)
        for share in op.shares:
            assert type(op.part) is Atomic
            ops = op.part.ops[share.start : share.stop]
            results = parts[share.start : share.stop]
            for each in ops:
                if transaction.members.setdefault(each.key, share.member) != share.member:
                    self._report(group, op.txn, f"has several members that use {each.key!r}")
            if share.independent:
                changed = bool(share.watched) and results[0].status is Status.PRECONDITION_FAILED
                is_rejected = changed or EXCLUDED in results
            else:
                is_rejected = any(map(is_failure, ops, results))
            if is_rejected:
                transaction.rejected.add(share.member)

    def _on_decision(self, group: int, op: Decide) -> None:
        transaction = self._transaction(op.txn)
        if op.commit and not transaction.unanimous:
            self._report(group, op.txn, "committed, but not all groups voted yes")
        is_first = op.commit and (group, op.txn) not in transaction.committed
        expected = tuple(sorted(transaction.rejected)) if transaction.members else None
        if is_first and op.rejected != expected:
            self._report(group, op.txn, f"rejects the members {op.rejected}, expected {expected}")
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
