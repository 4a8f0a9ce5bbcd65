"""The cluster controller, which maintains the membership list and drives rebalancing.

The controller runs on the leader of group 0. The log of group 0 records the members, and the log of
each group records the group's replicas. No other state is stored, so a new controller resumes from
the state that the nodes report (see ``reports``). Two concurrent controllers can at worst copy a
replica needlessly. Without a controller, rebalancing stops and everything else keeps working.

A connected node that is not in the membership list is added, unless it was removed and has not
restarted since. A leaving or dead node is removed from the list once it hosts no replicas. One
replica moves at a time (see ``rebalance``).

The controller also divides each node's memory among its groups (see ``budgets``). A lower
``max_memory`` takes effect only once a majority of the members is configured with it, or the
operator confirms it with ``confirm_max_memory`` (see ``agreement``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

import structlog
from msgspec.structs import replace

from raftcache.cache.ops import Configure
from raftcache.cluster.control import planner
from raftcache.cluster.control.agreement import SettingsAgreement
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.control.decommission import lost_majority, rejection_reason
from raftcache.cluster.control.planner import ClusterState, NodeState, ReplicaMove
from raftcache.cluster.control.rebalance import Rebalancer
from raftcache.cluster.control.reports import REPORT_TTL_S, Reports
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
from raftcache.runtime.effects import Runtime

MAX_REMOVED: Final = 32
"""Number of removed nodes that the membership list records to keep them from rejoining.

Once its record is dropped, a removed node rejoins the cluster if it is still running.
"""
ABSENT_S: Final = 15.0
"""Seconds after which an unreachable node is no longer assumed to be restarting.

