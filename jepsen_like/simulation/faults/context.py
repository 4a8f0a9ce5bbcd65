"""Cluster operations for injecting faults, and the limits that keep a run recoverable.

Faults may overlap, and healing one may partly heal another. Together, they must not destroy too
much data. In memory mode, only a minority of the nodes may be without their state at any time. With
disks, only a minority of each group's replicas may be without their data. Only ``force_recovery``
exceeds these limits, and no further data is lost until that recovery completes.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from jepsen_like.faults.partitions import bidirectional_links
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.marks import Marks
from raftcache.cache.ops import Delete
from raftcache.cluster.request_context import RequestContext

POLL_S: Final = 0.005


class FaultContext:
    """The state and helpers shared by all faults of a run."""

    def __init__(self, cluster: Cluster, marks: Marks) -> None:
        self.cluster = cluster
        self.marks = marks
        self.scheduler = cluster.scheduler
        self.deposing = False
        """Whether a fault is isolating a leader to force an election. Only one may at a time."""
        self.busy_leader: str | None = None
        """The leader that has just replicated a command, if the starting fault waited for that."""
        self.disk_copies: dict[str, list[dict[str, bytes]]] = {}
        self.ended = False
        """Whether the fault injection phase has ended. No new fault may start afterward."""

    def log(self, message: str) -> None:
        self.scheduler.log("fault", message)

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        """Call ``action`` later, unless the injector has ended and healed all faults by then."""
        self.scheduler.call_later(seconds, lambda: None if self.ended else action())

    def boost_buggify(self, marks: str, probability: float, seconds: float) -> None:
        """Boost the buggify point or source directory ``marks``, if the run enables buggify."""
        self.marks.boosted[marks] = probability
        self.after(seconds, lambda: self.marks.boosted.pop(marks, None))

    def victim(self, rng: random.Random) -> str:
        """Return a random node to inject a fault into, preferring a leader 60% of the time."""
        leader = self.leader(rng)
        names = self.cluster.names
        return leader if leader is not None and rng.random() < 0.6 else rng.choice(names)

    def leader(self, rng: random.Random) -> str | None:
        """Return ``busy_leader``, or else the leader of a random group if that group has one."""
        return self.busy_leader or self.cluster.leader(rng.randrange(self.cluster.groups))

    def others(self, name: str) -> list[str]:
        return [other for other in self.cluster.names if other != name]

    @property
    def minority(self) -> int:
        """Number of nodes that can fail at once without any group losing its majority."""
        return (self.cluster.min_replicas - 1) // 2

    def inject_writes(self, name: str, rng: random.Random) -> None:
        """Delete missing keys on ``name``, so that an isolated leader has unreplicated entries."""
        node = self.cluster.nodes.get(name)
        if node is None:
            return
        for number in range(rng.choice((0, 1, 4, 20))):
            op = Delete(b"absent%d" % rng.getrandbits(32))
            deadline = node.now() + rng.choice((0.1, 1.0))
            node.process.schedule(
                self.scheduler.now + number * 0.002,
                node.write,
                (RequestContext(deadline), op),
                None,
            )

    def isolate(self, side: Sequence[str], seconds: float) -> None:
        """Partition the nodes in ``side`` from all others for ``seconds``."""
        pairs = bidirectional_links(side, [name for name in self.cluster.names if name not in side])
        self.log(f"partition: {', '.join(side)} isolated")
        self.cluster.network.block_all(pairs)
        self.after(seconds, lambda: self.cluster.network.unblock(*pairs))

    def may_crash(self, name: str) -> bool:
        """Return whether ``name`` can crash without data loss, which it always can with disks."""
        cluster = self.cluster
        if cluster.durable_mode or cluster.membership_changed:
            return cluster.durable_mode or self.may_damage(name)
        return cluster.without_state < self.minority and not cluster.force_recovering

    def may_stop(self, name: str) -> bool:
        """Return whether a fault may gracefully shut down ``name`` without causing data loss."""
        cluster = self.cluster
        if not cluster.durable_mode and cluster.min_replicas < 3:
            return self.may_drain(name)
        if cluster.durable_mode or cluster.membership_changed:
            return cluster.durable_mode or self.may_damage(name)
        return cluster.absent < self.minority and not cluster.force_recovering

    def may_drain(self, name: str) -> bool:
        """Return whether a diskless node may stop even if a group needs it for a majority.

        Other reachable members must be able to take over its replicas and keep the cluster ID.
        """
        cluster = self.cluster
        node = self.cluster.nodes.get(name)
        if (
            node is None
            or not cluster.bootstrapped
            or cluster.force_recovering
            or cluster.without_state
        ):
            return False
        others = node.peers.other_members
        reachable = all(x in cluster.nodes and node.peers.connected(x) for x in others)
        return len(others) >= 2 and reachable and cluster.preserves_cluster_id(name)

    def may_damage(self, name: str, *, permanently: bool = False) -> bool:
        """Return whether a fault may destroy the data of ``name``, or the whole node."""
        if self.cluster.poisoned:
            return False  # stopped replicas cannot send snapshots
        if self.cluster.unaware_of_restore - {name}:
            return False  # an undetected loss is tolerated only as the sole one
        return (
            self.cluster.may_lose_data(name, permanently=permanently)
            and not self.cluster.force_recovering
        )

    def lose_data(self, name: str) -> bool:
        """Stop a node and destroy its data, if that is tolerable. Return whether it was."""
        if self.cluster.durable_mode and self.may_damage(name):
            self.cluster.wipe(name)
        elif not self.cluster.durable_mode and self.may_crash(name):
            self.cluster.crash(name, power=True)
        else:
            return False
        return True

    def crash_action(self, name: str, power: bool, seconds: float) -> Callable[[], None]:
        """Return a function that crashes ``name``, if then allowed, for ``seconds``."""

        def crash() -> None:
            if not self.ended and self.may_crash(name):
                self.cluster.crash(name, power=power)
                self.start_after(seconds, name)

        return crash

    def start_after(self, seconds: float, name: str) -> None:
        """Start ``name`` after ``seconds``, or immediately if fault injection has ended."""
        if self.ended:
            self.cluster.start(name)
        else:
            self.after(seconds, lambda: self.cluster.start(name))


class FaultAction(Protocol):
    """A function that injects one fault lasting about ``seconds``, randomized by ``rng``."""

    def __call__(self, context: FaultContext, rng: random.Random, seconds: float) -> None: ...
