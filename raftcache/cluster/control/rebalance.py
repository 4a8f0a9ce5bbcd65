"""Sequencing of replica moves by the controller, and progress reporting.

The controller runs the ``planner`` module again after every status report. It then instructs the
leader of the affected group to execute the first move of the new plan. A move that stalls is
deferred, so that the group can use another target and does not block the other groups.
"""

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

import structlog

from raftcache.cluster.control import planner
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.control.decommission import lost_majority
from raftcache.cluster.control.planner import ClusterState, ReplicaMove
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.messages import MoveOrder, MoveStatus, RebalancePlan
from raftcache.cluster.topology import Topology

PLANNING_BUDGET: Final = 64 * 1024
"""Groups examined per plan, which bounds its CPU time. Each move examines every group."""
SIZE_REFRESH_S: Final = 0.05
"""Seconds per group for which a cached plan ignores changes in group sizes."""
STALL_TIMEOUT_S: Final = 10.0
"""Time without progress after which a move is reported, and deferred if nothing was copied."""
COPY_TIMEOUT_S: Final = 60.0
"""Time without progress after which a partial copy is given up if another move is possible."""
DEFER_S: Final = 20.0
"""Time after the last stall at which all deferrals end. If each ended separately, a few stalled
moves could take turns forever.
"""

_log = structlog.get_logger()


class _CachedPlan(NamedTuple):
    cluster: ClusterState
    moves: list[ReplicaMove]
    at: float


class _Series(NamedTuple):
    """The start of an uninterrupted sequence of moves, and its peak remaining work."""

    started_at: float
    moves: int = 0
    total_bytes: int = 0


