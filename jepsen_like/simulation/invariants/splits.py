"""Checker for splits (``raftcache.cluster.replica.split``).

- The arcs of two groups never overlap, and no replica stores or reads a key outside its arc.
  Together with ``freshness``, this means that at most one group serves a slot.
- A majority can rebuild every slot. Until a split is finished, the voters do not change, and each
  has either stored the child or can recreate the handoff. From then on, a majority has stored it.
- A later replica of the child votes only after it is stored.
- After the last fault, every split that is due finishes.

``state_checker`` compares the states that the parent keeps and that the child adopts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch
from weakref import WeakSet

from jepsen_like.reference import ReferenceModel
from jepsen_like.reference.model import is_within
from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.freshness import PROBE_KEY
from raftcache.cache import Machine
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.keyspace.ring import NO_ARC, Arc, next_child, parent_of
from raftcache.cluster.replica.replica import Replica
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log import Log


class SplitChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._violation = cluster, cluster.scheduler.violation
        self._arcs: dict[int, Arc] = {}
        self._detached_at: dict[int, int] = {}
        """The parent's log index of ``Detach``, by child."""
        self._adopted_at: dict[int, int] = {}
        self._late: WeakSet[Log] = WeakSet()
        """The logs that started empty after their group's split was finished."""
        self._founders: dict[int, set[str]] = {}
        """The parent's voters at ``Detach``, by child. A paused one may found the child late."""
        self._opened: set[tuple[str, int]] = set()

    def on_entry(self, group: int, index: int, model: ReferenceModel) -> None:
        self._check_keys("stored", model.arc, model.changed.keys() & model.entries.keys())
        before, self._arcs[group] = self._arcs.get(group, NO_ARC), model.arc
        if before == model.arc:
            return
        if before != NO_ARC:
            self._detached_at[child := next_child(group, before)] = index
            self._founders[child] = {*self._cluster.committed(group).voters}
        elif group in self._detached_at:
            self._adopted_at[group] = index
            self._cluster.counts["splits"] += 1
            self._cluster.counts["automatic splits"] += group >= self._cluster.min_groups
        points = [point for arc in self._arcs.values() for point in range(*arc)]
        if len(points) > len({*points}):
            self._violation("slot owned by two groups", f"the groups have the arcs {self._arcs}")

    def _check_keys(self, action: str, arc: Arc, keys: Iterable[bytes]) -> None:
        if foreign := sorted(key for key in keys if key != PROBE_KEY and not is_within(key, arc)):
            self._violation(f"key {action} outside the arc", f"{foreign[0]!r} is not in {arc}")

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Within the context, check the keys of all reads."""
        query = Machine.query

        def checked(machine: Machine, ops: Any, *args: Any) -> Any:
            if self._detached_at:
                self._check_keys("read", machine.cache.arc, (x for op in ops for x in all_keys(op)))
            return query(machine, ops, *args)

        with patch.object(Machine, "query", checked):
            yield

    def on_replica(self, node: SimNode, group: int) -> None:
        log, finished = node.journals[group], group < self._cluster.newest_list().owners
        erased = (node.name, group) in self._opened and log.may_have_lost_state
        founds = node.name in self._founders.get(group, ()) and not erased
        self._opened.add((node.name, group))
        if finished and group in self._adopted_at and log.last_index <= 1 and not founds:
            self._late.add(log)

    def on_configuration(self, node: SimNode, group: int, configuration: Configuration) -> None:
        child, raft = self._cluster.newest_list().child, node.hosted[group].raft
        changed = {*configuration.voters} ^ {*raft.log.configurations.committed.voters}
        if child and group in (child, parent_of(child)) and raft.is_leader and changed:
            self._violation("voters changed during a split", f"group {group}: {configuration}")

    def check(self) -> None:
        """Check that the children can be rebuilt. ``FaultAtlas`` accounts for injected losses."""
        cluster, owners = self._cluster, self._cluster.newest_list().owners
        for child in self._detached_at:
            committed = cluster.committed(child)
            unstored = [
                node
                for node, replica in cluster.replicas(child)
                if node.name in committed.voters
                and self._is_intact(node, replica)
                and not self._is_stored(replica)
            ]
            if child >= owners:
                unstored = [node for node in unstored if self._has_lost_handoff(node, child)]
            elif len(committed.voters) - len(unstored) >= committed.majority:
                unstored = [node for node in unstored if node.journals[child] in self._late]
            if names := [node.name for node in unstored]:
                details = f"{names} of {committed.voters} lack the state of group {child}"
                self._violation("voters cannot rebuild their slots", details)

    def _is_intact(self, node: SimNode, replica: Replica) -> bool:
        raft, restored = replica.raft, node.name in self._cluster.unaware_of_restore
        failed = raft.fail_stop.stop is not None and not raft.fail_stop.waiting
        return not (restored or failed or raft.recovery.active)

    def _is_stored(self, replica: Replica) -> bool:
        index = self._adopted_at.get(replica.id)
        applied = self._cluster.durable_mode or replica.machine.cache.arc != NO_ARC
        return index is not None and applied and replica.raft.log.has_snapshot_of(index)

    def _has_lost_handoff(self, node: SimNode, child: int) -> bool:
        parent, index = node.hosted.get(parent_of(child)), self._detached_at[child]
        if parent is None or not self._is_intact(node, parent):
            return False
        if self._cluster.durable_mode:
            return parent.raft.log.has_snapshot_of(index)
        return parent.raft.applied_index >= index and child not in parent.split.handoffs


def unfinished_splits(cluster: Cluster) -> list[str]:
    """Describe the split that is running or has yet to start, and each outdated slot map."""
    members, controller = cluster.newest_list(), cluster.nodes.get(cluster.leader(0) or "")
    if controller is None:
        return ["no controller exists"]
    status = controller.controller.splitter.status(moving=False)
    automatic = status is not None and controller.settings.dead_node_timeout < 60
    due = automatic or members.groups < cluster.min_groups
    if members.child or (due and cluster.lost_nodes.isdisjoint(cluster.member_list())):
        return [f"a split has not finished: {members.split.name}, {status}"]
    return [
        f"{name} has the slot map of {node.topology.slots.groups} of {members.groups} groups"
        for name, node in cluster.nodes.items()
        if name in cluster.member_list() and node.topology.slots.groups != members.groups
    ]
