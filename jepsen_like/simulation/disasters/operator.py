"""A simulated operator that wipes nodes and performs the documented recovery procedure."""

import asyncio
import random
from collections.abc import Callable, Collection
from typing import Final

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.disasters.clients import DisasterWorkloads, LossWindow
from jepsen_like.simulation.faults.splits import STEP_MARKS
from jepsen_like.simulation.invariants.membership import unfinished_splits
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.options import STALL_FACTOR
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.users import AclWorkload
from raftcache.cache.keyspace.ring import parent_of

POLL_S: Final = 0.1
FORCE_AFTER_S: Final = 2.5
"""Time without a leader after which a group that lost its majority gets a forced recovery."""
RECOVERY_TIMEOUT_S: Final = STALL_FACTOR * 5.0
"""Time allowed for scaling out, or for recovering from the injected data loss."""


class Operator:
    """Wipes nodes, recovers the cluster and records which data may be lost.

    ``bootstraps`` is the number of clusters that may legitimately have formed: the initial one,
    plus one for each time that all nodes lost their data.
    """

    def __init__(
        self,
        cluster: Cluster,
        target: SimTarget,
        workloads: DisasterWorkloads,
        users: AclWorkload,
        marks: Marks,
        rng: random.Random,
    ) -> None:
        self.cluster = cluster
        self.target = target
        self.workloads = workloads
        self.users = users
        self._marks = marks
        self._rng = rng
        self._scheduler = cluster.scheduler
        self.bootstraps = 1
        self._lost_groups: set[int] = set()
        """Groups that have lost a majority's data and have not been recovered yet."""

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """Wait for ``condition``. Return False if it does not hold within ``timeout_s``."""
        deadline = self._scheduler.now + timeout_s
        while not condition():
            if self._scheduler.now >= deadline:
                return False
            await asyncio.sleep(POLL_S)
        return True

    async def grow(self, size: int) -> None:
        """Scale the cluster out to ``size`` nodes, and wait for rebalancing to finish."""
        await self.recover()
        for number in range(len(self.cluster.names), size):
            self.cluster.join(f"n{number + 1}")
        await self.recover()

    async def begin_split(self) -> None:
        """Add a group, and return when the split has reached a random step."""
        step = self._rng.choice(STEP_MARKS)
        reached = asyncio.Event()
        self._marks.on_mark.append(lambda mark: reached.set() if mark == step else None)
        self.cluster.raise_groups(self.cluster.groups + 1)
        try:
            async with asyncio.timeout(RECOVERY_TIMEOUT_S):
                await reached.wait()
        except TimeoutError:
            # Injected leadership transfers can interrupt every snapshot that a voter needs.
            self._marks.suspended = True
            await reached.wait()
            self._marks.suspended = False
        self.cluster.counts["splits interrupted"] += 1

    def wipe(self, victims: Collection[str]) -> None:
        """Stop the nodes in ``victims`` and erase their data."""
        cluster = self.cluster
        now = self._scheduler.now
        lost = {
            group
            for group in range(cluster.groups)
            for voters in cluster.configurations(group)
            if 2 * len({*voters} - {*victims}) <= len(voters)
        }
        cluster.counts["groups that lost a majority"] += len(lost)
        for future in range(cluster.groups, cluster.min_groups):
            if parent_of(future) in lost:
                lost.add(future)
        self._lost_groups |= lost
        self.workloads.losses.append(LossWindow(lost, now, now))
        for name in victims:
            cluster.wipe(name)
        self.bootstraps += not self._cluster_exists()
        for grant in self.users.grants if 0 in lost else ():
            grant.enforced &= any(
                grant.revoked_in(node.users.table.value) for node in cluster.nodes.values()
            )

    def _cluster_exists(self) -> bool:
        return any(node.peers.membership.cluster_id for node in self.cluster.nodes.values())

    async def recover(self) -> None:
        """Heal the network, start all nodes, and follow the documented recovery steps."""
        cluster = self.cluster
        self._marks.suspended = True
        cluster.network.heal()
        if not self._cluster_exists() and not cluster.settings(cluster.names[0]).fixed_membership:
            cluster.bootstrap()
        for name in cluster.names:
            cluster.start(name)
        deadline = self._scheduler.now + RECOVERY_TIMEOUT_S
        while not await self.wait_until(lambda: not self._problems(), FORCE_AFTER_S):
            if self._scheduler.now >= deadline:
                self._scheduler.violation(
                    "no recovery after faults ended", "; ".join(self._problems())
                )
                return
            if self._lost_groups and "raftcache bootstrap" in str(self._problems()):
                cluster.bootstrap()  # confirms the membership list of the existing cluster
            if self._restart_discarded_survivor():
                continue
            for group in sorted(self._lost_groups):
                self._force_recovery(group)
        self._lost_groups.clear()
        self._marks.suspended = False

    def _restart_discarded_survivor(self) -> bool:
        """Restart a node that discarded a group's last state, and return whether there was one.

        In in-memory mode, the restart waits until the node's other groups have recovered.
        """
        cluster = self.cluster
        recovering = {
            group: [replica.raft.recovery.active for _, replica in cluster.replicas(group)]
            for group in range(cluster.groups)
        }
        for name, node in cluster.nodes.items():
            discarded = {group for group, x in node.hosted.items() if x.raft.fail_stop.discarded}
            if not any(all(recovering[group]) for group in discarded & self._lost_groups):
                continue
            if cluster.durable_mode:
                cluster.crash(name, power=False)
            elif any(any(recovering[group]) for group in node.replicas):
                continue
            else:
                self.wipe([name])
            cluster.start(name)
            return True
        return False

    def _force_recovery(self, group: int) -> None:
        """Force recovery of a leaderless group on a random replica that has data."""
        hosted = [(node, node.hosted.get(group)) for node in self.cluster.nodes.values()]
        # A child that waits for its handoff does not serve, but its log is intact.
        replicas = [(node, x) for node, x in hosted if x and (x.serves or x.raft.fail_stop.waiting)]
        survivors = [node for node, replica in replicas if not replica.raft.recovery.active]
        if not survivors or any(x.raft.has_leader or x.raft.recovery.survivor for _, x in replicas):
            return
        node = self._rng.choice(survivors)
        self._scheduler.log("fault", f"force-recovery of group {group} on {node.name}")
        self.cluster.counts["lossy forced recoveries"] += 1
        node.process.call_soon(node.forced_recovery.force, (), (group,))

    def _problems(self) -> list[str]:
        """Return the reasons why the cluster is not fully available, or is still rebalancing."""
        cluster = self.cluster
        problems = [f"{name} is down" for name in cluster.names if name not in cluster.nodes]
        problems += ["bootstrap is in progress"] * cluster.bootstrapping
        for name, node in cluster.nodes.items():
            if (reason := node.not_ready_reason()) is not None:
                problems.append(f"{name}: {reason}")
            elif len(node.topology.listed) < len(cluster.names):
                problems.append(
                    f"{name} has an incomplete membership list: {[*node.topology.listed]}"
                )
        for group in range(cluster.groups):
            rafts = [replica.raft for _, replica in cluster.replicas(group)]
            complete = [x for x in rafts if x.has_leader and not x.recovery.active]
            if not len(rafts) == len(complete) == min(cluster.replication, len(cluster.names)):
                problems.append(f"group {group} has {len(complete)} of {len(rafts)} replicas ready")
        controller = cluster.nodes.get(cluster.leader(0) or "")
        if controller is not None and (move := controller.controller.plan.move) is not None:
            problems.append(f"{move} is in progress")
        return problems or unfinished_splits(cluster)
