"""Dispatch scheduling for batches: log entries, ReadIndex rounds and forwarded requests.

A round trip costs nearly the same for 1 request as for 50, so a batch waits for more requests when
the added latency is small:

- After responses are sent, new batches *linger*: they wait for a few event-loop iterations
  (``Linger``; compare Kafka's ``linger.ms``), because the clients that received those responses
  will soon send new requests. Otherwise the first request would be dispatched alone, and the
  clients would split into two cohorts that always wait for each other. Batches do not linger if the
  responses went to a single client.
- A small batch waits while a batch of any group has been in flight for less than 1 ms. With round
  trips that short, fewer and larger batches are faster.

A group calls ``InFlight.may_dispatch``. If that returns False, a callback notifies the group when
to retry. All groups on a node share one scheduler (``DispatchWindow``) for writes and one for
reads. Their batches are therefore dispatched in the same event-loop iteration (tick) and share
network frames, which reduces wakeups of the receiving process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftcache.raft.thrifty import PeerRanking
from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime

LINGER_TICKS: Final = 6
"""Number of event-loop iterations for which new batches are delayed after responses are sent.

The delay lets a batch collect the next requests of the clients that received the responses. An idle
iteration takes about 20 us, and a request needs 3 iterations to get from its socket to the router.

Measured on loopback with 50 clients and 3 nodes on 2 cores: 17-32% more writes and 3-17% more
reads, with 10-25% less CPU time per request; 6-14% more writes through followers. A value of 12
performs equally well; 2-4 makes reads slower.
"""
SMALL_BATCH_WAIT_S: Final = 0.001
"""Maximum time for which an in-flight batch delays new small batches, counted from its dispatch.

On loopback with 50 clients, this delay reduced the CPU time per read by 9%.
"""
LARGE_OPERATIONS: Final = 64
"""Minimum number of operations in a large batch.

Unlike a small batch, a large one is not delayed by ``SMALL_BATCH_WAIT_S``.
"""
MAX_RANKINGS: Final = 256
"""Maximum number of cached rankings of peers by reply latency (``PeerRanking``).

There is one ranking per set of replicas. The oldest ranking is evicted first.
"""


class BatchLimits(NamedTuple):
    """Per-group limits on the number of batches in flight."""

    in_flight: int = 2
    small_in_flight: int = 2
    """A batch with few operations is sent only while fewer than this many batches are in flight.

    The limit applies to batches with fewer than ``LARGE_OPERATIONS`` operations. Larger batches use
    the limit ``in_flight``.
    """


class Linger:
    """Timer that delays new batches so that they can collect more requests.

    The delay lasts ``LINGER_TICKS`` event-loop iterations, after which ``resume`` is called.
    """

    def __init__(self, runtime: Runtime, resume: Callable[[], None]) -> None:
        self._runtime = runtime
        self._resume = resume
        self._ticks_left = 0
        self._next: Callable[[], None] = self._end_tick  # avoids creating a bound method per tick

    @property
    def active(self) -> bool:
        """Whether new batches are currently being delayed to collect more requests."""
        return self._ticks_left > 0

    def begin(self) -> None:
        """Start the delay during which new batches collect requests, unless it is already running.

        Call this when responses are sent, because their clients are likely to send new requests
        soon.
        """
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
    """Scheduler that decides when the groups on a node may send their write or read batches.

    All batches that are sent in the same event-loop iteration share network frames.
    """

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._rankings: dict[tuple[str, ...], PeerRanking] = {}
        self._linger = Linger(runtime, self._wake)
        self._waiting: dict[Callable[[], None], None] = {}
        """One-shot callbacks registered by ``wait``, invoked when ``may_dispatch`` should be
        retried.
        """
        self.number = 0
        """Sequence number of the last event-loop iteration that dispatched a batch.

        Batches that are dispatched in the same iteration share a number. ``end`` uses the number to
        determine whether a completed batch is counted in ``_outstanding``.
        """
        self._dispatched_at = -1e18
        self._outstanding = 0
        """Number of in-flight batches among those dispatched in event-loop iteration ``number``,
        the last iteration that dispatched any.
        """
        self._open = False
        """Whether a batch has been dispatched in the current event-loop iteration.

        If so, further batches need not wait, because they travel in the same network frames as that
        batch.
        """
        self._timer_armed = False

    def ranking_for(self, nodes: Sequence[str]) -> PeerRanking:
        """Return the ranking of ``nodes`` by reply latency.

        ``nodes`` are the other replicas of a group. Groups with the same replicas share a ranking.
        """
        if len(self._rankings) >= MAX_RANKINGS:
            del self._rankings[next(iter(self._rankings))]
        return self._rankings.setdefault(tuple(sorted(nodes)), PeerRanking(nodes))

    def may_dispatch(self, *, large: bool) -> bool:
        """Return whether a batch may be dispatched now, or should wait for more requests.

        Args:
            large: Whether the batch has at least ``LARGE_OPERATIONS`` operations.
        """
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
        """Count a batch as in flight. Call this when the batch is sent."""
        if not self._open:
            self._open = True
            self.number += 1
            self._outstanding = 0
            self._dispatched_at = self._runtime.now()
            self._runtime.call_soon(self._close)
        self._outstanding += 1

    def _close(self) -> None:
        self._open = False

    def end(self, number: int, *, single: bool) -> None:
        """Record the completion of a batch, just before its responses are sent.

        New batches are then delayed briefly, to collect the next requests of the same clients.

        Args:
            number: Value of ``self.number`` just after the batch was dispatched.
            single: Whether the batch served only one client. The delay is then omitted, unless
                another batch is already waiting.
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
        for_each(waiting, _call)


