"""Pending proposals and their outcomes.

A proposal is not applied if it never entered a log, or if a different entry was committed at its
index. Its outcome is unknown if a snapshot covers its index.
"""

from __future__ import annotations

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
    """Not applied, because the leader is working on a large command (see ``can_be_declined``)."""


ProposalCallback = Callable[[ProposalOutcome, Any], None]


@dataclass(slots=True)
class Proposal:
    """A proposal that is in the log but has not been applied yet.

    PySyncObj calls it with the result.

    Attributes:
        decoded: The command before encoding, which is passed to the local state machine.
        done: Callback for the outcome.
    """

    decoded: Any
    done: ProposalCallback

    def __call__(self, executed: tuple[ProposalOutcome, Any], discarded: int) -> None:
        """Complete the proposal after PySyncObj has applied the entry at its log index.

        Args:
            executed: The outcome and result of executing the entry.
            discarded: Nonzero if an entry from another term was committed at the proposal's index.
                ``executed`` is then meaningless.
        """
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
        """Return the decoded command of the entry with ``index`` and ``term``, or None if this node
        has no proposal for that entry.
        """
        for proposed_term, proposal in self.get(index, ()):
            if proposed_term == term:
                return proposal.decoded
        return None

    def complete_overwritten(self, term: int) -> None:
        """Report the pending proposals from terms before ``term`` as not applied.

        Call after an entry from ``term`` has been committed. All pending proposals come after that
        entry, and terms never decrease within a log, so those with an earlier term can never
        commit.
        """
        overwritten = [index for index, pending in self.items() if pending[-1][0] < term]
        self._complete(overwritten, ProposalOutcome.NOT_APPLIED)

    def complete_compacted(self, index: int, term: int) -> None:
        """Report an unknown outcome for the proposals that an installed snapshot covers.

        The snapshot does not show which entries were committed at their indexes.

        Args:
            index: Index of the snapshot's last entry.
            term: Term of that entry. Remaining proposals from earlier terms are reported as not
                applied.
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
