"""The Raft group of each hash slot, by consistent hashing: the same on every node.

Keys are hashed to slots as in Redis Cluster, and the slots are dealt to the groups in equal parts.
Adding a group to G groups moves 1/(G+1) of the slots, all of them to the new group, which is the
least that can be (as with the jump hash of Lamping and Veach, 2014). All nodes must agree, so this
can never change."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

from raftcache.cache.keyspace.hash_slots import SLOTS, Together
from raftcache.config.limits import MAX_GROUPS
from raftcache.native import core


class SlotMap:
    """The group of each slot and key. Immutable; equal on every node. ``together``: the patterns of
    that setting."""

    __slots__ = ("groups", "native", "slot_of", "table")

    def __init__(self, groups: int, together: Sequence[str] = ()) -> None:
        self.groups = groups
        kept = Together(together if groups > 1 else ())
        self.slot_of = kept.slot_of
        """The slot that has a key."""
        self.table = _slot_table(groups)
        """The group of each slot."""
        in_c = groups <= core.MOST_GROUPS
        self.native = _packed(self.table, kept.patterns) if in_c else None
        """All of this for ``native/keyspace/slots.h``, if that can be used."""

    def group_of(self, key: bytes) -> int:
        """The group of ``key``. Every operation calls this."""
        if self.groups == 1:
            return 0
        if self.native is None:
            return self.table[self.slot_of(key)]
        return core.group_of(key, self.native)

    def groups_of(self, keys: Sequence[bytes]) -> list[int]:
        """The group of each key."""
        if self.groups == 1:
            return [0] * len(keys)
        if self.native is None:
            return [self.table[self.slot_of(key)] for key in keys]
        return core.groups_of(keys, self.native)

    def ranges(self) -> tuple[tuple[int, int, int], ...]:
        """(first slot, last slot, group) in slot order, neighbours merged, all slots covered."""
        return _ranges(self.groups)

    def counts(self) -> tuple[int, ...]:
        """Number of slots of each group."""
        return _counts(self.groups)


def _packed(table: Sequence[int], patterns: Sequence[bytes]) -> bytes:
    """The groups with one byte for each slot, so that they fit into a processor's first-level
    cache; a filter of the patterns' first two bytes, by which other keys pass at once; and the
    patterns, each with a null byte behind it."""
    begins = bytearray(256)
    for pattern in patterns:
        begins[(31 * pattern[0] + pattern[1]) % 256] = 1
    return bytes(table) + begins + b"".join(pattern + b"\0" for pattern in patterns)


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
    counted = Counter(_slot_table(groups))
    return tuple(counted[group] for group in range(groups))


@lru_cache(maxsize=8)
def _slot_table(groups: int) -> tuple[int, ...]:
    """The group of each slot. The first group has all slots. Each further one gets its share from
    the others, from each the last ones that it has: few ranges, which clients of Redis Cluster read
    whenever they connect."""
    if not 1 <= groups <= MAX_GROUPS:
        raise ValueError(f"{groups} groups")
    owned = [list(range(SLOTS))]
    for new in range(1, groups):
        taken: list[int] = []
        for group, slots in enumerate(owned):
            left = SLOTS // (new + 1) + (group < SLOTS % (new + 1))
            taken += slots[left:]
            del slots[left:]
        owned.append(taken)
    table = [0] * SLOTS
    for group, slots in enumerate(owned):
        for slot in slots:
            table[slot] = group
    return tuple(table)
