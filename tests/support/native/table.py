"""The model of an ``lru`` table of strings: a dict in LRU order, and sorted lists."""

from collections.abc import Iterable

from raftcache.cache.keyspace.table import Entry, IndexItem, Survey, index_item


class DictTable:
    def __init__(self) -> None:
        self.entries: dict[bytes, Entry] = {}
        self.pinned: set[bytes] = set()
        self.time_ms = 0
        self.budget = 0
        self.entry_bytes = 0

    def __contains__(self, key: bytes) -> bool:
        return key in self.entries

    def cost(self, key: bytes) -> int:
        return self.entry_bytes + len(key) + len(self.entries[key].value)

    @property
    def used(self) -> int:
        return sum(map(self.cost, self.entries))

    def get(self, key: bytes) -> Entry | None:
        entry = self.entries.get(key)
        return None if entry is None or 0 < entry.deadline <= self.time_ms else entry

    def remove(self, key: bytes) -> None:
        self.entries.pop(key, None)
        self.pinned.discard(key)

    def add(self, key: bytes, entry: Entry, pinned: bool, *_: int) -> None:
        self.remove(key)
        self.entries[key] = entry
        if pinned:
            self.pinned.add(key)

    def store(self, key: bytes, entry: Entry, pinned: bool, _: bool) -> None:
        if self.get(key) is None or pinned != (key in self.pinned):
            self.remove(key)
        limit = max(self.budget, self.used)
        self.add(key, entry, pinned)
        while self.used > limit and self._evict_oldest(spared=key):
            pass

    def touch(self, keys: Iterable[bytes]) -> None:
        for key in filter(self.get, keys):
            self.entries[key] = self.entries.pop(key)

    def evict(self, limit: int) -> None:
        for _ in range(limit):
            if self.used > self.budget:
                self._evict_oldest()

    def _evict_oldest(self, spared: bytes | None = None) -> bool:
        victim = next((x for x in self.entries if x not in self.pinned and x != spared), None)
        return victim is not None and self.entries.pop(victim) is not None

    def expire(self, limit: int) -> None:
        due = [(x.deadline, key) for key, x in self.entries.items() if self.get(key) is None]
        for _, key in sorted(due)[:limit]:
            self.remove(key)

    def walk(self, hashed: bool, rank: int, start: bytes, count: int) -> list[IndexItem]:
        items = sorted(index_item(key, hashed, 0) for key in self.entries)
        return [item for item in items if item >= (rank, start)][:count]

    def survey(self, first: IndexItem, end: IndexItem, points: int, name_bytes: int) -> Survey:
        keys = [item[1] for item in self.walk(False, *first, len(self.entries)) if item < end]
        size = sum(map(self.cost, keys))
        position = 0
        sample = []
        for key in keys:
            position += self.cost(key) + size // len(keys)
            passed, position = divmod(position, 2 * size // points + 1)
            if passed or key in (keys[0], keys[-1]):
                sample.append((self.cost(key), key[:name_bytes]))
        return (len(keys), size, sum(map(self.cost, self.pinned.intersection(keys)))), sample
