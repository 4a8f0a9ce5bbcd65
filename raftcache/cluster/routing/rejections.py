"""Attribution and counting of the writes that groups reject for lack of memory.

A rejection can pass through several routers, and a transaction can be rejected by several groups or
in several attempts. Only a client's final result is counted, and its ``number`` is then set to 1.
Each rejected command or transaction is therefore counted by exactly one node.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from raftcache.cache.memory_errors import MEMORY_ERRORS, rejecting_group, with_group
from raftcache.cache.ops import Result, TwoPhaseCommit
from raftcache.cluster.batches import Batch, FinishCallback
from raftcache.cluster.messages import BatchKind
from raftcache.runtime.counters import GroupMetrics


class MemoryRejections:
    """The recorder of a node's ``GroupMetrics.rejected_writes``.

    Args:
        metrics: The counters of every group, by group.
    """

    def __init__(self, metrics: Mapping[int, GroupMetrics]) -> None:
        self._metrics = metrics

    def record_batch(self, batch: Batch, results: Sequence[Result]) -> list[Result]:
        """Return the ``results`` of ``batch`` with its memory errors attributed and counted.

        The votes of a two-phase commit are not counted, because they are not final.
        """
        if isinstance(batch.ops[0], TwoPhaseCommit):
            return [with_group(x, batch.group) if x.status in MEMORY_ERRORS else x for x in results]
        group = None if batch.kind is BatchKind.SEQUENCE else batch.group
        return [self.record(result, group) for result in results]

    def record(self, result: Result, group: int | None = None) -> Result:
        """Count a client's final ``result`` if it is a new memory error, and return the result to
        deliver.

        Args:
            group: The group that produced the result, unless the result already names it.
        """
        if result.status not in MEMORY_ERRORS or result.number:
            return result
        if group is not None:
            result = with_group(result, group)
        if (group := rejecting_group(result)) is not None:
            self._metrics[group].rejected_writes += 1
        return replace(result, number=1)

    def deliver(self, finish: FinishCallback, results: Sequence[Result]) -> None:
        """Record the result of a transaction that this node has coordinated, and pass it to
        ``finish``.
        """
        finish((self.record(results[0]),))
