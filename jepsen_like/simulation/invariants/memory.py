"""Checker for the redistribution of memory among groups (``raftcache.cluster.control.budgets``).

- A group never returns to an older grant.
- A budget grows only if the committed budgets then fit on every voter of the group.
- A node that the controller has kept track of never applies budgets that exceed its capacity,
  however far some of its replicas lag.
- A budget does not shrink below the non-evictable data, unless a node has lost capacity.
- Once the load is steady, every budget reaches its target, and no group is full beside free memory.

``membership`` checks that a node has made room before it receives a replica.
"""

from __future__ import annotations

from collections import Counter

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.waivers import waive
from raftcache.cache.ops import Configure
from raftcache.cluster.control import budgets
from raftcache.cluster.replica.replica import Replica


class MemoryChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._committed: dict[int, Configure] = {}
        """The settings of each group after the last log entry that any node has applied."""
        self._applied: dict[tuple[str, int], tuple[int, Configure]] = {}
        """The index and the settings after each replica's last applied entry, by (node, group)."""
        self._capacities: Counter[str] = Counter()
        """The highest memory capacity that each node has had. A budget may predate a reduction."""
        self._untracked: set[str] = set()
        """The nodes whose reports were missing or outdated when the controller planned.

        Their replicas may still hold memory that the controller has counted as released.
        """

    def on_node(self, node: SimNode) -> None:
        """Instrument ``node`` to update ``_untracked`` whenever it plans the budgets."""
        plan, reports = node.budgets._plan, node.reports

        def traced_plan(group_zero: Replica) -> None:
            for name in self._cluster.names:
                self._capacities[name] = max(self._capacities[name], node.budgets.capacity(name))
            for name, other in self._cluster.nodes.items():
                report = reports.nodes.get(name)
                if (
                    report is None
                    or node.now() - reports.received_at[name] > budgets.SILENCE_S - 0.2
                    or {each.group for each in report.replicas} != other.hosted.keys()
                ):
                    self._untracked.add(name)
            plan(group_zero)

        node.budgets._plan = traced_plan  # type: ignore[method-assign]

    def on_replica(self, node: SimNode, group: int) -> None:
        """Record that a replica was created. Replaying its log applies older budgets again."""
        self._applied.pop((node.name, group), None)
        self._untracked.add(node.name)

    def on_applied(self, node: SimNode, group: int, index: int, first: bool) -> None:
        """Check a replica's budget after an entry, which it may be the ``first`` to apply."""
        machine = node.hosted[group].machine
        new, (last_index, old) = machine.settings, self._applied.get((node.name, group), (0, None))
        self._applied[node.name, group] = index, new
        if first:
            self._committed[group] = new
        if old is None or old is new or last_index >= index or not old.budget_revision:
            return
        change = f"group {group} on {node.name}: {old.budget_bytes} -> {new.budget_bytes} bytes"
        if new.budget_revision < old.budget_revision:
            revisions = f"revision {old.budget_revision} -> {new.budget_revision}"
            self._violation("outdated memory budget applied", f"{change}, {revisions}")
        if new.budget_bytes > old.budget_bytes:
            self._cluster.counts["memory budgets raised"] += first
            for name in self._cluster.committed(group).voters if first else ():
                self._check_committed(name, change)
            self._check_local(node, change)
        elif first and new.budget_bytes < min(old.budget_bytes, machine.cache.table.pinned_bytes):
            voters = self._cluster.committed(group).voters
            lowered = any(node.budgets.capacity(x) < self._capacities[x] for x in voters)
            if not waive(self._cluster.counts, "capacity was lowered", lowered):
                pinned = f"{machine.cache.table.pinned_bytes} bytes cannot be evicted"
                self._violation("memory budget below non-evictable data", f"{change}, but {pinned}")

    def _violation(self, kind: str, details: str) -> None:
        self._cluster.scheduler.violation(kind, details)

    def _check_committed(self, name: str, change: str) -> None:
        hosted = {
            x: s for x, s in self._committed.items() if name in self._cluster.committed(x).voters
        }
        if excess := self._excess(name, hosted):
            self._violation("memory budgets exceed a node's capacity", f"{change}; {excess}")

    def _check_local(self, node: SimNode, change: str) -> None:
        hosted = {group: replica.machine.settings for group, replica in node.hosted.items()}
        excess, silent = self._excess(node.name, hosted), node.name in self._untracked
        if excess and not waive(self._cluster.counts, "budgets on a returning node", silent):
            self._violation("applied memory budgets exceed the capacity", f"{change}; {excess}")
        if all(settings == self._committed.get(group) for group, settings in hosted.items()):
            self._untracked.discard(node.name)

    def _excess(self, name: str, hosted: dict[int, Configure]) -> str:
        sizes = {group: each.budget_bytes for group, each in hosted.items() if each.budget_revision}
        exceeds = 0 < self._capacities[name] < sum(sizes.values())
        return f"{name} has {self._capacities[name]} bytes for the budgets {sizes}" * exceeds

    def _can_grow(self, node: SimNode, group: int) -> bool:
        """Return whether ``group`` is nearly full although ``node`` has memory to spare.

        Other groups may keep 1/3 as headroom. Minimum budgets and the smallest step take 1/16 each.
        """
        used = {x: replica.machine.cache.table.used for x, replica in node.hosted.items()}
        if used.pop(group) < 0.9 * (budget := node.hosted[group].machine.settings.budget_bytes):
            return False
        others = sum(max(size, self._cluster.claimed_bytes(x)) for x, size in used.items())
        return budget + others * 4 / 3 < node.budgets.capacity(node.name) * 7 / 8

    def convergence_problems(self) -> list[str]:
        """Describe each budget that has yet to reach its target."""
        cluster = self._cluster
        controller = cluster.nodes.get(cluster.leader(0) or "")
        if controller is None or not controller.budgets.allocation.grants:
            return ["no memory allocation exists"]
        for group in range(cluster.groups) if cluster.small_memory else ():
            if all(self._can_grow(node, group) for node, _ in cluster.replicas(group)):
                return [f"group {group} is about to evict keys although its nodes have free memory"]
        return [
            f"group {group} on {node.name} has not adopted its planned memory budget: {grant}"
            for group, grant in enumerate(controller.budgets.allocation.grants)
            for node, replica in cluster.replicas(group)
            if replica.machine.settings.budget_revision != grant.revision
            or replica.machine.settings.budget_bytes != grant.target
        ]
