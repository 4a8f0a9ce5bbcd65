"""Decides when a batch may leave: a log entry, a round of reads, or a message to another node.

A round trip to other nodes costs nearly the same for one request as for fifty. So a batch waits for
more requests where that delays its own ones very little:

- After answers, batches linger (``Linger``; as ``linger.ms`` in Kafka). Clients that were just
  answered will soon ask again. Otherwise the first of them would leave alone, and the clients would
  fall into two halves that always wait for each other. A single client has nobody to wait for.
- A small batch waits while another batch, of any group, is in flight that left less than a
  millisecond ago. When answers come that fast, fewer and larger batches are quicker.

A group asks ``InFlight.may_leave``. If the answer is no, it is called back when it should ask
again. All groups of a node share one ``DispatchWindow`` for writes and one for reads. So their
batches leave in the same turn of the event loop and share frames, each of which wakes up another
process.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from raftcache.raft.thrifty import AskOrder
from raftcache.runtime.buggify import buggify
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.effects import Runtime

LINGER_TURNS: Final = 6
"""How long batches linger after answers, in turns of the event loop. An idle turn takes some 20 us,
and a request needs three turns from its socket to the router.

Measured on loopback with 50 clients and three nodes on two cores: 17 to 32 % more writes, 3 to 17 %
more reads, for 10 to 25 % less CPU time each; 6 to 14 % more writes through nodes that do not lead.
Twelve turns do the same; two to four make reads slower."""
SMALL_BATCH_WAIT_S: Final = 0.001
"""A small batch waits for others in flight only until this long after they left. Measured on
loopback with 50 clients: 9 % less CPU time for each read."""
LARGE_OPERATIONS: Final = 64
"""A batch with at least so many operations is large, and does not wait for more."""
MAX_ORDERS: Final = 256
"""Sets of replicas whose order a node remembers. Those of nodes that have left are forgotten."""


class BatchLimits(NamedTuple):
    """How many batches of one group may be in flight."""

    in_flight: int = 2
    small_in_flight: int = 2
    """A small batch, with fewer than ``LARGE_OPERATIONS``, may leave only while fewer than this are
    in flight."""


class Linger:
    """Holds batches back for ``LINGER_TURNS`` after answers, and then calls ``resume()``."""

    def __init__(self, runtime: Runtime, resume: Callable[[], None]) -> None:
        self._runtime = runtime
        self._resume = resume
        self._turns_to_go = 0
        self._next: Callable[[], None] = self._end_turn  # a bound method, made once

    @property
    def active(self) -> bool:
        """Whether new batches should wait."""
        return self._turns_to_go > 0

    def begin(self) -> None:
        """Clients were answered: linger, unless that has begun already."""
        if not self._turns_to_go:
            self._turns_to_go = LINGER_TURNS
            self._runtime.call_soon(self._next)

    def _end_turn(self) -> None:
        self._turns_to_go -= 1
        if self._turns_to_go:
            self._runtime.call_soon(self._next)
        else:
            self._resume()


class DispatchWindow:
    """Decides when batches of one kind (writes or reads) may leave a node, whatever their group."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._orders: dict[tuple[str, ...], AskOrder] = {}
        self._linger = Linger(runtime, self._wake)
        self._waiting: dict[Callable[[], None], None] = {}
        """Functions to call when a batch may leave again."""
        self.number = 0
        """Number of the last turn in which batches left. Only such turns are counted."""
        self._departed_at = -1e18
        self._awaited = 0
        """How many of the batches that left in that turn are still in flight."""
        self._open = False
        """Whether that turn is the present one, so that other batches may leave as well."""
        self._timed = False

    def order_of(self, nodes: Sequence[str]) -> AskOrder:
        """The order in which to ask ``nodes``, the other replicas of a group."""
        if len(self._orders) >= MAX_ORDERS:
            del self._orders[next(iter(self._orders))]
        return self._orders.setdefault(tuple(sorted(nodes)), AskOrder(nodes))

    def may_leave(self, *, large: bool) -> bool:
        """Whether a batch may leave, as far as the other groups are concerned."""
        if self._open:
            return True
        if self._linger.active:
            return False
        remaining_s = self._departed_at + SMALL_BATCH_WAIT_S - self._runtime.now()
        if large or not self._awaited or remaining_s <= 0:
            return True
        if not self._timed:
            self._timed = True
            self._runtime.call_later(remaining_s, self._on_time, self.number)
        return False

    def wait(self, go_on: Callable[[], None]) -> None:
        """Call ``go_on`` once, when ``may_leave`` should be asked again."""
        self._waiting[go_on] = None

    def leave(self) -> None:
        """A batch leaves."""
        if not self._open:
            self._open = True
            self.number += 1
            self._awaited = 0
            self._departed_at = self._runtime.now()
            self._runtime.call_soon(self._close)
        self._awaited += 1

    def _close(self) -> None:
        self._open = False

    def end(self, number: int, *, single: bool) -> None:
        """A batch that left in the turn ``number`` has ended, and its clients are about to be
        answered. ``single``: there is only one."""
        if number == self.number and self._awaited:
            self._awaited -= 1
        if not single or self._waiting:
            self._linger.begin()

    def _on_time(self, number: int) -> None:
        self._timed = False
        if number == self.number:
            self._awaited = 0  # the timer may be a little early
        self._wake()

    def _wake(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for_each(waiting, _call)


def _call(function: Callable[[], None]) -> None:
    function()


class InFlight:
    """The batches of one kind and one group. ``go_on()`` is called when ``may_leave`` should be
    asked again after it was False."""

    def __init__(
        self, window: DispatchWindow, go_on: Callable[[], None], limits: BatchLimits
    ) -> None:
        self._window = window
        self._go_on = go_on
        self._limits = limits
        self._departure_turns: deque[int] = deque()
        """The turn in which each batch in flight left."""

    @property
    def in_flight(self) -> int:
        """How many batches are in flight."""
        return len(self._departure_turns)

    def may_leave(self, operations: int = 1) -> bool:
        """Whether a batch with so many ``operations`` may leave now."""
        large = operations >= LARGE_OPERATIONS or buggify("small batch leaves as a large one")
        limit = self._limits.in_flight if large else self._limits.small_in_flight
        if len(self._departure_turns) < limit and self._window.may_leave(large=large):
            return True
        self._window.wait(self._go_on)
        return False

    def leave(self) -> None:
        """A batch leaves."""
        self._window.leave()
        self._departure_turns.append(self._window.number)

    def end(self, *, single: bool = False) -> None:
        """The oldest batch in flight has ended, with or without success. ``single``: it had one
        operation only."""
        self._window.end(self._departure_turns.popleft(), single=single)


class Batching:
    """The dispatch windows of one node, shared by its groups."""

    def __init__(self, runtime: Runtime) -> None:
        self.writes = DispatchWindow(runtime)
        """Log entries."""
        self.reads = DispatchWindow(runtime)
        """Rounds of ReadIndex at leaders, and followers' questions for a read index."""
