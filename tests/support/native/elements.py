"""The model of ``Elements``: a list of pairs, with the work that each method charges."""

from bisect import bisect_left
from collections.abc import Sequence
from sys import maxsize

from raftcache.cache.types.btree import Element
from raftcache.cache.types.meter import charge


def size_of(pairs: Sequence[Element]) -> int:
    return sum(len(key) + len(value) for key, value in pairs)


class ListElements:
    def __init__(self, pairs: Sequence[Element] = ()) -> None:
        self.pairs = [*pairs]
        self.changed = False

    def __len__(self) -> int:
        return len(self.pairs)

    @property
    def size(self) -> int:
        return size_of(self.pairs)

    def copy(self) -> ListElements:
        return ListElements(self.pairs)

    def _between(self, start: int, stop: int) -> list[Element]:
        if min(start, stop) < 0:
            raise IndexError
        return self.pairs[start:stop]

    def _splice(self, start: int, stop: int, *new: Element) -> None:
        self.changed |= self._between(start, stop) != [*new]
        self.pairs[start:stop] = new

    def _access(self, key: bytes, *new: Element, writes: bool, copies: bool) -> bytes | None:
        rank = bisect_left(self.pairs, (key, b""))
        old = dict(self.pairs[rank : rank + 1]).get(key)
        charge(1, (size_of(new) or len(key)) + copies * len(old or b""))
        if writes:
            self._splice(rank, rank + (old is not None), *new)
        return old

    def get(self, key: bytes) -> bytes | None:
        return self._access(key, writes=False, copies=True)

    def has(self, key: bytes) -> bool:
        return self._access(key, writes=False, copies=False) is not None

    def put(self, key: bytes, value: bytes = b"") -> bytes | None:
        return self._access(key, (key, value), writes=True, copies=True)

    def assign(self, key: bytes, value: bytes) -> bool:
        return self._access(key, (key, value), writes=True, copies=False) is None

    def remove(self, key: bytes) -> bytes | None:
        return self._access(key, writes=True, copies=True)

    def discard(self, key: bytes) -> bool:
        return self._access(key, writes=True, copies=False) is not None

    def rank(self, key: bytes) -> int:
        charge(1, len(key))
        return bisect_left(self.pairs, (key, b""))

    def at(self, rank: int) -> Element:
        return self.items(rank, rank + 1)[0]

    def insert(self, rank: int, key: bytes, value: bytes) -> None:
        self._write(rank, rank, (key, value))

    def replace(self, rank: int, key: bytes, value: bytes) -> None:
        self._write(rank, rank + 1, (key, value))

    def extend(self, keys: list[bytes], values: list[bytes]) -> None:
        self._write(len(self), len(self), *zip(keys, values, strict=True))

    def _write(self, start: int, stop: int, *new: Element) -> None:
        if start < 0 or stop > len(self):
            raise IndexError
        charge(len(new), size_of(new))
        self._splice(start, stop, *new)

    def delete(self, start: int, stop: int) -> None:
        self._splice(start, stop)

    def size_between(self, start: int, stop: int) -> int:
        return size_of(self._between(start, stop))

    def items(self, start: int = 0, stop: int = maxsize) -> list[Element]:
        found = self._between(start, stop)
        charge(len(found), size_of(found))
        return found

    def _column(self, index: int, start: int, stop: int) -> list[bytes]:
        found = [pair[index] for pair in self._between(start, stop)]
        charge(len(found), sum(map(len, found)))
        return found

    def keys(self, start: int, stop: int) -> list[bytes]:
        return self._column(0, start, stop)

    def values(self, start: int, stop: int) -> list[bytes]:
        return self._column(1, start, stop)

    def find(self, key: bytes, start: int, stop: int, reverse: bool) -> int:
        ranks = range(start, start + len(self._between(start, stop)))[:: -1 if reverse else 1]
        found = next((rank for rank in ranks if self.pairs[rank][0] == key), -1)
        compared = len(ranks) if found < 0 else ranks.index(found) + 1
        charge(1 + compared // 128, min(compared * len(key), self.size) // 16)
        return found
