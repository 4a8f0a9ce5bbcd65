"""Pending proposals and their outcomes.

A proposal is not applied if it never entered a log, or if a different entry was committed at its
index. Its outcome is unknown if a snapshot covers its index.
"""

import enum
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftcache.runtime.buggify import mark
from raftcache.runtime.callbacks import for_each


class ProposalOutcome(enum.Enum):
    """Outcome of a proposal."""

    APPLIED = 0
    NOT_APPLIED = 1
    UNKNOWN = 2
    FULL = 3
    """Not applied, because the leader or too many followers are out of disk space."""
    AT_LEADER = 4
    """This replica cannot serve the read, which must be sent to the leader."""
    TOO_LARGE = 5
    """Not applied, because the encoded operations exceed the maximum size of a peer message."""
    BUSY = 6
    """Not applied, because of a large command or a lock (``can_be_declined``, ``is_expiring``)."""
    SPLIT = 7
    """Not applied, because the group has split since the operations were planned."""


ProposalCallback = Callable[[ProposalOutcome, Any], None]


@dataclass(slots=True)
class Proposal:
    """An unapplied proposal. ``decoded`` is its command before encoding."""

    decoded: Any
    done: ProposalCallback

    def __call__(self, executed: tuple[ProposalOutcome, Any], discarded: int) -> None:
        """Called by PySyncObj. ``discarded`` means that another entry took the index."""
        if discarded:
            mark("proposal overwritten by entry of another term")
            self.done(ProposalOutcome.NOT_APPLIED, None)
        else:
            self.done(*executed)


class Proposals(defaultdict[int, list[tuple[int, Proposal]]]):
    """This node's pending proposals in one group, with their terms, by log index.

    The engine adds a proposal when it appends the entry, and removes it when it applies that index.
    The ``complete`` methods handle the cases in which the engine would call a proposal late or
    never.
    """

    def __init__(self) -> None:
        super().__init__(list)

    def decoded(self, index: int, term: int | None) -> Any:
        """Return the decoded command of an entry, or None unless it was proposed here."""
        for proposed_term, proposal in self.get(index, ()):
            if proposed_term == term:
                return proposal.decoded
        return None

    def complete_overwritten(self, term: int) -> None:
        """Report proposals from before ``term`` as not applied, once ``term`` has committed.

        They follow the committed entry, and terms never decrease in a log, so they cannot commit.
        """
        overwritten = [index for index, pending in self.items() if pending[-1][0] < term]
        self._complete(overwritten, ProposalOutcome.NOT_APPLIED)

    def complete_compacted(self, index: int, term: int) -> None:
        """Complete the proposals that a snapshot at ``index`` and ``term`` supersedes.

        Outcomes up to ``index`` are unknown, because a snapshot does not show its entries.
        """
        covered = [i for i in self if i <= index]
        if covered:
            mark("snapshot made proposal outcomes unknown")
        self._complete(covered, ProposalOutcome.UNKNOWN)
        self.complete_overwritten(term)

    def complete_all(self) -> None:
        """Complete all pending proposals with the outcome ``UNKNOWN``."""
        self._complete(list(self), ProposalOutcome.UNKNOWN)

    def _complete(self, indexes: list[int], outcome: ProposalOutcome) -> None:
        proposals = [proposal for index in indexes for _, proposal in self.pop(index)]
        for_each(proposals, lambda proposal: proposal.done(outcome, None))
