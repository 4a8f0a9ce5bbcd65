"""Scheduling within one event-loop iteration (a *tick*): ordered phases at its end, and a time
budget for client requests.

Input that arrives during a tick is processed together at the end of the tick. Requests from many
clients thus share a log entry, messages share a frame, and all groups share one disk write.
Callbacks are registered with ``schedule`` and run in phase order. A callback that is scheduled by
another such callback runs at the end of the next tick, since more input may arrive in the meantime.
A write therefore takes several ticks: ``GATHER`` on the C fast path or ``DISPATCH`` otherwise, then
``PROPOSE``, then ``SEND`` and ``WRITE``, and ``APPLY`` once a majority has acknowledged it.

A time limit per client would not be enough: 100 clients that take 5 ms each would stall the node
for 500 ms, including its Raft traffic. All client requests therefore share one time budget per
tick. Once the budget is exhausted, the remaining work continues in later ticks, in FIFO order.
"""

import asyncio
import math
import operator
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each

RESUME, GATHER, DISPATCH, PROPOSE, CONFIRM, SEND, WRITE, APPLY = range(8)
"""The phases that run, in this order, at the end of an event-loop iteration:

- ``RESUME``: ``cache.engine.fiber`` continues the fibers that were woken or canceled.
- ``GATHER``: ``server.net.fastpath`` collects a listener's commands into batches.
- ``DISPATCH``: ``cluster.routing.router`` routes batches to replicas and other nodes.
- ``PROPOSE``: ``cluster.replica.proposer`` turns write batches into a log entry.
- ``CONFIRM``: ``raft.reads.rounds`` starts a ReadIndex round.
- ``SEND``: ``raft.transport.peers`` sends messages to other nodes.
- ``WRITE``: ``storage.wal`` writes the WAL to disk. This follows ``SEND``, because replication
  takes longer than the local write and should start first.
- ``APPLY``: ``raft.group`` applies committed entries, which sends their replies, and completes the
  reads that have waited for them.
"""

TICK_BUDGET_S: Final = 0.005
"""Time for client requests per tick. A step in progress may exceed it by a few milliseconds."""


class _Thread(threading.local):
    tick: Tick | None = None


_thread: Final = _Thread()


def current_tick() -> Tick | None:
    """Return the ``Tick`` whose scheduled or deferred callback this thread is running, if any."""
    return _thread.tick


class Tick:
    """A node's scheduler for the work within each tick.

    Its callbacks must only ever run from ``call_soon`` (see ``cache.engine.fiber``).
    """

    def __init__(
        self,
        now: Callable[[], float],
        call_soon: Callable[[Callable[[], None]], object],
        future: Callable[[], asyncio.Future[Any]],
    ) -> None:
        self._now = now
        self._call_soon = call_soon
        self._future = future
        self._deadline: float | None = None
        """End of this tick's budget, or None until the tick starts to use it."""
        self._waiting: deque[Callable[[], object]] = deque()
        self._long: deque[Callable[[], object]] = deque()
        self._long_first = False
        self._steps: dict[Callable[[], object], int] = {}
        """The callbacks for the end of this tick, with their phases."""

    def schedule(self, phase: int, step: Callable[[], object]) -> None:
        """Call ``step`` once in ``phase`` at the end of this tick, even if scheduled again."""
        if not self._steps:
            self._call_soon(self._end)
        self._steps[step] = phase

    def _end(self) -> None:
        steps, self._steps = self._steps, {}
        ordered = sorted(steps, key=steps.__getitem__) if len(steps) > 1 else steps
        _thread.tick = self
        try:
            for_each(ordered, operator.call)
        finally:
            _thread.tick = None

    @property
    def exhausted(self) -> bool:
        """Whether this tick's budget is used up, so that work should be deferred."""
        now = self._now()
        return now > (self._begin(now) if self._deadline is None else self._deadline)

    def spend(self, cost_s: float) -> None:
        """Charge this tick's budget for work that a task will do without checking it."""
        begun = self._begin(self._now()) if self._deadline is None else self._deadline
        self._deadline = begun - cost_s

    def _begin(self, now: float) -> float:
        """Start this tick's budget and return its deadline."""
        self._deadline = deadline = (
            -math.inf if buggify("tick budget exhausted") else now + TICK_BUDGET_S
        )
        self._call_soon(self._next)
        return deadline

    def defer(self, work: Callable[[], object], *, long: bool = False) -> None:
        """Run ``work`` in a later tick. It must make progress even if the budget is used up.

        ``long`` work uses a whole budget. It has its own queue, so that short work can overtake it.
        """
        (self._long if long else self._waiting).append(work)
        if self._deadline is None:
            self._begin(self._now())

    def release(self, items: Sequence[object], step: int = 4096) -> None:
        """Free ``items`` gradually, ``step`` at a time, over the following event-loop iterations.

        Freeing a million objects at once takes up to 300 ms. The caller must drop its own
        references in the current iteration.
        """
        if len(items) > step:
            self.defer(partial(self._release_some, [*items], step), long=True)

    def _release_some(self, items: list[object], step: int) -> None:
        del items[-step:]
        if items:
            self.defer(partial(self._release_some, items, step), long=True)

    async def pause(self, cost_s: float = math.inf) -> None:
        """Suspend the calling coroutine until a later tick.

        ``cost_s`` is charged to that tick's budget in advance. The default uses up the budget.
        """
        resumed: asyncio.Future[None] = self._future()

        def resume() -> None:
            if not resumed.done():
                resumed.set_result(None)
                self.spend(cost_s)

        self.defer(resume)
        await resumed

    def _next(self) -> None:
        """Reset the budget, and run deferred work until it is exhausted."""
        self._deadline = None
        self._long_first = not self._long_first
        queues = (self._waiting, self._long)
        for queue in queues[::-1] if self._long_first else queues:
            while queue and not self.exhausted:
                _thread.tick = self
                try:
                    queue.popleft()()
                finally:
                    _thread.tick = None
