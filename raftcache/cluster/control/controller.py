"""The cluster controller, which maintains the membership list and drives rebalancing.

The controller runs on the leader of group 0. The log of group 0 records the members, and the log of
each group records the group's replicas. No other state is stored, so a new controller resumes from
the state that the nodes report (see ``reports``). Two concurrent controllers can at worst copy a
replica needlessly. Without a controller, rebalancing stops and everything else keeps working.

A connected node that is not in the membership list is added, unless it was removed and has not
restarted since. A leaving or dead node is removed from the list once it hosts no replicas. One
replica moves at a time (see ``rebalance``), and one group splits at a time (see ``splitter``).

A new member is *joining*, and not ready, until no move can restore more redundancy. Meanwhile, the
replicas of unreachable members are replaced without waiting for ``dead_node_timeout``. The list
records this state, so that it survives a restart of the new member or of the controller.

The nodes of a zone return from an outage one by one, and the first must not evict keys to replace
the others. ``dead_node_timeout`` therefore starts again when a zone returns. For the same reason, a
failed zone that has replicas keeps all its members: a removed one would return as a joining node.

The controller also divides each node's memory among its groups (see ``budgets``). A lower
``max_memory`` takes effect only once a majority of the members is configured with it, or the
operator confirms it with ``confirm_max_memory`` (see ``agreement``).
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from math import inf
from typing import Final

import structlog
from msgspec.structs import replace

from raftcache.cache.keyspace.ring import weights
from raftcache.cache.ops import Configure
from raftcache.cluster.control import planner
from raftcache.cluster.control.agreement import SettingsAgreement
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.control.decommission import (
    eviction_estimate,
    lost_majority,
    rejection_reason,
)
from raftcache.cluster.control.health import Health
from raftcache.cluster.control.planner import ClusterState, NodeState, ReplicaMove
from raftcache.cluster.control.rebalance import Rebalancer
from raftcache.cluster.control.reports import REPORT_TTL_S, Reports
from raftcache.cluster.control.splitter import Splitter
from raftcache.cluster.control.upgrades import Upgrades
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import (
    Lifecycle,
    MoveOrder,
    RebalancePlan,
    RemoveReply,
    RemoveRequest,
    broadcast,
)
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.member_list import (
    MAX_LIST_BYTES,
    MemberEntry,
    MemberList,
    NodeProfile,
    decode_member_list,
)
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark
from raftcache.runtime.cluster_version import in_effect
from raftcache.runtime.effects import Runtime

MAX_REMOVED: Final = 32
"""Number of removed nodes that the list records. An older one rejoins if it is still running."""
ABSENT_S: Final = 15.0
"""Time after which an unreachable node is no longer assumed to be restarting."""

_IDLE: Final = RebalancePlan()
_log = structlog.get_logger()


class Controller:
    """One node's controller. Unless the node leads group 0, it only tracks the published plan."""

    awaited_members: Callable[[], Collection[str]]
    """Returns the members that may hold the newest user table, and so must stay listed.

    ``Node`` sets it.
    """

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        reports: Reports,
        agreement: SettingsAgreement,
        health: Health,
        upgrades: Upgrades,
    ) -> None:
        self.budgets = Budgets(runtime, peers, topology, replicas, reports, lambda: self.plan.move)
        self.splitter = Splitter(peers, topology, reports, agreement, self.budgets)
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._reports = reports
        self._agreement = agreement
        self._health = health
        self._upgrades = upgrades
        self._plan = _IDLE
        self._plan_at = 0.0
        self._logged, self._logged_bytes = MemberList(), b""
        """The membership list in the state machine of group 0."""
        self._proposed: tuple[int, MemberList] | None = None
        """The membership list proposed by this node, with the term in which it was proposed."""
        self._reports_seen = 0
        self._last_join_at = 0.0
        self._unwritable_since: dict[str, float] = {}
        self._zone_uptimes: dict[str, tuple[float, float]] = {}
        """The start and end of the period in which each zone has had a usable node."""
        self._moves: Rebalancer | None = None
        self._accepted: RemoveReply | None = None
        """The reply to the last accepted removal, whose estimate precedes its evictions."""
        self._reached_at: dict[str, float] = {}
        """When only other nodes last reached each member, while this one was not the controller."""

    @property
    def plan(self) -> RebalancePlan:
        """The latest plan, or an empty one if no controller has published one recently."""
        return self._plan if self._runtime.now() - self._plan_at < REPORT_TTL_S else _IDLE

    @handles(RebalancePlan)
    def on_plan(self, sender: str, plan: RebalancePlan) -> None:
        """Record a published plan, unless it is based on an older membership list."""
        if plan.revision >= self.plan.revision:
            self._plan = plan
            self._plan_at = self._runtime.now()
            self._topology.changing |= plan.move is not None

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Update the list and plan, and execute the move."""
        group_zero = self._replicas.get(0)
        if group_zero is not None:
            self._read_log(group_zero.machine.settings)
        self.splitter.observe_members()
        self._unwritable_since = {
            node: self._unwritable_since.get(node, self._runtime.now())
            for node, report in self._reports.nodes.items()
            if not report.disk_writable
        }
        self._track_zones()
        if not self._is_active:
            self._moves = None
            reached = self._reached_at | dict.fromkeys(
                self._health.broken_links, self._runtime.now()
            )
            self._reached_at = {x: at for x, at in reached.items() if x in self._topology.listed}
        elif self._reports_seen != self._reports.count:
            self._reports_seen = self._reports.count
            self._decide()
        self.budgets.on_timer()
        order = self.plan.order
        self._topology.changing |= order is not None or bool(self._topology.frozen)
        for replica in self._replicas.values():
            replica.target_voters = (
                order.voters if order and self._should_follow(replica, order) else None
            )

    def _should_follow(self, replica: Replica, order: MoveOrder) -> bool:
        """Return whether ``replica`` should execute the voter change in ``order``.

        A change starts only if it is based on a configuration at least as recent as the committed
        one, and on a membership list no newer than this node's.
        """
        listed = self._topology.listed
        raft = replica.raft
        if order.group != replica.id or not raft.is_leader:
            return False
        new = [node for node in order.voters if node not in raft.voters]
        if any(node not in listed or listed[node].remove_up_to for node in new):
            return False
        current = order.version >= raft.log.configurations.committed.version
        knows_list = self._topology.member_list.revision >= self._plan.revision
        return order.voters == replica.target_voters or (current and knows_list)

    # -- log of group 0

    def _read_log(self, settings: Configure) -> None:
        if settings.members != self._logged_bytes:
            self._logged = decode_member_list(settings.members)
            self._logged_bytes = settings.members
            self._peers.join_cluster(settings.cluster_id, self._logged)

    @property
    def _is_active(self) -> bool:
        group_zero = self._replicas.get(0)
        return bool(group_zero and group_zero.raft.leader_ready)

    @property
    def _pending(self) -> MemberList | None:
        """The uncommitted list that this node has proposed in its current term, if any."""
        if self._proposed is None or not self._is_active:
            return None
        term, proposed = self._proposed
        newer = proposed.newer_than(self._topology.member_list)
        return proposed if newer and term == self._replicas[0].raft.log.term else None

    def log_metadata(self, settings: Configure) -> tuple[str, bytes]:
        """Return the cluster ID and the encoded list to write to the log of group 0."""
        cluster_id = self._peers.membership.cluster_id
        pending = self._pending
        return cluster_id, settings.members if pending is None else pending.encode()

    def _propose(self, members: MemberList) -> None:
        revision = max(self._topology.member_list.revision, self._logged.revision) + 1
        self._proposed = self._replicas[0].raft.log.term, replace(members, revision=revision)
        self._topology.changing = True

    # -- membership list

    def _decide(self) -> None:
        before = self._topology.member_list
        situation = self._situation()
        self._moves = self._moves or Rebalancer(
            self._topology, self._reports, self.budgets, self._peers.slack_s
        )
        now = self._runtime.now()
        shrinking = any(self._planned_memory(x.profile.id) < x.memory_bytes for x in before.members)
        movable = situation._replace(
            splitting=self._topology.frozen if before.child else (),
            may_balance=shrinking or not self.splitter.postpones_balancing,
        )
        moves = self._moves.pending_moves(movable, now)
        if self._pending is None:
            members = self._with_replication_and_version(
                self._without_departed(self._with_profiles(before))
            )
            members = self._with_joins_completed(members, situation)
            members = self._with_shares(members, situation, moves)
            members = self._with_memory(members, situation)
            members = self._upgrades.advance(members, moves)
            members = self.splitter.advance(members, moving=bool(moves))
            if members != before or before != self._logged:
                self._propose(members)
        plan = self._moves.plan(movable, moves, self.plan.order, now)
        if plan.rebalance_blocked_reason not in (None, self.plan.rebalance_blocked_reason):
            _log.warning("rebalancing is blocked", reason=plan.rebalance_blocked_reason)
        if any(each.move or each.rebalance_blocked_reason for each in (plan, self.plan)):
            broadcast(self._peers, plan)
            self.on_plan(self._topology.node, plan)

    def _incarnation(self, node: str) -> int:
        is_local = node == self._topology.node
        return (
            self._peers.membership.incarnation
            if is_local
            else self._peers.incarnations.get(node, 0)
        )

    def _with_profiles(self, members: MemberList) -> MemberList:
        """Return the list with the reported profiles and any joining nodes."""
        listed = {**self._topology.listed}
        removed = dict(members.removed)
        for node, report in self._reports.nodes.items():
            if (entry := listed.get(node)) is not None:
                stays = self._incarnation(node) > entry.remove_up_to
                leaves_up_to = 0 if stays else entry.remove_up_to
                listed[node] = replace(entry, profile=report.profile, remove_up_to=leaves_up_to)
            elif self._incarnation(node) > removed.get(node, 0):
                extended = replace(
                    members, members=(*listed.values(), self._new_entry(report.profile))
                )
                if len(extended.encode()) > MAX_LIST_BYTES:
                    _log.error("cannot add node: membership list is full", node=node)
                    continue
                mark("node added to membership list")
                listed[node] = extended.members[-1]
                removed.pop(node, None)
                self._last_join_at = self._runtime.now()
        return replace(members, members=(*listed.values(),), removed=(*removed.items(),))

    def _new_entry(self, profile: NodeProfile) -> MemberEntry:
        """Return the entry for a joining node.

        Below the replication factor, a new node hosts every group, so a small one would shrink
        every budget. It is then listed with the smallest member's memory until its own is approved.
        """
        members = self._topology.member_list
        staying = [each.memory_bytes for each in members.members if not each.remove_up_to]
        minimum = min(staying, default=0) if len(staying) < members.replication else 0
        return MemberEntry(profile, memory_bytes=max(minimum, profile.memory_bytes), joining=True)

    def _with_joins_completed(self, members: MemberList, situation: ClusterState) -> MemberList:
        nodes = situation.nodes.items()
        joining = {name for name, node in nodes if node.joining and node.up and not node.draining}
        if not joining or self._is_restoring_redundancy(situation):
            return members
        mark("node finished joining")
        entries = (
            replace(each, joining=False) if each.profile.id in joining else each
            for each in members.members
        )
        return replace(members, members=(*entries,))

    def _is_restoring_redundancy(self, situation: ClusterState) -> bool:
        """Return whether a group may still gain a live replica without operator action."""
        running = {name for name, node in situation.nodes.items() if node.up and not node.draining}
        since_join_s = self._runtime.now() - self._last_join_at
        if any(self._peers.silence_s(x) > since_join_s for x in running - {self._topology.node}):
            return True  # a failure that preceded the join may not have been detected yet
        for group, voters in enumerate(situation.placement):
            expected = running.intersection(voters)
            if 2 * len(expected) > len(voters) and not expected.issubset(self._reports.live(group)):
                return True  # an election is in progress, or a replica is catching up
        return planner.can_restore_redundancy(situation)

    def _without_departed(self, members: MemberList) -> MemberList:
        """Return the list without the leaving or dead nodes that host no replicas.

        Nothing is removed while a group's replicas are unknown, or while a leader that has an older
        list or is changing its voters may add a replica on such a node.
        """
        if self._peers.options.fixed_members:
            return members
        topology = self._topology
        groups = range(members.owners)
        reports = [led.report for led in map(self._reports.leader_report, groups) if led]
        behind = any(each.revision < members.revision or not each.settled for each in reports)
        if behind or not all(map(self._reports.has_report, groups)):
            return members
        needed = {*planner.hosted(topology.placement), *(each.learner for each in reports)}
        needed.update(self.awaited_members())
        awaited_zones = {y for x in needed if x for y in planner.zone_levels(self._zone(x))}
        awaited_zones -= {"", *self._zone_uptimes}
        kept = [*members.members]
        removed = members.removed
        for entry in members.members:
            node = entry.profile.id
            # Keep a dead node unless there are more members than the replication factor.
            spare = sum(not each.remove_up_to for each in kept) > members.replication
            zones = planner.zone_levels(entry.profile.zone)
            dead = self._is_lost(node) and awaited_zones.isdisjoint(zones)
            if node not in needed and (entry.remove_up_to or (spare and dead)):
                mark("node removed")
                kept.remove(entry)
                if entry.remove_up_to:  # a dead node may rejoin
                    removed = (*removed, (node, min(entry.remove_up_to, self._incarnation(node))))
        return replace(members, members=(*kept,), removed=removed[-MAX_REMOVED:])

    def _with_shares(
        self, members: MemberList, situation: ClusterState, moves: Sequence[ReplicaMove]
    ) -> MemberList:
        """Give each member one share per hosted group, and one for an incoming group."""
        hosted = planner.hosted(situation.placement)
        shares = Counter({each.profile.id: each.shares for each in members.members})
        if not (situation.leaderless or any(move.target or move.source for move in moves)):
            shares = hosted
        elif moves and (target := moves[0].target) is not None:
            shares[target] = max(shares[target], hosted[target] + 1)
        entries = (replace(x, shares=max(1, shares[x.profile.id])) for x in members.members)
        return replace(members, members=(*entries,))

    def _with_memory(self, members: MemberList, situation: ClusterState) -> MemberList:
        """Apply all increases and all approved reductions of ``max_memory`` to the list.

        A reduction waits until the node's excess replicas have moved, to avoid needless eviction.
        """
        entries = []
        for entry in members.members:
            node = entry.profile.id
            configured = entry.profile.memory_bytes
            memory = max(configured, entry.memory_bytes) or self._topology.me.memory_bytes
            if 0 < configured < memory:
                if not members.allows_memory_reduction(entry.profile):
                    mark("node memory reduction awaits approval")
                elif _has_shed_groups(situation, node, configured, entry.shares):
                    mark("node memory reduced in membership list")
                    memory = configured
            entries.append(replace(entry, memory_bytes=memory))
        return replace(members, members=(*entries,))

    def _planned_memory(self, node: str) -> int:
        """Return the memory limit of ``node`` after any approved reduction."""
        topology = self._topology
        entry = topology.listed.get(node)
        memory = topology.memory_bytes(node)
        if entry is None or not 0 < entry.profile.memory_bytes < memory:
            return memory
        return (
            entry.profile.memory_bytes
            if topology.member_list.allows_memory_reduction(entry.profile)
            else memory
        )

    def _with_replication_and_version(self, members: MemberList) -> MemberList:
        """Adopt the majority's replication factor and the highest common cluster version.

        The version does not advance while a member is unreachable, because it may be rolling back.
        """
        profiles = [each.profile for each in members.members]
        replication, count = Counter(each.replication for each in profiles).most_common(1)[0]
        if replication and 2 * count > len(profiles):
            members = replace(members, replication=replication)
        members = replace(members, cluster_version=in_effect(members.cluster_version))
        # A new cluster does not wait for initial members that have never started.
        known = [each for each in profiles if each.id in self._reports.nodes]
        if len(known) == len(profiles) or (known and not members.revision):
            members = replace(
                members,
                cluster_version=max(members.cluster_version, min(x.cluster_version for x in known)),
            )
        return members

    def _unreachable_s(self, node: str) -> float:
        """Return the length of an outage, without the time that another controller had contact."""
        since_s = self._runtime.now() - self._reached_at.get(node, -inf)
        return min(self._peers.disconnected_s(node), since_s)

    def _zone(self, node: str) -> str:
        entry = self._topology.listed.get(node)
        return "" if entry is None else entry.profile.zone

    def _track_zones(self) -> None:
        """A brief gap or a new node is not a return, which would postpone the repair of others."""
        now = self._runtime.now()
        max_gap_s = self._agreement.dead_node_timeout_s / 2
        uptimes = {zone: x for zone, x in self._zone_uptimes.items() if now - x[1] < max_gap_s}
        for node, report in self._reports.nodes.items():
            start = now if node in self._topology.listed else -inf
            for zone in planner.zone_levels(report.profile.zone):
                if zone and report.disk_writable:
                    uptimes[zone] = uptimes[zone][0] if zone in uptimes else start, now
        self._zone_uptimes = uptimes

    def _has_timed_out(self, node: str, outage_s: float) -> bool:
        zones = planner.zone_levels(self._zone(node))
        starts = (self._zone_uptimes[x][0] for x in zones if x in self._zone_uptimes)
        zone_up_s = self._runtime.now() - max(starts, default=-inf)
        return min(outage_s, zone_up_s) > self._agreement.dead_node_timeout_s

    def _is_lost(self, node: str) -> bool:
        return self._has_timed_out(node, self._unreachable_s(node))

    def _has_lost_disk(self, node: str) -> bool:
        now = self._runtime.now()
        return self._has_timed_out(node, now - self._unwritable_since.get(node, now))

    def _situation(self) -> ClusterState:
        topology = self._topology
        reports = self._reports
        nodes: dict[str, NodeState] = {}
        for name in (*topology.listed, *planner.hosted(topology.placement)):
            entry = topology.listed.get(name)
            report = reports.nodes.get(name)
            alive = name == topology.node or self._peers.live_incarnation(name) > 0
            lifecycle = Lifecycle.RUNNING if report is None else report.lifecycle
            alive = alive and lifecycle is not Lifecycle.STOPPING
            nodes[name] = NodeState(
                max(self._planned_memory(name), self.budgets.allocation.memory_limit),
                self._zone(name),
                up=alive and report is not None and report.disk_writable,
                leaving=entry is None or entry.remove_up_to > 0,
                lost=self._is_lost(name) or self._has_lost_disk(name),
                draining=lifecycle is Lifecycle.DRAINING,
                absent=self._unreachable_s(name) > ABSENT_S,
                disk_full=alive and report is not None and not report.disk_writable,
                joining=entry is not None and entry.joining,
            )
        groups = range(topology.groups)
        return ClusterState(
            (*topology.placement,),
            nodes,
            topology.member_list.replication,
            [reports.size_of(group) for group in groups],
            frozenset(group for group in groups if reports.leader_report(group) is None),
            [reports.pinned_size_of(group) for group in groups],
            weights(topology.groups),
            memory_limit=self.budgets.allocation.memory_limit,
        )

    # -- removals

    @handles(RemoveRequest)
    def on_remove(self, sender: str, request: RemoveRequest) -> RemoveReply | None:
        """Handle a request to remove members. Return None if the sender should retry later."""
        members = self._topology.member_list
        listed = self._topology.listed
        if self._peers.options.fixed_members:
            return RemoveReply(request.id, "fixed_membership is set, so no node can be removed")
        if not self._is_active or self._pending is not None or not members.revision:
            return None
        removed = dict(members.removed) if request.is_retry else {}
        nodes = [
            node
            for node in request.nodes
            if node not in removed
            and not (node in listed and listed[node].remove_up_to >= request.leaves_up_to)
        ]
        situation = self._situation()
        if not nodes:
            if self._accepted is not None and self._accepted.id == request.id:
                return self._accepted
            return RemoveReply(request.id, None, eviction_estimate(situation, ()))
        if situation.leaderless and not lost_majority(situation):
            return None
        reason = rejection_reason(situation, [*listed], replace(request, nodes=(*nodes,)))
        if reason is not None:
            return RemoveReply(request.id, reason)
        estimate = eviction_estimate(situation, nodes)
        self._accepted = RemoveReply(request.id, None, estimate)
        _log.info("removing nodes from cluster", nodes=nodes, bytes_to_evict=estimate)
        entries = [
            replace(x, remove_up_to=request.leaves_up_to) if n in nodes else x
            for n, x in listed.items()
        ]
        self._propose(replace(members, members=(*entries,)))
        return None


def _has_shed_groups(situation: ClusterState, node: str, memory_bytes: int, shares: int) -> bool:
    """Return whether no group has yet to move off ``node`` for it to fit ``memory_bytes``.

    Temporarily unavailable nodes count as possible targets.
    """
    state = situation.nodes.get(node)
    if state is None or state.memory_bytes != memory_bytes:
        return False
    if shares > max(1, planner.hosted(situation.placement)[node]):
        return False
    nodes = {name: each._replace(up=not each.lost) for name, each in situation.nodes.items()}
    moves = planner.plan(situation._replace(nodes=nodes, leaderless=frozenset()))
    return all(move.source != node for move in moves)
