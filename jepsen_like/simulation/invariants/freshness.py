"""Checks that no replica reads from a state that is too old.

Clients notice a stale read only if somebody has just written that very key. But the simulator knows
which entries of the log were applied anywhere. A linearizable read has to see all of those that
were applied before the replica got it, and one of bounded staleness all that were so long before.

Replicas are also asked by the simulator itself when a mistake would show: a new leader at once, a
leader that was deposed and does not know it yet or whose lease has just ended, and now and then any
replica.
"""

from __future__ import annotations

from bisect import bisect_left
from functools import partial
from typing import Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.workloads.self_checking import DRIFT
from raftcache.cache.ops import Get
from raftcache.cluster.batches import AttemptEnded, Batch
from raftcache.cluster.messages import Kind

SLACK_S: Final = 0.002
"""Staleness travels in milliseconds."""
ASKED_PER_S: Final = 10.0
STALENESS_S: Final = (0.0, 0.01, 0.1)
_READS: Final = (Kind.READ, Kind.LEASE_READ, Kind.SCAN, Kind.STALE_READ)


class Freshness:
    """Watches the reads of all replicas of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._draw = cluster.scheduler.generator("questions")
        self._times: list[list[float]] = [[] for _ in range(cluster.groups)]
        self._indexes: list[list[int]] = [[] for _ in range(cluster.groups)]
        """Group -> the times at which its entries were applied first, and their indexes."""
        self._least: dict[Batch, int] = {}
        """The index up to which a read has to see the log."""

    def start(self) -> None:
        """Ask random replicas from now on."""
        self._scheduler.call_later(self._draw.expovariate(ASKED_PER_S), self.start)
        group = self._draw.randrange(self._cluster.groups)
        if replicas := self._cluster.replicas(group):
            self.ask(self._draw.choice(replicas)[0], group)

    def ask(self, node: SimNode, group: int) -> None:
        """Have a replica read. Whether it can does not matter, only what it reads from."""
        replica, bound_s = node.hosted[group], self._draw.choice(STALENESS_S)

        def take(kind: Kind, ended: AttemptEnded = lambda *_: None) -> None:
            batch = Batch(group, kind, ended, max_staleness_s=bound_s)
            batch.ops.extend([Get(b"question")])
            node.process.call_soon(partial(replica.take, batch))

        take(Kind.LEASE_READ)
        # After an answer from the leader, a replica may answer stale reads without another one.
        take(Kind.READ, lambda *_: take(Kind.STALE_READ))

    def on_promise(self, leader: str, group: int, seconds: float) -> None:
        """A replica has promised ``leader`` to elect nobody else for so long."""

        def ask() -> None:
            if (node := self._cluster.nodes.get(leader)) is not None and group in node.replicas:
                self.ask(node, group)

        if self._draw.random() < 0.3:
            self._scheduler.call_later(seconds + 1e-6, ask)

    def on_applied(self, node: SimNode, group: int, index: int) -> None:
        """``node`` is the first that has applied the entry at ``index``."""
        self._times[group].append(self._scheduler.now)
        self._indexes[group].append(index)
        for other, replica in self._cluster.replicas(group):
            if other is not node and replica.raft.is_leader:
                self.ask(other, group)

    def on_read(self, group: int, batch: Batch) -> None:
        """A replica has got a batch."""
        if batch.kind not in _READS:
            return
        until = self._scheduler.now
        if batch.kind is Kind.STALE_READ:
            if batch.max_staleness_s is None:
                return
            until -= batch.max_staleness_s * (1 + DRIFT) + SLACK_S
        before = bisect_left(self._times[group], until)
        self._least[batch] = self._indexes[group][before - 1] if before else 0

    def on_answer(self, node: SimNode, group: int, batch: Batch) -> None:
        """A replica answers a batch from its present state."""
        least, index = self._least.pop(batch, 0), node.hosted[group].raft.applied_index
        if index < least:
            what = batch.kind.name.lower().replace("_", " ")
            self._scheduler.violation(
                "a read is too old",
                f"group {group} at {node.settings.node}: a {what} sees the log up to {index},"
                f" not {least}",
            )
