"""Counters behind the memcached ``stats`` command."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from raftcache.cache.ops import (
    Append,
    Atomic,
    Delete,
    Expire,
    Get,
    Incr,
    Result,
    Rewrite,
    Set,
    Status,
)
from raftcache.runtime.counters import FrontEndCounters, Traffic

_READ_COMMANDS: Final = frozenset((b"get", b"gets", b"gat", b"gats", b"mg"))
_ARITHMETIC_COMMANDS: Final = (b"incr", b"decr", b"ma")


class MemcachedCounters(Traffic):
    """Counters for a node's memcached clients, since startup or the last ``stats reset``."""

    def __init__(self, now: float, metrics: FrontEndCounters) -> None:
        super().__init__()
        self.started = now
        self._metrics = metrics
        self.reset()

    def reset(self) -> None:
        super().reset()
        self.get_hits = self.get_misses = 0
        self.stored = 0
        """Number of values stored."""
        self.calls: Counter[str] = Counter()
        """Number of commands by name."""
        self.lookups: Counter[tuple[type[Any] | str, bool]] = Counter()
        """Key lookups by (kind as named in ``stats``, whether it was a hit)."""

    def observe(self, name: str, code: int, seconds: float, count: int = 1) -> None:
        """Record ``count`` commands that each took ``seconds``, for ``stats`` and metrics."""
        self._metrics.observe(name, code, seconds, count)
        self.calls[name] += count

    def count_keys(
        self,
        verb: bytes,
        cas: bool,
        ops: Sequence[Any],
        results: Sequence[Result],
        count: int = 1,
    ) -> None:
        """Count the hits and misses of ``count`` commands with these operations and results."""
        if verb in _READ_COMMANDS and ops and type(ops[0]) is Get:  # the most common case
            missing = [result.value for result in results].count(None)
            self.get_misses += missing * count
            self.get_hits += (len(results) - missing) * count
            return
        for op, result in zip(ops, results, strict=False):
            kind: Any = type(op)
            if kind is Atomic:
                # As in memcached, count the first part of an ``incr`` and the last part of a
                # get-and-touch.
                index = 0 if type(op.ops[0]) in (Incr, Rewrite) else -1
                self.count_keys(
                    verb, cas, (op.ops[index],), (result.parts or (result,))[index:][:1]
                )
            elif kind is Incr or (kind is Rewrite and op.subtract):
                hit = result.status not in (Status.NOT_FOUND, Status.PRECONDITION_FAILED)
                self.lookups["incr" if kind is Incr else "decr", hit] += count
            elif kind is Expire:
                self.lookups["touch", result.status is Status.OK] += count
            elif kind is Delete:
                if verb in (b"delete", b"md"):
                    self.lookups["delete", result.status is Status.OK] += count
            elif kind in (Set, Append, Rewrite):
                stored = result.status <= Status.CREATED
                self.stored += count if stored and verb not in _ARITHMETIC_COMMANDS else 0
                if cas:
                    self.lookups["cas" if stored or not result.version else "badval", stored] += (
                        count
                    )
