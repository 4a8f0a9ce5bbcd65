"""``Expiring``: the keys whose collections have members that expire, by the time of the next one.

These times are Unix times, since a collection takes them along to other groups and into dumps.

Nobody tells the index when a key is removed or replaced, so some of its items are outdated. Each
log entry looks at a bounded number of items, outdated or not. For that number to have the same
effect on all replicas, the index is part of the state, and of snapshots."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raftcache.cache.keyspace.table import AnyTable, Entry
from raftcache.cache.types.btree import Elements

_TIME_BYTES: Final = 8
_CHECKED: Final = (0x9E3779B1, 0x85EBCA6B)
"""Factors that choose the items that are checked when one is added. With two of them, about half of
the items at most are outdated."""


class Expiring:
    """The index."""

    def __init__(self) -> None:
        self.items = Elements()
        """Keys are a time, then the key of an entry."""

    def add(self, table: AnyTable, key: bytes, at_ms: int) -> None:
        """Note that the entry of ``key`` has been stored, whose next member expires then."""
        items = self.items
        if items.put(at_ms.to_bytes(_TIME_BYTES) + key) is None:
            ranks = [(table.version * factor >> 16) % len(items) for factor in _CHECKED]
            for item in [items.at(rank)[0] for rank in ranks]:
                if _entry_of(table, item) is None:
                    items.remove(item)

    def next_ms(self) -> int | None:
        """The earliest time; ``None``: there is no item."""
        return int.from_bytes(self.items.at(0)[0][:_TIME_BYTES]) if self.items else None

    def take_due(self, table: AnyTable, now_ms: int) -> Iterator[tuple[bytes, Entry | None]]:
        """Remove the items whose time has come, one at each step: its key, and the entry unless the
        item is outdated."""
        while (at_ms := self.next_ms()) is not None and at_ms <= now_ms:
            item, _ = self.items.at(0)
            self.items.delete(0, 1)
            yield item[_TIME_BYTES:], _entry_of(table, item)


def _entry_of(table: AnyTable, item: bytes) -> Entry | None:
    entry = table.get(item[_TIME_BYTES:])
    if entry is None or type(entry.value) is bytes:
        return None
    return entry if entry.value.next_expiry_ms() == int.from_bytes(item[:_TIME_BYTES]) else None
