"""A single run in which the cluster suffers one or two disasters and recovers from each."""

import asyncio
import zlib
from collections import Counter
from collections.abc import Callable
from typing import Final

from jepsen_like.simulation.cluster import Cluster, Observer, SimNode
from jepsen_like.simulation.disasters.clients import DisasterWorkloads
from jepsen_like.simulation.disasters.operator import Operator
from jepsen_like.simulation.disasters.scenarios import SCENARIOS, SHAPES
from jepsen_like.simulation.disasters.watch import DisasterWatcher
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.membership import succession_problems
from jepsen_like.simulation.knobs import restore_throughput
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.options import STALL_FACTOR, Options
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.users import LEASE_S, PROBE_TIMEOUT_S, AclWorkload
from raftcache.cluster.replica.replica import Replica
from raftcache.raft.log.configuration import Configuration

MAX_RUN_S: Final = 300.0
SECOND_DISASTER_PROBABILITY: Final = 0.4
FIXED_MEMBERSHIP_PROBABILITY: Final = 0.3
"""Probability that a run that adds no nodes enables ``fixed_membership``."""
GROWTH_PROBABILITY: Final = 0.6
"""Probability that a new node joins the cluster after a forced recovery."""
MAX_SLOWNESS: Final = 5.0
CONVERGENCE_S: Final = STALL_FACTOR * 3.0


class SafetyObserver(Observer):
    """Checks cluster IDs, Log Matching (Raft paper, Figure 3) and configuration changes."""

    def __init__(self, scheduler: Scheduler, operator: Operator) -> None:
        self._scheduler = scheduler
        self._operator = operator
        self._cluster_ids: dict[str, None] = {}
        self._checksums: dict[tuple[str, int, int, int | None], int] = {}

    def on_configuration(
        self, node: SimNode, group: int, index: int, configuration: Configuration
    ) -> None:
        before = node.raft_logs[group].configurations.committed
        if node.hosted[group].raft.is_leader:
            for problem in succession_problems(before, configuration):
                details = f"group {group} on {node.name}, index {index}: {problem}"
                self._scheduler.violation("unsafe configuration change", details)

    def on_applied(self, node: SimNode, group: int, index: int, data: bytes | memoryview) -> None:
        cluster_id = node.peers.membership.cluster_id
        term = node.raft_logs[group].term_at(index)
        where = f"{node.name} applied entry {index} of group {group}"
        if not cluster_id:
            self._scheduler.violation("entry applied before node had cluster ID", where)
        elif cluster_id not in self._cluster_ids:
            self._cluster_ids[cluster_id] = None
            if len(self._cluster_ids) > self._operator.bootstraps:
                self._scheduler.violation(
                    "second cluster formed", f"{where} in cluster {cluster_id}"
                )
        checksum = zlib.crc32(data)
        if self._checksums.setdefault((cluster_id, group, index, term), checksum) != checksum:
            self._scheduler.violation(
                "replicas diverged",
                f"{where}, but another replica applied different data at the same index and"
                f" term {term}",
            )


