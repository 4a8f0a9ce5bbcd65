"""The controller's side of a split: when to add a group, and when each stage is complete.

One split runs at a time. The membership list records its stage, so a new controller resumes it.

1. ``SWEEP``: the *parent* sorts its keys into two tables (see ``replica.split``), which can take
   minutes. Its replicas and its memory budget change as usual.
2. ``FREEZE``: the parent stops changing its voters. A leader changes them only under the list
   revision that its group has logged, so logging this revision also binds all later leaders. If a
   move becomes necessary, the split returns to ``SWEEP``.
3. ``CREATE``: the list names the *child*, a group without slots on the parent's voters (see
   ``replica.manager``). From now on, a majority of them can complete the split, and the two groups
   share the parent's memory grant, which does not change.
4. ``DETACH``: the parent passes half of its arc to the child.

Replicas of both groups may move again once a majority has stored the child. Before that, the
child's data can be rebuilt only from the parent's log on the same nodes.

Moves during the sweep are safe because both tables are ordinary replicated state of the parent:
snapshots include them, so a new replica derives the same handoff as an old one. Only ``Detach``
ties the child's data to particular nodes. The parent logs it only at ``DETACH``, which follows the
freeze and is never canceled.

The last three stages delay repairs, so they begin only if they can end soon: the sweep is complete,
no move is pending, a majority of the parent can store the child, and every group has a leader to
decide the transactions whose locks delay ``Detach``. They do not wait for a node that cannot be
replaced yet, because a parent with two tables is slower and cannot change its eviction policy.

A split cannot be undone, so replacing a node must not cause one. The cluster therefore exceeds the
``groups`` setting only after its membership has been stable for ``dead_node_timeout``.
"""

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from raftcache.cache.keyspace.ring import arc_of, parent_of
from raftcache.cluster.control.agreement import SettingsAgreement
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.control.planner import failure_domains
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.messages import Lifecycle
from raftcache.cluster.status_schema import SplitStatus
from raftcache.cluster.topology import Topology
from raftcache.config.limits import MAX_GROUPS
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import MemberList, SplitStage
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import mark

USABLE_PERCENT: Final = 80
"""Groups split automatically until they can use more than this part of the cluster's capacity."""
MEMORY_OVERHEAD: Final = 0.15
"""Additional memory during a split, as a fraction of the parent's size."""


