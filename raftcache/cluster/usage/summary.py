"""The discovery of prefixes, and the sums of their figures.

A key's *row* is its name up to the first separator after the requested prefix. That depends only on
the bytes of the row, so rows are disjoint ranges of the ordered index, and all nodes agree on them.
A row is reported under the longest prefix that all its keys share.

A *scope* is a prefix in one database that the user may read entirely. Nothing outside the scopes
enters a summary.
"""

import re
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from heapq import nlargest
from operator import add, truediv
from typing import Final

from raftcache.cache.databases import database_of
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import IndexItem
from raftcache.cluster.messages import UsageReply
from raftcache.cluster.prefixes import common_prefix
from raftcache.cluster.usage.traffic import (
    EVICTIONS,
    FIGURES,
    MAX_NAME_BYTES,
    WRITES,
    Columns,
)

MAX_ROWS: Final = 256
"""Number of rows, and of hot keys, that a node reports."""
LISTED_KEYS: Final = 10
MIN_POINTS: Final = 64
ROW_POINTS: Final = 4
"""Number of a group's keys that are sampled at least from each scope, and from each row."""

_SEPARATORS: Final = rb":/|._#= \-"
_SEGMENT: Final = re.compile(rb"(?::\d+:)?+[%b]*+[^%b]++." % (_SEPARATORS, _SEPARATORS))
"""The next part of a name, including a leading version such as Django's ``:1:``."""
_WHOLE_SEGMENTS: Final = re.compile(rb".*[%b]" % _SEPARATORS, re.DOTALL)


def _after(prefix: bytes) -> IndexItem:
    """Return the position in key order after all keys with ``prefix``."""
    rank = database_of(prefix)
    stem = prefix.rstrip(b"\xff")
    return (rank, stem[:-1] + bytes([stem[-1] + 1])) if stem else (rank + 1, b"")


def _end(names: list[bytes], prefix: bytes) -> int:
    return bisect_left(names, prefix + b"\xff" * (MAX_NAME_BYTES + 5))