class Rebalancer:
    """The controller's rebalancing state, which starts empty after each election."""

    def __init__(
        self, topology: Topology, reports: Reports, budgets: Budgets, slack_s: float
    ) -> None:
        self._slack_s = 3 * slack_s  # a copy starts only after several commits and reports
        self._budgets = budgets
        self._topology = topology
        self._reports = reports
        self._cached: _CachedPlan | None = None
        self._series: _Series | None = None
        self._order: MoveOrder | None = None
        self._copied: tuple[int, ...] = ()
        """The highest ``learner_progress`` for ``_order``, so repeating a copy is not progress."""
        self._excess = 0
        """The bytes to evict before ``_order`` may begin."""
        self._progress_at = self._retry_at = 0.0
        self._deferred: dict[tuple[int, str | None], str] = {}
        """The reason for each stalled move, by group and target."""

    def pending_moves(self, cluster: ClusterState, now: float) -> list[ReplicaMove]:
        """Return the replica moves that are currently possible, in execution order."""
        topology = self._topology
        last = self._cached
        if not topology.member_list.revision:
            return []  # memory sizes and zones are not known yet
        awaited = cluster.leaderless.difference(cluster.splitting)
        if not all(map(self._reports.has_report, awaited)) and not lost_majority(cluster):
            return []  # after a full restart, wait for the leaders to report the placement
        if now > self._retry_at and not (self._order and (self._copied or self._excess)):
            self._deferred.clear()
        cluster = cluster._replace(stalled=frozenset(self._deferred))
        if last is not None and len(last.cluster.sizes) != len(cluster.sizes):
            last = None
        if last is not None and now - last.at < SIZE_REFRESH_S * topology.groups:
            cluster = cluster._replace(sizes=last.cluster.sizes, pinned=last.cluster.pinned)
        elif last is not None and last.moves and last.cluster.placement == cluster.placement:
            # In a full cache, each write or eviction could otherwise redirect the running move.
            cluster = cluster._replace(sizes=last.cluster.sizes)
        if last is None or cluster != last.cluster:
            moves = [*islice(planner.plan(cluster), PLANNING_BUDGET // topology.groups)]
            self._cached = last = _CachedPlan(cluster, moves, now)
        return last.moves

    def plan(
        self,
        cluster: ClusterState,
        moves: Sequence[ReplicaMove],
        current_order: MoveOrder | None,
        now: float,
    ) -> RebalancePlan:
        """Return the plan for the first move. ``current_order`` was already broadcast."""
        revision = self._topology.member_list.revision
        reason = next(iter(self._deferred.values()), None) if now <= self._retry_at else None
        if not moves:
            self._series = self._order = None
            reason = lost_majority(cluster) or reason or planner.blocked_reason(cluster)
            return RebalancePlan(revision, rebalance_blocked_reason=reason if revision else None)
        move = moves[0]
        status = self._status(cluster, moves, now)
        order = MoveOrder(
            move.group, self._topology.configurations[move.group].version, move.voters
        )
        if order != self._order:
            self._order = order
            self._copied = ()
            self._progress_at = now
            if move.target is not None:
                _log.info(
                    "moving replica",
                    group=move.group,
                    source=move.source,
                    source_failed=move.source is not None and not cluster.nodes[move.source].up,
                    target=move.target,
                    moves_left=status.moves_left,
                    bytes_to_evict=planner.bytes_to_evict(cluster, moves),
                )
        started = current_order is not None and (current_order.group, current_order.voters) == (
            move.group,
            move.voters,
        )
        may_begin = started or move.target is None or self._has_reserved_memory(move)
        excess = 0 if may_begin else self._bytes_over_budget(move)
        _, report = self._reports.leader_report(move.group) or (None, None)
        copied = report.learner_progress if report and report.learner == move.target else ()
        if copied > self._copied or excess < self._excess:
            self._progress_at = now
        self._copied = max(self._copied, copied)
        self._excess = excess
        if (stalled_s := now - self._progress_at - self._slack_s) > STALL_TIMEOUT_S:
            reason = _stall_reason(status, may_begin)
            if (move.target is None or not status.copied_bytes) or (
                stalled_s > COPY_TIMEOUT_S and self._has_alternative(cluster, move)
            ):
                _log.warning("replica move deferred", reason=reason)
                self._deferred[move.group, move.target] = reason
                self._order = None
                self._retry_at = now + DEFER_S + self._slack_s
        return RebalancePlan(revision, order if may_begin else None, status, reason)

    def _has_alternative(self, cluster: ClusterState, move: ReplicaMove) -> bool:
        stalled = frozenset({*self._deferred, (move.group, move.target)})
        return any(each.target for each in planner.plan(cluster._replace(stalled=stalled)))

    def _bytes_over_budget(self, move: ReplicaMove) -> int:
        """Return what the moving group and the groups on its target have yet to evict."""
        return sum(
            max(0, report.bytes - max(report.budget_bytes, report.demand.pinned))
            for group, voters in enumerate(self._topology.placement)
            if group == move.group or move.target in voters
            if (report := self._reports.last(group)) is not None
        )

    def _has_reserved_memory(self, move: ReplicaMove) -> bool:
        """Return whether the other groups on the target of ``move`` have lowered their budgets.

        A move also waits while a withdrawn one can still change the voters of another group.
        """
        for group in range(self._topology.groups):
            led = self._reports.leader_report(group)
            if (
                led
                and group != move.group
                and (led.report.learner == move.target or not led.report.settled)
            ):
                return False
        grant = self._budgets.grant(move.group)
        return grant is not None and grant.incoming == move.target

    def _status(
        self, cluster: ClusterState, moves: Sequence[ReplicaMove], now: float
    ) -> MoveStatus:
        move = moves[0]
        size = cluster.sizes[moves[0].group]
        leader, report = self._reports.leader_report(move.group) or (None, None)
        copied = size if move.target is None else 0
        if report is not None and move.target is not None and report.learner == move.target:
            copied = report.copied_bytes
        counted_moves = [each for each in moves if each.target or each is move]
        remaining = sum(cluster.sizes[each.group] for each in counted_moves) - copied
        started_at, count, total = self._series or _Series(now)
        if remaining >= total:  # the wait for the first bytes must not lower the measured rate
            started_at = now
        self._series = started_at, count, total = _Series(
            started_at, max(count, len(counted_moves)), max(total, remaining)
        )
        seconds = (
            round(remaining * (now - started_at) / (total - remaining), 1)
            if remaining < total
            else None
        )
        rest = len(counted_moves), count, seconds, remaining
        return MoveStatus(move.group, leader, move.target, move.source, copied, size, *rest)


def _stall_reason(move: MoveStatus, ordered: bool) -> str:
    """Return the likely reason for a stall. ``ordered`` means that the move may begin."""
    if not ordered:
        return (
            f"group {move.group} is waiting for the groups on {move.target} to lower their memory"
            " budgets"
        )
    if move.target is None:
        return (
            f"group {move.group} is waiting for its replicas to catch up; see the log of"
            f" {move.leader}"
        )
    return (
        f"group {move.group} is waiting for {move.target} to copy it from {move.leader}: check"
        " the connection between these nodes, and their logs"
    )
