"""Counting of *cases*: completed operations that could have exposed a violation of their check."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import accumulate, dropwhile, pairwise

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.models import CacheModel
from jepsen_like.clients.keys import KeyKind

IdleSpan = tuple[int, int]
"""History times from one access of a key to the next."""


class Cases:
    def __init__(self) -> None:
        self.operations: Counter[KeyKind] = Counter()
        """Completed operations after each key's first write, which must set a TTL if it expires."""
        self.evictions: list[IdleSpan] = []
        """The spans in which a key was evicted, as a read then showed."""
        self._protected: list[IdleSpan] = []

    def add(self, kind: KeyKind, history: Sequence[Operation]) -> None:
        """Count the cases in the complete history of one key."""
        ordered = sorted((x for x in history if x.ok is not False), key=lambda x: x.start)

        def is_preamble(x: Operation) -> bool:
            if kind is KeyKind.EXPIRING:
                return x.op != "set" or len(x.args) < 2
            return x.op == "del" or CacheModel().is_read_only(x)

        self.operations[kind] += len([*dropwhile(is_preamble, (x for x in ordered if x.ok))][1:])
        if kind is KeyKind.EVICTABLE:
            self.evictions += (span for span, found in _reads_of_values(ordered) if not found)
        elif kind is KeyKind.PROTECTED:
            self._protected += (span for span, _ in _reads_of_values(ordered))

    def survivals(self) -> int:
        """Count the reads of protected keys whose idle span contains that of an evicted key.

        Without the protection, LRU would have evicted them first.
        """
        evictions = sorted(self.evictions)
        earliest_ends = [*accumulate((x[1] for x in evictions[::-1]), min, initial=math.inf)][::-1]
        return sum(earliest_ends[bisect_left(evictions, (a,))] <= b for a, b in self._protected)


def _reads_of_values(history: Sequence[Operation]) -> Iterator[tuple[IdleSpan, bool]]:
    """Yield whether each read found a value, if only an eviction could have removed that value."""
    deletions = [(x.start, x.end or math.inf) for x in history if x.op == "del"]
    for before, read in pairwise(x for x in history if x.op != "stale"):
        if read.op != "get" or before.end is None or read.end is None or before.end > read.start:
            continue
        deleted = any(start <= read.end and before.start <= end for start, end in deletions)
        if (before.op == "set" or before.result) and not deleted:
            yield (before.end, read.end), read.result is not None
