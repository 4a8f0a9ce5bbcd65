"""Sharing of one forwarded batch among the fast path's reads of several ticks.

A tick's reads are divided among the groups, so a large cluster would forward them almost one by
one. While a group's latest batch is unanswered, later reads therefore gather in the next one. They
never join a batch that was sent, which may have been confirmed before they began.
"""

from collections.abc import Callable
from typing import Final

from raftcache.cache.command_batch import CommandBatch
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.lock_table import LARGE_BATCH_OPERATIONS
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Cancellable, Runtime

MAX_WAIT_S: Final = 0.001
"""Limits the wait for a batch that a locked key, a large reply or a slow node delays."""

_Key = tuple[int, BatchKind]


class ReadWindow:
    """Scheduler for the reads of remote groups, with one waiting batch per group and kind."""

    def __init__(self, runtime: Runtime, dispatch: Callable[[Batch], None]) -> None:
        self._runtime = runtime
        self._dispatch = dispatch
        self.unanswered: dict[_Key, Batch] = {}
        """The latest dispatched batch, until it ends."""
        self._waiting: dict[_Key, tuple[Batch, Cancellable]] = {}

    def merge(self, batch: Batch) -> bool:
        """Add the only request of ``batch`` to the waiting batch, or return False."""
        if (entry := self._waiting.get((batch.group, batch.kind))) is None:
            return False
        waiting = entry[0]
        request, indexes, _ = batch.parts[0]
        if (
            len(waiting.ops) + len(indexes) >= LARGE_BATCH_OPERATIONS  # one lock would delay all
            or waiting.arc != batch.arc
            or waiting.max_staleness_s != batch.max_staleness_s
            or not waiting.can_accept(request.context, batch.size)
        ):
            return False
        mark("forwarded reads share a batch")
        waiting.add(request, indexes, batch.ops, batch.size)
        return True

    def submit(self, batch: Batch) -> None:
        """Dispatch ``batch`` now, or when its predecessor has ended or ``MAX_WAIT_S`` is over."""
        key = batch.group, batch.kind
        if key in self._waiting:
            self._release(key)
        if key in self.unanswered and len(batch.ops) < LARGE_BATCH_OPERATIONS:
            # ``merge`` appends operations, and the caller may still use its own.
            batch.ops = CommandBatch(batch.ops)
            request, indexes, _ = batch.parts[0]
            batch.parts[0] = request, indexes, slice(len(indexes))
            self._waiting[key] = batch, self._runtime.call_later(MAX_WAIT_S, self._release, key)
        else:
            self.unanswered[key] = batch
            self._dispatch(batch)

    def on_end(self, batch: Batch) -> None:
        if self.unanswered.get(key := (batch.group, batch.kind)) is batch:
            self._release(key)

    def _release(self, key: _Key) -> None:
        del self.unanswered[key]
        if key in self._waiting:
            batch, timer = self._waiting.pop(key)
            timer.cancel()
            if not batch.finished:
                self.submit(batch)
