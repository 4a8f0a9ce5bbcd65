"""Checker for Raft configuration changes and replica placement.

An unsafe change affects clients only after two or three more faults, so the rules of
``raftcache.raft.reconfiguration`` are checked directly against the state of all nodes:

- A leader appends a configuration only after committing the previous one and an entry of its own
  term. The new configuration differs by at most one voter, includes the leader, and has a majority
  that holds the group's data.
- A configuration has a higher version than the previous one, and the same recovery term.
- A group never has fewer replicas than an operator has allowed, even briefly, unless a diskless
  voter is shutting down. Such a node does not exit while a group needs it for a majority.
- Every replica uses the latest configuration in its log or snapshot.
- A leader commits only entries that a majority of the voters has.
- No node deletes a replica that the group relies on.
- Only a leaving or dead node without replicas is removed. A removal is not undone until a restart.
- A new member finishes joining, but not while it could replace an unreachable voter.
- A member's recorded ``max_memory`` is reduced only if a majority has the lower value, or with
  explicit confirmation.
"""

from collections import Counter
from collections.abc import Iterator, Sequence

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.waivers import waive
from raftcache.cache.engine.sessions import PLAIN_UNITS
from raftcache.cache.keyspace import ring
from raftcache.cluster.topology import Topology
from raftcache.config import Settings
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import ALL_INCARNATIONS, MemberEntry, MemberList


class MembershipChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._appended: dict[int, dict[tuple[int, int], Configuration]] = {}
        """Appended configurations, by group and (index, term)."""
        self._committed: dict[int, dict[int, Configuration]] = {}
        """Committed configurations, by group and index."""

    def _violation(self, kind: str, node: SimNode, group: int, details: str) -> None:
        self._cluster.scheduler.violation(kind, f"group {group} on {node.name}: {details}")

    def on_node(self, node: SimNode) -> None:
        """Instrument ``node`` to check each membership list that it plans as the controller."""
        advance = node.controller.splitter.advance  # the last step of planning

        def checked(members: MemberList, *, moving: bool) -> MemberList:
            members = advance(members, moving=moving)
            if members != node.topology.member_list:
                for problem in self._list_problems(node, members):
                    self._violation("wrong membership change", node, 0, problem)
            return members

        node.controller.splitter.advance = checked  # type: ignore[method-assign]

    def _list_problems(self, node: SimNode, members: MemberList) -> Iterator[str]:
        topology = node.topology
        listed = {each.profile.id: each for each in members.members}
        for name, incarnation in topology.member_list.removed:
            if name not in listed and name not in dict(members.removed):
                yield f"the removal of {name} is no longer recorded"
            elif name in listed and incarnation and len(self._cluster.settings_history[name]) == 1:
                yield f"{name} was removed, and rejoins without a restart"
        for name, entry in topology.listed.items():
            requested = entry.remove_up_to == ALL_INCARNATIONS
            if name in listed:
                if requested and not listed[name].remove_up_to:
                    yield f"the removal of {name} is canceled"
                if entry.joining and not (listed[name].joining or entry.remove_up_to):
                    yield from _early_join_problems(node, name)
            elif any(name in voters for voters in topology.placement):
                yield f"{name} is removed, but still has replicas"
            elif requested and dict(members.removed).get(name, -1) < node.peers.incarnation_of(
                name
            ):
                yield f"the removal of {name} is not recorded for its running process"
            elif not entry.remove_up_to and node.peers.connected(name):
                yield f"{name} is removed as dead, but is connected"
            elif not entry.remove_up_to and len(listed) < topology.member_list.replication:
                yield f"the automatic removal of {name} leaves too few members"

    def _last_in_log(self, node: SimNode, group: int, end: int) -> tuple[int, Configuration] | None:
        """Return the latest (index, configuration) up to ``end`` in a replica's log or snapshot."""
        log = node.raft_logs[group]
        found = [x for x in self._committed.get(group, {}).items() if x[0] <= log.first_index]
        for (index, term), configuration in self._appended.get(group, {}).items():
            if log.first_index < index <= end and log.term_at(index) == term:
                found.append((index, configuration))
        return max(found, key=lambda each: each[0], default=None)

    def on_appended(
        self, node: SimNode, group: int, index: int, configuration: Configuration
    ) -> None:
        """Record a configuration that a replica appended, and validate it if it is new."""
        raft = node.hosted[group].raft
        log = node.raft_logs[group]
        position = index, log.last_term
        if position in self._appended.setdefault(group, {}):
            return
        last = self._last_in_log(node, group, index - 1)
        self._appended[group][position] = configuration
        if raft.is_leader:  # otherwise it comes from a forced recovery
            before = log.configurations.committed if last is None else last[1]
            for problem in self._problems(node, group, 0 if last is None else last[0], before):
                details = f"{before.voters} -> {configuration.voters} at index {index}: {problem}"
                self._violation("unsafe configuration change", node, group, details)

    def _problems(
        self, node: SimNode, group: int, before_index: int, before: Configuration
    ) -> Iterator[str]:
        cluster = self._cluster
        raft = node.hosted[group].raft
        configuration = self._appended[group][raft.log.last_index, raft.log.term]
        voters = configuration.voters
        yield from succession_problems(before, configuration)
        if len({*voters} ^ {*before.voters}) > 1:
            yield "more than one voter changed"
        if before_index > raft.commit_index:
            yield "the previous change is not committed"
        if raft.log.term_at(raft.commit_index) != raft.log.term:
            yield "the leader has not committed an entry in its term"
        if node.name not in voters:
            yield "the leader is not a voter in the new configuration"
        if 2 * len(with_data := [name for name in voters if cluster.has_data(name, group)]) <= len(
            voters
        ):
            yield (
                "expected a majority of the new voters to have the group's data, but only"
                f" {', '.join(with_data)} have it"
            )
        if len(voters) < min(len(before.voters), cluster.min_replicas):
            removed = min({*before.voters} - {*voters})
            lost = node.connection_changes[removed] != 1 or not cluster.has_data(removed, group)
            permitted = any(map(cluster.is_draining, before.voters if lost else [removed]))
            if waive(cluster.counts, "voter removed for a shutdown", permitted):
                cluster.membership_changed = True
            else:
                yield (
                    "the change leaves too few voters; the group requires at least"
                    f" {cluster.min_replicas} replicas"
                )

    def check(self, node: SimNode, group: int) -> None:
        """Check that a replica uses the latest configuration in its log.

        A replica that has recovered from data loss may instead use a committed configuration whose
        entry is beyond the end of its log. This is safe because a majority of that configuration's
        voters has the entry, and will not elect a candidate that lacks the entry.
        """
        raft = node.hosted[group].raft
        if raft.closed:  # it frees its log, and neither votes nor serves
            return
        log = node.raft_logs[group]
        last = self._last_in_log(node, group, log.last_index)
        if last is not None and not raft.recovery.active and raft.voters != last[1].voters:
            ahead = (
                x for index, x in self._committed.get(group, {}).items() if index > log.last_index
            )
            if raft.log.configurations.latest in ahead:
                return
            details = f"uses voters {raft.voters}, but entry {last[0]} specifies {last[1].voters}"
            self._violation("wrong configuration in use", node, group, details)

    def on_configured(self, node: SimNode, group: int) -> None:
        """Record the configuration entries of ``group`` that are committed on ``node``."""
        raft = node.hosted[group].raft
        for (index, term), configuration in self._appended.get(group, {}).items():
            if index <= raft.commit_index and raft.log.term_at(index) == term:
                self._committed.setdefault(group, {})[index] = configuration

    def on_commit(self, node: SimNode, group: int, index: int) -> None:
        """Check that a majority of the voters has the entry that a leader commits at ``index``."""
        raft = node.hosted[group].raft
        holders = [name for name in raft.other_voters if raft.followers[name].match >= index]
        holders += [node.name] if raft.log.durable_index >= index else []
        if 2 * len(holders) <= len(raft.voters):
            details = f"only {', '.join(holders)} of {raft.voters} have entry {index}"
            self._violation("entry committed without a majority", node, group, details)

    def on_deleting(self, node: SimNode, group: int, had_data: bool) -> None:
        """Check that the group no longer relies on the replica that ``node`` is deleting."""
        cluster = self._cluster
        needed = [cluster.committed(group)]
        if node.raft_logs[group].configurations.latest.recovery_term < needed[0].recovery_term:
            return  # a forced recovery has superseded this replica
        if (leader := cluster.leader(group)) is not None:
            needed.append(cluster.nodes[leader].hosted[group].raft.log.configurations.latest)
        for each in needed:
            if had_data and node.name in each.voters and each.version >= needed[0].version:
                details = (
                    "the node deleted its replica while it was still one of the voters"
                    f" {each.voters}"
                )
                self._violation("replica deleted too early", node, group, details)

    def on_dispensable(self, node: SimNode) -> None:
        """Check that no majority needs an exiting diskless node, unless all nodes are stopping."""
        cluster = self._cluster
        if not cluster.is_draining(node.name) or all(map(cluster.is_draining, cluster.nodes)):
            return
        for group in range(cluster.groups):
            voters = cluster.committed(group).voters
            if node.name in voters and len(voters) < 3 and cluster.has_data(node.name, group):
                self._violation(
                    "group lost in graceful shutdown",
                    node,
                    group,
                    "the diskless node is exiting although the group needs it for a majority of"
                    f" the voters {voters}",
                )

    def on_member_list(self, node: SimNode, before: dict[str, MemberEntry]) -> None:
        """Check that the controller reduces a member's recorded memory only with approval.

        That is ``confirm_max_memory``, or a majority of the nodes having run with the lower limit.
        """
        first_group = node.replicas.get(0)
        if first_group is None or not first_group.raft.leader_ready:
            return
        for name, entry in node.topology.listed.items():
            memory = entry.memory_bytes
            if name in before and memory < before[name].memory_bytes:
                self._cluster.counts["memory reductions"] += 1
                if not self._was_approved(name, memory):
                    details = (
                        f"the memory of {name} was reduced from {before[name].memory_bytes} to"
                        f" {memory} bytes without confirm_max_memory or a majority with that"
                        " amount"
                    )
                    self._violation("unapproved memory reduction", node, 0, details)

    def _was_approved(self, name: str, memory: int) -> bool:
        history = self._cluster.settings_history[name]
        confirmed = any(
            x.confirm_max_memory == x.max_memory and _memory(x) == memory for x in history
        )
        return confirmed or self._cluster.majority_had(lambda x: _memory(x) == memory)

    def convergence_problems(self) -> list[str]:
        """Describe each unfinished membership change, wrong placement and wrong memory budget.

        Permanently lost nodes may remain members if the others are too few, lack the capacity, or
        are in the wrong zones.
        """
        cluster = self._cluster
        controller = cluster.nodes.get(cluster.leader(0) or "")
        if controller is None or not controller.topology.member_list.revision:
            return ["no membership list exists"]
        topology = controller.topology
        plan = controller.controller.plan
        staying = [name for name, each in topology.listed.items() if not each.remove_up_to]
        replication = min(topology.member_list.replication, len(staying))
        if plan.move is not None:
            return [f"the replica move {plan.move} has not finished"]
        if joining := [x for x in staying if topology.listed[x].joining and x in cluster.nodes]:
            return [f"{name} has not finished joining" for name in joining]
        if lost := cluster.lost_nodes.intersection(topology.listed):
            # A member that may hold the newest ACL user table stays until an operator removes it.
            kept = {*controller.controller.awaited_members()}.intersection(staying)
            kept = kept.difference(*topology.placement)
            if lost <= kept | _awaited_for_zones(topology, {*staying}, lost):
                return []
            blocked = len({*staying} - cluster.lost_nodes) < replication or "no capacity" in str(
                plan.rebalance_blocked_reason
            )
            can_heal = (
                controller.settings.dead_node_timeout < 60
                or not cluster.lost_nodes.intersection(staying)
            )
            return (
                [
                    "a permanently lost node is still a member, although the other nodes could"
                    f" replace it; rebalancing is blocked: {plan.rebalance_blocked_reason}"
                ]
                if can_heal and not blocked
                else []
            )
        problems = [
            f"{name} is marked for removal but is still a member"
            for name in topology.listed
            if name not in staying
        ]
        for name, node in cluster.nodes.items():
            if cluster.is_stranded(name):
                continue
            if node.topology.member_list != topology.member_list:
                problems.append(
                    f"the membership list of {name} differs from that of the leader of group 0:"
                    f" {node.topology.member_list}"
                )
            elif name not in staying and "removed" not in str(node.not_ready_reason()):
                problems.append(f"{name} has not joined")
        zones = {name: zone for name in staying if (zone := topology.listed[name].profile.zone)}
        for group in range(cluster.groups):
            voters = cluster.committed(group).voters
            hosts = [name for name, node in cluster.nodes.items() if group in node.hosted]
            if sorted(voters) != sorted(hosts) or len(voters) != replication:
                problems.append(
                    f"group {group} has voters {voters} and replicas on {hosts}; expected the"
                    f" same {replication} nodes for both"
                )
            used = [zones[name] for name in voters if name in zones]
            unused = {*zones.values()} - {*used}
            if unused and len({*used}) < len(used) and not cluster.small_memory:
                problems.append(f"group {group} has replicas in the zones {used}, but not {unused}")
        profiles = {(each.memory_bytes, each.profile.zone) for each in topology.listed.values()}
        slots = Counter(cluster.slots.table)
        hosted = {
            name: sum(slots[group] for group in cluster.nodes[name].hosted)
            for name in staying
            if name in cluster.nodes
        }
        if len(profiles) == 1 and max(hosted.values()) > min(hosted.values()) + max(slots.values()):
            problems.append(
                "replicas are unbalanced: expected identical nodes to differ by at most 1"
                f" replica, got the slot counts {hosted}"
            )
        return problems or self._wrong_budgets()

    def _wrong_budgets(self) -> list[str]:
        """Describe the groups whose memory budget is wrong.

        A node reserves up to half of its memory for the log, and divides the rest into equal quotas
        for its groups. A group's share must equal the smallest quota that any of its voters
        provides, and so must its budget, with quotas weighted by slots, if memory is ample. The
        budgets on a node must fit into its memory.

        If a node's memory was reduced, the old amount still applies unless
        ``confirm_max_memory`` confirms the new amount or a majority of the members has it.
        """
        cluster = self._cluster
        problems = []
        weights = ring.weights(self._cluster.groups)
        shares: dict[int, list[int]] = {group: [] for group in range(cluster.groups)}
        budgets: dict[int, list[int]] = {group: [] for group in range(cluster.groups)}
        listed = cluster.member_list()
        configured = {
            name: _memory(x.settings) for name, x in cluster.nodes.items() if name in listed
        }
        for name, memory in configured.items():
            node = cluster.nodes[name]
            confirmed = node.settings.confirm_max_memory == node.settings.max_memory
            approved = confirmed or 2 * [*configured.values()].count(memory) > len(listed)
            in_effect = memory if approved else max(memory, listed[name].memory_bytes)
            for group in node.hosted:
                shares[group].append(in_effect // len(node.hosted))
                budgets[group].append(
                    in_effect * weights[group] // sum(weights[x] for x in node.hosted)
                )
            if sum(x.machine.settings.budget_bytes for x in node.hosted.values()) > in_effect:
                problems.append(f"the memory budgets on {name} exceed its {in_effect} bytes")
        return problems + [
            f"group {group} on {node.name} has memory budget {budget}, expected the smallest"
            " memory quota that any of its voters provides:"
            f" {quotas}"
            for group in range(cluster.groups)
            for node, replica in cluster.replicas(group)
            for settings in [replica.machine.settings]
            for budget, quotas in [
                *[(settings.share_bytes, shares[group])]
                * (not _may_keep_share(node, group, min(shares[group], default=0))),
                *[(settings.budget_bytes, budgets[group])] * (not cluster.small_memory),
            ]
            if budget != min(quotas, default=0)
        ]


def _may_keep_share(node: SimNode, group: int, share: int) -> bool:
    """Return whether the plain sessions that a split has left justify more than ``share``."""
    machine = node.replica_manager.replicas[group].machine
    unit = machine.settings.session_unit_bytes * share // max(1, machine.settings.share_bytes)
    crowded = machine.sessions.plain.records.used >= unit * PLAIN_UNITS // 2 - 32  # after rounding
    has_split = node.topology.member_list.founders.version > 0
    return has_split and crowded and share < machine.settings.share_bytes <= 2 * share


def unfinished_splits(cluster: Cluster) -> list[str]:
    """Describe the split that is running or has yet to start, and each outdated slot map."""
    members = cluster.newest_list()
    controller = cluster.nodes.get(cluster.leader(0) or "")
    if controller is None:
        return ["no controller exists"]
    status = controller.controller.splitter.status(moving=False)
    automatic = status is not None and controller.settings.dead_node_timeout < 60
    due = automatic or members.groups < cluster.min_groups
    if members.split or (due and cluster.lost_nodes.isdisjoint(cluster.member_list())):
        return [f"a split has not finished: {members.split.name}, {status}"]
    return [
        f"{name} has the slot map of {node.topology.slots.groups} of {members.groups} groups"
        for name, node in cluster.nodes.items()
        if name in cluster.member_list() and node.topology.slots.groups != members.groups
    ]


def succession_problems(before: Configuration, after: Configuration) -> Iterator[str]:
    """Describe any error in the version or the recovery term of a leader's new configuration."""
    if after.version <= before.version:
        yield f"the version changed from {before.version} to {after.version}"
    if after.recovery_term != before.recovery_term:
        yield f"the recovery term changed from {before.recovery_term} to {after.recovery_term}"


def _early_join_problems(controller: SimNode, name: str) -> Iterator[str]:
    """Describe each unreachable voter that the new member ``name`` could certainly replace."""
    topology = controller.topology
    reports = controller.reports
    memory = min(topology.memory_bytes(name), topology.listed[name].profile.memory_bytes)
    if sum(map(reports.size_of, range(topology.groups))) > memory:
        return
    for group, voters in enumerate(topology.placement):
        usable = [x for x in voters if x in reports.live(group) and reports.nodes[x].disk_writable]
        if name not in voters and 2 * len(usable) > len(voters):
            for voter in sorted({*voters} - {*reports.nodes}):
                if _may_replace(topology, voters, voter, name):
                    yield f"{name} becomes ready before it replaces {voter} in group {group}"


def _may_replace(topology: Topology, voters: Sequence[str], old: str, new: str) -> bool:
    """Return whether the zones permit an automatic replacement."""
    zones = {name: x.profile.zone or (name,) for name, x in topology.listed.items()}
    used = {zones.get(name) for name in voters}
    return len(used) < len(voters) or zones[new] not in used - {zones.get(old)}


def _awaited_for_zones(topology: Topology, staying: set[str], lost: set[str]) -> set[str]:
    """Return the lost voters that no node may replace, and the spare nodes of their dead zones."""
    zones = {name: x.profile.zone for name, x in topology.listed.items()}
    hosts = {x for voters in topology.placement for x in voters}
    live = staying - lost
    dead_zones = {zones[x] for x in lost & hosts} - {"", *(zones[x] for x in live)}
    replaceable = {
        old
        for voters in topology.placement
        for old in lost.intersection(voters)
        if any(_may_replace(topology, voters, old, new) for new in live.difference(voters))
    }
    return {x for x in lost & staying if x in hosts or zones[x] in dead_zones} - replaceable


def _memory(settings: Settings) -> int:
    return settings.capacity_bytes
