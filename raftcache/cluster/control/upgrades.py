"""Comparison of replicas during an upgrade or a rollback.

A member is *on trial* from when it changes its release, or joins members of another release, until
each of its replicas has been compared with all other voters (see ``raft.repair.state_check``).
Meanwhile, balancing gives it no leadership, with which it would return its results to clients and
copy its state to other replicas.

If digests differ or a replica fails while a group's voters run several releases, these releases
*differ*. A repair does not remove the cause, so they are reported, and no trial ends, until the
members run at most one of them.

The controller records both facts in the membership list, where they survive restarts and leader
changes. They stop an upgrade procedure, but do not affect readiness.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from raftcache.cluster.control.planner import ReplicaMove
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.raft.member_list import MemberEntry, MemberList


class Upgrades:
    """One node's part in the comparison of releases."""

    def __init__(self, topology: Topology, hosted: Mapping[int, Replica], reports: Reports) -> None:
        self._topology = topology
        self._hosted = hosted
        self._reports = reports
        self._faults: dict[int, int] = {}
        """Each replica's number of mismatches and stops at the last timer event."""

    def _release_of(self, node: str) -> str:
        known = self._reports.nodes.get(node) or self._topology.listed.get(node)
        return "" if known is None else known.profile.release

    def _coexisting(self, releases: Iterable[str]) -> tuple[str, ...]:
        """Return those of ``releases`` that members run, if there are several."""
        running = {*map(self._release_of, self._topology.listed)}.intersection(releases) - {""}
        return (*sorted(running),) if len(running) > 1 else ()

    def differing_releases(self) -> tuple[str, ...]:
        reported = (x for each in self._reports.nodes.values() for x in each.differing_releases)
        return self._coexisting((*self._topology.member_list.differing_releases, *reported))

    def _starts_trial(self, node: str) -> bool:
        """Return whether the list has yet to record a release of ``node`` that needs a trial."""
        listed = self._topology.listed
        release = self._release_of(node)
        if node in listed and listed[node].profile.release == release:
            return False
        return any(each.profile.release not in ("", release) for each in listed.values())

    def is_on_trial(self, node: str) -> bool:
        entry = self._topology.listed.get(node)
        return entry is not None and (entry.on_trial or self._starts_trial(node))

    def blocked_reason(self) -> str | None:
        """Return why no further node may be upgraded, if that is so."""
        if releases := self.differing_releases():
            return f"releases {' and '.join(releases)} computed different states; roll back"
        for node in filter(self.is_on_trial, self._topology.listed):
            return f"the replicas of {node} have not been compared since it changed its release"
        return None

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        """Request state checks, and report their completion together with their result."""
        reports = self._reports
        rafts = [each.raft for each in self._hosted.values()]
        faults = {x.id: x.state_check.mismatches + x.fail_stop.stops for x in rafts}
        differing = {*reports.differing_releases}
        for raft in rafts:
            if faults[raft.id] > self._faults.get(raft.id, 0):
                differing.update(self._coexisting(map(self._release_of, (raft.node, *raft.voters))))
        self._faults = faults
        reports.differing_releases = self._coexisting(differing)
        reports.compared = ()
        if self.is_on_trial(self._topology.node) and not self.differing_releases():
            checks = {x.id: x.state_check for x in rafts if x.is_voter}
            reports.compared = tuple(group for group, x in checks.items() if x.compared)
            # One group at a time, because a check retains the data that is overwritten during it.
            pending = next((x for x in checks.values() if not x.compared), None)
            if pending is not None and pending.request():
                self._topology.changing = True

    def advance(self, members: MemberList, moves: Sequence[ReplicaMove]) -> MemberList:
        """Return the controller's next list, with the current trials and differing releases."""
        differing = self.differing_releases()

        def on_trial(entry: MemberEntry) -> bool:
            node = entry.profile.id
            if self._starts_trial(node):
                return True
            report = self._reports.nodes.get(node)
            if differing or report is None or not entry.on_trial:
                return entry.on_trial
            if entry.joining or any(move.target == node for move in moves):
                return True
            placement = enumerate(self._topology.placement)
            return any(node in voters and x not in report.compared for x, voters in placement)

        entries = (replace(each, on_trial=on_trial(each)) for each in members.members)
        return replace(members, members=(*entries,), differing_releases=differing)