@lru_cache(maxsize=8)
def automatic_target(
    groups: int, memories: tuple[int, ...], replication: int, zones: tuple[str, ...] = ()
) -> int:
    """Return ``groups`` if it suffices for nodes with ``memories``, or else a power of two."""
    replicas = min(replication, len(memories))
    numbers = failure_domains(zones, replicas)
    domains = [[x for n, x in enumerate(memories) if numbers[n] == each] for each in {*numbers}]
    if len(domains) < replicas:
        domains = [[memory] for memory in memories]
    # A failure domain stores at most one copy of the data, however large it is.
    largest = sorted(map(sum, domains), reverse=True)
    capacity = min((sum(largest[n:]) // (replicas - n) for n in range(replicas)), default=0)
    count = 1 << groups.bit_length() - 1
    while capacity and count < MAX_GROUPS:
        offers = (sorted(x // n for x in each for n in range(1, count + 1)) for each in domains)
        shares = sorted(share for each in offers for share in each[-count:])
        if 100 * count * shares[-count * replicas] > USABLE_PERCENT * capacity:
            break
        count *= 2
    return max(groups, count)


class Splitter:
    """One node's view of the pending splits. Only the controller calls ``advance``."""

    def __init__(
        self,
        peers: Peers,
        topology: Topology,
        reports: Reports,
        agreement: SettingsAgreement,
        budgets: Budgets,
    ) -> None:
        self._peers = peers
        self._now = peers.runtime.now
        self._topology = topology
        self._reports = reports
        self._agreement = agreement
        self._budgets = budgets
        self._memories: dict[str, int] = {}
        """The memory of each connected member that is not leaving."""
        self._stable_since = self._now()

    def observe_members(self) -> None:
        """Track the membership's stability on every node, so that elections do not reset it."""
        listed = self._topology.listed
        memories = {
            node: entry.memory_bytes
            for node, entry in listed.items()
            if node in self._reports.nodes and not entry.remove_up_to
        }
        if memories != self._memories or len(memories) < len(listed):
            self._memories = memories
            self._stable_since = self._now()

    def _target(self, *, automatic: bool) -> int:
        members = self._topology.member_list
        minimum = members.requested_groups()
        if not automatic:
            return minimum
        staying = [each for each in members.members if not each.remove_up_to]
        memories = tuple(each.memory_bytes for each in staying)
        zones = tuple(each.profile.zone for each in staying)
        return automatic_target(minimum, memories, members.replication, zones)

    @property
    def _is_stable(self) -> bool:
        return self._now() - self._stable_since > self._agreement.dead_node_timeout_s

    @property
    def _is_due(self) -> bool:
        return self._target(automatic=self._is_stable) > self._topology.member_list.groups

    @property
    def _progress(self) -> float | None:
        """The last reported progress of the parent's sweep, if there is one."""
        child = self._topology.member_list.owners
        report = self._reports.last(parent := parent_of(child))
        return report.split_progress if report and report.arc == arc_of(parent, child) else None

    @property
    def _has_begun(self) -> bool:
        """Whether a split is running, even if the list that started its sweep was lost."""
        return bool(self._topology.member_list.split) or self._progress is not None

    @property
    def postpones_balancing(self) -> bool:
        """Whether a split is running or imminent, after which other moves would be best."""
        return self._has_begun or (self._is_due and self._missing_resource() is None)

    def _missing_resource(self) -> str | None:
        """Describe a member, memory or disk space that the next split lacks."""
        topology = self._topology
        nodes = self._reports.nodes
        for node in topology.listed:
            alive = node == topology.node or self._peers.live_incarnation(node)
            if not alive or node not in nodes or nodes[node].lifecycle is not Lifecycle.RUNNING:
                return f"{node} is unavailable: restart it, or see raftcache remove-node"
        parent = parent_of(topology.member_list.groups)
        size = self._reports.size_of(parent)
        for node in filter(nodes.__contains__, topology.placement[parent]):
            memory = nodes[node].spare_bytes[0]
            if memory is not None and memory < (needed := int(MEMORY_OVERHEAD * size)):
                return f"{node} needs {_megabytes(needed)} MB of free memory: add memory to it"
            if reason := self._missing_disk(node, parent):
                return reason
        return None

    def _missing_disk(self, node: str, parent: int) -> str | None:
        """Both groups store a snapshot before the parent's previous one is deleted."""
        report = self._reports.nodes[node]
        size = self._reports.size_of(parent)
        disk = report.spare_bytes[1]
        if not report.disk_writable or (disk is not None and disk < size):
            return f"{node} needs {_megabytes(size)} MB of free disk space"
        return None

    def _obstacle(self, moving: bool) -> str | None:
        """Return why the next split cannot start, or None if it can."""
        if not self._is_due:
            return (
                "the membership has not been stable for dead_node_timeout; raise groups to split"
                " now"
            )
        if reason := self._missing_resource():
            return reason
        parent = parent_of(self._topology.member_list.groups)
        if {*self._reports.live(parent)} != {*self._topology.placement[parent]}:
            return f"a replica of group {parent} has not caught up"
        return "replicas are moving" if moving else None

    def _freeze_obstacle(self, moving: bool) -> str | None:
        """Return why the parent cannot be frozen after its sweep, or None if it can."""
        groups = self._topology.member_list.groups
        for group in range(groups):
            if self._reports.leader_report(group) is None:
                return f"group {group} has no leader"
        parent = parent_of(groups)
        reasons = [self._missing_disk(node, parent) for node in self._reports.live(parent)]
        if reasons.count(None) < self._topology.configurations[parent].majority:
            return next(filter(None, reasons), f"a replica of group {parent} has not caught up")
        return "replicas are moving" if moving else None

    def advance(self, members: MemberList, *, moving: bool) -> MemberList:
        """Return ``members`` with the next stage, if the current one is complete."""
        if (known := self._topology.groups) > members.groups:  # the newest list was lost
            return replace(members, groups=known, split=SplitStage.CREATE, founders=Configuration())
        if (child := members.child) is None:
            return self._start(members, moving)
        if members.split is SplitStage.CREATE:
            if self._reports.leader_report(child) and self._budgets.is_settled(parent_of(child)):
                mark("split child has a leader")
                return replace(members, split=SplitStage.DETACH)
        elif self._is_complete(child):
            mark("split finished")
            return replace(members, split=SplitStage.NONE)
        return members

    def _start(self, members: MemberList, moving: bool) -> MemberList:
        if not members.revision or (not self._has_begun and self._obstacle(moving)):
            return members
        if members.split is SplitStage.NONE:
            mark("split starts the sweep")
        if self._progress != 1 or self._freeze_obstacle(moving):
            return replace(members, split=SplitStage.SWEEP)
        if members.split is not SplitStage.FREEZE:
            mark("split freezes the parent's voters")
            return replace(members, split=SplitStage.FREEZE)
        parent = self._reports.last(parent_of(members.groups))
        if parent is None or parent.revision != members.revision or not parent.settled:
            return members
        mark("split creates the child")
        created = replace(members, groups=members.groups + 1, founders=parent.configuration)
        return replace(created, split=SplitStage.CREATE)

    def _is_complete(self, child: int) -> bool:
        """Return whether both leaders report their halves, and a majority has stored the child."""
        for group in (parent_of(child), child):
            report = self._reports.last(group)
            if report is None or report.arc != arc_of(group, child + 1):
                return False
        configuration = self._topology.configurations[child]
        nodes = self._reports.nodes
        stored = sum(x in nodes and nodes[x].stored_child == child for x in configuration.voters)
        return stored >= configuration.majority

    def status(self, *, moving: bool) -> SplitStatus | None:
        """Describe the running or next split, or return None if there are enough groups."""
        members = self._topology.member_list
        begun = self._has_begun
        child = members.owners
        due = begun or self._is_due
        target = max(child + begun, self._target(automatic=self._is_stable or not due))
        if not members.revision or target <= child:
            return None
        parent = parent_of(child)
        progress = 1.0 if members.child else self._progress or 0.0
        if not begun:
            reason = self._obstacle(moving)
        elif members.child is None and progress == 1:
            reason = self._freeze_obstacle(moving)
        else:
            groups = (parent, child) if members.child else (parent,)
            leaderless = [x for x in groups if self._reports.leader_report(x) is None]
            reason = f"group {leaderless[0]} has no leader" if leaderless else None
        return SplitStatus(parent, child, target, round(progress, 2), reason, due)


def _megabytes(size: int) -> int:
    return size // 2**20 + 1
