"""Cluster-wide statistics and recent request history, available on every node.

A node hosts only some of the groups and sees only its own clients. Every ``STEP_S`` it therefore
broadcasts its request statistics (see ``messages.NodeStatistics``). The state of the groups comes
from the status reports.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

from raftcache import __version__
from raftcache.cluster.dispatch import NodeEvent, handles, next_multiple
from raftcache.cluster.memory_pressure import MemoryPressure
from raftcache.cluster.messages import NodeStatistics, broadcast
from raftcache.cluster.problems import Problems
from raftcache.cluster.status import StatusReporter, StatusSources
from raftcache.cluster.status_schema import (
    GroupOverview,
    MemberStatus,
    MetricsHistory,
    NodeOverview,
    Overview,
)
from raftcache.runtime.counters import SECONDS, TrafficSummary, quantile

STEP_S: Final = 2.0
STEPS: Final = 150
"""Number of samples kept in the request history, one per ``STEP_S`` (5 minutes in total)."""


def quantile_ms(latencies: Sequence[int], fraction: float) -> float | None:
    """Return a quantile of a histogram with the bounds ``SECONDS``, or None if it is empty."""
    return round(1000 * quantile(SECONDS, latencies, fraction), 3) if any(latencies) else None


def _increase(old: NodeStatistics, new: NodeStatistics) -> tuple[int, int, int]:
    """Return the hits, misses and evictions between two reports of a node."""
    hits = new.hits - old.hits
    misses = new.misses - old.misses
    before = old.memory.evictions
    # A new leader's total includes the evictions that its predecessor has reported.
    led = new.memory.evictions.items()
    evictions = sum(max(0, count.total - before.get(group, count).total) for group, count in led)
    # A replica that leaves the node takes its counters along.
    return (hits, misses, evictions) if min(hits, misses) >= 0 else (0, 0, evictions)


class OverviewCollector:
    """Collector of the statistics of all nodes."""

    def __init__(
        self,
        node: StatusSources,
        status: StatusReporter,
        memory: MemoryPressure,
        problems: Problems,
        traffic: Callable[[], TrafficSummary],
    ) -> None:
        self._now = node.runtime.now
        self._peers = node.peers
        self._topology = node.topology
        self._replicas = node.replicas
        self._reports = node.reports
        self._status = status
        self._memory = memory
        self._problems = problems
        self._traffic = traffic
        self._next_report_at = next_multiple(self._now(), STEP_S)
        self._reported = TrafficSummary([0] * (len(SECONDS) + 1), 0, 0)
        """The traffic at the time of the previous report."""
        self._loads: dict[str, NodeStatistics] = {}
        """The latest statistics of this node and of each connected peer."""
        self._increases: dict[str, tuple[int, int, int]] = {}
        self._history: deque[tuple[float | None, ...]] = deque(maxlen=STEPS)

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Broadcast statistics and extend the history when due."""
        now = self._now()
        if now < self._next_report_at:
            return
        self._next_report_at = next_multiple(now, STEP_S)
        load = self._measure()
        broadcast(self._peers, load)
        self.on_load(self._topology.node, load)
        histograms = (load.latencies for load in self._loads.values())
        latencies = [sum(each) for each in zip(*histograms, strict=False)]
        rate = sum(latencies) / STEP_S
        quantiles = (quantile_ms(latencies, x) for x in (0.5, 0.99))
        hits, misses, evictions = map(sum, zip(*self._increases.values(), strict=True))
        hit_ratio = round(hits / (hits + misses), 4) if hits or misses else None
        failures = sum(load.failures for load in self._loads.values())
        self._history.append((rate, *quantiles, hit_ratio, evictions / STEP_S, failures / STEP_S))

    def _measure(self) -> NodeStatistics:
        before = self._reported
        self._reported = traffic = self._traffic()
        machines = [replica.machine for replica in self._replicas.values()]
        return NodeStatistics(
            # A count decreases if the counters were reset.
            [max(0, count - old) for count, old in zip(traffic.counts, before.counts, strict=True)],
            traffic.clients,
            sum(machine.stats.bytes for machine in machines),
            sum(machine.stats.hits for machine in machines),
            sum(machine.stats.misses for machine in machines),
            self._status.not_ready_reason(),
            self._memory.measure(),
            max(0, traffic.failures - before.failures),
            self._problems.measure(),
        )

    @handles(NodeStatistics)
    def on_load(self, node: str, load: NodeStatistics) -> None:
        self._increases[node] = _increase(self._loads.get(node, load), load)
        self._loads[node] = load
        if node != self._topology.node:
            self._memory.on_statistics(node, load.memory)
            self._problems.on_statistics(node, load)

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self._increases.pop(node, None)
        self._loads.pop(node, None)
        self._memory.on_down(node)

    def overview(self) -> Overview:
        """Return the response body of ``GET /v1/cluster/overview``."""
        topology = self._topology
        status = self._problems.status()
        series = zip(*self._history, strict=True) if self._history else ((),) * 6
        return Overview(
            cluster=self._peers.options.cluster,
            node=topology.node,
            version=__version__,
            nodes=tuple(map(self._node_overview, status.members)),
            groups=tuple(map(self._group_overview, range(topology.groups))),
            history=MetricsHistory(STEP_S, STEPS, *series),
            move=status.move,
            split=status.split,
            rebalance_blocked_reason=status.rebalance_blocked_reason,
            memory=status.memory,
            warnings=status.warnings,
            problems=status.problems,
        )

    def _node_overview(self, member: MemberStatus) -> NodeOverview:
        name = member.id
        connected = member.connected
        load = self._loads.get(member.id)
        unreported = "no status report received yet" if connected else None
        not_ready_reason = load.not_ready_reason if load else unreported
        return NodeOverview(
            id=name,
            http=member.http,
            connected=connected,
            not_ready_reason=self._status.not_ready_reason() if member.self else not_ready_reason,
            requests_per_s=sum(load.latencies) / STEP_S if load else 0.0,
            clients=load.clients if load else 0,
            bytes=load.bytes if load else 0,
            capacity_bytes=self._status.capacity_bytes(name),
            hits=load.hits if load else 0,
            misses=load.misses if load else 0,
            zone=member.zone,
            leaving=member.leaving,
            degraded=member.degraded,
            slow=member.slow,
            resident_bytes=load.memory.resident_bytes if load else 0,
            resident_bound_bytes=load.memory.resident_bound_bytes if load else 0,
        )

    def _group_overview(self, group: int) -> GroupOverview:
        report = self._reports.last(group)
        return GroupOverview(
            id=group,
            replicas=self._topology.placement[group],
            leader=self._reachable_leader(group),
            entries=report.entries if report else 0,
            bytes=report.bytes if report else 0,
            budget_bytes=report.budget_bytes if report else 0,
            policy=report.policy if report else "",
        )

    def _reachable_leader(self, group: int) -> str | None:
        leader = self._topology.leaders[group]
        is_local = leader == self._topology.node
        return leader if is_local or (leader and self._peers.connected(leader)) else None