Until then, an in-memory node that is shutting down waits for an unreachable voter of its groups to
return.
"""

_IDLE: Final = RebalancePlan()
_log = structlog.get_logger()


class Controller:
    """One node's instance of the cluster controller, which maintains the membership list and moves
    replicas.

    It is active while the node leads group 0. On other nodes it only tracks the rebalancing plan
    that the active controller publishes.

    Args:
        replicas: The local replicas, by group.
    """

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        reports: Reports,
        agreement: SettingsAgreement,
    ) -> None:
        self.budgets = Budgets(runtime, peers, topology, replicas, reports, lambda: self.plan.move)
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._reports = reports
        self._agreement = agreement
        self._plan, self._plan_at = _IDLE, 0.0
        self._logged, self._logged_bytes = MemberList(), b""
        """The membership list in the state machine of group 0 (the metadata group)."""
        self._proposed: tuple[int, MemberList] | None = None
        """The membership list proposed by this node, with the term in which it was proposed."""
        self._reports_seen = 0
        self._moves: Rebalancer | None = None
        self.awaited_members: Callable[[], Collection[str]] = tuple
        """Callback that returns the members that group 0 (the metadata group) must still query for
        their ACL user table.

        After group 0 has lost its log, these members may hold the newest table. They are therefore
        not removed automatically, even if they are dead.
        """

    @property
    def plan(self) -> RebalancePlan:
        """The latest rebalancing plan, or an empty plan if no controller has published one
        recently.
        """
        return self._plan if self._runtime.now() - self._plan_at < REPORT_TTL_S else _IDLE

    @handles(RebalancePlan)
    def on_plan(self, sender: str, plan: RebalancePlan) -> None:
        """Record a rebalancing plan published by a controller.

        Ignore the plan if it is based on an older membership list than the current plan.
        """
        if plan.revision >= self.plan.revision:
            self._plan, self._plan_at = plan, self._runtime.now()

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Run the controller's periodic work. Called every half heartbeat interval.

        The leader of group 0 (the metadata group) updates the membership list and the rebalancing
        plan. The leader of the group being rebalanced executes the current replica move.
        """
        group_zero = self._replicas.get(0)
        if group_zero is not None:
            self._read_log(group_zero.machine.settings)
        if not self._is_active:
            self._moves = None
        elif self._reports_seen != self._reports.count:
            self._reports_seen = self._reports.count
            self._decide()
        self.budgets.on_timer()
        order = self.plan.order
        for replica in self._replicas.values():
            replica.target_voters = (
                order.voters if order and self._should_follow(replica, order) else None
            )

    def _should_follow(self, replica: Replica, order: MoveOrder) -> bool:
        """Return whether ``replica`` should execute the voter change in ``order``.

        The replica must lead ``order.group``, and every new voter must be a member that is not
        being removed. A change starts only if the controller based it on a Raft configuration at
        least as recent as the committed one, and on a membership list no newer than this node's.
        """
        listed, raft = self._topology.listed, replica.raft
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
            self._logged, self._logged_bytes = (
                decode_member_list(settings.members),
                settings.members,
            )
            self._peers.join_cluster(settings.cluster_id, self._logged)

    @property
    def _is_active(self) -> bool:
        group_zero = self._replicas.get(0)
        return bool(group_zero and group_zero.raft.leader_ready)

    @property
    def _pending(self) -> MemberList | None:
        """The uncommitted membership list that this node has proposed in its current term as leader
        of group 0, or None if there is none.
        """
        if self._proposed is None or not self._is_active:
            return None
        term, proposed = self._proposed
        newer = proposed.revision > self._topology.member_list.revision
        return proposed if newer and term == self._replicas[0].raft.log.term else None

    def log_metadata(self, settings: Configure) -> tuple[str, bytes]:
        """Return the cluster id and the encoded membership list to write to the log of group 0 (the
        metadata group).
        """
        cluster_id, pending = self._peers.membership.cluster_id, self._pending
        return cluster_id, settings.members if pending is None else pending.encode()

    def _propose(self, members: MemberList) -> None:
        revision = self._topology.member_list.revision + 1
        self._proposed = self._replicas[0].raft.log.term, replace(members, revision=revision)

    # -- membership list

    def _decide(self) -> None:
        before, situation = self._topology.member_list, self._situation()
        self._moves, now = (
            self._moves or Rebalancer(self._topology, self._reports, self.budgets),
            self._runtime.now(),
        )
        moves = self._moves.pending_moves(situation, now)
        if self._pending is None:
            members = self._with_replication_and_version(
                self._without_departed(self._with_profiles(before))
            )
            members = self._with_shares(members, situation, moves)
            members = self._with_memory(members, situation)
            if members != before or before != self._logged:
                self._propose(members)
        plan = self._moves.plan(situation, moves, self.plan.order, now)
        if any(each.move or each.rebalance_blocked_reason for each in (plan, self.plan)):
            broadcast(self._peers, plan)
            self.on_plan(self._topology.node, plan)

    def _incarnation(self, node: str) -> int:
        """Return the latest known incarnation of ``node``. Each restart of a node begins a new
        incarnation.
        """
        is_local = node == self._topology.node
        return (
            self._peers.membership.incarnation
            if is_local
            else self._peers.incarnations.get(node, 0)
        )

    def _with_profiles(self, members: MemberList) -> MemberList:
        """Return the membership list, updated with the addresses and capabilities (``NodeProfile``)
        that each node has reported and with any joining nodes.
        """
        listed, removed = {**self._topology.listed}, dict(members.removed)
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
        return replace(members, members=(*listed.values(),), removed=(*removed.items(),))

    def _new_entry(self, profile: NodeProfile) -> MemberEntry:
        """Return the membership list entry for a joining node.

        If the cluster has fewer members than the replication factor, the new node hosts every
        group, so a node with less memory than any member would shrink the memory budget of every
        group. In that case, the entry records the smallest member's memory instead of the node's
        own. The node's lower ``max_memory`` takes effect once a majority of the members or the
        operator approves it (see ``agreement``).
        """
        members = self._topology.member_list
        staying = [each.memory_bytes for each in members.members if not each.remove_up_to]
        minimum = min(staying, default=0) if len(staying) < members.replication else 0
        return MemberEntry(profile, memory_bytes=max(minimum, profile.memory_bytes))

    def _without_departed(self, members: MemberList) -> MemberList:
        """Return the membership list without the leaving or dead nodes that host no replicas.

        The list is returned unchanged in two cases. First, some group's leader has an older
        membership list or is changing its voters, so it may be about to add a replica on such a
        node. Second, some group's leader has not sent a status report yet, so that group's replicas
        are unknown.
        """
        if self._peers.options.fixed_members:
            return members
        topology, groups = self._topology, range(self._topology.groups)
        reports = [led.report for led in map(self._reports.leader_report, groups) if led]
        behind = any(each.revision < members.revision or not each.settled for each in reports)
        if behind or not all(map(self._reports.has_report, groups)):
            return members
        needed = {*planner.hosted(topology.placement), *(each.learner for each in reports)}
        needed.update(self.awaited_members())
        kept, removed = [*members.members], members.removed
        for entry in members.members:
            node = entry.profile.id
            # Keep a dead node unless there are more members than the replication factor.
            spare = sum(not each.remove_up_to for each in kept) > members.replication
            if node not in needed and (entry.remove_up_to or (spare and self._is_lost(node))):
                mark("node removed")
                kept.remove(entry)
                if entry.remove_up_to:  # a dead node may rejoin
                    removed = (*removed, (node, min(entry.remove_up_to, self._incarnation(node))))
        return replace(members, members=(*kept,), removed=removed[-MAX_REMOVED:])

    def _with_shares(
        self, members: MemberList, situation: ClusterState, moves: Sequence[ReplicaMove]
    ) -> MemberList:
        """Return the membership list with each member's ``shares`` updated.

        A node's memory for logs is divided into ``shares`` equal parts, one per hosted group.
        The target of the next replica move gets an additional part for the incoming group. Once all
        moves are done, ``shares`` equals the number of hosted groups.
        """
        hosted = planner.hosted(situation.placement)
        shares = Counter({each.profile.id: each.shares for each in members.members})
        if not (situation.leaderless or any(move.target or move.source for move in moves)):
            shares = hosted
        elif moves and (target := moves[0].target) is not None:
            shares[target] = max(shares[target], hosted[target] + 1)
        entries = (replace(x, shares=max(1, shares[x.profile.id])) for x in members.members)
        return replace(members, members=(*entries,))

    def _with_memory(self, members: MemberList, situation: ClusterState) -> MemberList:
        """Return the membership list with all increases and all approved reductions of
        ``max_memory`` applied.

        A reduction is approved if a majority of the members report the same limit, or if the
        operator has confirmed it with ``confirm_max_memory``. It is applied only after the node's
        excess replicas have moved to other nodes. Otherwise, too many groups would share the
        reduced memory and evict keys needlessly.
        """
        entries = []
        for entry in members.members:
            node, configured = entry.profile.id, entry.profile.memory_bytes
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
        """Return the memory limit of ``node`` in bytes, after any pending ``max_memory`` reduction.

        Only a reduction that ``MemberList.allows_memory_reduction`` permits is taken into account.
        """
        topology = self._topology
        entry, memory = topology.listed.get(node), topology.memory_bytes(node)
        if entry is None or not 0 < entry.profile.memory_bytes < memory:
            return memory
        return (
            entry.profile.memory_bytes
            if topology.member_list.allows_memory_reduction(entry.profile)
            else memory
        )

    def _with_replication_and_version(self, members: MemberList) -> MemberList:
        """Return the membership list with an updated replication factor and cluster version.

        The replication factor is the ``replication`` setting of a majority of the members. The
        cluster version (of the peer protocol and log format) is the highest that all members
        support. It does not advance while a member is unreachable, because that member may be
        rolling back to an earlier release.
        """
        profiles = [each.profile for each in members.members]
        replication, count = Counter(each.replication for each in profiles).most_common(1)[0]
        if replication and 2 * count > len(profiles):
            members = replace(members, replication=replication)
        # A new cluster does not wait for initial members that have never started.
        known = [each for each in profiles if each.id in self._reports.nodes]
        if len(known) == len(profiles) or (known and not members.revision):
            members = replace(
                members,
                cluster_version=max(members.cluster_version, min(x.cluster_version for x in known)),
            )
        return members

    def _is_lost(self, node: str) -> bool:
        return self._peers.disconnected_s(node) > self._agreement.dead_node_timeout_s

    def _situation(self) -> ClusterState:
        topology, reports = self._topology, self._reports
        nodes: dict[str, NodeState] = {}
        for name in (*topology.listed, *planner.hosted(topology.placement)):
            entry, report = topology.listed.get(name), reports.nodes.get(name)
            alive = name == topology.node or self._peers.live_incarnation(name) > 0
            lifecycle = Lifecycle.RUNNING if report is None else report.lifecycle
            alive = alive and lifecycle is not Lifecycle.STOPPING
            nodes[name] = NodeState(
                # A low ``maxmemory`` must not block the moves that restore redundancy.
                max(self._planned_memory(name), self.budgets.allocation.memory_limit),
                "" if entry is None else entry.profile.zone,
                up=alive and report is not None and report.disk_writable,
                leaving=entry is None or entry.remove_up_to > 0,
                lost=self._is_lost(name),
                draining=lifecycle is Lifecycle.DRAINING,
                absent=self._peers.disconnected_s(name) > ABSENT_S,
                disk_full=alive and report is not None and not report.disk_writable,
            )
        groups = range(topology.groups)
        return ClusterState(
            (*topology.placement,),
            nodes,
            topology.member_list.replication,
            [reports.size_of(group) for group in groups],
            frozenset(group for group in groups if reports.leader_report(group) is None),
            [reports.pinned_size_of(group) for group in groups],
        )

    # -- removals

    @handles(RemoveRequest)
    def on_remove(self, sender: str, request: RemoveRequest) -> RemoveReply | None:
        """Handle a request to remove members. Return None if the sender should retry later."""
        members, listed = self._topology.member_list, self._topology.listed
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
        if not nodes:
            return RemoveReply(request.id)
        situation = self._situation()
        if situation.leaderless and not lost_majority(situation):
            return None
        limit = self.budgets.allocation.memory_limit
        reason = rejection_reason(situation, [*listed], replace(request, nodes=(*nodes,)), limit)
        if reason is not None:
            return RemoveReply(request.id, reason)
        _log.info("removing nodes from cluster", nodes=nodes)
        entries = [
            replace(x, remove_up_to=request.leaves_up_to) if n in nodes else x
            for n, x in listed.items()
        ]
        self._propose(replace(members, members=(*entries,)))
        return None


def _has_shed_groups(situation: ClusterState, node: str, memory_bytes: int, shares: int) -> bool:
    """Return whether all groups that must move off ``node`` have done so, which allows its memory
    to be reduced to ``memory_bytes`` without needless eviction.

    All of the following must hold:

    - ``situation``, the input of the replica placement planner, already lists the node with
      ``memory_bytes``.
    - ``shares``, the number of equal parts into which the node's memory is divided, does not exceed
      the number of groups on the node.
    - The planner would move no group off the node, even if all temporarily unavailable nodes were
      up.
    """
    state = situation.nodes.get(node)
    if state is None or state.memory_bytes != memory_bytes:
        return False
    if shares > max(1, planner.hosted(situation.placement)[node]):
        return False
    nodes = {name: each._replace(up=not each.lost) for name, each in situation.nodes.items()}
    moves = planner.plan(situation._replace(nodes=nodes, leaderless=frozenset()))
    return all(move.source != node for move in moves)