class Summary:
    """A builder of ``usage``, the figures under ``prefix`` of one node or of all."""

    def __init__(self, query_id: int, prefix: bytes) -> None:
        self._prefix = prefix
        self.usage = UsageReply(query_id, [0] * len(FIGURES))

    def _row_of(self, name: bytes, scope: bytes) -> bytes | None:
        if segment := _SEGMENT.match(name, len(self._prefix), MAX_NAME_BYTES):
            return name[: max(segment.end(), len(scope))]
        return None

    def _add_row(self, row: bytes, names: Sequence[bytes], figures: list[int]) -> None:
        shared, old = self.usage.rows.get(row) or (names[0], [0] * len(FIGURES))
        shared = common_prefix(min(shared, *names), max(shared, *names)) or row
        self.usage.rows[row] = shared, [*map(add, old, figures)]

    def _add_hot(self, name: bytes, reads: int, writes: int) -> None:
        old = self.usage.hottest.get(name, (0, 0))
        self.usage.hottest[name] = old[0] + reads, old[1] + writes

    def add_traffic(self, scope: bytes, figure: int, fraction: float, columns: Columns) -> None:
        span = slice(bisect_left(columns[0], scope), _end(columns[0], scope))
        names = columns[0][span]
        weights = columns[1][span]
        own = columns[2][span]
        if not database_of(scope):
            for index in reversed(range(_end(names, b"\0db"))):
                if database_of(names[index]):
                    del names[index], weights[index], own[index]
        self.usage.total[figure] += round(fraction * sum(weights))
        start = 0
        while start < len(names):
            row = self._row_of(names[start], scope)
            end = start + 1 if row is None else _end(names, row)
            # Among many prefixes, a row with a single sample is noise.
            is_noise = end - start == own[start] == 1 < weights[start]
            if row is not None and not (is_noise and len(self.usage.rows) >= MAX_ROWS):
                figures = [0] * len(FIGURES)
                figures[figure] = round(fraction * sum(weights[start:end]))
                self._add_row(row, (names[start], names[end - 1]), figures)
            start = end
        if figure != EVICTIONS:
            for count, name in sorted(zip(own, names, strict=True))[-2 * LISTED_KEYS :]:
                if count := round(fraction * count):
                    self._add_hot(name, *((0, count) if figure == WRITES else (count, 0)))

    def add_keys(self, scopes: Sequence[bytes], cache: Cache, points: int) -> Iterator[None]:
        """Add a group's keys, and yield wherever the work can pause."""
        databases = {number for number, _, _ in cache.table.databases()}
        scopes = [each for each in scopes if database_of(each) in databases]
        for scope in scopes:
            yield from self._add_scope(scope, cache, max(MIN_POINTS, points // len(scopes)))

    def _add_scope(self, scope: bytes, cache: Cache, points: int) -> Iterator[None]:
        """Measure the scope and its rows.

        The first ``points`` rows are enumerated. Further ones are found by their traffic, by a
        sample of ``points`` keys, or by being the first with their initial.
        """
        figures, names = self._survey(cache, scope, points)
        self.usage.total = [*map(add, self.usage.total, figures)]
        rows = set[bytes | None]()
        position = (database_of(scope), scope)
        end = _after(scope)
        while (found := cache.table.walk(False, *position, 1)) and found[0] < end:
            rank, key = found[0]
            rows.add(row := self._row_of(key, scope))
            position = (rank, key + b"\0") if row is None else _after(row)
            if (points := points - 1) < 0 and key != scope:
                position = max(position, _after(key[: len(scope) + 1]))
            yield
        if points < 0:
            self.usage.exact = False
            names += [x for x in self._top_rows(MIN_POINTS) if database_of(x) == database_of(scope)]
            rows.update(self._row_of(name, scope) for name in names if name.startswith(scope))
        for row in sorted(filter(None, rows)):
            figures, names = self._survey(cache, row, ROW_POINTS)
            if names:
                self._add_row(row, names, figures)
            yield

    def _survey(self, cache: Cache, prefix: bytes, points: int) -> tuple[list[int], list[bytes]]:
        """Return the figures of the keys with ``prefix``, and some of their names."""
        figures = [0] * len(FIGURES)
        names = list[bytes]()
        for table in cache.tables:
            first = database_of(prefix), prefix
            sizes, sampled = table.survey(first, _after(prefix), points, MAX_NAME_BYTES + 1)
            figures[: len(sizes)] = map(add, figures, sizes)
            names += [name for _, name in sampled]
            self._add_large(sampled)
        return figures, names

    def _add_large(self, keys: list[tuple[int, bytes]]) -> None:
        # A key can be sampled twice with different costs. Truncated names may be of different keys.
        found = {x if len(x[1]) > MAX_NAME_BYTES else x[1]: x for x in self.usage.largest + keys}
        self.usage.largest = sorted(found.values(), reverse=True)[:LISTED_KEYS]

    def merge(self, other: UsageReply) -> None:
        self.usage.total = [*map(add, self.usage.total, other.total)]
        self.usage.groups += other.groups
        self.usage.exact &= other.exact
        for row, (shared, figures) in other.rows.items():
            self._add_row(row, (shared,), figures)
        for name, counts in other.hottest.items():
            self._add_hot(name, *counts)
        self._add_large(other.largest)

    def trim(self, above: int = 4 * MAX_ROWS) -> None:
        """Keep ``MAX_ROWS`` rows and hot keys if there are more than ``above``."""
        usage = self.usage
        if len(usage.rows) > above:
            usage.rows = {x: usage.rows[x] for x in self._top_rows(MAX_ROWS)}
            usage.exact = False
        if len(usage.hottest) > above:
            usage.hottest = dict(self.hottest(MAX_ROWS))

    def _top_rows(self, count: int) -> list[bytes]:
        """Return the rows with the largest shares of the totals."""
        rows = self.usage.rows
        totals = [each or 1 for each in self.usage.total]
        return nlargest(count, rows, key=lambda row: sum(map(truediv, rows[row][1], totals)))

    def prefixes(self, count: int) -> Iterator[tuple[bytes, list[int]]]:
        for row in self._top_rows(count):
            shared, figures = self.usage.rows[row]
            longer = _WHOLE_SEGMENTS.match(shared, len(row), MAX_NAME_BYTES)
            yield shared[: longer.end()] if longer else row, figures

    def hottest(self, count: int = LISTED_KEYS) -> list[tuple[bytes, tuple[int, int]]]:
        return nlargest(count, self.usage.hottest.items(), key=lambda item: sum(item[1]))
