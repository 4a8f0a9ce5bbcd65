"""Redistribution of each node's memory among its groups.

The controller (the leader of group 0) computes an ``Allocation`` from the status reports, with the
functions in ``budget_planner``. It commits the allocation to the log of group 0, and only then
broadcasts it. A deposed controller therefore cannot grant memory, and its successor knows all that
was granted. The leader of each group writes its grant to the group's own log, so that all replicas
evict the same keys. It ignores a grant that is older than the one that the group has applied.

Every node receives the same reports as the controller. A leader can therefore predict whether its
group will get more memory, and delays writes only in that case (see ``replica.demand``).
"""

from collections.abc import Callable, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from raftcache.cache.keyspace.ring import parent_of, weights
from raftcache.cache.keyspace.store import entry_bytes_at
from raftcache.cache.ops import Configure
from raftcache.cluster.control import budget_planner
from raftcache.cluster.control.budget_planner import GroupView
from raftcache.cluster.control.reports import REPORT_INTERVAL_S, Reports
from raftcache.cluster.dispatch import handles
from raftcache.cluster.messages import (
    Allocation,
    Demand,
    Grant,
    MoveStatus,
    NodeReport,
    ReplicaBudget,
    broadcast,
    payload,
)
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Runtime

SILENCE_S: Final = 1.4 * REPORT_INTERVAL_S
"""Time without a report after which the controller stops waiting for a node to shrink."""
APPLY_TIMEOUT_S: Final = SILENCE_S + 0.2
"""Time after which a group that has not applied its grant counts as unable to release memory."""
ELECTION_TIMEOUT_S: Final = 3.0
"""Time after which a group without a leader counts as unable to release memory."""
UPDATE_S_PER_GROUP: Final = 0.0002
"""Minimum interval between recomputations, which bounds the CPU time in a large cluster."""
RELAY_AFTER_S: Final = 0.5
"""Time after which any node forwards the allocation to a peer that reports an older one."""


