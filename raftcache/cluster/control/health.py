"""Detection of a *degraded* node, which responds too soon for an election but delays its groups.

A node is starved of CPU if its timer is late by more than the CPU time that it used meanwhile, so a
node that is merely busy is not degraded. The *speed* of a starved node is the share of a core that
it gets. A healthy node has speed 1, and a node with an unresponsive disk has speed 0. A slow node
(see ``round_trips``) is not degraded, but has at most ``SLOW_SPEED``.

A starved or slow node may look healthy once it leads nothing. After it gives up a group, it
therefore keeps reporting its speed for ``PROBATION_S``. If leading starves or slows its successors
too, that time starts only when their overload ends. They would otherwise take turns. A leader that
becomes slow after this *episode*, without being starved, has another cause and ends the probation.

A node has a *broken link* to a node that one of its peers reaches, if messages between the two are
lost in either direction. That causes no election, because a leader needs only a majority.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

import structlog

from raftcache.cluster.control.round_trips import BAD_INTERVALS, WINDOW_INTERVALS, RoundTrips
from raftcache.cluster.messages import LoadReport
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark

STARVED: Final = "starved of CPU"
DISK_UNRESPONSIVE: Final = "disk is unresponsive"
BROKEN_LINK: Final = "link to a peer is broken"
MAX_STALLED_FRACTION: Final = 0.4
MAX_WRITE_S: Final = 0.5
HUNG_WRITE_S: Final = 5.0
"""Age of a WAL write from which the controller treats the disk like a full one."""
LINK_WINDOW_INTERVALS: Final = 30
WRITE_WINDOW_INTERVALS: Final = 20
DEGRADED_S: Final = 20.0
"""Time for which a node stays degraded or slow after its last bad interval."""
PROBATION_S: Final = 300.0
RELIEF_S: Final = 10.0
"""A node that is still slow this long after a transfer needs no probation."""
EPISODE_GAP_S: Final = 30.0
"""Time with healthy leaders that ends an episode."""
SLOW_SPEED: Final = 0.3
"""Just low enough for a healthy node to take over (see ``leader_balancer.MIN_SPEEDUP``)."""

_log = structlog.get_logger()


class Health:
    """The health of this node. ``write_s`` returns the age of the WAL write in progress."""

    def __init__(self, peers: Peers, write_s: Callable[[], float]) -> None:
        self._now = peers.runtime.now
        self._cpu_time = peers.runtime.cpu_time
        self._write_s = write_s
        self.round_trips = RoundTrips(peers)
        self.slow = False
        self._slow_anyway: set[str] = set()
        """Peers that are slow even without leading, such as distant ones."""
        self.degraded: str | None = None
        """The cause, or None if the node is healthy."""
        self.speed = self._probation_speed = 1.0
        self.broken_links: tuple[str, ...] = ()
        self._missed = deque([set[str]()], maxlen=BAD_INTERVALS)
        self._flaps: deque[set[str]] = deque(maxlen=LINK_WINDOW_INTERVALS)
        self._stalled_s = self._late_s = self._busy_s = 0.0
        self._degraded_until = self._slow_until = 0.0
        self._probation_until = self._relieved_at = self._episode_until = 0.0
        self._timer_due_at = self._interval_at = self._now()
        self._timer_cpu = self._interval_cpu = self._cpu_time()
        self._causes: deque[str | None] = deque(maxlen=WINDOW_INTERVALS)
        self._shares: deque[float] = deque(maxlen=BAD_INTERVALS)
        self._write_ages = deque([0.0] * BAD_INTERVALS, maxlen=WRITE_WINDOW_INTERVALS)

    @property
    def slowest_write_s(self) -> float:
        """The highest recent age of a pending WAL write, apart from brief stalls."""
        return sorted(self._write_ages)[-BAD_INTERVALS]

    @property
    def is_starved(self) -> bool:
        return STARVED in (self.degraded, self._causes[-1])

    def on_timer(self, next_delay_s: float) -> None:
        now = self._now()
        cpu = self._cpu_time()
        late_s = now - self._timer_due_at
        busy_s = cpu - self._timer_cpu
        self._stalled_s += max(0.0, late_s - busy_s)
        if late_s > self._late_s:
            self._late_s = late_s
            self._busy_s = busy_s
        self._timer_due_at = now + next_delay_s
        self._timer_cpu = cpu

    def on_interval(self, peers: Mapping[str, LoadReport], leaders: Sequence[str | None]) -> None:
        """Update ``degraded``, ``slow`` and ``speed``."""
        now = self._now()
        cause = self._measure()
        self._causes.append(cause)
        if cause is not None and self._causes.count(cause) >= BAD_INTERVALS:
            if cause != self.degraded:
                mark("node degraded")
                _log.warning("node is degraded", cause=cause)
            self.degraded = cause
            self._degraded_until = now + DEGRADED_S
        elif self.degraded and now >= self._degraded_until:
            _log.info("node is no longer degraded")
            self.degraded = None
        self._update_slow(now, peers.values())
        self._update_probation(now, peers, {*leaders})
        # One bad interval suffices, because nodes detect a shared problem at different times.
        if DISK_UNRESPONSIVE in (cause, self.degraded):
            self.speed = 0.0
        else:
            share = max(self._shares) if cause or self.degraded else self._probation_speed
            self.speed = min(share, SLOW_SPEED) if self.slow else share

    def _update_probation(
        self, now: float, peers: Mapping[str, LoadReport], leaders: set[str | None]
    ) -> None:
        slow = {x for x in peers if peers[x].slow}
        starved = {x for x in peers if peers[x].degraded == STARVED}
        self._slow_anyway = (slow - leaders) | (slow & self._slow_anyway)
        slowed = leaders & (slow - self._slow_anyway)
        in_episode = now < self._episode_until
        if now >= self._probation_until or (slowed - starved and not in_episode):
            self._probation_speed = 1.0
        elif in_episode and (slowed or leaders & starved):
            self._start_probation(now)

    def _start_probation(self, now: float) -> None:
        self._probation_until = now + PROBATION_S
        self._episode_until = now + EPISODE_GAP_S

    def _update_slow(self, now: float, peers: Iterable[LoadReport]) -> None:
        if self.round_trips.is_slow([each.round_trips_s for each in peers], was_slow=self.slow):
            if not self.slow:
                mark("node slow")
                _log.info("node is slower than its peers")
            elif now > self._relieved_at and not self.degraded:
                self._probation_until = 0.0
            # Round trips that starvation has caused must not move leaders once that has ended.
            until = self._degraded_until if self.degraded == STARVED else now + DEGRADED_S
            self.slow = True
            self._slow_until = until
        elif self.slow and now >= self._slow_until:
            _log.info("node is no longer slower than its peers")
            self.slow = False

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
        now = self._now()
        cpu = self._cpu_time()
        elapsed_s = max(now - self._interval_at, 1e-3)
        starved = self._stalled_s > MAX_STALLED_FRACTION * elapsed_s
        if starved:
            self._shares.append((cpu - self._interval_cpu) / elapsed_s)
        self.round_trips.on_interval(self._late_s, self._busy_s)
        self._interval_at = now
        self._interval_cpu = cpu
        self._stalled_s = self._late_s = self._busy_s = 0.0
        self._write_ages.append(self._write_s())
        if self._write_ages[-1] > MAX_WRITE_S:
            return DISK_UNRESPONSIVE
        return STARVED if starved else None

    def on_transfer(self) -> None:
        if self.degraded == STARVED or (self.slow and self.speed):
            self._probation_speed = self.speed
            self._relieved_at = self._now() + RELIEF_S
            self._start_probation(self._now())
