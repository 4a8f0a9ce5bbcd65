"""``Commits``: the changes of all groups in one order, and a check of two-phase commit.

A change counts from the moment at which the first replica applies its log entry. A transaction over
several groups is one change, at the moment of its last vote: it is committed then, whether anybody
knows it or not, and all of its keys are locked (``raftcache.cache.engine.participant``).

So a transaction has to be carried out if all of its groups have voted yes, and only then (atomic
commitment: Bernstein, Hadzilacos and Goodman, 1987, section 7.3). Clients would notice a wrong
decision only if somebody else decided otherwise, too.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from jepsen_like.reference import Entry
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Decide, Prepare
from raftcache.cluster.txn.coordinator import TXN_BYTES

Change = Mapping[bytes, Entry | None]
"""Keys -> their new entries; ``None``: removed."""


@dataclass(slots=True)
class _Transaction:
    votes: set[tuple[int, bytes]] = field(default_factory=set)
    """Group and id of each yes."""
    committed: set[tuple[int, bytes]] = field(default_factory=set)
    """Those that were carried out."""
    change: dict[bytes, Entry | None] = field(default_factory=dict)
    unanimous: bool = False
    aborted: bool = False


class Commits:
    """Hears of each operation in the logs, once."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._transactions: dict[bytes, _Transaction] = {}
        self.listeners: list[Callable[[Change], None]] = []
        """Called with each change that an operation makes; not with expiry or eviction."""

    def on_operation(self, group: int, op: Any, change: Change | None) -> None:
        """``op`` was applied. For a ``Prepare`` the ``change`` is the one that it has voted for;
        ``None``: it has voted no."""
        if type(op) is Prepare:
            if change is not None:
                self._on_yes(group, op, change)
        elif type(op) is Decide:
            self._on_decision(group, op)
        elif change:
            self._tell(change)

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
            self._tell(transaction.change)

    def _on_decision(self, group: int, op: Decide) -> None:
        transaction = self._transaction(op.txn)
        if op.commit and not transaction.unanimous:
            self._report(group, op.txn, "is committed, although not all groups have voted yes")
        if op.commit:
            transaction.committed.add((group, op.txn))
        # Who asks when all have committed and forgotten it hears no yes, and aborts in vain.
        transaction.aborted |= (group, op.txn) not in transaction.committed
        self._check(group, op.txn, transaction)

    def _check(self, group: int, vote_id: bytes, transaction: _Transaction) -> None:
        if transaction.unanimous and transaction.aborted:
            self._report(group, vote_id, "is aborted, although all groups vote yes")

    def _report(self, group: int, vote_id: bytes, what: str) -> None:
        details = f"group {group}: {vote_id.hex()} {what}"
        self._scheduler.violation("a transaction is decided wrongly", details)

    def _tell(self, change: Change) -> None:
        for listener in self.listeners:
            listener(change)
