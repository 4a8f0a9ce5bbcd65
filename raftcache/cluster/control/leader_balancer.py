"""``Balancer``: hands leadership to the node that should lead a group. That is the group's
preferred leader, or the node that the clients are connected to.

Usually leaders are spread over all nodes. That is right while clients are spread as well, or find
the leaders by themselves, as clients of Redis Cluster do. But when nearly all other clients are
connected to one node, each request for a group that another node leads takes an extra hop. The node
that sees this announces that it wants to lead, and is handed all groups of which it has a replica,
until the clients spread again (CockroachDB calls this "follow the workload").

Where all nodes share a machine, spreading gains nothing, and log entries of groups with the same
leader share messages and writes to disk. With ``leaders = "first"`` the first member therefore
wants to lead all groups from the start, and gives way to a node that nearly all clients ask.

Once a second each node tells all others how much its clients ask for (``messages.Demand``). A node
only ever asks for leadership for itself, so that two others cannot send a group back and forth.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

import structlog

from raftcache.cluster.messages import Demand, tell_all
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify
from raftcache.runtime.effects import Runtime

BALANCE_INTERVAL_S: Final = 1.0
"""Interval at which a node checks whether another should lead some of its groups. "Interval" below
means this."""
LAGGING_ENTRIES: Final = 1000
"""A replica that lacks more entries of the log is not handed the group: clients would have to wait
until it has caught up."""

LEAST_OPERATIONS: Final = 100
"""Fewer operations in one interval do not show where the clients are."""
GATHER_AFTER: Final = 2
"""Intervals in a row in which nearly all operations are asked of one node, before it wants to
lead."""
SPREAD_AFTER: Final = 10
"""Intervals in a row in which they are not, before the node gives that up. Longer, since clients
may pause."""
FLAPPING_FOR: Final = 30
"""Intervals for which a node that has lost leadership by an election is handed no groups. It may
hang or lose its connections again and again, and each time costs clients two changes of leaders."""
RETURNING_FOR: Final = 20
"""Intervals in which all groups return to their preferred leaders, one by one, after a node has
stopped wanting to lead them all."""
SETTLED_S: Final = 5.0
"""A group that was advertised for less time at a node has only passed by."""
RECENT_S: Final = 300.0
"""Time for which a group counts as recently advertised here after it has moved: long enough for
clients to finish a ``SCAN`` over all nodes that they began before."""

_SILENT: Final = Demand(0, 0, wants_all=False, ready=False)
_log = structlog.get_logger()


class PreferredLeaders:
    """Decides which node should lead each group, as seen by this one. ``leaders``: the setting of
    this name."""

    def __init__(self, topology: Topology, leaders: str) -> None:
        self._topology = topology
        self._follow = leaders != "spread"
        self._first = leaders == "first" and topology.node == next(iter(topology.members))
        """Whether this node leads all groups while no other node wants to."""
        self._demands: dict[str, Demand] = {}
        """The last message of each node that is connected, and of this one."""
        self._asked = self._asked_routed = 0
        """``operations`` and ``routed`` at the last interval."""
        self._was_ready = False
        self._contrary = 0
        """Intervals in a row in which ``wants_all`` seemed wrong."""
        self._interval = 0
        self._flapping_until: dict[str, int] = {}
        self._spread_for = RETURNING_FOR
        """Intervals since a node last wanted to lead all groups."""
        self.wants_all = self._first
        """Whether this node wants to lead all groups of which it has a replica."""

    def on_interval(self, operations: int, routed: int, *, ready: bool = True) -> Demand:
        """An interval has passed. Returns the message about it for the other nodes.

        ``operations``: how many this node's clients have asked for since it started; ``routed``:
        how many of these came from clients of Redis Cluster. ``ready``: whether this node could
        lead. A single interval in which it is not ready is ignored, since that happens whenever a
        group changes its leader."""
        self._interval += 1
        routed_now = routed - self._asked_routed
        plain = max(0, operations - self._asked - routed_now)
        self._asked, self._asked_routed = operations, routed
        if self._follow:
            self._judge(plain, routed_now)
        if buggify("node changes its mind about leading"):
            self.wants_all = not self.wants_all
        demand = Demand(plain, routed_now, self.wants_all, ready or self._was_ready)
        self._demands[self._topology.node], self._was_ready = demand, ready
        gathered = any(each.wants_all for each in self._demands.values())
        self._spread_for = 0 if gathered else self._spread_for + 1
        return demand

    def _judge(self, plain: int, routed: int) -> None:
        """Decide ``wants_all``, by the operations of this node's clients in this interval and what
        the other nodes have told of theirs."""
        others = [each for node, each in self._demands.items() if node != self._topology.node]
        all_plain = plain + sum(each.plain for each in others)
        all_routed = routed + sum(each.routed for each in others)
        # Where the plain clients are does not matter to the first member: another one that nearly
        # all of them ask says so itself (``on_demand``).
        here = all_plain if self._first else plain
        if self.wants_all:
            contrary = here < all_plain / 2 or all_routed > all_plain / 2
        else:
            contrary = here >= all_plain * 0.8 and all_routed <= all_plain / 5
        clear = all_plain + all_routed >= LEAST_OPERATIONS
        self._contrary = self._contrary + 1 if contrary and clear else 0
        if self._contrary >= (SPREAD_AFTER if self.wants_all else GATHER_AFTER):
            self.wants_all, self._contrary = not self.wants_all, 0

    def on_demand(self, node: str, demand: Demand) -> None:
        """``node`` told how much its clients ask for."""
        self._demands[node] = demand
        if demand.wants_all:
            self._spread_for = 0
            if self._first:
                self.wants_all, self._contrary = False, 0

    def on_down(self, node: str) -> None:
        """The connection to ``node`` ended: its clients no longer count."""
        self._demands.pop(node, None)

    def on_lost_leadership(self, node: str) -> None:
        """``node`` lost the leadership of a group by an election."""
        flapping = {
            each: until for each, until in self._flapping_until.items() if self.flapping(each)
        }
        self._flapping_until = flapping | {node: self._interval + FLAPPING_FOR}

    def flapping(self, node: str) -> bool:
        """Whether ``node`` has lost leadership a short time ago, and may lose it again."""
        return self._interval < self._flapping_until.get(node, 0)

    def ready(self, node: str) -> bool:
        """Whether ``node`` could lead at once, and said so. A node that still applies its log after
        a restart could not; clients would have to wait for it."""
        return self._demands.get(node, _SILENT).ready

    def advertised_leader(self, group: int) -> str | None:
        """The node that ``CLUSTER SLOTS`` should name for ``group`` although another may lead it;
        ``None``: the leader. While one node leads all groups for the sake of plain clients, this is
        the preferred leader. Otherwise that one node would have all slots, and clients of Redis
        Cluster, above all ``redis-benchmark``, ignore nodes without slots and fail when these get
        some."""
        preferred = self._topology.placement[group][0]
        return preferred if self._spread_for < RETURNING_FOR and self.ready(preferred) else None

    def leader_for(self, group: int) -> str:
        """The node that should lead ``group``."""
        nodes = self._topology.placement[group]
        if self.wants_all and self._topology.node in nodes:
            return self._topology.node
        others = (node for node in nodes if node != self._topology.node)
        wanting = (node for node in others if self._demands.get(node, _SILENT).wants_all)
        return next(wanting, nodes[0])


class Balancer:
    """Hands groups that this node leads to the nodes that should lead them. ``replicas``: the
    replicas on this node, by group; ``leaders``: the setting of this name."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        leaders: str,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self.preferred = PreferredLeaders(topology, leaders)
        self.stopping = False
        """Whether this node was told to stop, and hands over everything that it leads."""
        self._due = 0.0
        """Start of the next interval."""
        self._unchecked: list[int] = []
        """Groups that are still to be checked in this interval."""
        self._last_leaders: dict[int, str] = {}
        self._kept: set[int] = set()
        """Groups that an operator has handed to this node."""
        self._advertised: dict[int, tuple[float, float]] = {}
        """Beginning and end of the time for which this node was last advertised, by group."""

    def on_timer(self, operations: int, routed: int, ready: Callable[[], bool]) -> None:
        """Called every half heartbeat. ``operations``: how many this node's clients have asked for
        since it started; ``routed``: how many of these came from clients of Redis Cluster.
        ``ready()``: whether this node could lead."""
        if self.stopping:
            # A group may have been handed to this node just before it began to stop.
            self.hand_over_all()
            return
        now = self._runtime.now()
        if now >= self._due:
            self._due = now + BALANCE_INTERVAL_S
            tell_all(self._peers, self.preferred.on_interval(operations, routed, ready=ready()))
            for group in self.advertised_groups():
                since, until = self._advertised.get(group, (now, now))
                went_on = now - until < 2 * BALANCE_INTERVAL_S
                self._advertised[group] = (since if went_on else now, now)
            self._unchecked = list(self._replicas)
        if self._unchecked:
            self._hand_over_next()

    def _hand_over_next(self) -> None:
        """Hand over the next group that another node should lead. One at a time, so that clients of
        only one group have to wait."""
        if any(replica.raft.transfers.active for replica in self._replicas.values()):
            return
        while self._unchecked:
            group = self._unchecked.pop()
            successor = self.preferred.leader_for(group)
            if group not in self._kept and self._can_take(successor, group):
                _log.info("handing over to who should lead", group=group, to=successor)
                self._replicas[group].raft.transfers.begin(successor)
                return

    def _can_take(self, node: str, group: int) -> bool:
        """Whether this node leads ``group``, which is not moving, and ``node`` could do so at
        once."""
        replica = self._replicas.get(group)
        if replica is None or replica.aim is not None:
            return False
        raft = replica.raft
        return (
            node in raft.others
            and raft.leader_ready
            and raft.accepts
            and raft.followers[node].has_room
            and raft.answers(node)
            and raft.log.last_index - raft.followers[node].match < LAGGING_ENTRIES
            and self.preferred.ready(node)
            and not self.preferred.flapping(node)
        )

    def hand_over_all(self) -> bool:
        """Hand over every group that this node leads. False: it leads none, or no other node is
        connected."""
        if not self._peers.nodes:
            return False
        led = [replica.raft for replica in self._replicas.values() if replica.raft.is_leader]
        for raft in led:
            raft.transfers.begin(None)
        return bool(led)

    def on_change(self, group: int) -> None:
        """The leader of ``group`` may have changed."""
        raft, last = self._replicas[group].raft, self._last_leaders.get(group)
        if raft.leader is not None and raft.leader != last:
            self._last_leaders[group] = raft.leader
            if last == self._topology.node:
                self._kept.discard(group)
            if last is not None and not raft.election.handed_over:
                self.preferred.on_lost_leadership(last)

    def keep(self, group: int) -> None:
        """An operator hands ``group`` to this node: keep it until another leads it."""
        self._kept.add(group)

    def advertised_leader(self, group: int) -> str | None:
        """``Service.advertised_leader``."""
        return self.preferred.advertised_leader(group) or self._topology.leaders[group]

    def advertised_groups(self, *, recently: bool = False) -> list[int]:
        """``Service.advertised_groups``."""
        here = (self._topology.node, None)
        groups = {group for group in self._replicas if self.advertised_leader(group) in here}
        # Their replicas may have left since; a scan is forwarded then.
        return sorted(groups.union(filter(self._recent, self._advertised) if recently else ()))

    def _recent(self, group: int) -> bool:
        since, until = self._advertised.get(group, (0.0, 0.0))
        return until - since >= SETTLED_S and self._runtime.now() - until < RECENT_S
