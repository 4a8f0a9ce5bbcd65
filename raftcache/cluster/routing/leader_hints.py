"""Leader discovery and the choice of replicas for request routing.

The leader itself is stored in ``Topology``. For a group with a local replica, Raft reports the
leader. For other groups, requests go to any replica until a response identifies the leader.

A node sends the reads of a remote group to one replica, its *read replica*, so that they share
batches. It prefers a healthy one, then a near one, and otherwise takes turns with the other nodes.
The read replica confirms these reads like those of its own clients, so any choice is safe. If it
rejects a batch or stalls, that batch goes to the leader, as do the group's reads for a while.

A batch that has fallen back to the leader never returns to the read replica, so it cannot loop.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

from raftcache.cluster.control.planner import zone_levels
from raftcache.cluster.control.round_trips import RoundTrips
from raftcache.cluster.messages import GroupReport, LoadReport
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime

AVOID_S: Final = 1.0
"""Time for which requests avoid an unresponsive node, which may merely be a slow leader."""
AVOID_STALLED_S: Final = 10.0
"""Time for which reads avoid a stalled read replica. Trying it again can cost another timeout."""
MAX_UNREACHABLE_CHECKS: Final = 60
"""Half heartbeats without a connection to any replica after which no leader is expected."""
NO_LEADER_HINT_TTL_S: Final = 0.5
"""Time for which a peer's ``no_leader_expected`` is trusted."""


