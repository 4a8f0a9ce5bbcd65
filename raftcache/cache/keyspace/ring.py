"""The consistent hash ring that assigns hash slots to groups (Karger et al., 1997).

mmh3 orders the 256 blocks of 64 slots, which gives each block a *point* on the ring. A group owns
one *arc*: the points from its bit-reversed ID up to the start of the next arc. Each new group thus
takes the upper half of one of the longest arcs, and no other key moves. Hashing single slots would
give Redis Cluster clients thousands of slot ranges to fetch.
"""

from typing import Final

import mmh3

from raftcache.cache.keyspace.hash_slots import SLOTS

Arc = tuple[int, int]
"""The first point, and the point after the last."""

POINTS: Final = 256
FULL_ARC: Final[Arc] = (0, POINTS)
NO_ARC: Final[Arc] = (0, 0)
_SLOTS_PER_BLOCK: Final = SLOTS // POINTS


def _hash_of(block: int) -> int:
    return mmh3.hash128(bytes([block]))


def _reverse_bits(byte: int) -> int:
    bits = f"{byte:08b}"
    return int(bits[::-1], 2)


def _points_of_slots() -> bytes:
    """Return the point of each slot, which is the rank of its block's hash."""
    blocks_by_hash = sorted(range(POINTS), key=_hash_of)
    points = bytearray()
    for block in range(POINTS):
        point = blocks_by_hash.index(block)
        points += bytes([point]) * _SLOTS_PER_BLOCK
    return bytes(points)


POINT_OF_SLOT: Final = _points_of_slots()
_REVERSED: Final = bytes(map(_reverse_bits, range(POINTS)))
"""Maps a group to the start of its arc, and back. Groups 0 to 3 start at 0, 128, 64 and 192."""


def arc_of(group: int, groups: int) -> Arc:
    """Return the arc of ``group`` while ``groups`` groups share the ring."""
    if group >= groups:
        return NO_ARC
    start = _REVERSED[group]
    # The arc was halved once per bit of ``group``, and once for each of its children. Those are
    # the groups ``group + 2**n`` with ``2**n > group``.
    halvings = max(group, groups - 1 - group).bit_length()
    length = POINTS >> halvings
    return start, start + length


def weights(groups: int) -> list[int]:
    """Return the length of each group's arc relative to the shortest: 1 or 2."""
    lengths = [_length_of(arc_of(group, groups)) for group in range(groups)]
    shortest = lengths[-1]
    return [length // shortest for length in lengths]


def _length_of(arc: Arc) -> int:
    start, end = arc
    return end - start


def owner_of(arc: Arc) -> int:
    """Return the only group that can have ``arc``."""
    return _REVERSED[arc[0]]


def halves(arc: Arc) -> tuple[Arc, Arc]:
    """Return the arcs of the parent and the child after a split of ``arc``."""
    start, end = arc
    middle = (start + end) // 2
    return (start, middle), (middle, end)


def parent_of(group: int) -> int:
    """Return the group from which ``group`` splits. Group 0 has none."""
    highest_bit = 1 << (group.bit_length() - 1)
    return group - highest_bit


def next_child(group: int, arc: Arc) -> int:
    """Return the group that takes the upper half of ``arc`` from ``group``."""
    return group + POINTS // _length_of(arc)


def groups_for(group: int, arc: Arc) -> int:
    """Return the smallest number of groups at which ``group`` has ``arc``."""
    if arc == NO_ARC:
        return 0
    # The last split either created ``group``, or gave it the child with this bit.
    last_split_bit = POINTS // _length_of(arc) // 2
    newest_group = group | last_split_bit
    return newest_group + 1


def slot_table(groups: int) -> bytes:
    """Return the group of each slot."""
    owners = bytearray(POINTS)
    for group in range(groups):
        start, end = arc_of(group, groups)
        owners[start:end] = [group] * (end - start)
    return POINT_OF_SLOT.translate(owners)
