"""The consistent hash ring that assigns hash slots to groups (Karger et al., 1997).

mmh3 orders the 256 blocks of 64 slots, which gives each block a *point* on the ring. A group owns
one *arc*: the points from its bit-reversed ID up to the start of the next arc. Each new group thus
takes the upper half of one of the longest arcs, and no other key moves. Hashing single slots would
give Redis Cluster clients thousands of slot ranges to fetch.
"""

from __future__ import annotations

from typing import Final

import mmh3

from raftcache.cache.keyspace.hash_slots import SLOTS

Arc = tuple[int, int]
"""The first point, and the point after the last."""

POINTS: Final = 256
FULL_ARC: Final[Arc] = (0, POINTS)
NO_ARC: Final[Arc] = (0, 0)
_BLOCKS: Final = bytes(sorted(range(POINTS), key=lambda block: mmh3.hash128(bytes([block]))))
POINT_OF_SLOT: Final = b"".join(
    bytes([_BLOCKS.index(block)]) * (SLOTS // POINTS) for block in range(POINTS)
)
_REVERSED: Final = bytes(int(f"{number:08b}"[::-1], 2) for number in range(POINTS))


def arc_of(group: int, groups: int) -> Arc:
    """Return the arc of ``group`` while ``groups`` groups share the ring."""
    if group >= groups:
        return NO_ARC
    start = _REVERSED[group]
    halvings = max(group, groups - 1 - group).bit_length()
    return start, start + (POINTS >> halvings)


def weights(groups: int) -> list[int]:
    """Return the length of each group's arc relative to the shortest: 1 or 2."""
    lengths = [end - start for start, end in (arc_of(group, groups) for group in range(groups))]
    return [length // lengths[-1] for length in lengths]


def owner_of(arc: Arc) -> int:
    """Return the only group that can have ``arc``."""
    return _REVERSED[arc[0]]


def halves(arc: Arc) -> tuple[Arc, Arc]:
    """Return the arcs of the parent and the child after a split of ``arc``."""
    middle = sum(arc) // 2
    return (arc[0], middle), (middle, arc[1])


def parent_of(group: int) -> int:
    """Return the group from which ``group`` splits. Group 0 has none."""
    return group - (1 << group.bit_length() - 1)


def next_child(group: int, arc: Arc) -> int:
    """Return the group that takes the upper half of ``arc`` from ``group``."""
    return group + POINTS // (arc[1] - arc[0])


def groups_for(group: int, arc: Arc) -> int:
    """Return the smallest number of groups at which ``group`` has ``arc``."""
    if arc == NO_ARC:
        return 0
    return (group | POINTS // (arc[1] - arc[0]) // 2) + 1


def slot_table(groups: int) -> bytes:
    """Return the group of each slot."""
    owners = bytearray(POINTS)
    for group in range(groups):
        start, end = arc_of(group, groups)
        owners[start:end] = [group] * (end - start)
    return POINT_OF_SLOT.translate(owners)