def _call(function: Callable[[], None]) -> None:
    function()


class InFlight:
    """Limiter for the number of write batches or read batches that one group has in flight.

    If ``may_dispatch`` returns False, the ``resume`` callback is called when the group should try
    again.
    """

    def __init__(
        self, window: DispatchWindow, resume: Callable[[], None], limits: BatchLimits
    ) -> None:
        self._window = window
        self._resume = resume
        self._limits = limits
        self._dispatch_ticks: deque[int] = deque()
        """The event-loop iteration (``DispatchWindow.number``) in which each in-flight batch was
        dispatched, oldest first.
        """

    @property
    def in_flight(self) -> int:
        """Number of batches in flight."""
        return len(self._dispatch_ticks)

    def may_dispatch(self, operations: int = 1, *, alone: bool = False) -> bool:
        """Return whether a batch with this many ``operations`` may be sent now.

        If not, the caller is notified by a callback when it should retry.

        Args:
            alone: Whether the batch must wait until no other batch is in flight.
        """
        large = operations >= LARGE_OPERATIONS or buggify("small batch dispatched as large")
        limit = self._limits.in_flight if large else self._limits.small_in_flight
        if len(self._dispatch_ticks) < (1 if alone else limit) and self._window.may_dispatch(
            large=large
        ):
            return True
        self._window.wait(self._resume)
        return False

    def dispatch(self) -> None:
        """Record the dispatch of a batch."""
        self._window.dispatch()
        self._dispatch_ticks.append(self._window.number)

    def end(self, *, single: bool = False) -> None:
        """Record that the oldest in-flight batch has completed or failed.

        Args:
            single: Whether the batch contained only one operation. If so, the next batch is
                normally not delayed to collect more requests.
        """
        self._window.end(self._dispatch_ticks.popleft(), single=single)


class Batching:
    """A node's schedulers for write batches and read batches, shared by all its groups."""

    def __init__(self, runtime: Runtime) -> None:
        self.writes = DispatchWindow(runtime)
        """Scheduler for proposing log entries."""
        self.reads = DispatchWindow(runtime)
        """Scheduler for the leader's ReadIndex rounds and for followers' ReadIndex requests."""
