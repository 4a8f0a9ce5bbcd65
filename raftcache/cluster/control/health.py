"""Detection of a *degraded* node, which responds too soon for an election but delays its groups.

A node is starved of CPU if its timer is late by more than the CPU time that it used meanwhile, so a
node that is merely busy is not degraded. The *speed* of a starved node is the share of a core that
it gets. A healthy node has speed 1, and a node with an unresponsive disk has speed 0.

A starved node may look healthy once it leads nothing. It therefore keeps reporting its speed for
``PROBATION_S`` after it gives up a group. Equally overloaded nodes would otherwise take turns.

A node has a *broken link* to a node that it cannot reach but one of its peers can. Such a partial
partition causes no election, because a leader needs only a majority.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime

STARVED: Final = "starved of CPU"
DISK_UNRESPONSIVE: Final = "disk is unresponsive"
BROKEN_LINK: Final = "link to a peer is broken"
MAX_STALLED_FRACTION: Final = 0.4
MAX_WRITE_S: Final = 0.5
HUNG_WRITE_S: Final = 5.0
"""Age of a WAL write from which the controller treats the disk like a full one."""
WINDOW_INTERVALS: Final = 6
BAD_INTERVALS: Final = 3
"""Balancing intervals within the window that make a node degraded. A pause counts only once."""
LINK_WINDOW_INTERVALS: Final = 30
WRITE_WINDOW_INTERVALS: Final = 20
DEGRADED_S: Final = 20.0
"""Time for which a node stays degraded after its last bad interval."""
PROBATION_S: Final = 300.0

_log = structlog.get_logger()


class Health:
    """The health of this node. ``write_s`` returns the age of the WAL write in progress."""

    def __init__(self, runtime: Runtime, write_s: Callable[[], float]) -> None:
        self._now, self._cpu_time, self._write_s = runtime.now, runtime.cpu_time, write_s
        self.degraded: str | None = None
        """The cause, or None if the node is healthy."""
        self.speed = 1.0
        self.broken_links: tuple[str, ...] = ()
        self._missed = deque([set[str]()], maxlen=BAD_INTERVALS)
        self._flaps: deque[set[str]] = deque(maxlen=LINK_WINDOW_INTERVALS)
        self._stalled_s = self._degraded_until = self._probation_until = 0.0
        self._timer_due_at = self._interval_at = self._now()
        self._timer_cpu = self._interval_cpu = self._cpu_time()
        self._causes: deque[str | None] = deque(maxlen=WINDOW_INTERVALS)
        self._shares: deque[float] = deque(maxlen=BAD_INTERVALS)
        self._write_ages = deque([0.0] * BAD_INTERVALS, maxlen=WRITE_WINDOW_INTERVALS)

    @property
    def slowest_write_s(self) -> float:
        """The highest recent age of a pending WAL write, apart from brief stalls."""
        return sorted(self._write_ages)[-BAD_INTERVALS]

    def on_timer(self, next_delay_s: float) -> None:
        now, cpu = self._now(), self._cpu_time()
        self._stalled_s += max(0.0, now - self._timer_due_at - (cpu - self._timer_cpu))
        self._timer_due_at, self._timer_cpu = now + next_delay_s, cpu

    def on_interval(self) -> None:
        """Update ``degraded`` and ``speed``."""
        now, cause = self._now(), self._measure()
        self._causes.append(cause)
        if cause is not None and self._causes.count(cause) >= BAD_INTERVALS:
            if cause != self.degraded:
                mark("node degraded")
                _log.warning("node is degraded", cause=cause)
            self.degraded, self._degraded_until = cause, now + DEGRADED_S
        elif self.degraded and now >= self._degraded_until:
            _log.info("node is no longer degraded")
            self.degraded = None
        # One bad interval suffices, because nodes detect a shared problem at different times.
        if DISK_UNRESPONSIVE in (cause, self.degraded):
            self.speed = 0.0
        elif cause or self.degraded or now < self._probation_until:
            self.speed = max(self._shares)
        else:
            self.speed = 1.0

    def update_links(self, reached: set[str], by_peers: Sequence[set[str]]) -> None:
        """Update ``broken_links`` from the nodes that this node and each peer have just reached.

        One interval is not enough, because nodes detect a crash or restart at different times.
        The intervals need not be consecutive if no peer has lost contact with the node in between.
        """
        missed = set[str]().union(*by_peers) - reached
        self._missed.append(missed)
        self._flaps.append({*missed})
        for nodes in self._flaps:
            nodes.intersection_update(*by_peers)
        broken = set.intersection(*self._missed)
        broken.update(x for x in missed if sum(x in each for each in self._flaps) >= BAD_INTERVALS)
        before, self.broken_links = self.broken_links, (*sorted(broken),)
        if self.broken_links and self.broken_links != before:
            mark("broken link detected")
            _log.warning("cannot reach peers that other nodes reach", peers=self.broken_links)

    def _measure(self) -> str | None:
        """End the interval, and return what was wrong in it."""
        now, cpu = self._now(), self._cpu_time()
        elapsed_s = max(now - self._interval_at, 1e-3)
        starved = self._stalled_s > MAX_STALLED_FRACTION * elapsed_s
        if starved:
            self._shares.append((cpu - self._interval_cpu) / elapsed_s)
        self._interval_at, self._interval_cpu, self._stalled_s = now, cpu, 0.0
        self._write_ages.append(self._write_s())
        if self._write_ages[-1] > MAX_WRITE_S:
            return DISK_UNRESPONSIVE
        return STARVED if starved else None

    def on_transfer(self) -> None:
        if self.degraded == STARVED:
            self._probation_until = self._now() + PROBATION_S
