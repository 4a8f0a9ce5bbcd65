"""Initial replicas and shared leaders: pure functions that give the same result on every node.

After bootstrap, ``control.planner`` moves replicas.
"""

import math
from collections import Counter
from functools import lru_cache

from raftcache.cache.keyspace.ring import weights


@lru_cache(maxsize=64)
def place_groups(
    groups: int, members: tuple[str, ...], replication: int, zones: tuple[int, ...] = ()
) -> tuple[tuple[str, ...], ...]:
    """Return the replicas of each group, preferred leader first.

    The members lead in turn. Followers go to the least loaded members in other ``zones``, which are
    numbered and in the order of ``members``.
    """
    zone_of = {x: zones[n] if n < len(zones) else n for n, x in enumerate(members)}
    weight = weights(groups)
    load = Counter[str]()
    zone_load = Counter[int]()
    placement = {}
    for group in range(groups):
        load[members[group % len(members)]] += weight[group]
    for group in sorted(range(groups), key=weight.__getitem__, reverse=True):
        ring = members[group % len(members) :] + members[: group % len(members)]
        replicas = [ring[0]]
        while len(replicas) < replication:
            used = Counter(zone_of[x] for x in replicas)
            costs = {
                x: (used[zone_of[x]], load[x], zone_load[zone_of[x]])
                for x in ring
                if x not in replicas
            }
            replicas.append(min(costs, key=costs.__getitem__))
            load[replicas[-1]] += weight[group]
        zone_load.update(zone_of[x] for x in replicas)
        placement[group] = tuple(x for x in ring if x in replicas)
    return tuple(placement[group] for group in range(groups))


@lru_cache(maxsize=8)
def shared_leaders(placement: tuple[tuple[str, ...], ...]) -> tuple[str, ...]:
    """Return a leader for each group, such that groups with the same voters have the same one.

    Balance takes precedence if there are several replica sets: a set is divided if its leader would
    exceed an even share of the groups. With 6 nodes and 4 groups, 2 leaders instead of 4 cost the
    busiest node about 25% more CPU per write.
    """
    sets: dict[frozenset[str], list[int]] = {}
    for group, voters in enumerate(placement):
        sets.setdefault(frozenset(voters), []).append(group)
    hosted = Counter(node for voters in placement for node in voters)
    limit = len(placement) if len(sets) == 1 else math.ceil(len(placement) / len(hosted))
    # Ignore the order of a set's voters, so that reordering one group does not move all.
    shared = {
        tuple(groups): tuple(sorted(nodes, key=lambda node: (hosted[node], node)))
        for nodes, groups in sets.items()
        if 1 < len(groups) <= limit
    }
    if shared:
        rest = sorted({*range(len(placement))}.difference(*shared))
        leaders = _assign(
            shared | {(x,): placement[x] for x in rest}, len(placement) // len(hosted)
        )
        if max(Counter(leaders.values()).values()) <= limit:
            return tuple(leaders[group] for group in range(len(placement)))
    return tuple(voters[0] for voters in placement)  # the planner balances these


def _assign(candidates: dict[tuple[int, ...], tuple[str, ...]], share: int) -> dict[int, str]:
    """Assign each bundle of groups to one of its ``candidates``, aiming at ``share`` groups each.

    A breadth-first search finds chains in which bundles of the same size make room for each other.
    """
    load = Counter[str]()
    leaders = dict[tuple[int, ...], str]()
    for bundle in sorted(candidates, key=len, reverse=True):
        chains = {node: {bundle: node} for node in candidates[bundle]}
        reached = [*chains]
        for node in reached:
            if not load[node] or load[node] + len(bundle) <= share:
                break
            for moved in [x for x in leaders if leaders[x] == node and len(x) == len(bundle)]:
                for other in candidates[moved]:
                    if other not in chains:
                        chains[other] = chains[node] | {moved: other}
                        reached.append(other)
        else:
            node = min(reached, key=load.__getitem__)
        leaders |= chains[node]
        load[node] += len(bundle)
    return {group: node for bundle, node in leaders.items() for group in bundle}
