"""``Moves``: the controller has one group after the other moved, and says how far they are.

It asks the ``planner`` again after every report, and orders the first move. A move that does not
even begin is put off, so that it holds up no others.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Final, NamedTuple

from raftcache.cluster.control import planner
from raftcache.cluster.control.decommission import lost_majority
from raftcache.cluster.control.planner import Move, Situation
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.messages import MoveStatus, Order, Plan
from raftcache.cluster.topology import Topology

PLANNED_GROUPS: Final = 64 * 1024
"""Moves that are planned ahead, times the number of groups, all of which are looked at for each."""
SIZES_S: Final = 0.05
"""For each group, how long a plan stays although the groups have grown or shrunk."""
STALLED_S: Final = 10.0
"""A move that gets no further for so long is told of, and put off if nothing was copied yet."""
PUT_OFF_S: Final = 20.0


class _Planned(NamedTuple):
    situation: Situation
    moves: list[Move]
    at: float


class _Series(NamedTuple):
    """Moves that have followed each other since the time ``began``: how many they were at most, and
    with how many bytes."""

    began: float
    moves: int = 0
    total_bytes: int = 0


class Moves:
    """The moves of one controller, from its election on."""

    def __init__(self, topology: Topology, reports: Reports) -> None:
        self._topology = topology
        self._reports = reports
        self._planned: _Planned | None = None
        self._series: _Series | None = None
        self._step: tuple[Order, int] | None = None
        """The last order, and the bytes that had been copied for it."""
        self._step_at = 0.0
        self._put_off: dict[int, tuple[float, str]] = {}
        """Groups whose moves wait: until when, and why."""

    def planned(self, situation: Situation, now: float) -> list[Move]:
        """The moves that are possible now, in their order."""
        topology, last = self._topology, self._planned
        if not topology.member_list.revision:
            return []  # nothing is known yet of memories and zones
        if not all(map(self._reports.knows, situation.leaderless)) and not lost_majority(situation):
            return []  # all nodes have restarted, and leaders will soon say where groups are
        self._put_off = {group: each for group, each in self._put_off.items() if each[0] > now}
        situation = situation._replace(leaderless=situation.leaderless.union(self._put_off))
        if last is not None and now - last.at < SIZES_S * topology.groups:
            situation = situation._replace(sizes=last.situation.sizes)
        if last is None or situation != last.situation:
            moves = [*islice(planner.plan(situation), PLANNED_GROUPS // topology.groups)]
            self._planned = last = _Planned(situation, moves, now)
        return last.moves

    def plan(
        self, situation: Situation, moves: Sequence[Move], ordered: Order | None, now: float
    ) -> Plan:
        """What all nodes are to be told. ``ordered``: the order that they have."""
        revision = self._topology.member_list.revision
        reason = next((reason for _, reason in self._put_off.values()), None)
        if not moves:
            self._series = self._step = None
            reason = lost_majority(situation) or reason or planner.obstacle(situation)
            return Plan(revision, waits_for=reason if revision else None)
        move, status = moves[0], self._status(situation, moves, now)
        order = Order(move.group, self._topology.configurations[move.group].version, move.voters)
        if self._step != (order, status.copied_bytes):
            self._step, self._step_at = (order, status.copied_bytes), now
        begun = ordered is not None and (ordered.group, ordered.voters) == (move.group, move.voters)
        may_begin = begun or move.adds is None or self._has_made_room(move.adds)
        if now - self._step_at > STALLED_S:
            reason = _stalled(status, may_begin)
            if move.adds is None or not status.copied_bytes:
                self._put_off[move.group], self._step = (now + PUT_OFF_S, reason), None
        return Plan(revision, order if may_begin else None, status, reason)

    def _has_made_room(self, node: str) -> bool:
        """Whether the groups on ``node`` have budgets that leave room for one more."""
        topology = self._topology
        there = [group for group, voters in enumerate(topology.placement) if node in voters]
        reports = [led.report for led in map(self._reports.led, there) if led]
        known = all(each.revision >= topology.member_list.revision for each in reports)
        return known and topology.listed[node].shares > len(there)

    def _status(self, situation: Situation, moves: Sequence[Move], now: float) -> MoveStatus:
        move, size = moves[0], situation.sizes[moves[0].group]
        leader, report = self._reports.led(move.group) or (None, None)
        copied = size if move.adds is None else 0
        if report is not None and move.adds is not None and report.learner == move.adds:
            copied = report.copied_bytes
        copies = [each for each in moves if each.adds or each is move]
        left = sum(situation.sizes[each.group] for each in copies) - copied
        began, count, total = self._series or _Series(now)
        self._series = began, count, total = _Series(
            began, max(count, len(copies)), max(total, left)
        )
        seconds = round(left * (now - began) / (total - left), 1) if left < total else None
        rest = len(copies), count, seconds, left
        return MoveStatus(move.group, leader, move.adds, move.drops, copied, size, *rest)


def _stalled(move: MoveStatus, ordered: bool) -> str:
    """Why a move may get no further, in words."""
    if not ordered:
        return f"group {move.group} waits for the groups on {move.adds} to lower their budgets"
    if move.adds is None:
        return (
            f"group {move.group} waits for its replicas to catch up; see the log of {move.leader}"
        )
    return (
        f"group {move.group} waits for {move.adds} to get it from {move.leader}: see whether these"
        " reach each other, and their logs"
    )
