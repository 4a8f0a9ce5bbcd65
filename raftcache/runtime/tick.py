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

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each

GATHER, DISPATCH, PROPOSE, SEND, WRITE, APPLY = range(6)
"""The phases that run, in this order, at the end of an event-loop iteration:

- ``GATHER``: ``server.net.fastpath`` collects a listener's commands into batches.
- ``DISPATCH``: ``cluster.routing.router`` routes batches to replicas and other nodes.
- ``PROPOSE``: ``cluster.replica.proposer`` turns write batches into a log entry.
- ``SEND``: ``raft.transport.peers`` sends messages to other nodes.
- ``WRITE``: ``storage.wal`` writes the WAL to disk. This follows ``SEND``, because replication
  takes longer than the local write and should start first.
- ``APPLY``: ``raft.group`` applies committed entries, which sends their replies, and confirms
  leadership for pending reads.
"""

TICK_BUDGET_S: Final = 0.005
"""Time budget for processing client requests in one event-loop iteration.

Processing that has already started when the budget runs out finishes its current step, which takes
at most a few milliseconds.
"""


class Tick:
    """A node's scheduler for the work within each event-loop iteration (a *tick*).

    It runs callbacks in phase order at the end of a tick, and limits the time spent on client
    requests. Each ``Runtime`` creates one instance from its own monotonic clock and scheduling
    functions.
    """

    def __init__(
        self,
        now: Callable[[], float],
        call_soon: Callable[[Callable[[], None]], object],
        future: Callable[[], asyncio.Future[Any]],
    ) -> None:
        self._now, self._call_soon, self._future = now, call_soon, future
        self._deadline: float | None = None
        """Monotonic time at which this event-loop iteration's time budget for client requests runs
        out.

        Remaining requests then wait for a later iteration. None until the iteration starts to use
        the budget.
        """
        self._waiting: deque[Callable[[], object]] = deque()
        self._long: deque[Callable[[], object]] = deque()
        self._long_first = False
        self._steps: dict[Callable[[], object], int] = {}
        """The callbacks to run at the end of this event-loop iteration, mapped to their phase
        numbers.

        Lower phases run first.
        """

    def schedule(self, phase: int, step: Callable[[], object]) -> None:
        """Call ``step`` in ``phase`` at the end of this event-loop iteration.

        A callback that is scheduled several times in one iteration runs only once.
        """
        if not self._steps:
            self._call_soon(self._end)
        self._steps[step] = phase

    def _end(self) -> None:
        steps, self._steps = self._steps, {}
        for_each(sorted(steps, key=steps.__getitem__) if len(steps) > 1 else steps, _call)

    @property
    def exhausted(self) -> bool:
        """Whether this event-loop iteration has used up its time budget for client requests.

        If so, processing that can wait should be postponed with ``defer``.
        """
        now = self._now()
        return now > (self._begin(now) if self._deadline is None else self._deadline)

    def _begin(self, now: float) -> float:
        """Start this event-loop iteration's time budget for client requests, and return its
        deadline on the monotonic clock.
        """
        self._deadline = deadline = (
            -math.inf if buggify("tick budget exhausted") else now + TICK_BUDGET_S
        )
        self._call_soon(self._next)
        return deadline

    def defer(self, work: Callable[[], object], *, long: bool = False) -> None:
        """Run ``work`` in a later event-loop iteration.

        ``work`` must make some progress even if the iteration's time budget for client requests is
        exhausted. It must then defer any remainder again.

        Args:
            long: Whether the work uses up the whole time budget whenever it runs. Long and short
                work are kept in separate queues, which take turns running first. Short work
                therefore does not wait behind all long work.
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
        """Suspend the calling coroutine until a later event-loop iteration, so that other work can
        run.

        Args:
            cost_s: Estimated time for which the coroutine runs once it is resumed. This is deducted
                from the time budget in advance. By default, the time is unknown, and only one
                coroutine is resumed per iteration.
        """
        resumed: asyncio.Future[None] = self._future()

        def resume() -> None:
            if not resumed.done():
                resumed.set_result(None)
                assert self._deadline is not None
                self._deadline -= cost_s

        self.defer(resume)
        await resumed

    def _next(self) -> None:
        """Reset the time budget for a new event-loop iteration, and run deferred work until the
        budget is exhausted.
        """
        self._deadline = None
        self._long_first = not self._long_first
        queues = (self._waiting, self._long)
        for queue in queues[::-1] if self._long_first else queues:
            while queue and not self.exhausted:
                queue.popleft()()


def _call(step: Callable[[], object]) -> None:
    step()
