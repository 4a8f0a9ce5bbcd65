"""Counts the hits and misses of each function, and reports why results are not stored."""

from __future__ import annotations

import collections
import logging
from typing import Final, NamedTuple

from raftcache.client import Error

MAX_FUNCTIONS: Final = 1000
UNENCODABLE: Final = "the codec rejected the result"
UNDECODABLE: Final = "the stored result cannot be decoded"
log: Final = logging.getLogger("raftcache.postgres")


class NotCached(Error):  # noqa: N818
    """A result cannot be stored. It is raised only in strict mode, after the function has run."""


class QueryStats(NamedTuple):
    """The calls of one function that have returned in this process.

    Attributes:
        hits: Calls that returned a stored result.
        misses: Calls that ran the function.
        reasons: The number of misses by cause, such as `"changed: shop_product"`.
        hit_seconds: Total time of the hits.
        miss_seconds: Total time of the misses.
        load_seconds: The part of `miss_seconds` that the function and the codec took.
    """

    hits: int
    misses: int
    reasons: dict[str, int]
    hit_seconds: float
    miss_seconds: float
    load_seconds: float


class Miss(NamedTuple):
    reason: str
    level: int = logging.WARNING
    """``DEBUG`` if the result was stored, and ``INFO`` if only a write has prevented that."""
    error: Exception | None = None


class Function:
    """What a process knows about a function. Like ``Counters``, it needs no lock."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.tables: set[str] = set()
        """The tags that the next result probably has, so that a hit needs only one query."""
        self.needs_lease = True
        self.was_overtaken = False
        """Whether a write has outdated the last result before it could be stored."""
        self._hits = 0
        self._reasons: collections.Counter[str] = collections.Counter()
        self._hit_s = self._miss_s = self._load_s = 0.0

    def count_hit(self, seconds: float) -> None:
        self._hits += 1
        self._hit_s += seconds
        log.debug("hit: function=%s", self.name)

    def count_miss(self, miss: Miss, seconds: float, load_s: float, *, strict: bool) -> None:
        level = logging.DEBUG if miss.reason in self._reasons else miss.level
        self._reasons[miss.reason] += 1
        self._miss_s += seconds
        self._load_s += load_s
        event = "miss" if miss.level == logging.DEBUG else "result not stored"
        reason = miss.reason
        if reason in (UNENCODABLE, UNDECODABLE):  # the error's message can contain the result
            reason += f" ({type(miss.error).__name__})"
        elif miss.error:
            reason += f" ({miss.error!r})"
        log.log(level, "%s: function=%s reason=%s", event, self.name, reason)
        if strict and miss.level == logging.WARNING:
            raise NotCached(f"Cannot cache {self.name}: {reason}.") from miss.error

    def stats(self) -> QueryStats:
        reasons = dict(self._reasons)
        misses = sum(reasons.values())
        return QueryStats(self._hits, misses, reasons, self._hit_s, self._miss_s, self._load_s)


class Functions:
    def __init__(self) -> None:
        self._by_name: dict[str, Function] = {}

    def of(self, key: str) -> Function:
        name = key.partition(":")[0]
        if name not in self._by_name and len(self._by_name) >= MAX_FUNCTIONS:
            name = "(other)"
        return self._by_name.get(name) or self._by_name.setdefault(name, Function(name))

    def stats(self) -> dict[str, QueryStats]:
        return {name: each.stats() for name, each in self._by_name.copy().items()}