class LeaderHints:
    """Selection of the target node for each group's requests, normally its leader."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        report_of: Callable[[str], LoadReport],
        round_trips: RoundTrips,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._unresponsive: dict[str, float] = {}
        """Nodes that did not reply in time, each with the time until which it is avoided."""
        self._no_leader_reports: dict[tuple[int, str], float] = {}
        """Expiration time of each ``no_leader_expected`` report, by (group, node)."""
        self._unreachable: Counter[int] = Counter()
        """Half heartbeats for which each remote group has had no connected replica."""
        self.positions: dict[int, tuple[int, int]] = {}
        """The term and commit index that each group's leader has last reported."""
        self._report_of = report_of
        self._round_trips = round_trips
        self._read_replicas: dict[int, str] = {}
        """The choice for each remote group, until the next ``NodeEvent.CONTROL``."""
        self._avoided: dict[int, tuple[str, float]] = {}
        """Each group's last failed read replica, with the time until which it is avoided."""

    def position_of(self, group: int) -> tuple[int, int]:
        """Return the last known term and commit index of ``group``."""
        replica = self._replicas.get(group)
        if replica is None:
            return self.positions.get(group, (0, 0))
        raft = replica.raft
        return raft.log.term, raft.applied_index + raft.lag

    def select_node(self, group: int) -> str | None:
        """Return the node for operations on ``group``, or None if no leader is responsive."""
        leader = self._topology.leaders[group]
        replica = self._replicas.get(group)
        if replica is not None:
            if leader is None or not replica.raft.election.has_leader_contact:
                return None
            return leader if self._peers.connected(leader) else None
        if buggify("leader forgotten"):
            leader = None
        if leader is not None and self._is_responsive(leader):
            return leader
        connected = self._connected(group)
        if not connected:
            return None
        responsive = [
            node
            for node in connected
            if self._is_responsive(node) and (group, node) not in self._no_leader_reports
        ]
        return self._runtime.random.choice(responsive or connected)

    def select_read_replica(self, group: int) -> str | None:
        """Return the read replica of ``group``, or None if its reads must go to the leader."""
        if group in self._replicas:
            return None
        if group not in self._read_replicas:
            self._read_replicas[group] = self._choose_read_replica(group)
        node = self._read_replicas[group]
        if group in self._avoided:
            avoided, until = self._avoided[group]
            if until <= self._runtime.now():
                del self._avoided[group]
            elif avoided == node:
                return None
        return node if self._is_responsive(node) else None

    def _choose_read_replica(self, group: int) -> str:
        topology = self._topology
        voters = self._topology.placement[group]
        if buggify("random read replica"):
            return self._runtime.random.choice(voters)
        handicaps = {node: self._handicap(node) for node in voters}
        best = [node for node in voters if handicaps[node] == min(handicaps.values())]
        turn = sum(node < topology.node and node not in voters for node in topology.listed)
        return best[turn % len(best)]

    def _handicap(self, node: str) -> tuple[bool, ...]:
        """Return the reasons not to read from ``node``, the strongest first."""
        report = self._report_of(node)
        entry = self._topology.listed.get(node)
        if entry is None or not self._is_responsive(node):
            return (True,)
        host, zone = zone_levels(entry.profile.zone)
        own_host, own_zone = zone_levels(self._topology.me.zone)
        is_slow = report.slow or node in self._round_trips.slow_links
        is_unfit = not report.ready or bool(report.degraded or entry.remove_up_to)
        return False, is_slow, is_unfit, zone != own_zone, host != own_host

    def avoid_read_replica(self, node: str, group: int, seconds: float) -> None:
        self._avoided[group] = node, self._runtime.now() + seconds

    def reads_promptly(self, replica: Replica) -> bool:
        """Return whether the local ``replica`` is fit to be another node's read replica."""
        raft = replica.raft
        return raft.is_leader or (
            raft.can_serve_reads
            and raft.election.has_leader_contact
            and raft.leader not in self._round_trips.slow_links
        )

    def select_sequencer(self, group: int = 0) -> str | None:
        """Return the leader of ``group`` if it is another node and is reachable, or else None."""
        leader = self._topology.leaders[group]
        if leader is None or leader == self._topology.node or not self._is_responsive(leader):
            return None
        if self._report_of(leader).broken_links:  # it may not reach the other leaders
            return None
        replica = self._replicas.get(group)
        return leader if replica is None or replica.raft.election.has_leader_contact else None

    def _is_responsive(self, node: str) -> bool:
        """Return whether ``node`` is connected and has responded recently."""
        return self._peers.live_incarnation(node) > 0 and node not in self._unresponsive

    def _connected(self, group: int) -> list[str]:
        return [node for node in self._topology.placement[group] if self._peers.connected(node)]

    def no_leader_expected(self, group: int) -> bool:
        """Return whether ``group`` has no leader and is unlikely to elect one soon."""
        replica = self._replicas.get(group)
        if replica is not None:
            return replica.raft.no_leader_expected
        connected = self._connected(group)
        if not connected:
            return self._unreachable[group] >= MAX_UNREACHABLE_CHECKS
        return all((group, node) in self._no_leader_reports for node in connected)

    def on_not_applied(self, node: str, group: int) -> None:
        """Forget that ``node`` leads ``group``, unless a local replica tracks the leader."""
        if group not in self._replicas and self._topology.leaders[group] == node:
            self._topology.set_leader(group, None)

    def on_rejection(self, node: str, group: int, leader: str, no_leader_expected: bool) -> None:
        """Record the hints in a rejection from ``node``. ``leader`` is empty if unknown."""
        if group not in self._replicas and self._peers.connected(leader):
            self._topology.set_leader(group, leader)
        if no_leader_expected:
            self._no_leader_reports[group, node] = self._runtime.now() + NO_LEADER_HINT_TTL_S

    def on_leader_report(self, node: str, report: GroupReport) -> None:
        if report.id not in self._replicas:
            self._topology.on_leader_report(report.id, node, report.term)
        if self._topology.leaders[report.id] == node:
            self.positions[report.id] = report.term, report.commit_index

    def on_unresponsive(self, nodes: set[str]) -> None:
        """Avoid ``nodes`` for ``AVOID_S``."""
        self._unresponsive.update(dict.fromkeys(nodes, self._runtime.now() + AVOID_S))

    def on_contact(self, node: str) -> None:
        """Mark ``node`` as responsive again, because a message from it has arrived."""
        self._unresponsive.pop(node, None)

    def has_alternative_to(self, node: str, group: int) -> bool:
        """Return whether a request that timed out on ``node`` can go to another node."""
        if group in self._replicas:
            return self.is_deposed(node, group)
        return not self._is_responsive(node) and any(
            map(self._is_responsive, self._topology.placement[group])
        )

    def is_deposed(self, node: str, group: int) -> bool:
        """Return whether a node other than ``node`` is known to lead ``group``."""
        return self._topology.leaders[group] not in (None, node)

    def has_other_leader(self, node: str, group: int) -> bool:
        """Return whether a responsive peer other than ``node`` is known to lead ``group``."""
        leader = self._topology.leaders[group]
        return leader is not None and leader != node and self._is_responsive(leader)

    def on_down(self, node: str) -> None:
        """Discard the leader hints that point to a disconnected peer."""
        self._unresponsive.pop(node, None)
        for group, leader in enumerate(self._topology.leaders):
            if leader == node and group not in self._replicas:
                self._topology.set_leader(group, None)

    def on_timer(self) -> None:
        """Expire hints and count unreachable groups."""
        if self._unresponsive or self._no_leader_reports:
            now = self._runtime.now()
            self._unresponsive = {
                node: until for node, until in self._unresponsive.items() if until > now
            }
            self._no_leader_reports = {
                key: until for key, until in self._no_leader_reports.items() if until > now
            }
        if not self._topology.control_due:
            return
        self._read_replicas.clear()
        for group in range(self._topology.groups):
            if group not in self._replicas:
                checks = self._unreachable[group] + 1
                self._unreachable[group] = 0 if self._connected(group) else checks
                self._topology.changing |= 0 < self._unreachable[group] < MAX_UNREACHABLE_CHECKS
