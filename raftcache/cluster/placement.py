"""The nodes that have a replica of each group when a cluster begins: a pure function, the same on
every node. Later the ``planner`` moves them.

It begins with the first nodes of the member list and adds the others one by one. So a node added at
the end of the list takes its share, and nothing else moves. Leaders are spread as evenly as whole
numbers allow.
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
    """The members that hold each group, its preferred leader first.

    Every member is preferred leader of ``groups // len(members)`` groups or one more. A member
    added at the end of ``members`` takes its share of replicas and leaders from the others, and
    nothing else changes place. Raises ``ValueError`` when there are fewer members than
    ``replication``.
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
    """Give ``members[-1]`` its share of leaders and replicas, each taken from the member that has
    most."""
    *old, new = members
    order = sorted(
        range(len(placement)), key=lambda group: mmh3.hash128(f"{new} {group}".encode(), _SEED)
    )
    leading = Counter(replicas[0] for replicas in placement)
    holding = Counter(member for replicas in placement for member in replicas)

    def leaver_of(replicas: list[str]) -> str:
        return max(replicas[1:] or replicas, key=lambda member: (holding[member], member))

    for _ in range(len(placement) // len(members)):
        most = max(old, key=lambda member: (leading[member], member))
        # Take the group whose replica to be removed is on the fullest member. With two replicas,
        # the group alone decides which member that is.
        led = [placement[group] for group in order if placement[group][0] == most]
        replicas = max(led, key=lambda replicas: holding[leaver_of(replicas)])
        leaver = leaver_of(replicas)
        replicas.remove(leaver)
        replicas.insert(0, new)
        leading.update({most: -1, new: 1})
        holding.update({leaver: -1, new: 1})
    while replication > 1 and holding[new] < len(placement) * replication // len(members):
        leaver, replicas = next(
            (member, placement[group])
            for member in sorted(old, key=lambda member: (-holding[member], member))
            for group in order
            if member in placement[group][1:] and new not in placement[group]
        )
        replicas[replicas.index(leaver)] = new
        holding.update({leaver: -1, new: 1})
