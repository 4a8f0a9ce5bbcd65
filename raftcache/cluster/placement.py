"""Initial replica placement: a pure function that gives the same result on every node.

The algorithm places all groups on the first ``replication`` members, and then adds the remaining
members one at a time. A member appended to the list therefore takes over a proportional number of
replicas, and no other replica moves. Leaders are spread as evenly as possible. After bootstrap,
``control.planner`` moves replicas.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import mmh3

_SEED: Final = 0x72616674


@lru_cache(maxsize=64)
def place_groups(
    groups: int, members: tuple[str, ...], replication: int
) -> tuple[tuple[str, ...], ...]:
    """Return the replicas of each group, preferred leader first.

    Raises:
        ValueError: There are fewer members than ``replication``, or duplicate members.
    """
    if not 1 <= replication <= len(members) or len(set(members)) != len(members):
        raise ValueError(f"cannot place {replication} replicas on {members}")
    first = members[:replication]
    placement = [
        [first[(group + i) % replication] for i in range(replication)] for group in range(groups)
    ]
    for size in range(replication + 1, len(members) + 1):
        _join(placement, members[:size], replication)
    return tuple(tuple(replicas) for replicas in placement)


def _join(placement: list[list[str]], members: Sequence[str], replication: int) -> None:
    """Give the last of ``members`` its share, taken from the members that have the most."""
    *old, new = members
    order = sorted(
        range(len(placement)), key=lambda group: mmh3.hash128(f"{new} {group}".encode(), _SEED)
    )
    leader_counts = Counter(replicas[0] for replicas in placement)
    replica_counts = Counter(member for replicas in placement for member in replicas)

    def outgoing_member(replicas: list[str]) -> str:
        return max(replicas[1:] or replicas, key=lambda member: (replica_counts[member], member))

    for _ in range(len(placement) // len(members)):
        busiest = max(old, key=lambda member: (leader_counts[member], member))
        # Pick the group whose outgoing replica is on the most loaded member. With two replicas, the
        # choice of group determines that member.
        candidates = [placement[group] for group in order if placement[group][0] == busiest]
        replicas = max(candidates, key=lambda replicas: replica_counts[outgoing_member(replicas)])
        outgoing = outgoing_member(replicas)
        replicas.remove(outgoing)
        replicas.insert(0, new)
        leader_counts.update({busiest: -1, new: 1})
        replica_counts.update({outgoing: -1, new: 1})
    while replication > 1 and replica_counts[new] < len(placement) * replication // len(members):
        outgoing, replicas = next(
            (member, placement[group])
            for member in sorted(old, key=lambda member: (-replica_counts[member], member))
            for group in order
            if member in placement[group][1:] and new not in placement[group]
        )
        replicas[replicas.index(outgoing)] = new
        replica_counts.update({outgoing: -1, new: 1})
