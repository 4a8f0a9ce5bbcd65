"""Checker that cluster time, the Unix time that all nodes share, is nearly monotonic.

A client that switches between nodes must never see cluster time decrease by more than
``MAX_REGRESSION_S``, unless a majority of the wall clocks has been stepped. See
``raftcache.cluster.metadata.clock``.
"""

from typing import Final

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.waivers import waive
from raftcache.cluster.metadata.clock import (
    POLL_INTERVAL_S,
    SLEW_RATE,
    STEP_BACK_THRESHOLD_S,
    STEP_THRESHOLD_S,
    TARGET_UNCERTAINTY_S,
)

MAX_REGRESSION_S: Final = 2 * TARGET_UNCERTAINTY_S + SLEW_RATE * POLL_INTERVAL_S
"""Each of two nodes may be off by ``TARGET_UNCERTAINTY_S``.

A node with a larger uncertainty has just started or is isolated, and is not checked.
"""
JUMP_PROPAGATION_S: Final = 10.0
"""Time for all nodes to follow a jump, which occurs when a majority's wall clocks jump forward."""


class MonotonicTimeChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._latest = 0.0
        """Highest cluster time that any node has reported, in seconds."""
        self._latest_node = ""
        self._checked_at = self._settled_at = 0.0
        self._time_lost = False
        """Whether no running node knew the cluster time at the last check."""
        self._majority_stepped = False

    def waives_step(self) -> bool:
        """Return whether the stepped wall clocks have ever been enough for a group's majority."""
        return waive(
            self._cluster.counts,
            "majority of the wall clocks stepped",
            self._has_majority_stepped(),
        )

    def _has_majority_stepped(self) -> bool:
        if (count := len(self._cluster.stepped_clocks)) and not self._majority_stepped:
            rafts = (x.raft for node in self._cluster.nodes.values() for x in node.hosted.values())
            self._majority_stepped = any(x.is_leader and x.majority <= count for x in rafts)
        return self._majority_stepped

    def _lacks_correct_clocks(self, name: str) -> bool:
        node = self._cluster.nodes[name]
        stepped = self._cluster.stepped_clocks
        clocks = {name, *node.clock._samples}  # noqa: SLF001
        return (
            bool(clocks & stepped)
            and 2 * len(clocks - stepped) <= max(len(clocks), len(node.peers.other_members) + 1)
            and any(x.raft.is_leader and not x.clock.unverified for x in node.hosted.values())
        )

    def check(self) -> None:
        """Check that no node's cluster time is too far behind the highest value so far."""
        scheduler = self._cluster.scheduler
        now = scheduler.now
        latest = self._latest
        expected = latest + 2 * (now - self._checked_at)
        self._checked_at = now
        if self._has_majority_stepped() or any(
            map(self._lacks_correct_clocks, self._cluster.nodes)
        ):
            self._cluster.lacked_correct_clocks = True
        if not any(node.clock.known for node in self._cluster.nodes.values()):
            self._time_lost = True
            return
        if self._time_lost:
            self._time_lost = False
            latest = min(latest, self._logged_time())
            self._latest = latest
        for name, node in self._cluster.nodes.items():
            if not node.clock.known or node.clock.uncertainty_s() > TARGET_UNCERTAINTY_S:
                continue
            reported = node.wall()
            if reported > expected + STEP_THRESHOLD_S / 2:
                self._settled_at = now + JUMP_PROPAGATION_S
            elif reported < latest - STEP_BACK_THRESHOLD_S / 2 and self.waives_step():
                self._latest = latest = reported
                self._settled_at = now + JUMP_PROPAGATION_S
            elif reported < latest - MAX_REGRESSION_S and now >= self._settled_at:
                scheduler.violation(
                    "cluster time regressed",
                    f"the cluster time (shared Unix time) of {name} is {latest - reported:.3f} s"
                    f" behind a value that {self._latest_node} reported earlier; the limit is"
                    f" {MAX_REGRESSION_S:.3f} s",
                )
            if reported > self._latest:
                self._latest = reported
                self._latest_node = name

    def _logged_time(self) -> float:
        """Return group 0's last timestamp, from which cluster time resumes after a full restart."""
        caches = [replica.machine.cache for _, replica in self._cluster.replicas(0)]
        return max((each.clock_origin_ms + each.time_ms for each in caches), default=0) / 1000
