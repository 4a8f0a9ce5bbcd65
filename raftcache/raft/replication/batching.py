"""Dispatch scheduling for the batches that become log entries.

A round trip costs nearly the same for 1 request as for 50, so a batch waits for more requests when
the added latency is small:

- After responses are sent, new batches *linger*: they wait for a few event-loop iterations
  (``Linger``; compare Kafka's ``linger.ms``), because the clients that received those responses
  will soon send new requests. Otherwise the first request would be dispatched alone, and the
  clients would split into two cohorts that always wait for each other. Batches do not linger if the
  responses went to a single client.
- A small batch waits while a batch of any group has been in flight for less than 1 ms. With round
  trips that short, fewer and larger batches are faster.

Across a slow link (see ``link_delay``), waiting for an entry in flight would add half a round trip.
Entries are then *pipelined*: a group may exceed its limit by one more per ``PIPELINE_INTERVAL_S``.

A group calls ``InFlight.may_dispatch``. If that returns False, a callback notifies the group when
to retry. All groups on a node share one scheduler (``DispatchWindow``). Their batches are therefore
dispatched in the same event-loop iteration (tick) and share network frames, which reduces wakeups
of the receiving process.
"""

import operator
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftcache.raft.replication.thrifty import PeerRanking
from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime

LINGER_TICKS: Final = 6
"""Ticks for which new batches linger.

An idle tick takes about 20 us, and a request needs 3 to get from its socket to the router. With 50
clients on loopback, lingering gives 17-32% more writes. A value of 12 performs equally well.
"""
SMALL_BATCH_WAIT_S: Final = 0.001
"""How long an in-flight batch may delay small ones."""
LARGE_OPERATIONS: Final = 64
"""A batch with at least this many operations is not delayed by ``SMALL_BATCH_WAIT_S``."""
PIPELINE_INTERVAL_S: Final = 0.003
MAX_PIPELINED: Final = 32
"""Entries in flight at which a group stops pipelining."""
MAX_RANKINGS: Final = 256


class Linger:
    """Timer that calls ``resume`` after ``LINGER_TICKS`` ticks."""

    def __init__(self, runtime: Runtime, resume: Callable[[], None]) -> None:
        self._runtime = runtime
        self._resume = resume
        self._ticks_left = 0
        self._next: Callable[[], None] = self._end_tick  # avoids creating a bound method per tick

    @property
    def active(self) -> bool:
        return self._ticks_left > 0

    def begin(self) -> None:
        """Start the timer unless it is running. Call this when responses are sent."""
        if not self._ticks_left:
            self._ticks_left = LINGER_TICKS
            self._runtime.call_soon(self._next)

    def _end_tick(self) -> None:
        self._ticks_left -= 1
        if self._ticks_left:
            self._runtime.call_soon(self._next)
        else:
            self._resume()


class DispatchWindow:
    """Scheduler for the write batches of all groups on a node.

    Without it, a write takes 1.1 to 1.2 times the server CPU with 48 clients.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._rankings: dict[tuple[frozenset[str], bool], PeerRanking] = {}
        self._linger = Linger(runtime, self._wake)
        self._waiting: dict[Callable[[], None], None] = {}
        self.number = 0
        """Sequence number of the last tick that dispatched a batch."""
        self._dispatched_at = -1e18
        self._outstanding = 0
        """Number of batches from tick ``number`` that are still in flight."""
        self._open = False
        """Whether this tick has dispatched a batch. Further batches can share its frames."""
        self._timer_armed = False
        self.paced: set[InFlight] = set()
        """The groups with slow links that have dispatched in this ``PIPELINE_INTERVAL_S``."""

    def ranking_for(self, nodes: Sequence[str], *, reads: bool = False) -> PeerRanking:
        """Return the shared ranking of ``nodes``. Reads have their own, as they need no disk."""
        if len(self._rankings) >= MAX_RANKINGS:
            del self._rankings[next(iter(self._rankings))]
        return self._rankings.setdefault((frozenset(nodes), reads), PeerRanking(nodes))

    def may_dispatch(self, *, large: bool) -> bool:
        """Return whether a batch may be sent now instead of waiting for more requests."""
        if self._open:
            return True
        if self._linger.active:
            return False
        remaining_s = self._dispatched_at + SMALL_BATCH_WAIT_S - self._runtime.now()
        if large or not self._outstanding or remaining_s <= 0:
            return True
        if not self._timer_armed:
            self._timer_armed = True
            self._runtime.call_later(remaining_s, self._on_timeout, self.number)
        return False

    def wait(self, resume: Callable[[], None]) -> None:
        """Register a one-shot callback for when ``may_dispatch`` should be retried."""
        self._waiting[resume] = None

    def dispatch(self) -> None:
        """Count a batch as in flight."""
        if not self._open:
            self._open = True
            self.number += 1
            self._outstanding = 0
            self._dispatched_at = self._runtime.now()
            self._runtime.call_soon(self._close)
        self._outstanding += 1

    def _close(self) -> None:
        self._open = False

    def pace(self, group: InFlight) -> None:
        """Add ``group`` to ``paced``. All groups share the interval, and thus their frames."""
        if not self.paced:
            self._runtime.call_later(PIPELINE_INTERVAL_S, self._end_interval)
        self.paced.add(group)

    def _end_interval(self) -> None:
        self.paced.clear()
        self._wake()

    def end(self, number: int, *, single: bool) -> None:
        """Complete a batch from tick ``number``, just before its responses are sent.

        ``single`` means that the batch served only one client.
        """
        if number == self.number and self._outstanding:
            self._outstanding -= 1
        if not single or self._waiting:
            self._linger.begin()

    def _on_timeout(self, number: int) -> None:
        self._timer_armed = False
        if number == self.number:
            self._outstanding = 0  # the timer may fire slightly early
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for_each(waiting, operator.call)


class InFlight:
    """Limiter for a group's batches in flight: ``limit`` for a large batch, and 1 otherwise."""

    def __init__(self, window: DispatchWindow, resume: Callable[[], None], limit: int) -> None:
        self._window = window
        self._resume = resume
        self._limit = limit
        self._dispatch_ticks: deque[int] = deque()
        """``DispatchWindow.number`` of each in-flight batch, oldest first."""

    @property
    def in_flight(self) -> int:
        return len(self._dispatch_ticks)

    def may_dispatch(
        self, operations: int = 1, *, alone: bool = False, pipelined: bool = False
    ) -> bool:
        """Return whether a batch may be sent now. If not, ``resume`` is called later.

        With ``alone``, the batch waits until no other is in flight.
        """
        large = operations >= LARGE_OPERATIONS or buggify("small batch dispatched as large")
        limit = self._limit if large else 1
        if pipelined and self not in self._window.paced:
            limit = max(limit, MAX_PIPELINED)
        if len(self._dispatch_ticks) < (1 if alone else limit) and self._window.may_dispatch(
            large=large
        ):
            return True
        self._window.wait(self._resume)
        return False

    def dispatch(self, *, pipelined: bool = False) -> None:
        if pipelined:
            self._window.pace(self)
        self._window.dispatch()
        self._dispatch_ticks.append(self._window.number)

    def end(self, *, single: bool = False) -> None:
        """Complete the oldest batch. ``single`` means that it had only one operation."""
        self._window.end(self._dispatch_ticks.popleft(), single=single)
