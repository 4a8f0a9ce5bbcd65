"""Checks that the time that nodes tell (``raftcache.cluster.metadata.clock``) does not go back by
more than ``BACK_S`` for a client that goes from node to node, whatever wall clocks do."""

from __future__ import annotations

from typing import Final

from jepsen_like.simulation.cluster import Cluster
from raftcache.cluster.metadata.clock import ASK_S, CLOSE_S, JUMP_S, SLEWING

BACK_S: Final = 2 * CLOSE_S + SLEWING * ASK_S
"""Each of two nodes may be wrong by ``CLOSE_S``. One that is more in doubt is not looked at: it has
just started, or hears nothing."""
SETTLED_S: Final = 10.0
"""Time after which all nodes know that a majority of wall clocks, and so the time, has jumped
ahead."""


class MonotonicTime:
    """Asks all nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._latest = 0.0
        """The latest time that any node has told."""
        self._teller = ""
        self._looked_at = self._settled_at = 0.0
        self._forgotten = False
        """No node knows it any more."""

    def check(self) -> None:
        """Compare what the nodes tell now with what they have told before."""
        scheduler = self._cluster.scheduler
        now, latest = scheduler.now, self._latest
        expected = latest + 2 * (now - self._looked_at)
        self._looked_at = now
        if not any(node.clock.known for node in self._cluster.nodes.values()):
            self._forgotten = True
            return
        if self._forgotten:
            self._forgotten, latest = False, min(latest, self._logged())
            self._latest = latest
        for name, node in self._cluster.nodes.items():
            if not node.clock.known or node.clock.doubt_s() > CLOSE_S:
                continue
            told = node.wall()
            if told > expected + JUMP_S / 2:
                self._settled_at = now + SETTLED_S
            elif told < latest - BACK_S and now >= self._settled_at:
                scheduler.violation(
                    "the time goes back",
                    f"{name} tells {latest - told:.3f} s less than {self._teller} did before",
                )
            if told > self._latest:
                self._latest, self._teller = told, name

    def _logged(self) -> float:
        """The time by the log of group 0, from which a cluster goes on whose nodes all stopped."""
        caches = [replica.machine.cache for _, replica in self._cluster.replicas(0)]
        return max((each.epoch_ms + each.time_ms for each in caches), default=0) / 1000
