"""Attribution and counting of the writes that groups reject for lack of memory.

A rejection can pass through several routers, and a transaction can be rejected by several groups or
in several attempts. Only a client's final result is counted. It is then marked with
``Cause.COUNTED``. Each rejected command or transaction is therefore counted by exactly one node.

A state machine returns ``TOO_LARGE`` for a write that exceeds the group's present budget. If the
write would fit once the other groups are empty, the client receives ``OUT_OF_MEMORY`` instead.
"""

from collections.abc import Callable, Mapping, Sequence

from msgspec.structs import replace

from raftcache.cache.memory_errors import (
    MEMORY_ERRORS,
    as_out_of_memory,
    rejecting_group,
    with_group,
)
from raftcache.cache.ops import Cause, Idempotent, Op, Result, Set, Status, TwoPhaseCommit
from raftcache.cluster.batches import Batch, FinishCallback
from raftcache.cluster.messages import BatchKind
from raftcache.runtime.counters import GroupMetrics


def _needed_bytes(op: Op | None) -> int | None:
    """Return the size of the key and value of ``op``, or None if it depends on the stored data."""
    write = op.op if isinstance(op, Idempotent) else op
    return len(write.key) + len(write.value) if isinstance(write, Set) else None


class MemoryRejections:
    """A node's counter of ``GroupMetrics.rejected_writes``."""

    def __init__(
        self, metrics: Mapping[int, GroupMetrics], would_fit: Callable[[int, int | None], bool]
    ) -> None:
        self._metrics = metrics
        self._would_fit = would_fit
        """See ``Budgets.would_fit``."""

    def record_batch(self, batch: Batch, results: Sequence[Result]) -> list[Result]:
        """Name the group in each memory error, and count the errors.

        Two-phase commit votes are not counted, because they are not final.
        """
        if isinstance(batch.ops[0], TwoPhaseCommit):
            return [with_group(x, batch.group) if x.status in MEMORY_ERRORS else x for x in results]
        group = None if batch.kind is BatchKind.SEQUENCE else batch.group
        return [self.record(x, group, op) for x, op in zip(results, batch.ops, strict=True)]

    def record(self, result: Result, group: int | None = None, op: Op | None = None) -> Result:
        """Count an uncounted memory error, and return the result for the client.

        ``group`` is needed unless the result already names it.
        """
        if result.status not in MEMORY_ERRORS or result.number == Cause.COUNTED:
            return result
        if group is not None:
            result = with_group(result, group)
        if (group := rejecting_group(result)) is not None:
            self._metrics[group].rejected_writes += 1
            if result.status is Status.TOO_LARGE and self._would_fit(group, _needed_bytes(op)):
                result = as_out_of_memory(result)
        return replace(result, number=Cause.COUNTED)

    def deliver(self, finish: FinishCallback, results: Sequence[Result]) -> None:
        """Record a coordinated transaction's result, and pass it to ``finish``."""
        result = self.record(results[0])
        finish(results if result is results[0] else (result,))
