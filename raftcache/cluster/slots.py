"""Mapping of keys to hash slots and Raft groups (see ``cache.keyspace.ring``)."""

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Final

from raftcache.cache.keyspace.hash_slots import SLOTS, ColocationRules
from raftcache.cache.keyspace.ring import arc_of, parent_of, slot_table
from raftcache.native import core


class SlotMap:
    """Immutable mapping of keys and slots to groups. A split replaces it with a new one."""

    __slots__ = ("arcs", "groups", "native", "slot_of", "split_arcs", "table")

    def __init__(self, groups: int, colocate_prefixes: Sequence[str] = ()) -> None:
        self.groups = groups
        """The number of groups that own slots, which also orders the maps by age."""
        self.arcs = tuple(arc_of(group, groups) for group in range(groups))
        self.split_arcs = frozenset(arc_of(parent_of(child), child) for child in range(1, groups))
        """The arcs that only older maps have."""
        colocation = ColocationRules(colocate_prefixes)
        self.slot_of = colocation.slot_of
        self.table = slot_table(groups)
        """The group of each slot."""
        self.native = _pack(self.table, colocation.patterns)
        """The table in the format of ``native/storage/slots.c``."""

    def group_of(self, key: bytes) -> int:
        """Return the group of ``key``. This is on the hot path of every operation."""
        if self.groups == 1:
            return 0
        return core.group_of(key, self.native)

    def membership_test(self, group: int) -> Callable[[bytes], bool]:
        """Return a fast test of whether a key belongs to ``group``."""
        return partial(core.is_in_group, group, self.native)

    def groups_of(self, keys: Sequence[bytes]) -> list[int]:
        if self.groups == 1:
            return [0] * len(keys)
        return core.groups_of(keys, self.native)

    def ranges(self) -> tuple[tuple[int, int, int], ...]:
        """Return maximal (first slot, last slot, group) ranges, in slot order."""
        return _ranges(self.groups)


def _pack(table: bytes, patterns: Sequence[bytes]) -> bytes:
    """Pack the slot table and colocation patterns for the C extension.

    The result has three parts: one byte per slot with its group, small enough for the L1 cache; a
    filter on the first two bytes of the patterns, which quickly rules out other keys; and the
    NUL-terminated patterns.
    """
    prefix_filter = bytearray(256)
    for pattern in patterns:
        prefix_filter[(31 * pattern[0] + pattern[1]) % 256] = 1
    return table + prefix_filter + b"".join(pattern + b"\0" for pattern in patterns)


@lru_cache(maxsize=8)
def _ranges(groups: int) -> tuple[tuple[int, int, int], ...]:
    table = slot_table(groups)
    ranges: list[tuple[int, int, int]] = []
    first = 0
    for slot in range(1, SLOTS + 1):
        if slot == SLOTS or table[slot] != table[first]:
            ranges.append((first, slot - 1, table[first]))
            first = slot
    return tuple(ranges)


UNSPLIT: Final = SlotMap(1)
"""The oldest map, for which every plan is valid."""
