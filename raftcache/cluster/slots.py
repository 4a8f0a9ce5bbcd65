"""Mapping of hash slots to Raft groups by consistent hashing.

Keys are hashed to slots as in Redis Cluster, and the slots are divided evenly among the groups.
Adding a group to G groups moves 1/(G+1) of the slots, all to the new group. This is the minimum
possible, as with jump consistent hash (Lamping and Veach, 2014). All nodes must compute the same
mapping, so the algorithm must never change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from functools import lru_cache, partial

from raftcache.cache.keyspace.hash_slots import SLOTS, ColocationRules
from raftcache.config.limits import MAX_GROUPS
from raftcache.native import core


class SlotMap:
    """Immutable mapping of keys and slots to groups, identical on every node."""

    __slots__ = ("groups", "native", "slot_of", "table")

    def __init__(self, groups: int, colocate_prefixes: Sequence[str] = ()) -> None:
        self.groups = groups
        colocation = ColocationRules(colocate_prefixes if groups > 1 else ())
        self.slot_of = colocation.slot_of
        self.table = _slot_table(groups)
        """The group of each slot."""
        use_native = groups <= core.MAX_GROUPS
        self.native = _pack(self.table, colocation.patterns) if use_native else None
        """The table in the format of ``native/keyspace/slots.h``, or None if that is unusable."""

    def group_of(self, key: bytes) -> int:
        """Return the group of ``key``. This is on the hot path of every operation."""
        if self.groups == 1:
            return 0
        if self.native is None:
            return self.table[self.slot_of(key)]
        return core.group_of(key, self.native)

    def membership_test(self, group: int) -> Callable[[bytes], bool]:
        """Return a fast test of whether a key belongs to ``group``."""
        if (native := self.native) is None:
            return lambda key: self.group_of(key) == group
        return partial(core.is_in_group, group, native)

    def groups_of(self, keys: Sequence[bytes]) -> list[int]:
        if self.groups == 1:
            return [0] * len(keys)
        if self.native is None:
            return [self.table[self.slot_of(key)] for key in keys]
        return core.groups_of(keys, self.native)

    def ranges(self) -> tuple[tuple[int, int, int], ...]:
        """Return maximal (first slot, last slot, group) ranges, in slot order."""
        return _ranges(self.groups)

    def counts(self) -> tuple[int, ...]:
        """Return the number of slots in each group."""
        return _counts(self.groups)


def _pack(table: Sequence[int], patterns: Sequence[bytes]) -> bytes:
    """Pack the slot table and colocation patterns for the C extension.

    The result has three parts: one byte per slot with its group, small enough for the L1 cache; a
    filter on the first two bytes of the patterns, which quickly rules out other keys; and the
    NUL-terminated patterns.
    """
    prefix_filter = bytearray(256)
    for pattern in patterns:
        prefix_filter[(31 * pattern[0] + pattern[1]) % 256] = 1
    return bytes(table) + prefix_filter + b"".join(pattern + b"\0" for pattern in patterns)


@lru_cache(maxsize=8)
def _ranges(groups: int) -> tuple[tuple[int, int, int], ...]:
    table = _slot_table(groups)
    found: list[tuple[int, int, int]] = []
    first = 0
    for slot in range(1, SLOTS + 1):
        if slot == SLOTS or table[slot] != table[first]:
            found.append((first, slot - 1, table[first]))
            first = slot
    return tuple(found)


@lru_cache(maxsize=8)
def _counts(groups: int) -> tuple[int, ...]:
    counts = Counter(_slot_table(groups))
    return tuple(counts[group] for group in range(groups))


@lru_cache(maxsize=8)
def _slot_table(groups: int) -> tuple[int, ...]:
    """Return the group of each slot.

    The first group starts with all slots. Each additional group takes the last slots of every
    existing group, until all groups have about the same number. This yields few ranges, which
    matters because Redis Cluster clients fetch them on every connect.
    """
    if not 1 <= groups <= MAX_GROUPS:
        raise ValueError(f"invalid number of groups: {groups}")
    owned = [list(range(SLOTS))]
    for new in range(1, groups):
        taken: list[int] = []
        for group, slots in enumerate(owned):
            quota = SLOTS // (new + 1) + (group < SLOTS % (new + 1))
            taken += slots[quota:]
            del slots[quota:]
        owned.append(taken)
    table = [0] * SLOTS
    for group, slots in enumerate(owned):
        for slot in slots:
            table[slot] = group
    return tuple(table)
