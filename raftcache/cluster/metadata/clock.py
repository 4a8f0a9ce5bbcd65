"""Cluster time: a Unix time that is consistent across nodes, as on a single server.

Applications compare times obtained from different nodes: through ``TIME``, in rate-limiting scripts
and in expiration times. Wall clocks differ between hosts and can jump. The leader of group 0 is
therefore the time source, and the other nodes poll it every ``POLL_INTERVAL_S``. As in NTP, half of
the round trip is attributed to the reply.

- **Cluster time follows a majority of the wall clocks**, so one wrong clock has no effect. Polls go
  to all nodes and carry the sender's wall clock. The time is slewed toward the majority, and is
  stepped when that is far ahead, for example after all hosts were suspended.
- **Cluster time goes backward only if a majority stays far behind** for ``STEP_BACK_DELAY_S``.
  Every node measures that delay, so a leader change does not restart it. A new leader continues
  from the cluster time that it has received or, after a full restart, from the time in the log of
  group 0. Nodes differ by at most half a round trip, plus ``SLEW_RATE`` times the age of their last
  poll.
- **Stamps never go backward.** A *stamp* is the cluster time, except that it absorbs a step back at
  ``SLEW_RATE``. Versions and tickets derive from stamps. Polls spread the highest one, and after a
  full restart, leaders recover it from their groups' state.

Keys expire by a different clock: each group's replicated monotonic clock, which counts milliseconds
since the group was created. To convert between the two, the group's log records the cluster time at
which that clock read 0 (see ``Cache.clock_origin_ms``).
"""

from collections.abc import Mapping
from math import inf
from typing import Final

import structlog

from raftcache.cluster.dispatch import NodeEvent, handles, next_multiple
from raftcache.cluster.messages import TimeReply, TimeRequest, broadcast, payload
from raftcache.cluster.replica.interfaces import TimeBounds
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark
from raftcache.runtime.effects import Runtime

POLL_INTERVAL_S: Final = 0.5
"""Interval at which nodes poll the time source, and the source corrects its time."""
SAMPLE_TTL_S: Final = 5 * POLL_INTERVAL_S
"""Time for which a peer's clock sample remains valid."""
SLEW_RATE: Final = 0.1
"""Maximum rate of correction, as a fraction of elapsed time."""
TOLERANCE_S: Final = 0.02
"""Smaller offsets are not corrected, because network delay makes the samples imprecise."""
STEP_THRESHOLD_S: Final = 1.0
"""If a majority of the wall clocks is further ahead, the time is stepped instead of slewed."""
STEP_BACK_THRESHOLD_S: Final = 2.0
STEP_BACK_DELAY_S: Final = 60.0
"""The time steps back once a majority has been more than the threshold behind for this long."""
START_DELAY_S: Final = 5.0
"""Replaces that delay at startup, so that restarts do not keep postponing the step."""
WARN_OFFSET_S: Final = 1.0
"""Wall clock offset above which a node logs a warning and reports a problem."""
TARGET_UNCERTAINTY_S: Final = 0.1
"""While its estimate is less certain than this, a node polls every half heartbeat."""
MAX_SPREAD_S: Final = 0.25
"""Wall clocks that differ by at most this agree."""
MAX_STAMP_US: Final = 2**62

_log = structlog.get_logger("raftcache.clock")


