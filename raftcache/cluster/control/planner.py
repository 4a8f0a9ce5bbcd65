"""Planning of the replica moves that bring all groups to their target placement.

The plan is a pure function of the current state. The ``controller`` executes the first move and
plans again, so no partial progress is stored. Moves have these goals, in order of priority:

1. Correct the number of replicas of groups that have too few, or too many, as in the middle of a
   move.
2. Preserve each group's quorum while nodes in in-memory mode shut down (*drain*) and so lose their
   replicas.
3. Move replicas off leaving or dead nodes. While a node is joining, move them off all unreachable
   nodes, because it is presumably their replacement.
4. Separate two replicas on the same host, and then in the same zone.
5. Balance memory. A replica moves from the node with the least memory per slot to a node that has
   more memory per slot even after the move. Replicas on unreachable nodes move first, because that
   also restores redundancy.
6. Make each node the preferred leader of the same number of groups.

Only step 2 may reduce a group below the replication factor. Nothing moves to an unreachable node,
or to a node that has no capacity for the protected keys. A cache is normally full, so steps 1 to 4
evict other keys as needed.

A group whose zones are distinct gives up a zone only for a leaving or draining node. Otherwise, the
outage of a zone would evict keys, and the group could still not tolerate the loss of another zone.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, combinations
from typing import Final, NamedTuple

Voters = tuple[str, ...]
CROWDED: Final = 0.9
"""Fraction of a node beyond which protected keys have little room to grow."""


class NodeState(NamedTuple):
    """The state of a member, as input to the planner.

    Attributes:
        zone: The node's zone; empty if it has none.
        up: Whether the node is connected and its disk is writable.
        lost: Whether the node has been unreachable or ``disk_full`` for ``dead_node_timeout``.
    """

    memory_bytes: int
    zone: str = ""
    up: bool = True
    leaving: bool = False
    lost: bool = False
    draining: bool = False
    """Whether the node is shutting down in in-memory mode, and so will lose its replicas."""
    absent: bool = False
    """Whether the node has been unreachable for longer than a restart usually takes."""
    disk_full: bool = False
    """Whether the node is connected but its disk is not writable. ``up`` is False in that case."""
    joining: bool = False


class ClusterState(NamedTuple):
    """The state of the cluster, as input to the planner.

    Attributes:
        placement: The voters of each group, preferred leader first.
        nodes: The state of each node, including every node in ``placement``.
        sizes: The bytes stored by each group.
        leaderless: Groups whose replicas cannot move for now, because they have no leader.
        pinned: The bytes of each group that cannot be evicted; empty if there are none.
        weights: The relative number of slots of each group; empty if all are equal.
        splitting: Groups that must not move until their split has finished.
        may_balance: Whether steps 5 and 6 apply.
        memory_limit: The capacity of every node as set by ``CONFIG SET maxmemory``, or 0.
        stalled: The group and target of each move that has stalled and must not be planned.
    """

    placement: Sequence[Voters]
    nodes: Mapping[str, NodeState]
    replication: int
    sizes: Sequence[int]
    leaderless: frozenset[int] = frozenset()
    pinned: Sequence[int] = ()
    weights: Sequence[int] = ()
    splitting: tuple[int, ...] = ()
    may_balance: bool = True
    memory_limit: int = 0
    stalled: frozenset[tuple[int, str | None]] = frozenset()

    @property
    def target_replicas(self) -> int:
        """The replication factor, capped at the members (even dead ones) that are staying."""
        return max(1, min(self.replication, sum(not x.leaving for x in self.nodes.values())))


class ReplicaMove(NamedTuple):
    """A change to ``voters`` that adds ``target``, removes ``source`` or only reorders them."""

    group: int
    voters: Voters
    target: str | None = None
    source: str | None = None


def plan(cluster: ClusterState) -> Iterator[ReplicaMove]:
    """Yield all replica moves that are currently possible, in execution order."""
    planner = _Planner(cluster)
    while (move := planner.next_move()) is not None:
        yield move
        planner.apply(move)


def can_restore_redundancy(cluster: ClusterState) -> bool:
    """Return whether a missing replica can be added, or an unavailable one replaced or removed."""
    unavailable = {name for name, node in cluster.nodes.items() if not node.up}
    return any(
        move.source in (None, *unavailable)
        # A group removes its surplus voter before it replaces another one.
        or (move.target is None and not unavailable.isdisjoint(move.voters))
        for move in _Planner(cluster).repairs()
    )


def bytes_to_evict(cluster: ClusterState, moves: Iterable[ReplicaMove]) -> int:
    """Estimate the data that ``moves`` evict, counting each key once.

    As in ``budget_planner``, the groups on a target shrink in proportion to their evictable data.
    """
    placement = [*cluster.placement]
    sizes = [*cluster.sizes]
    pinned = cluster.pinned or [0] * len(sizes)
    for move in moves:
        placement[move.group] = move.voters
        if move.target is None:
            continue
        groups = [group for group, voters in enumerate(placement) if move.target in voters]
        capacity = cluster.memory_limit or cluster.nodes[move.target].memory_bytes
        evictable = {group: max(0, sizes[group] - pinned[group]) for group in groups}
        total = sum(evictable.values())
        excess = min(total, sum(sizes[group] for group in groups) - capacity)
        for group in groups if excess > 0 else ():
            sizes[group] -= excess * evictable[group] // total
    return sum(cluster.sizes) - sum(sizes)


def hosted(placement: Iterable[Voters]) -> Counter[str]:
    """Return the number of groups on each node."""
    return Counter(chain.from_iterable(placement))


def zone_levels(zone: str) -> tuple[str, str]:
    """Return the failure domains in ``ZONE/HOST``, host first. A plain zone is both."""
    return zone, zone.partition("/")[0]


def failure_domains(zones: Sequence[str], replication: int) -> tuple[int, ...]:
    """Number the nodes by their zones or, if there are too few, by their hosts."""
    for level in (1, 0):
        names = [zone_levels(zone)[level] for zone in zones]
        numbers = tuple(names.index(name) if name else n for n, name in enumerate(names))
        if len({*numbers}) >= replication:
            break
    return numbers


def zone_conflicts(zones: Iterable[str]) -> list[int]:
    """Return the number of pairs of replicas that share a failure domain, for each level."""
    levels = zip(*map(zone_levels, zones), strict=True)
    return [sum(x == y for x, y in combinations(filter(None, level), 2)) for level in levels]


def blocked_reason(cluster: ClusterState) -> str | None:
    """Return why no replica can move, or None if none needs to. Call only if none can."""
    nodes = cluster.nodes
    unavailable = [name for name, x in nodes.items() if (x.draining or not x.up) and not x.leaving]
    for group, voters in enumerate(cluster.placement):
        lost = [name for name in voters if nodes[name].lost and not nodes[name].leaving]
        leaving = any(nodes[name].leaving for name in voters)
        if not (lost or leaving or len(voters) != cluster.target_replicas):
            continue
        if group in cluster.leaderless:
            return f"group {group} is waiting for a leader"
        if group in cluster.splitting:
            return f"group {group} is waiting for its split to finish"
        if _Planner(cluster).lacks_capacity(group):
            return (
                f"the other nodes have no capacity for the protected keys of group {group}:"
                " add memory or a node, or delete protected keys"
            )
        if lost and _Planner(cluster).lacks_zone(group, name := lost[0]):
            full = nodes[name].disk_full
            return (
                f"{name} {'cannot write to its disk' if full else 'is unreachable'}, and replacing"
                f" it would put two replicas of group {group} in one zone:"
                f" {'free disk space' if full else 'restart it'}, add a node in its zone or a new"
                f" one, or accept evictions and run raftcache remove-node {name}"
            )
        if not unavailable:  # after a restart, nothing moves until every group has had a leader
            return f"group {min(cluster.leaderless, default=group)} is waiting for a leader"
        spare = [name for name in unavailable if name not in voters]
        if not lost or any(nodes[x].disk_full for x in (lost[0], *spare)):
            needs = (
                f"{name} to {'have free disk space' if nodes[name].disk_full else 'return'}"
                for name in unavailable
            )
            return f"group {group} is waiting for {' or '.join(needs)}"
        return (
            f"{lost[0]} is unreachable, and no other node can host group {group}: restart it, or"
            " add a node"
        )
    return None


class _Planner:
    """The simulated state of the cluster after the moves planned so far."""

    def __init__(self, cluster: ClusterState) -> None:
        self._nodes = nodes = cluster.nodes
        self._sizes = cluster.sizes
        self._replication = cluster.replication
        self._target_replicas = cluster.target_replicas
        self._placement = [*cluster.placement]
        self._may_balance = cluster.may_balance
        self._weights = cluster.weights or [1] * len(self._placement)
        self._hosted = Counter[str]()
        """The total weight of the groups on each node."""
        self._pinned = cluster.pinned or [0] * len(self._placement)
        self._stored = Counter[str]()
        self._stored_pinned = Counter[str]()
        for group in range(len(self._placement)):
            self._count(group, 1)
        self._stalled = cluster.stalled
        lagging = (group for group, target in cluster.stalled if target is None)
        fixed = cluster.leaderless.union(cluster.splitting, lagging)
        self._groups = [x for x in range(len(self._placement)) if x not in fixed]
        self._running = {name for name, node in nodes.items() if node.up and not node.draining}
        self._targets = [x for x, node in nodes.items() if x in self._running and not node.leaving]
        self._awaits_restart = not all(
            name in self._running or x.leaving or x.absent or x.lost or x.disk_full
            for name, x in nodes.items()
        )
        # A ``maxmemory`` that protected keys already exceed must not block repairs.
        exceeded = max(self._stored_pinned.values(), default=0) > cluster.memory_limit
        self._memory_limit = 0 if exceeded else cluster.memory_limit

    def next_move(self) -> ReplicaMove | None:
        """Return the highest-priority move that keeps a majority of live voters, if any."""
        balancing = self._spread_zones()
        if self._may_balance:
            balancing = chain(balancing, self._balance_memory(), self._balance_leaders())
        return next(chain(self.repairs(), filter(self._is_possible, balancing)), None)

    def repairs(self) -> Iterator[ReplicaMove]:
        """Return the candidate moves of steps 1 to 3 that keep a majority of live voters."""
        moves = chain(self._fix_replica_counts(), self._drain(), self._vacate())
        return filter(self._is_possible, moves)

    def lacks_capacity(self, group: int) -> bool:
        """Return whether nodes could host ``group``, but none can hold its protected keys."""
        moves = self._replacements(group, None)
        return bool(moves) and not any(map(self._fits_pinned, moves))

    def lacks_zone(self, group: int, source: str) -> bool:
        """Return whether nodes could replace ``source``, but only in the group's other zones."""
        moves = [*filter(self._fits_pinned, self._replacements(group, source))]
        return bool(moves) and not any(map(self._keeps_zones, moves))

    def apply(self, move: ReplicaMove) -> None:
        """Update the planner's model of the replica placement as if ``move`` had completed."""
        self._count(move.group, -1)
        self._placement[move.group] = move.voters
        self._count(move.group, 1)

    def _count(self, group: int, sign: int) -> None:
        for node in self._placement[group]:
            self._hosted[node] += sign * self._weights[group]
            self._stored[node] += sign * self._sizes[group]
            self._stored_pinned[node] += sign * self._pinned[group]

    def _move(self, group: int, target: str | None, source: str | None) -> ReplicaMove:
        staying = tuple(node for node in self._placement[group] if node != source)
        return ReplicaMove(group, staying if target is None else (*staying, target), target, source)

    def _is_possible(self, move: ReplicaMove) -> bool:
        if (move.group, move.target) in self._stalled:
            return False
        return 2 * sum(self._nodes[node].up for node in move.voters) > len(move.voters)

    def _load(self, node: str, extra: int = 0) -> float:
        return (self._hosted[node] + extra) / self._nodes[node].memory_bytes

    def _zone_conflicts(self, voters: Iterable[str]) -> list[int]:
        return zone_conflicts(self._nodes[node].zone for node in voters)

    def _keeps_zones(self, move: ReplicaMove) -> bool:
        """Return whether distinct zones stay distinct, or need not because the source departs."""
        assert move.source is not None
        source = self._nodes[move.source]
        if source.leaving or source.draining:
            return True
        voters = self._placement[move.group]
        is_moving = len(voters) > self._replication  # the last voter is then the new one
        before = self._zone_conflicts(voters[:-1] if is_moving else voters)
        return all(before[level] for level, x in enumerate(self._zone_conflicts(move.voters)) if x)

    def _others_up(self, group: int, source: str | None) -> bool:
        """Return whether the other voters are up, as a temporary voter can raise the quorum."""
        return all(self._nodes[node].up for node in self._placement[group] if node != source)

    def _replacements(self, group: int, source: str | None) -> list[ReplicaMove]:
        """Return the moves that add a replica, in place of ``source`` if given, best first."""
        targets = [node for node in self._targets if node not in self._placement[group]]
        targets.sort(key=lambda node: self._load(node, self._weights[group]))
        moves = [self._move(group, node, source) for node in targets]
        return sorted(moves, key=self._cost)

    def _cost(self, move: ReplicaMove) -> tuple[list[int], bool, bool]:
        crowded = not self._fits_pinned(move, CROWDED)
        return self._zone_conflicts(move.voters), crowded, not self._fits(move)

    # -- planning steps, each of which yields candidate moves

    def _fix_replica_counts(self) -> Iterator[ReplicaMove]:
        for group in self._groups:
            if len(self._placement[group]) > self._target_replicas:
                yield self._move(group, None, self._replica_to_remove(group))
        incomplete = [x for x in self._groups if len(self._placement[x]) < self._target_replicas]
        # A group of two needs both voters, so it gets its third replica before another group gets a
        # second.
        for group in sorted(incomplete, key=lambda group: len(self._placement[group]) % 2 == 1):
            # Adding a voter to an even number of voters does not raise the quorum.
            if len(self._placement[group]) % 2 == 0 or self._others_up(group, None):
                yield from filter(self._may_repair, self._replacements(group, None))

    def _drain(self) -> Iterator[ReplicaMove]:
        """Yield moves that preserve each group's majority when in-memory nodes shut down.

        If no node can hold its protected keys, a group shrinks to its running voters until nodes
        return. Both that and eviction wait for a voter that may be restarting.
        """
        nodes = self._nodes
        for group in self._groups if any(node.draining for node in nodes.values()) else ():
            voters = self._placement[group]
            draining = [name for name in voters if nodes[name].draining]
            running = [name for name in voters if name in self._running]
            if not draining or 2 * len(running) > len(voters):
                continue
            moves = self._replacements(group, draining[0])
            yield from filter(self._fits, moves)
            unavailable = [name for name in voters if name not in (*draining, *running)]
            if not running:
                yield from filter(self._fits_pinned, moves)
            elif all(nodes[name].absent for name in unavailable):
                yield from filter(self._fits_pinned, moves)
                yield self._move(group, None, (*unavailable, *draining)[0])

    def _replica_to_remove(self, group: int) -> str:
        def rank(name: str) -> tuple[bool, bool, bool, bool, list[int], float]:
            node = self._nodes[name]
            move = self._move(group, None, name)
            departing = node.leaving or node.lost
            return (
                self._keeps_zones(move) and self._is_possible(move),
                departing,
                not node.up,
                node.draining,
                [-x for x in self._zone_conflicts(move.voters)],
                self._load(name),
            )

        return max(reversed(self._placement[group]), key=rank)

    def _vacate(self) -> Iterator[ReplicaMove]:
        replacing = any(self._nodes[name].joining for name in self._targets)
        departing = [
            name
            for name, node in self._nodes.items()
            if node.leaving or node.lost or (replacing and not (node.up or node.disk_full))
        ]
        for name in sorted(departing, key=lambda name: self._nodes[name].up):
            for group in self._groups:
                if name in self._placement[group]:
                    moves = self._replacements(group, name)
                    yield from filter(self._may_repair, filter(self._keeps_zones, moves))

    def _may_repair(self, move: ReplicaMove) -> bool:
        """Return whether the protected keys fit, and any eviction is warranted.

        A restarting node may make eviction unnecessary, but an unreachable replica does not wait.
        """
        urgent = move.source is not None and not self._nodes[move.source].up
        return self._fits_pinned(move) and (urgent or not self._awaits_restart or self._fits(move))

    def _capacity(self, node: str) -> int:
        return self._memory_limit or self._nodes[node].memory_bytes

    def _fits(self, move: ReplicaMove) -> bool:
        """Return whether the target of ``move`` can host the group without evicting anything."""
        assert move.target is not None
        free = self._capacity(move.target) - self._stored[move.target]
        return self._sizes[move.group] <= free

    def _fits_pinned(self, move: ReplicaMove, fraction: float = 1.0) -> bool:
        """Return whether all protected keys would fit in ``fraction`` of the target's capacity."""
        assert move.target is not None
        free = fraction * self._capacity(move.target) - self._stored_pinned[move.target]
        return self._pinned[move.group] <= free

    def _spread_zones(self) -> Iterator[ReplicaMove]:
        for group in self._groups:
            voters = self._placement[group]
            if any(before := self._zone_conflicts(voters)):
                source = self._replica_to_remove(group)
                for move in self._replacements(group, source):
                    improves = self._zone_conflicts(move.voters) < before
                    if improves and self._others_up(group, source) and self._may_repair(move):
                        yield move

    def _balance_memory(self) -> Iterator[ReplicaMove]:
        # Even out the zones first. Later, each remaining move might put two replicas in one zone.
        nodes = self._nodes
        weight = Counter[str]()
        memory = Counter[str]()
        for name, node in nodes.items():
            for zone in zone_levels(node.zone):
                weight[zone] += self._hosted[name]
                memory[zone] += node.memory_bytes
        zone_load = {
            name: sum(weight[x] / memory[x] for x in zone_levels(node.zone))
            for name, node in nodes.items()
        }
        targets = sorted(self._targets, key=lambda x: (self._load(x, 1), zone_load[x]))
        for source in sorted(nodes, key=lambda x: (nodes[x].up, -zone_load[x], -self._load(x))):
            for target in targets:
                if self._load(target, 1) >= self._load(source):
                    break
                yield from self._moves_between(source, target)

    def _moves_between(self, source: str, target: str) -> Iterator[ReplicaMove]:
        """Yield replica moves from ``source`` to ``target``.

        Groups that ``source`` does not lead come first, because they need no leader change. Group
        0, whose leader runs the rebalancing, comes last. A move that evicts keys is the last
        resort, and is never made to a smaller node.
        """
        evicting = []
        for group in sorted(self._groups, key=lambda x: (self._placement[x][0] == source, -x)):
            voters = self._placement[group]
            if self._load(target, self._weights[group]) >= self._load(source):
                continue
            if source in voters and target not in voters and self._others_up(group, source):
                move = self._move(group, target, source)
                if self._zone_conflicts(move.voters) > self._zone_conflicts(voters):
                    continue
                if self._fits(move):
                    yield move
                elif self._nodes[target].memory_bytes >= self._nodes[source].memory_bytes:
                    evicting.append(move)
        yield from filter(self._fits_pinned, evicting)

    def _balance_leaders(self) -> Iterator[ReplicaMove]:
        """Yield reorderings of voters that even out the preferred leaders.

        Relieving a node may take a chain of transfers. A breadth-first search finds chains from the
        busiest nodes to one that leads at least two groups fewer, and yields their last transfers.
        """
        if len(self._targets) < len(self._nodes):
            return
        leader_counts = Counter(voters[0] for voters in self._placement)
        highest = max(leader_counts.values())
        reached = [node for node in self._nodes if leader_counts[node] == highest]
        for node in reached:
            for group in self._groups:
                first, *others = self._placement[group]
                for other in others if first == node else ():
                    if leader_counts[other] <= highest - 2:
                        rest = (each for each in (first, *others) if each != other)
                        yield ReplicaMove(group, (other, *rest))
                    elif other not in reached:
                        reached.append(other)
