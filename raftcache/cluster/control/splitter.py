"""The controller's side of a split: when to add a group, and when each stage is complete.

One split runs at a time. The membership list records its stage, so a new controller resumes it.

1. ``FREEZE``: the *parent* stops changing its voters. A leader changes them only under the list
   revision that its group has logged, so logging this revision also binds all later leaders. This
   is the only stage that can be canceled.
2. ``CREATE``: the list names the *child*, a group without slots on the parent's voters (see
   ``replica.manager``). From now on, a majority of them can complete the split, and the two groups
   share the parent's memory grant, which does not change.
3. ``DIVIDE``: the parent passes half of its arc to the child (see ``replica.split``).

Replicas of both groups may move again once a majority has stored the child. Before that, the
child's data can be rebuilt only from the parent's log on the same nodes.

A split cannot be undone, so replacing a node must not cause one. The cluster therefore exceeds the
``groups`` setting only after its membership has been stable for ``dead_node_timeout``.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from msgspec.structs import replace

from raftcache.cache.keyspace.ring import arc_of, parent_of
from raftcache.cluster.control.agreement import SettingsAgreement
from raftcache.cluster.control.budgets import Budgets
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
def automatic_target(groups: int, memories: tuple[int, ...], replication: int) -> int:
    """Return ``groups`` if it suffices for nodes with ``memories``, or else a power of two."""
    replicas, largest = min(replication, len(memories)), sorted(memories, reverse=True)
    # A node stores at most one copy of the data, however large it is.
    capacity = min((sum(largest[n:]) // (replicas - n) for n in range(replicas)), default=0)
    count = 1 << groups.bit_length() - 1
    while capacity and count < MAX_GROUPS:
        shares = sorted(memory // n for memory in memories for n in range(1, count + 1))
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
        self._peers, self._now = peers, peers.runtime.now
        self._topology, self._reports = topology, reports
        self._agreement, self._budgets = agreement, budgets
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
            self._memories, self._stable_since = memories, self._now()

    def _target(self, *, automatic: bool) -> int:
        members = self._topology.member_list
        staying = [each for each in members.members if not each.remove_up_to]
        minimum = max([members.groups, *(each.profile.groups for each in staying)])
        memories = tuple(each.memory_bytes for each in staying)
        return automatic_target(minimum, memories, members.replication) if automatic else minimum

    @property
    def _is_stable(self) -> bool:
        return self._now() - self._stable_since > self._agreement.dead_node_timeout_s

    @property
    def _is_due(self) -> bool:
        return self._target(automatic=self._is_stable) > self._topology.member_list.groups

    @property
    def postpones_balancing(self) -> bool:
        """Whether a split is running or imminent, after which other moves would be best."""
        running = self._topology.member_list.child is not None
        return running or (self._is_due and self._missing_resource() is None)

    def _missing_resource(self) -> str | None:
        """Describe a member, memory or disk space that the next split lacks."""
        topology, nodes = self._topology, self._reports.nodes
        for node in topology.listed:
            alive = node == topology.node or self._peers.live_incarnation(node)
            if not alive or node not in nodes or nodes[node].lifecycle is not Lifecycle.RUNNING:
                return f"{node} is unavailable: restart it, or see raftcache remove-node"
        parent = parent_of(topology.member_list.groups)
        size = self._reports.size_of(parent)
        for node in filter(nodes.__contains__, topology.placement[parent]):
            memory, disk = nodes[node].spare_bytes
            if memory is not None and memory < (needed := int(MEMORY_OVERHEAD * size)):
                return f"{node} needs {_megabytes(needed)} MB of free memory: raise max_memory"
            # Both groups store a snapshot before the parent's previous one is deleted.
            if not nodes[node].disk_writable or (disk is not None and disk < size):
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

    def advance(self, members: MemberList, *, moving: bool) -> MemberList:
        """Return ``members`` with the next stage, if the current one is complete."""
        if (known := self._topology.groups) > members.groups:  # the newest list was lost
            return replace(members, groups=known, split=SplitStage.CREATE, founders=Configuration())
        if (child := members.child) is None:
            return self._start(members, moving)
        if members.split is SplitStage.CREATE:
            if self._reports.leader_report(child) and self._budgets.is_settled(parent_of(child)):
                mark("split child has a leader")
                return replace(members, split=SplitStage.DIVIDE)
        elif self._is_complete(child):
            mark("split finished")
            return replace(members, split=SplitStage.NONE)
        return members

    def _start(self, members: MemberList, moving: bool) -> MemberList:
        if not members.revision or self._obstacle(moving):
            return replace(members, split=SplitStage.NONE)
        if members.split is SplitStage.NONE:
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
        configuration, nodes = self._topology.configurations[child], self._reports.nodes
        stored = sum(x in nodes and nodes[x].stored_child == child for x in configuration.voters)
        return stored >= configuration.majority

    def status(self, *, moving: bool) -> SplitStatus | None:
        """Describe the running or next split, or return None if there are enough groups."""
        members = self._topology.member_list
        due, child = self._is_due or members.child is not None, members.owners
        target = self._target(automatic=self._is_stable or not due)
        if not members.revision or target <= child:
            return None
        parent, reason, progress = parent_of(child), None, 0.0
        if members.child is None:
            reason = self._obstacle(moving)
        elif (led := self._reports.leader_report(parent)) and self._reports.leader_report(child):
            detached = led.report.arc == arc_of(parent, child + 1)
            progress = 1.0 if detached else round(led.report.split_progress, 2)
        else:
            reason = f"group {child if led else parent} has no leader"
        return SplitStatus(parent, child, target, progress, reason, due)


def _megabytes(size: int) -> int:
    return size // 2**20 + 1
