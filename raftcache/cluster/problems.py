"""The list of problems, from which every health check derives its verdict.

Like Ceph's health checks, a problem has a stable code, a place and a remedy. Any node derives most
problems from the reports of its peers, which every release sends. What only the affected node can
see, it adds to its ``NodeStatistics``.

A replica is *usable* if it is reachable, caught up and running, on a disk that accepts writes in
time. A stop is safe if all voters of all groups are usable, and no link is broken.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from raftcache.cluster.control.health import DISK_UNRESPONSIVE, STARVED
from raftcache.cluster.control.round_trips import SLOW_ROUND_TRIP_S
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.memory_pressure import REMEDY
from raftcache.cluster.messages import HealthProblem, NodeStatistics
from raftcache.cluster.status import StatusReporter, StatusSources
from raftcache.cluster.status_schema import ClusterStatus
from raftcache.common.units import format_bytes
from raftcache.raft.repair.fail_stop import describe_stop
from raftcache.raft.replication.lag import MAX_LAG_S
from raftcache.runtime.counters import SECONDS, Histogram, quantile

MIN_FREE_DISK_BYTES: Final = 1024 * 1024
"""A disk with less space is full, although the WAL may still have allocated segments."""
SLOW_SYNC_S: Final = 0.1
"""Median duration of recent syncs above which a disk is slow."""
MIN_SYNCS: Final = 3
SYNC_WINDOW_STEPS: Final = 6
"""Number of samples of the sync durations. They span 10 seconds (see ``overview.STEP_S``)."""
MIN_TOLERANT_REPLICAS: Final = 3
MAX_NAMED_GROUPS: Final = 8


class Kind(NamedTuple):
    severity: str
    remedy: str
    unhealthy: bool = False
    unsafe_to_stop: bool = False


def _fault(severity: str, remedy: str, *, unsafe: bool = False) -> Kind:
    return Kind(severity, remedy, unhealthy=True, unsafe_to_stop=unsafe)


_RECONNECT: Final = "Restart or reconnect the unreachable nodes"
KINDS: Final = {
    "no-leader": _fault("critical", _RECONNECT, unsafe=True),
    "no-write-quorum": _fault("critical", "Resolve the problems of the nodes", unsafe=True),
    "disk-full": _fault(
        "critical", "Free disk space, but delete nothing in the data directory", unsafe=True
    ),
    "disk-failing": _fault("critical", "Check the disk and the file system", unsafe=True),
    "writes-rejected": _fault("critical", REMEDY.removesuffix(".")),
    "releases-differ": _fault("critical", "Stop the upgrade, and roll back the upgraded nodes"),
    "diverged": _fault("critical", "Repair the group manually"),
    "replica-stopped": _fault("critical", "If it is not repaired, see the node's log"),
    "limit-lowered": _fault("critical", "Raise the limit, or run CONFIG SET maxmemory"),
    "unreachable": _fault("warning", "Restart, reconnect or replace the node", unsafe=True),
    "broken-link": _fault("warning", "Check their network and credentials", unsafe=True),
    "disk-unresponsive": _fault("warning", "Check or replace the disk", unsafe=True),
    "replica-lagging": _fault(
        "warning", "Check the link between them, and the disk and CPU of the former", unsafe=True
    ),
    "not-ready": _fault("warning", "If this lasts, see the node's log"),
    "partial-service": _fault("warning", _RECONNECT),
    "under-replicated": _fault(
        "warning", "Resolve any other problem, and wait for the replicas", unsafe=True
    ),
    "conflict": _fault("warning", "Stop the nodes of the other cluster"),
    "nearly-full": _fault("warning", REMEDY.removesuffix(".")),
    "clients-refused": _fault("warning", "Find the clients that use it up, or raise the limit"),
    "rebalance-blocked": _fault("warning", "Resolve the other problems, or add nodes"),
    "clients-delayed": Kind("warning", "Reduce the load on the node, or raise the limit"),
    "disk-slow": Kind("warning", "Check the disk, and what else uses it"),
    "starved": Kind("warning", "Raise its CPU limit, or move other work off its host"),
    "memory-exceeded": Kind("warning", "Check for very large commands and scripts"),
    "clock-skew": Kind("warning", "Synchronize the clock of its host"),
    "settings-pending": Kind("warning", "Set the same value on a majority of the members"),
    "credentials": Kind("warning", "Correct the file or setting"),
    "on-trial": Kind("notice", "Wait before you upgrade another node"),
    "slow-node": Kind("notice", "Unless it is distant, check its network and host"),
    "slow-links": Kind("notice", "Unless the nodes are distant, check the network and the load"),
    "shared-zone": Kind("notice", "Add nodes in other zones"),
    "too-few-members": Kind("notice", "Add nodes", unsafe_to_stop=True),
    "no-redundancy": Kind("notice", "Use at least 3 nodes and replicas to avoid that"),
}
"""The kinds of problems by code, in the order in which they are listed."""
_RANKS: Final = {code: rank for rank, code in enumerate(KINDS)}
_UNWRITABLE: Final = ("disk-full", "disk-failing")
_PUBLIC_CODES: Final = ("broken-link", "no-leader", "under-replicated", "too-few-members")
"""The problems whose message a caller without credentials may see, in order of preference."""


class StopVerdict(NamedTuple):
    """Whether a node can be stopped."""

    reason: str | None
    """Why not, in words that need no credentials. None if every group can spare a replica."""
    stoppable: tuple[str, ...]
    """The members of which one may be stopped. With a ``reason``, only the faulty ones."""


class Problems:
    """The problems of the cluster, as far as this node knows."""

    def __init__(self, node: StatusSources, reporter: StatusReporter, syncs: Histogram) -> None:
        self._node = node
        self._reporter = reporter
        self._topology = node.topology
        self._name = node.topology.node
        self._syncs = syncs
        self._sync_counts = deque([[*syncs.counts]], maxlen=SYNC_WINDOW_STEPS)
        self._peers: dict[str, NodeStatistics] = {}
        self.sources: list[Callable[[], Iterable[tuple[str, str]]]] = []
        """Callbacks that return further problems: a code, and what follows the node's name."""

    def measure(self) -> tuple[HealthProblem, ...]:
        """Sample the sync durations, and return the problems that peers cannot see."""
        self._sync_counts.append([*self._syncs.counts])
        return tuple(self._local_problems())

    def on_statistics(self, node: str, statistics: NodeStatistics) -> None:
        self._peers[node] = statistics

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self._peers.pop(node, None)

    def status(self) -> ClusterStatus:
        """Return the response body of ``GET /v1/cluster``."""
        status = self._reporter.status()
        problems = [*self._member_problems(), *self._group_problems()]
        problems += self._cluster_problems(status)
        problems.sort(key=_rank)
        lacking = (each for each in problems if each.code in ("no-leader", "under-replicated"))
        under_replicated = {group for problem in lacking for group in problem.groups}
        return replace(
            status, problems=tuple(problems), under_replicated=tuple(sorted(under_replicated))
        )

    def stop_verdict(self) -> StopVerdict:
        """Return the verdict of ``/readyz?replicated=true`` for a node that is ready."""
        problems = (*self._member_problems(), *self._group_problems())
        unsafe = [each for each in problems if each.unsafe_to_stop]
        if not unsafe:
            return StopVerdict(None, tuple(self._topology.members))
        faults = [each for each in unsafe if each.unhealthy]
        return StopVerdict(_public_reason(unsafe), self._dispensable(faults))

    def _dispensable(self, faults: Sequence[HealthProblem]) -> tuple[str, ...]:
        """Return the faulty members whose stop leaves every group with the service that it has."""
        if any(each.code == "broken-link" for each in faults):
            return ()
        # A write quorum that is lost to full disks must not block the restarts that free them.
        faulty = {each.node for each in faults if each.code != "no-write-quorum"}
        if len(faulty) > 1:
            if faulty != {each.node for each in faults if each.code in _UNWRITABLE}:
                return ()
            # A full disk may still accept writes, and then be needed for a majority.
            reports = self._node.reports.nodes
            failed = {node for node, report in reports.items() if not report.disk_writable}
            faulty = faulty.intersection(failed) or faulty
        return tuple(node for node in self._topology.members if node in faulty)

    def _problem(
        self, code: str, message: str, node: str | None = None, groups: Sequence[int] = ()
    ) -> HealthProblem:
        kind = KINDS[code]
        return HealthProblem(
            code=code,
            severity=kind.severity,
            node=node,
            groups=tuple(groups),
            message=message,
            remedy=kind.remedy,
            unhealthy=kind.unhealthy,
            unsafe_to_stop=kind.unsafe_to_stop,
            reporter=self._name,
        )

    # -- members

    def _member_problems(self) -> Iterator[HealthProblem]:
        yield from self._local_problems()
        if reason := self._reporter.not_ready_reason():
            yield self._not_ready(self._name, reason)
        for node in self._topology.members:
            if node != self._name:
                yield from self._peer_problems(node)
            yield from self._reported_problems(node)
        for warning in self._node.warnings.all():
            message = f"{warning.node}: {warning.message}"
            problem = self._problem("credentials", message, warning.node)
            yield replace(problem, reporter=warning.node)

    def _not_ready(self, node: str, reason: str) -> HealthProblem:
        problem = self._problem("not-ready", f"{node} is not ready: {reason}", node)
        return replace(problem, reporter=node)

    def _peer_problems(self, node: str) -> Iterator[HealthProblem]:
        if not self._node.peers.connected(node):
            if node not in self._node.health.broken_links:
                yield self._unreachable(node)
        elif (statistics := self._peers.get(node)) is None:
            yield self._not_ready(node, "no status report received yet")
        else:
            yield from statistics.problems
            if statistics.not_ready_reason:
                yield self._not_ready(node, statistics.not_ready_reason)

    def _unreachable(self, node: str) -> HealthProblem:
        reason = self._node.peers.disconnect_reason(node) or "not connected"
        message = f"{node} is unreachable from {self._name}: {reason}"
        problem = self._problem("unreachable", message, node)
        is_voter = any(node in voters for voters in self._topology.placement)
        problem = replace(problem, unsafe_to_stop=is_voter)
        if self._topology.listed[node].remove_up_to:
            return problem
        members = self._topology.members
        reachable = 1 + sum(map(self._node.peers.connected, members.keys() - {self._name}))
        remedy = f"Restart or reconnect {node}"
        if all(map(self._node.reports.leader_report, range(self._topology.groups))):
            needs_spare = reachable < self._topology.member_list.replication
            remedy += ", or add a replacement and run" if needs_spare else ", or run"
            remedy += f" `raftcache remove-node {node}`"
        return replace(problem, remedy=remedy)

    def _reported_problems(self, node: str) -> Iterator[HealthProblem]:
        load = self._node.balancer.preferred.report_of(node)
        for peer in load.broken_links:
            yield self._broken_link(node, peer)
        if load.degraded == DISK_UNRESPONSIVE:
            message = f"The disk of {node} is unresponsive"
            problem = self._problem("disk-unresponsive", message, node)
            yield replace(problem, unsafe_to_stop=not self._has_usable_disk(node))
        elif (report := self._node.reports.nodes.get(node)) and report.disk_error:
            message = f"The disk of {node} is failing: {report.disk_error}"
            yield self._problem("disk-failing", message, node)
        elif self._has_full_disk(node):
            yield self._problem("disk-full", f"The disk of {node} is full", node)
        if load.degraded == STARVED:
            yield self._problem("starved", f"{node} is starved of CPU", node)
        if load.slow:
            yield self._problem("slow-node", f"{node} is much slower than its peers", node)

    def _broken_link(self, node: str, peer: str) -> HealthProblem:
        """Describe a broken link. Only its reporter, ``node``, knows the connection error."""
        message = f"The link between {node} and {peer} is broken"
        problem = self._problem("broken-link", message, node)
        problem = replace(problem, reporter=node)
        if node == self._name and (error := self._node.peers.disconnect_reason(peer)):
            return replace(problem, remedy=f"Resolve the connection error on {node}: {error}")
        return problem

    def _has_full_disk(self, node: str) -> bool:
        report = self._node.reports.nodes.get(node)
        if report is None:
            return False
        _, free_bytes = report.spare_bytes
        has_space = free_bytes is None or free_bytes >= MIN_FREE_DISK_BYTES
        return not (report.disk_writable and has_space)

    def _has_usable_disk(self, node: str) -> bool:
        report_of = self._node.balancer.preferred.report_of
        if self._has_full_disk(node):
            return False
        if report_of(node).degraded != DISK_UNRESPONSIVE:
            return True
        # If all disks are unresponsive, a stop makes commits no slower than they are.
        return all(report_of(each).degraded == DISK_UNRESPONSIVE for each in self._topology.members)

    def _local_problems(self) -> Iterator[HealthProblem]:
        node = self._node
        name = self._name
        yield from self._replica_problems()
        yield from self._speed_problems()
        for source in self.sources:
            for code, message in source():
                yield self._problem(code, f"{name} {message}", name)
        if conflict := node.peers.handshake.conflicts.warning:
            yield self._problem("conflict", f"{name} reports a conflict: {conflict}", name)
        if reason := self._reporter.lost_group_reason():
            message = f"{name} serves only some groups: {reason}"
            yield self._problem("partial-service", message, name)
        if shortage := node.container.shortage(node.budgets.capacity(name)):
            yield self._problem("limit-lowered", f"{name} may run out of memory: {shortage}", name)
        resident, bound = node.memory_pressure.resident()
        if 0 < bound < resident:
            usage = f"{format_bytes(resident)} of {format_bytes(bound)}"
            message = f"{name} exceeds its memory limit: {usage}"
            yield self._problem("memory-exceeded", message, name)
        if ahead_s := node.clock.skew_s():
            direction = "ahead of" if ahead_s > 0 else "behind"
            message = f"{name} has clock skew: {abs(ahead_s):,.1f} s {direction} cluster time"
            yield self._problem("clock-skew", message, name)
        if pending := ", ".join(node.agreement.pending()):
            message = f"{name} has settings that are not in effect: {pending}"
            yield self._problem("settings-pending", message, name)

    def _replica_problems(self) -> Iterator[HealthProblem]:
        for group, replica in self._node.replica_manager.replicas.items():
            raft = replica.raft
            if raft.fail_stop.stop and (raft.is_leader or not raft.fail_stop.routine):
                message = f"On {self._name}, {describe_stop(group, raft.fail_stop.stop)}"
                yield self._problem("replica-stopped", message, self._name, [group])
            if raft.state_check.conflict:
                message = (
                    f"Group {group} has diverged: {self._name} has seen differing state digests,"
                    " of which none has a majority"
                )
                yield self._problem("diverged", message, self._name, [group])

    def _speed_problems(self) -> Iterator[HealthProblem]:
        name = self._name
        health = self._node.health
        if health.degraded:
            return  # that delays both measurements, and is listed itself
        oldest = self._sync_counts[0]
        newest = self._sync_counts[-1]
        counts = [new - old for old, new in zip(oldest, newest, strict=True)]
        if sum(counts) >= MIN_SYNCS and (sync_s := quantile(SECONDS, counts, 0.5)) > SLOW_SYNC_S:
            message = f"The disk of {name} is slow: a sync takes about {sync_s:.1f} s"
            yield self._problem("disk-slow", message, name)
        round_trip_s = health.round_trips.steady_s
        if round_trip_s > SLOW_ROUND_TRIP_S and not health.slow:
            message = f"Round trips from {name} to its peers take {1000 * round_trip_s:.0f} ms"
            yield self._problem("slow-links", message, name)

    # -- groups

    def _group_problems(self) -> Iterator[HealthProblem]:
        reports = self._node.reports
        topology = self._topology
        usable_disks = {node for node in reports.nodes if self._has_usable_disk(node)}
        leaderless: list[int] = []
        unwritable: list[int] = []
        lacking: dict[str | None, list[int]] = defaultdict(list)
        lagging: dict[tuple[str, str], list[int]] = defaultdict(list)
        replication = self._reporter.effective_replication()
        for group, voters in enumerate(topology.placement):
            if (current := reports.leader_report(group)) is None:
                leaderless.append(group)
                continue
            for node in current.report.lagging:
                if node in usable_disks:  # otherwise, the cause is known
                    lagging[node, current.leader].append(group)
            live = reports.live(group)
            for node in voters:
                if node not in live or node not in usable_disks:
                    lacking[node].append(group)
            if len(voters) < replication:
                lacking[None].append(group)
            writable = sum(reports.nodes[node].disk_writable for node in live)
            if writable < len(live) and 2 * writable <= len(voters):
                unwritable.append(group)
        if leaderless:
            yield self._no_leader(leaderless)
        if unwritable:
            message = f"Writes fail: too few replicas of {_name(unwritable)} have a working disk"
            yield self._problem("no-write-quorum", message, groups=unwritable)
        for (node, leader), groups in lagging.items():
            message = f"{node} is over {MAX_LAG_S:g} s behind {leader} in {_name(groups)}"
            yield self._problem("replica-lagging", message, node, groups)
        for place, groups in lacking.items():
            cause = f"No usable replica on {place}" if place else "Too few replicas"
            yield self._problem("under-replicated", f"{cause} for {_name(groups)}", place, groups)
        if reason := self._reporter.too_few_members_reason():
            yield self._problem("too-few-members", _capitalize(reason))
        if topology.member_list.revision and replication < MIN_TOLERANT_REPLICAS:
            message = "Groups have fewer than 3 replicas, so stopping a node interrupts service"
            yield self._problem("no-redundancy", message)

    def _no_leader(self, groups: Sequence[int]) -> HealthProblem:
        message = f"Keys are unavailable: no known leader for {_name(groups)}"
        problem = self._problem("no-leader", message, groups=groups)
        if pending := self._node.bootstrapper.pending_reason:
            return replace(problem, remedy=_capitalize(pending))
        return problem

    def _cluster_problems(self, status: ClusterStatus) -> Iterator[HealthProblem]:
        """Return the remaining problems. None of them makes a stop unsafe."""
        if status.memory.alarm:
            fullest = status.memory.groups[status.memory.fullest_group]
            code = "writes-rejected" if fullest.state == "rejecting" else "nearly-full"
            message = status.memory.alarm.removesuffix(REMEDY).rstrip(". ")
            groups = [each.id for each in status.memory.groups if each.state == fullest.state]
            yield self._problem(code, message, groups=groups)
        if reason := status.rebalance_blocked_reason:
            yield self._problem("rebalance-blocked", f"Rebalancing is blocked: {reason}")
        if releases := " and ".join(status.differing_releases):
            message = f"Releases {releases} computed different states: clients may read wrong data"
            yield self._problem("releases-differ", message)
        else:
            for node in status.on_trial:
                message = (
                    f"{node} is on trial: its replicas have not been compared since it changed"
                    " its release"
                )
                yield self._problem("on-trial", message, node)
        if groups := [each.group for each in status.placement if each.shares_zone]:
            message = f"Two replicas are in the same zone for {_name(groups)}"
            yield self._problem("shared-zone", message, groups=groups)


def _rank(problem: HealthProblem) -> tuple[bool, int]:
    """Return a sort key. A peer with a newer release may report unknown codes."""
    return problem.severity != "critical", _RANKS.get(problem.code, len(_RANKS))


def _name(groups: Sequence[int]) -> str:
    if len(groups) > MAX_NAMED_GROUPS:
        return f"{len(groups)} groups"
    return f"group{'s' * (len(groups) > 1)} {', '.join(map(str, groups))}"


def _capitalize(text: str) -> str:
    return text[:1].upper() + text[1:]


def _public_reason(unsafe: Sequence[HealthProblem]) -> str:
    for code in _PUBLIC_CODES:
        for problem in unsafe:
            if problem.code == code:
                return problem.message[0].lower() + problem.message[1:]
    return f"{unsafe[0].node} is faulty"
