"""``Turn``: one turn of the event loop: what is done at its end, in which order, and what clients
may take of it, all ports and clients together.

What comes in one turn is handled together at its end, so that requests of many clients share a log
entry, messages share a frame, and all groups one write to disk. Each such step is asked for by
``at``, and done in the order of the phases below. What a step asks for is done at the end of the
next turn, since more may have come until then. So a write takes several turns: ``GATHER`` if C has
taken the command, else ``DISPATCH``; then ``PROPOSE``, then ``SEND`` and ``WRITE``, and ``APPLY``
once a majority has answered.

A limit for each client adds up: a hundred clients that take 5 ms each keep everybody waiting for
half a second, replicas and peers included. So whoever works for clients looks at one clock. When
the time is over, the rest goes on in the next turns, in the order in which it came.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each

GATHER, DISPATCH, PROPOSE, SEND, WRITE, APPLY = range(6)
"""The phases at the end of a turn:

- ``GATHER``: a port's commands become batches (``server.net.fastpath``).
- ``DISPATCH``: batches go to replicas and other nodes (``cluster.routing.router``).
- ``PROPOSE``: batches of writes become a log entry (``cluster.replica.replica``).
- ``SEND``: messages leave for other nodes (``raft.transport.peers``).
- ``WRITE``: the log is written to disk (``storage.wal``). This comes after ``SEND``, since other
  nodes take longer.
- ``APPLY``: what is committed is applied and answered, and reads are confirmed (``raft.group``)."""

TURN_S: Final = 0.005
"""Who has begun ends its piece of work, which takes no more than some milliseconds either."""


class Turn:
    """The present turn of a node's event loop. Made by its ``Runtime``, whose effects these are."""

    def __init__(
        self,
        now: Callable[[], float],
        call_soon: Callable[[Callable[[], None]], object],
        future: Callable[[], asyncio.Future[Any]],
    ) -> None:
        self._now, self._call_soon, self._future = now, call_soon, future
        self._ends: float | None = None
        """``None``: nobody has asked in this turn."""
        self._waiting: deque[Callable[[], object]] = deque()
        self._long: deque[Callable[[], object]] = deque()
        self._long_first = False
        self._due: dict[Callable[[], object], int] = {}
        """The steps to be taken at the end of this turn, with their phases."""

    def at(self, phase: int, step: Callable[[], object]) -> None:
        """Call ``step`` in this ``phase`` of the end of this turn, once however often it is asked
        for."""
        if not self._due:
            self._call_soon(self._end)
        self._due[step] = phase

    def _end(self) -> None:
        due, self._due = self._due, {}
        for_each(sorted(due, key=due.__getitem__) if len(due) > 1 else due, _call)

    @property
    def over(self) -> bool:
        """Whether what can wait should wait (``later``)."""
        now = self._now()
        return now > (self._begin(now) if self._ends is None else self._ends)

    def _begin(self, now: float) -> float:
        """Somebody asks for the first time in this turn."""
        self._ends = ends = -math.inf if buggify("turn without time") else now + TURN_S
        self._call_soon(self._next)
        return ends

    def later(self, work: Callable[[], object], *, long: bool = False) -> None:
        """Call ``work`` in one of the next turns. It does some of its work whatever the clock says,
        and comes back here with the rest. ``long``: it takes whole turns, so that whoever wants
        little would wait for one of each before it. Such work has every other turn."""
        (self._long if long else self._waiting).append(work)
        if self._ends is None:
            self._begin(self._now())

    async def pause(self) -> None:
        """``later`` for a coroutine."""
        called: asyncio.Future[None] = self._future()

        def go_on() -> None:
            if not called.done():
                called.set_result(None)
                # Nobody knows for how long it runs after this: one at a time.
                self._ends = -math.inf

        self.later(go_on)
        await called

    def _next(self) -> None:
        """The next turn has begun."""
        self._ends = None
        self._long_first = not self._long_first
        queues = (self._waiting, self._long)
        for queue in queues[::-1] if self._long_first else queues:
            while queue and not self.over:
                queue.popleft()()


def _call(step: Callable[[], object]) -> None:
    step()