class Budgets:
    """A node's view of the memory budgets. On the controller, it also redistributes them."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        reports: Reports,
        current_move: Callable[[], MoveStatus | None],
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self._reports = reports
        self.allocation = Allocation()
        """The latest committed allocation that this node has received."""
        self._received_at = 0.0
        self._logged = b""
        """The encoded allocation in the local replica of group 0."""
        self._proposed = 0, b""
        """The term and encoding of this node's last proposal."""
        self._current_move = current_move
        self._planned_for: object = None
        """The list revision and replica move that ``on_timer`` last saw."""
        self._unapplied: dict[int, tuple[object, float]] = {}
        """For each group that has yet to apply its grant, its last progress and the time."""
        self._controller_at = runtime.now()
        """When the cluster was last known to have a controller."""
        self._views: list[GroupView] | None = None
        self._limits: list[tuple[int, str]] | None = None
        self._empty_limits: list[tuple[int, str]] | None = None
        self._forecast: Callable[[int, Demand], int] | None = None
        self._scheduled = False
        self._next_update_at = 0.0

    # -- queries

    def capacity(self, node: str) -> int:
        """Return the bytes that the groups on ``node`` share, after any ``CONFIG SET``."""
        return self.allocation.memory_limit or self._topology.memory_bytes(node)

    def grant(self, group: int) -> Grant | None:
        return self.allocation.grants[group] if group < len(self.allocation.grants) else None

    def granted_bytes(self, node: str) -> int:
        """Return the sum of the budgets of the groups that have, or will have, data on ``node``."""
        return sum(grant.budget for grant in self.allocation.grants if node in grant.nodes)

    def is_settled(self, group: int) -> bool:
        """On the controller, return whether the leader of ``group`` has no grant left to apply."""
        grant = self.grant(group)
        report = self._reports.last(group)
        applied = grant is None or (report is not None and report.budget_revision >= grant.revision)
        group_zero = self._replicas[0]
        known = self._logged == group_zero.machine.settings.allocation
        return applied and known and self._pending(group_zero) is None

    def _grantee(self, group: int) -> int:
        """Return the group whose grant covers ``group``: itself, or its parent during a split."""
        return group if group < len(self._current_views()) else self._grantee(parent_of(group))

    def limit(self, group: int) -> tuple[int, str]:
        """Return the largest budget that ``group`` can reach, and the node that limits it."""
        if self._limits is None:
            views = self._current_views()
            self._limits = budget_planner.limits(self._capacities(views), views)
        return self._limits[self._grantee(group)]

    def would_fit(self, group: int, size: int | None) -> bool:
        """Return whether ``size`` bytes of key and value would fit if the other groups were empty.

        An unknown size fits if the other groups reduce the attainable budget by more than 1/16.
        """
        if self._empty_limits is None:
            views = self._current_views()
            empty = [x._replace(demand=Demand(), budget=0, frozen=False) for x in views]
            self._empty_limits = budget_planner.limits(self._capacities(views), empty)
        most = self._empty_limits[self._grantee(group)][0]
        if size is None:
            return self.limit(group)[0] < most - most // 16
        return size + entry_bytes_at(self._topology.member_list.cluster_version) <= most

    def expected_budget(self, group: int, demand: Demand) -> int:
        """Predict the budget for ``demand``, or return 0 if it cannot change for now."""
        views = self._current_views()
        if group >= len(views) or views[group].splitting:
            return 0
        if self._runtime.now() - self._controller_at > ELECTION_TIMEOUT_S + self._peers.slack_s:
            return 0
        if self._forecast is None:
            self._forecast = budget_planner.forecast(
                self.allocation, self._capacities(views), views
            )
        return self._forecast(group, demand)

    def is_in_effect(self, memory_limit: int) -> bool:
        """Return whether the groups have adapted their budgets to a ``CONFIG SET maxmemory``."""
        allocation = self.allocation
        views = self._current_views()
        return allocation.memory_limit == memory_limit and all(
            grant.budget >= grant.target and view.has_applied(grant)
            for grant, view in zip(allocation.grants, views, strict=False)
        )

    def _capacities(
        self, views: list[GroupView], memory_limit: int | None = None
    ) -> dict[str, int]:
        limit = self.allocation.memory_limit if memory_limit is None else memory_limit
        nodes = {node for view in views for node in (*view.hosts, *view.replicas)}
        nodes.update(node for grant in self.allocation.grants for node in grant.nodes)
        return {node: limit or self._topology.memory_bytes(node) for node in nodes}

    def _current_views(self) -> list[GroupView]:
        if self._views is None:
            replicas: list[dict[str, ReplicaBudget]] = [{} for _ in range(self._topology.groups)]
            for node, report in self._reports.nodes.items():
                silent = self._runtime.now() - self._reports.received_at[node] > SILENCE_S
                # A replica that cannot write may never apply its grant, and must not block repairs.
                for each in () if silent or not report.disk_writable else report.replicas:
                    replicas[each.group][node] = each
            move = self._current_move()
            self._views = [
                self._view(group, replicas[group], move)._replace(weight=weight)
                for group, weight in enumerate(weights(self._topology.member_list.owners))
            ]
        return self._views

    def _view(
        self, group: int, replicas: Mapping[str, ReplicaBudget], move: MoveStatus | None
    ) -> GroupView:
        nodes = self._topology.placement[group]
        report = self._reports.last(group)
        incoming = (move.target or "") if move is not None and move.group == group else ""
        view = GroupView(nodes, Demand(), 0, 0, replicas, False, incoming=incoming)
        if report is not None:
            learner = () if report.learner in (None, *nodes) else (str(report.learner),)
            view = view._replace(
                nodes=nodes + learner,
                demand=report.demand,
                budget=report.budget_bytes,
                revision=report.budget_revision,
                settled=report.settled,
            )
        if (child := self._topology.member_list.child) and group == parent_of(child):
            return view._replace(frozen=True, splitting=True)
        grant = self.grant(group)
        has_leader = self._reports.leader_report(group) is not None
        if has_leader and (grant is None or view.has_applied(grant)):
            self._unapplied.pop(group, None)
            return view
        applied = min((view.revision, *(each.revision for each in replicas.values())))
        awaited = (has_leader, applied)
        now = self._runtime.now()
        if self._unapplied.get(group, (None, 0.0))[0] != awaited:
            self._unapplied[group] = awaited, now
        timeout_s = (APPLY_TIMEOUT_S if has_leader else ELECTION_TIMEOUT_S) + self._peers.slack_s
        return view._replace(frozen=now - self._unapplied[group][1] > timeout_s)

    # -- events

    def report_soon(self) -> None:
        """Send this node's status report without waiting for the timer."""
        self._reports.send_soon()

    def on_report(self, node: str, report: NodeReport) -> None:
        """Handle a status report of any node, including this one."""
        if self._runtime.now() >= self._next_update_at:
            self._forget()
        outdated = report.allocation_revision < self.allocation.revision
        overdue = self._runtime.now() - self._received_at > RELAY_AFTER_S
        if outdated and overdue and node != self._topology.node:
            self._peers.send(node, payload(self.allocation))
        self._schedule()

    @handles(Allocation)
    def on_allocation(self, sender: str, allocation: Allocation) -> None:
        """Record a committed allocation, unless a later one is already known."""
        if allocation.revision > self.allocation.revision:
            self.allocation = allocation
            self._received_at = self._runtime.now()
            self._reports.allocation_revision = allocation.revision
            self._forget()
            self._schedule()

    def on_settings(self, group: int) -> None:
        """Handle a change of the replicated settings in the local replica of ``group``."""
        self.report_soon()
        if group == 0:
            self._schedule()

    def on_timer(self) -> None:
        """Recompute after a membership change, move or timeout."""
        if self._reports.leader_report(0) is not None:
            self._controller_at = self._runtime.now()
        move = self._current_move()
        situation = self._topology.member_list.revision, move and (move.group, move.target)
        recent = self._runtime.now() - ELECTION_TIMEOUT_S - self._peers.slack_s - REPORT_INTERVAL_S
        if situation != self._planned_for or any(x > recent for _, x in self._unapplied.values()):
            self._planned_for = situation
            self._topology.changing = True
            self._schedule()

    def _forget(self) -> None:
        """Discard the cached values that depend on the status reports and the memory allocation."""
        self._views = self._limits = self._empty_limits = self._forecast = None

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            delay_s = self._next_update_at - self._runtime.now()
            if buggify("recomputation of memory budgets delayed"):
                delay_s = 0.1
            if delay_s > 0:
                self._runtime.call_later(delay_s, self._update)
            else:
                self._runtime.call_soon(self._update)

    def _update(self) -> None:
        self._next_update_at = self._runtime.now() + UPDATE_S_PER_GROUP * self._topology.groups
        self._forget()
        try:
            group_zero = self._replicas.get(0)
            if group_zero is not None and not group_zero.raft.closed:
                self._read_log(group_zero)
                if group_zero.raft.leader_ready and self._pending(group_zero) is None:
                    self._plan(group_zero)
        finally:
            self._scheduled = False
        for replica in [*self._replicas.values()]:
            replica.on_budgets()

    # -- log of group 0

    def _read_log(self, group_zero: Replica) -> None:
        logged = group_zero.machine.settings.allocation
        if logged != self._logged:
            self._logged = logged
            self._proposed = (0, b"")
            if logged:
                self.on_allocation(
                    self._topology.node, msgspec.msgpack.decode(logged, type=Allocation)
                )
                if group_zero.raft.is_leader:
                    broadcast(self._peers, self.allocation)

    def _pending(self, group_zero: Replica) -> bytes | None:
        term, proposed = self._proposed
        return proposed if proposed and term == group_zero.raft.log.term else None

    def log_allocation(self, settings: Configure) -> bytes:
        """Return the encoded allocation for the next settings entry of group 0."""
        group_zero = self._replicas.get(0)
        return (group_zero and self._pending(group_zero)) or settings.allocation

    def _plan(self, group_zero: Replica) -> None:
        if not self._topology.member_list.revision:
            return  # the capacities are not known yet
        views = [
            view if self._reports.leader_report(group) else view._replace(frozen=True)
            for group, view in enumerate(self._current_views())
        ]
        before = self.allocation
        limit = group_zero.machine.settings.memory_limit
        after = budget_planner.next_allocation(before, self._capacities(views, limit), views)
        if after is not before or limit != before.memory_limit:
            mark("memory budgets redistributed")
            after = replace(after, revision=max(after.revision, before.revision + 1))
            encoded = msgspec.msgpack.encode(replace(after, memory_limit=limit))
            self._proposed = group_zero.raft.log.term, encoded
            group_zero.update_settings()