class DisasterRun:
    def __init__(self, seed: int, options: Options, trace: Callable[[str], None] | None) -> None:
        self._first_disaster = options.disaster
        self._splits = "splits" in options.focus
        self.scheduler = scheduler = Scheduler(f"sim/{seed}")
        scheduler.trace = trace
        self.marks = Marks(seed, options.buggify, lambda: scheduler.now)
        self._rng = rng = scheduler.make_rng("disaster")
        self._shape = shape = rng.choice(SHAPES[options.disaster])
        fixed = shape.initial_members == shape.nodes and rng.random() < FIXED_MEMBERSHIP_PROBABILITY
        self._fixed = fixed
        self.cluster = cluster = Cluster(
            scheduler,
            shape.initial_members,
            rng.choice((2, 3)) - self._splits,
            durable_mode=options.durable,
            replication=shape.replication,
            settings=(*options.settings, ("acl_lease", LEASE_S), ("fixed_membership", fixed)),
        )
        cluster.slow_hardware(min(options.slowness, MAX_SLOWNESS))
        self._target = target = SimTarget(cluster)
        self.clients = DisasterWorkloads(cluster, target, self._splits)
        self._users = AclWorkload(target, restrict_default=True)
        self._watcher = DisasterWatcher(cluster, target)
        self._operator = Operator(cluster, target, self.clients, self._users, self.marks, rng)
        cluster.observer = SafetyObserver(scheduler, self._operator)

    def execute(self) -> None:
        """Run until the cluster has recovered from the last disaster, or until a violation."""
        scheduler = self.scheduler
        target = self._target
        target.spawn(self._script())
        if not scheduler.run_until(
            lambda: bool(scheduler.violations) or not target.running, MAX_RUN_S
        ):
            scheduler.violation("request hung", "the run did not finish")

    async def _script(self) -> None:
        operator = self._operator
        rng = self._rng
        await operator.grow(self._shape.nodes)
        self.clients.start()
        self._users.start()
        self._watcher.start()
        await asyncio.sleep(rng.uniform(1.0, 3.0))
        if self._splits:
            await operator.begin_split()
        disasters = [self._first_disaster]
        if rng.random() < SECOND_DISASTER_PROBABILITY:
            disasters.append(rng.choice([*SCENARIOS]))
        for name in disasters:
            self.cluster.counts[f"fault disaster {name}"] += 1
            self.scheduler.log("fault", f"disaster {name}")
            await SCENARIOS[name](operator, rng)
            await operator.recover()
            self.clients.burst()
            await asyncio.sleep(rng.uniform(1.0, 2.0))
        cluster = self.cluster
        forced = cluster.counts["lossy forced recoveries"] and not self._fixed
        if forced and rng.random() < GROWTH_PROBABILITY:
            await operator.grow(len(cluster.names) + 1)
        self.clients.stop()
        self._users.stop()
        self._watcher.stop()
        await operator.wait_until(lambda: self._target.running == 1, 2 * PROBE_TIMEOUT_S)
        await operator.recover()
        self.marks.suspended = True
        restore_throughput()
        # An injected fault lasts until the leadership transfer that it disrupted has timed out.
        await operator.wait_until(self._no_transfer_active, CONVERGENCE_S)
        await operator.wait_until(self._all_unlocked, CONVERGENCE_S)
        await self.clients.verify()
        if not await operator.wait_until(lambda: not self._divergent_groups(), CONVERGENCE_S):
            details = f"groups {self._divergent_groups()}"
            self.scheduler.violation("replicas did not converge", details)
        elif not await operator.wait_until(lambda: not self._watcher.differences(), CONVERGENCE_S):
            details = f"reported and stored versions: {self._watcher.differences()}"
            self.scheduler.violation("watch stream has a gap without a resync", details)

    def _no_transfer_active(self) -> bool:
        return not any(
            replica.raft.transfers.active
            for node in self.cluster.nodes.values()
            for replica in node.replicas.values()
        )

    def _all_unlocked(self) -> bool:
        nodes = self.cluster.nodes.values()
        return not any(x.machine.participant.locks for node in nodes for x in node.hosted.values())

    def _divergent_groups(self) -> list[int]:
        """Return the groups whose replicas differ in applied index or data."""
        cluster = self.cluster
        return [
            group
            for group in range(cluster.groups)
            if len({_fingerprint(replica) for _, replica in cluster.replicas(group)}) != 1
        ]

    def count(self) -> Counter[str]:
        """Return the coverage counters of the run (see ``coverage.py``)."""
        return self.cluster.counts + self.marks.counts


def _fingerprint(replica: Replica) -> tuple[int, ...]:
    cache = replica.machine.cache
    return (
        replica.raft.applied_index,
        cache.table.version,
        len(cache.table),
        zlib.crc32(cache.users),
    )
