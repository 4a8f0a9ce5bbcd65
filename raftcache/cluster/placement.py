"""Initial replica placement: a pure function that gives the same result on every node.

After bootstrap, ``control.planner`` moves replicas.
"""

from __future__ import annotations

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
    weight, load, zone_load, placement = weights(groups), Counter[str](), Counter[int](), {}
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
