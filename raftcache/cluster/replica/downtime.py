"""Adds to the group clock the time that it has lost in a restart or an outage.

A restarted replica resumes its group clock at the last log entry, so it omits the downtime and the
idle time before it. The log also has the *clock origin*, the Unix time at which the clock read 0.

1. A leader keeps the logged origin accurate, even in an idle group, so that a step of the wall
   clocks is not mistaken for downtime later. If they disagree with each other or with the cluster
   time, it also logs the latest origin that is possible by the wall clocks (``BoundClockOrigin``).
2. A new leader whose group clock has run without interruption keeps it. Any other advances it to
   the earliest possible time, less the latest possible origin and ``MARGIN_MS``. A wrong clock on a
   minority of the nodes therefore shortens no TTL. A delayed reading also sets a group clock back,
   so a replica that has kept running adds no more than its monotonic clock shows to be missing.
3. Until an entry with the result is applied, the clock is ``unverified``. The leader proposes no
   write and confirms no read, not even for a follower.
"""

from math import inf
from typing import Final

from raftcache.cache.command_batch import CommandBatch, Results
from raftcache.cache.ops import BoundClockOrigin
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica.interfaces import ReplicaHost, ReplicaState, TimeBounds
from raftcache.cluster.replica.proposer import Proposer
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.runtime.buggify import mark

MAX_ORIGIN_ERROR_MS: Final = 100
"""A larger error of the logged origin is corrected by an entry of its own."""
MARGIN_MS: Final = 250
"""Downtime that is not counted, to allow for that error and for the spread of correct clocks."""


class Downtime:
    """The verification of one replica's group clock."""

    def __init__(self, replica: ReplicaState, host: ReplicaHost, proposer: Proposer) -> None:
        self._replica = replica
        self._host = host
        self._proposer = proposer
        self._offset_ms = inf
        """The group clock minus the monotonic clock, when the former was last found accurate."""
        self._skipped_to_ms = 0
        self._in_flight = False

    def check(self) -> None:
        """Take the next step. The proposer's clock origin must reflect the current cluster time."""
        replica = self._replica
        clock = replica.clock
        cache = replica.machine.cache
        raft = replica.raft
        if not raft.leader_ready:
            clock.unverified = True
            self._skipped_to_ms = 0
        if clock.stopped or self._in_flight:
            return
        if not cache.clock_origin_ms:  # nothing has been written yet
            self._resume()
            return
        logged_ms = cache.max_clock_origin_ms or cache.clock_origin_ms
        time_ms = logged_ms + clock.now_ms()
        bounds = self._host.clock.bounds()
        if self._host.clock.known and abs(bounds.latest_ms - time_ms) <= MARGIN_MS:
            self._offset_ms = self._current_offset_ms()
        if not raft.leader_ready or (clock.unverified and not self._catch_up(bounds, time_ms)):
            return
        clock_origin_ms = self._proposer.clock_origin_ms
        latest_ms = bounds.latest_ms - clock.now_ms()
        if not bounds.is_exact or latest_ms <= 0:
            latest_ms = max(latest_ms, clock_origin_ms)
        error_ms = max(abs(latest_ms - logged_ms), abs(clock_origin_ms - cache.clock_origin_ms))
        is_accurate = error_ms <= MAX_ORIGIN_ERROR_MS
        if (is_accurate and cache.time_ms >= self._skipped_to_ms) or raft.followers.disks_full:
            self._resume()
        elif self._proposer.may_lead and not replica.evaluator.started:
            self._log(
                latest_ms if abs(latest_ms - clock_origin_ms) > MAX_ORIGIN_ERROR_MS // 2 else 0
            )

    def _current_offset_ms(self) -> float:
        return self._replica.clock.now_ms() - 1000 * self._host.runtime.now()

    def _catch_up(self, bounds: TimeBounds, time_ms: int) -> bool:
        """Advance a clock that shows the Unix time ``time_ms``, or return False to wait."""
        max_lost_ms = self._offset_ms - self._current_offset_ms()
        if max_lost_ms <= MARGIN_MS:
            return True
        if not bounds.has_majority or bounds.latest_ms - bounds.earliest_ms > MARGIN_MS:
            needed = max(self._replica.raft.majority, 1 if self._host.clock.known else 2)
            if bounds.clocks < needed or not self._proposer.has_awaited_time:
                return False
        lost_ms = int(min(bounds.earliest_ms - time_ms, max_lost_ms)) - MARGIN_MS
        if lost_ms > 0:
            if self._replica.leases.has_unknown_copies:  # a clock step could expire their keys
                return False
            mark("group clock advanced by the downtime")
            self._replica.clock.skip(lost_ms)
            self._skipped_to_ms = self._replica.clock.now_ms()
            self._proposer.update_clock_origin()
        self._offset_ms = self._current_offset_ms()
        return True

    def _log(self, max_clock_origin_ms: int) -> None:
        term = self._replica.raft.log.term

        def ended(_batch: Batch, outcome: ProposalOutcome, _results: Results) -> None:
            self._in_flight = False
            if outcome is ProposalOutcome.APPLIED and term == self._replica.raft.log.term:
                self._resume()

        batch = Batch(self._replica.id, BatchKind.WRITE, ended)
        batch.ops = CommandBatch([BoundClockOrigin(max_clock_origin_ms)])
        self._in_flight = True
        self._proposer.propose_now(batch)

    def _resume(self) -> None:
        replica = self._replica
        if replica.clock.unverified and replica.raft.leader_ready:
            replica.clock.unverified = False
            replica.raft.schedule()
            self._proposer.schedule()
