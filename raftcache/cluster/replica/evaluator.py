"""A replica's interface to the evaluation of Redis commands and scripts.

Such operations are never logged. The leader evaluates them and logs their ``Effects``.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, Final

from raftcache.cache.command_batch import Results
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import Batch
from raftcache.raft.log.proposals import ProposalOutcome

BUSY_S: Final = 0.25
"""Time on one command after which the leader counts as busy, which extends request timeouts."""


class Evaluator:
    """The queue of batches that a group's leader has to evaluate.

    The replica calls ``start`` when no log entry is in flight, and proposes the batches that
    ``finish`` returns once the evaluation is no longer ``suspended``.

    This base class rejects every batch as ``INVALID``. ``compat`` installs a subclass.
    """

    def __init__(self) -> None:
        self.active = False
        """Whether there is work: operations to evaluate, or effects that have yet to be proposed.
        """
        self.blocked: list[Any] = []
        """The client pipelines that are waiting for a locked key."""
        self.prepares: deque[Batch] = deque()
        """Batches of ``Prepare`` operations to evaluate or stage.

        They alternate with ordinary commands, whose effects could invalidate theirs.
        """

    @property
    def idle(self) -> bool:
        """Whether ``on_timer`` has nothing to do."""
        return True

    @property
    def started(self) -> bool:
        """Whether an evaluation has been started, and ``finish`` has not been called for it yet."""
        return False

    @property
    def suspended(self) -> bool:
        """Whether an evaluation is paused. When it completes, it schedules a proposal."""
        return False

    @property
    def busy(self) -> bool:
        """Whether the current command evaluation has run for longer than ``BUSY_S`` and is still
        making progress.

        Waiting for other nodes is not progress, because the leader may be partitioned.
        """
        return False

    @property
    def operations(self) -> int:
        """Approximate number of operations that are waiting to be evaluated."""
        return 0

    def submit(self, batch: Batch) -> None:
        """Queue a batch of commands that the leader must evaluate (``BatchKind.EVALUATE``)."""
        _reject(batch)

    def claim(self, batch: Batch) -> bool:
        """Queue a write batch and return True if it cannot be logged as it is."""
        return False

    def complete_read(
        self, batch: Batch, results: Results, long_replies: Sequence[Iterator[bytes]]
    ) -> None:
        """End a read batch once ``long_replies`` have replaced the placeholders in ``results``."""
        _reject(batch)

    def start(self, clock_origin_ms: int) -> None:
        """Evaluate the operations for one log entry, or until the evaluation is suspended."""

    def finish(self) -> tuple[list[Batch], int]:
        """Return the batches that must start the next log entry, and their operation count."""
        return [], 0

    def blocked_by(self, holders: set[bytes]) -> list[Batch]:
        """Return the batches that wait for a key locked by one of the transactions ``holders``."""
        return []

    def release(self) -> None:
        """Resume the client pipelines that were waiting for keys that are now unlocked."""

    def on_timer(self) -> None:
        """End the batches that have waited too long."""

    def cancel(self, outcome: ProposalOutcome | None = None) -> None:
        """Discard an unproposed evaluation. Its batches end with ``outcome``, or are retried.

        A suspended evaluation remains ``started`` until it has unwound, at the end of the tick.
        """

    def reject(self, outcome: ProposalOutcome) -> None:
        """End all waiting batches, because this replica cannot propose their effects.

        A batch that is partly applied ends with its results so far. A batch with effects in flight
        ends when their outcome is known.
        """


def _reject(batch: Batch) -> None:
    batch.end_attempt(ProposalOutcome.APPLIED, Results([Result(Status.INVALID)] * len(batch.ops)))