class ClusterClock:
    """A node's estimate of the cluster time."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        max_drift: float,
    ) -> None:
        self._runtime = runtime
        self._now = runtime.now
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._max_drift = max_drift
        self.known = False
        """Whether this node has obtained the cluster time since it started."""
        self._base = 0.0
        """The cluster time at the monotonic time ``_at``."""
        self._at = runtime.now()
        self._uncertainty_s = 0.0
        """The maximum error of ``_base``."""
        self._last_returned = 0.0
        self._samples: dict[str, tuple[float, float, float]] = {}
        """Each peer's (arrival time, wall clock offset, cluster time offset or 0).

        The offsets are relative to the local monotonic clock.
        """
        self._max_lag_s = inf
        """The least by which the cluster time has been behind the latest time of a majority."""
        self._step_back_at = runtime.now() + START_DELAY_S
        self._stamp_us = 0
        self._stamp_at = runtime.now()
        self._next_poll_at = runtime.now()
        self._warned = False

    def now(self) -> float:
        """Return the cluster time in seconds, or the wall clock until it is known."""
        if not self.known:
            return self._runtime.wall()
        self._last_returned = max(self._last_returned, self._estimate())
        return self._last_returned

    def now_us(self) -> int:
        """Return the cluster time in microseconds, clamped to be non-negative."""
        return max(0, int(self.now() * 1_000_000))

    def stamp_us(self) -> int:
        """See ``TimeSource.stamp_us``."""
        return max(self.now_us(), self._min_stamp_us())

    def raise_stamp(self, stamp_us: int) -> None:
        if stamp_us > self._min_stamp_us():
            self._stamp_us = min(stamp_us, MAX_STAMP_US)
            self._stamp_at = self._now()

    def _min_stamp_us(self) -> int:
        return self._stamp_us + int((self._now() - self._stamp_at) * (1 - SLEW_RATE) * 1_000_000)

    def _wall_bounds(self) -> tuple[float, float, int, bool]:
        """Return the fields of ``TimeBounds`` from the wall clocks alone, in seconds."""
        now = self._now()
        samples = self._samples
        others = (wall + now for at, wall, _ in samples.values() if now - at < SAMPLE_TTL_S)
        walls = sorted([self._runtime.wall(), *others])
        majority = max(len(walls), len(self._peers.other_members) + 1) // 2 + 1
        count = min(majority, len(walls))
        return walls[-count], walls[count - 1], len(walls), count == majority

    def bounds(self) -> TimeBounds:
        """See ``TimeSource.bounds``. The cluster time narrows the range of the wall clocks."""
        earliest, latest, clocks, has_majority = self._wall_bounds()
        wall = self._runtime.wall()
        is_exact = has_majority and max(wall, latest) - min(wall, earliest) <= MAX_SPREAD_S
        if self.known and not is_exact:
            time = self._estimate()
            limit = latest
            if not has_majority and self._max_lag_s < inf:
                earliest = min(earliest, time)
            latest = max(earliest, time, min(latest, time + self._max_lag_s))
            earliest = max(earliest, min(time - self._uncertainty_s, limit))
        return TimeBounds(int(1000 * earliest), int(1000 * latest), clocks, has_majority, is_exact)

    def _estimate(self) -> float:
        return self._base + self._now() - self._at

    def clock_origin_ms(self, now_ms: int, logged_ms: int) -> int:
        """See ``TimeSource.clock_origin_ms``.

        After a slow reply, the estimate may be far off, so a plausible ``logged_ms`` is preferred.
        """
        if not self.known:
            return 0
        clock_origin_ms = int(self.now() * 1000) - now_ms
        agrees = logged_ms and abs(clock_origin_ms - logged_ms) <= 1000 * self._uncertainty_s
        return (
            logged_ms
            if agrees and self._uncertainty_s > TARGET_UNCERTAINTY_S
            else max(0, clock_origin_ms)
        )

    def error_s(self) -> float:
        """Return how far the local wall clock is ahead of the cluster time."""
        return self._runtime.wall() - self.now()

    def skew_s(self) -> float:
        """Return ``error_s``, or 0 if that is small, or late replies could explain it."""
        error_s = self.error_s()
        return error_s if abs(error_s) > WARN_OFFSET_S + self.uncertainty_s() else 0.0

    def uncertainty_s(self) -> float:
        """Return the maximum error of ``now``, including that from keeping it monotonic."""
        return self._estimate_uncertainty_s() + max(0.0, self._last_returned - self._estimate())

    def _estimate_uncertainty_s(self) -> float:
        """Return the estimate's maximum error, which grows through drift and slewing."""
        return self._uncertainty_s + (self._now() - self._at) * (self._max_drift + SLEW_RATE)

    def _set(self, time: float, uncertainty_s: float) -> None:
        self._step(time)
        self._base = time
        self._at = self._now()
        self._uncertainty_s = uncertainty_s
        self.known = True
        for replica in [*self._replicas.values()]:
            replica.update_time()

    def _step(self, time: float) -> None:
        """Move the estimate to ``time`` without making it more certain."""
        self.raise_stamp(int(self._last_returned * 1_000_000))
        if self._last_returned - time > STEP_THRESHOLD_S:
            self._last_returned = time  # stalling for that long would be worse than stepping back
        self._base += time - self._estimate()

    @property
    def _is_source(self) -> bool:
        return 0 in self._replicas and self._replicas[0].raft.leader_ready

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Poll the source, or correct the time as the source."""
        now = self._now()
        if not self.known or self._uncertainty_s > TARGET_UNCERTAINTY_S + self._peers.slack_s:
            self._topology.changing = True
        elif now < self._next_poll_at:
            return
        if now - self._next_poll_at > POLL_INTERVAL_S:  # samples that waited in a pause seem behind
            self._step_back_at = max(self._step_back_at, now + START_DELAY_S)
        self._next_poll_at = next_multiple(now, POLL_INTERVAL_S)
        self._samples = {
            node: each for node, each in self._samples.items() if now - each[0] < SAMPLE_TTL_S
        }
        earliest, latest, clocks, has_majority = self._wall_bounds()
        if self.known and has_majority:
            self._max_lag_s = min(self._max_lag_s, latest - self._estimate())
        if self._max_lag_s < inf and self._estimate() - latest <= STEP_BACK_THRESHOLD_S:
            self._step_back_at = now + STEP_BACK_DELAY_S
        if self._is_source:
            if clocks >= self._replicas[0].raft.majority:
                self._correct(now, earliest, latest)
        elif self.known and has_majority and now - self._at > SAMPLE_TTL_S:  # there is no source
            self._step(self._due_step(earliest, latest) or self._estimate())
        broadcast(self._peers, self._request(now))
        self._warn()

    def _due_step(self, earliest: float, latest: float) -> float | None:
        """Return the time to step to, if any, given the range of a majority's wall clocks."""
        time = self._estimate()
        if time - latest > STEP_BACK_THRESHOLD_S and self._now() >= self._step_back_at:
            mark("cluster time stepped back")
            _log.warning("cluster time stepped back", by_s=round(time - latest, 3))
            return latest
        return earliest if earliest - time > STEP_THRESHOLD_S else None

    def _correct(self, now: float, earliest: float, latest: float) -> None:
        """Adjust the cluster time toward the range of a majority's wall clocks."""
        if not self.known:
            peer_times = [time + now for _, _, time in self._samples.values() if time]
            self._set(max(peer_times, default=max(earliest, self._logged_time())), 0.0)
        time = self._estimate()
        max_slew_s = SLEW_RATE * min(now - self._at, POLL_INTERVAL_S)
        if (stepped := self._due_step(earliest, latest)) is not None:
            time = stepped
            broadcast(self._peers, TimeReply(0.0, time, True))
        elif earliest - time > TOLERANCE_S:
            time = min(earliest, time + max_slew_s)
        elif time - latest > TOLERANCE_S:
            time = max(latest, time - max_slew_s)
        self._set(time, 0.0)

    def _logged_time(self) -> float:
        """Return the cluster time according to the log of group 0, or 0 if it has none."""
        replica = self._replicas[0]
        clock_origin_ms = replica.machine.cache.clock_origin_ms
        return (clock_origin_ms + replica.clock.now_ms()) / 1000 if clock_origin_ms else 0.0

    def _request(self, now: float) -> TimeRequest:
        time = self.now() if self.known else 0.0
        return TimeRequest(now, self._runtime.wall(), time, self._min_stamp_us())

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        """Request the time from a newly connected peer."""
        self._peers.send(node, payload(self._request(self._now())))

    @handles(TimeRequest)
    def on_request(self, node: str, message: TimeRequest) -> None:
        """Record the clock sample of ``node``, and reply unless it would ignore the reply."""
        now = self._now()
        time = message.time and message.time - now
        self._samples[node] = now, message.wall - now, time
        self.raise_stamp(message.stamp_us)
        if self.known and (self._is_source or not message.time):
            self._peers.send(node, payload(TimeReply(message.sent, self.now(), self._is_source)))

    @handles(TimeReply)
    def on_reply(self, sender: str, message: TimeReply) -> None:
        now = self._now()
        if self._is_source or (self.known and not message.is_source):
            return
        delay_s = (now - message.sent) / 2 if message.sent else 0.0
        time = message.time + delay_s
        uncertainty_s = self._estimate_uncertainty_s()
        contradicts = abs(time - self._estimate()) > delay_s + uncertainty_s
        if not self.known or delay_s <= uncertainty_s or contradicts:
            self._set(time, delay_s)

    def _warn(self) -> None:
        """Log a warning when the wall clock starts to deviate from the cluster time."""
        skewed = bool(self.skew_s())
        if skewed and not self._warned:
            _log.warning("system clock differs from cluster time", ahead_s=round(self.error_s(), 3))
        self._warned = skewed
